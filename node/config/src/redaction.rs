//! Removes what may be a secret from the messages of a report and from the lines that it quotes, in any file format.
//!
//! The readers hide the secrets that they recognize. A mistyped secret is not recognized, so the rules here depend only
//! on the text of a line and on its diagnostics. Byte offsets and the columns of diagnostics are preserved.

use std::ops::Range;

use crate::diagnostic::{Code, Diagnostic, LineStarts};

/// Begins the message about a file name that may be the secret itself.
pub const NOT_A_FILE: &str = "cannot read a file of this name";

/// The last words of keys that hold a secret, here or in other programs.
const SECRET_WORDS: [&str; 9] =
    ["psk", "ppk", "eap", "ntlm", "secret", "passphrase", "password", "passwd", "pin"];

/// A replacement for a character of each length in UTF-8.
const MASKS: [char; 4] = ['*', '\u{b7}', '\u{2022}', '\u{1f784}'];

/// Redacts `diagnostics`, which are sorted by position, and their lines in `text`.
pub fn redact(text: &mut String, lines: &LineStarts, diagnostics: &mut [Diagnostic]) {
    diagnostics.iter_mut().for_each(|diagnostic| redact_message(text, diagnostic));
    for of_line in diagnostics.chunk_by_mut(|a, b| lines.line(a.span.start) == lines.line(b.span.start)) {
        let Some((before, behind)) = text.split_at_checked(of_line[0].span.start.min(text.len())) else {
            continue;
        };
        let start = before.rfind('\n').map_or(0, |at| at + 1);
        let end = before.len() + behind.find('\n').unwrap_or(behind.len());
        let shown = redact_line(&text[start..end], start, of_line);
        text.replace_range(start..end, &shown);
    }
}

fn redact_message(text: &str, diagnostic: &mut Diagnostic) {
    // A string with a misplaced quotation mark includes the settings on the following lines.
    let value = text.get(diagnostic.span.clone()).unwrap_or_default();
    let quotes_lines = diagnostic.text.contains('\n') || diagnostic.text.contains("\\n");
    if quotes_lines && value.contains('\n') {
        diagnostic.text = "this value continues on the next line".to_owned();
        (diagnostic.label, diagnostic.help) = (None, Some("check its quotation marks".to_owned()));
    }
    for message in [&mut diagnostic.text].into_iter().chain(&mut diagnostic.label).chain(&mut diagnostic.help)
    {
        hide_url_credentials(message);
    }
}

/// Returns the line that begins at the offset `start`, as it may be shown.
fn redact_line(line: &str, start: usize, diagnostics: &mut [Diagnostic]) -> String {
    let mut public_len = secret_value(line).unwrap_or(line.len());
    let mut reported_len = 0;
    // A reader may already have masked the second `=` as a value.
    let is_base64 = line
        .split_once('=')
        .is_some_and(|(key, value)| matches!(value.trim_end(), "" | "=" | "*") && !is_key(key.trim()));
    for diagnostic in diagnostics {
        let offset = |at: usize| line.floor_char_boundary(at.saturating_sub(start));
        let (from, to) =
            (offset(diagnostic.span.start), offset(diagnostic.span.end.max(diagnostic.span.start)));
        let is_value = line[..from].trim_end().ends_with('=');
        public_len = public_len.min(match diagnostic.code {
            Code::Syntax => recognizable_len(line),
            // Base64 on a line of its own is read as a key without a value.
            Code::UnknownKey if is_base64 => {
                diagnostic.text = "unknown key".to_owned();
                0
            }
            Code::Advice if is_base64 && diagnostic.text.contains("is ignored") => {
                diagnostic.text = "an unknown key is ignored".to_owned();
                0
            }
            // `config import` writes such keys, and their values are diagnostics that have been redacted.
            Code::UnknownKey if line.starts_with("GAP-") => line.len(),
            Code::UnknownKey if is_value => from,
            Code::UnknownKey => line[to..].find('=').map_or(line.len(), |at| to + at),
            // As in `alice = "password"` below `[secrets]`.
            Code::Value if is_value && diagnostic.text.starts_with("expected a table") => from,
            Code::File if diagnostic.text.starts_with(NOT_A_FILE) => from,
            _ => line.len(),
        });
        reported_len = reported_len.max(to);
    }
    let mut shown = line.to_owned();
    hide_url_credentials(&mut shown);
    hide(&mut shown, public_len..line.len());
    // A comment may hold an earlier secret.
    match comment(line) {
        Some(at) if at >= reported_len => shown.replace_range(at.., &" ".repeat(line.len() - at)),
        Some(at) => hide(&mut shown, at..line.len()),
        None => {}
    }
    shown
}

/// Returns the offset of the first value whose key names a secret, other than a table such as `{ file = "a.psk" }`.
fn secret_value(line: &str) -> Option<usize> {
    line.match_indices('=').map(|(at, _)| at + 1).find(|&at| {
        let key = line[..at - 1].trim_end_matches(['"', '\'', ' ', '\t']);
        let word = key.rsplit(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
        SECRET_WORDS.iter().any(|secret| secret.eq_ignore_ascii_case(word))
            && !line[at..].trim_start().starts_with('{')
    })
}

/// Returns the length of the key or section heading with which a malformed line begins, or 0.
fn recognizable_len(line: &str) -> usize {
    if let Some((key, value)) = line.split_once('=') {
        return if is_key(key.trim()) && !value.trim().is_empty() { key.len() } else { 0 };
    }
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    match words[..] {
        ["conn" | "ca" | "config" | "include", _] | [_, "{"] => line.len(),
        [heading] if heading.starts_with('[') && is_key(heading.trim_matches(['[', ']'])) => line.len(),
        _ => 0,
    }
}

fn is_key(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_lowercase() || matches!(byte, b'_' | b'-' | b'.'))
}

/// Returns the offset of the first `#` outside double quotation marks.
fn comment(line: &str) -> Option<usize> {
    let mut is_quoted = false;
    line.bytes().position(|byte| {
        is_quoted ^= byte == b'"';
        byte == b'#' && !is_quoted
    })
}

/// Hides `user:password` in `scheme://user:password@host`.
fn hide_url_credentials(text: &mut String) {
    let mut start = 0;
    while let Some(at) = text[start..].find("://") {
        start += at + "://".len();
        let url = text[start..].split([' ', '"']).next().unwrap_or_default();
        let (credentials_len, len) = (url.rfind('@').unwrap_or(0), url.len());
        hide(text, start..start + credentials_len);
        start += len;
    }
}

/// Masks all but white space and the punctuation that shows the structure of a line.
fn hide(text: &mut String, span: Range<usize>) {
    let mask = |c: char| if " \t\r\"'=,[]{}".contains(c) { c } else { MASKS[c.len_utf8() - 1] };
    let hidden: String = text[span.clone()].chars().map(mask).collect();
    text.replace_range(span, &hidden);
}

#[cfg(test)]
mod tests {
    use crate::testing::write;
    use crate::{GatewaySource, NodeConfig, Report};

    fn load(name: &str, text: &str) -> Report {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), &[(name, text)]);
        GatewaySource::load(&dir.path().join(name)).unwrap().report
    }

    /// The debug form has the fields of the JSON output.
    fn assert_hidden(report: &Report, lines: &str) {
        let shown = format!("{}{report:?}", report.render(false));
        assert!(report.has_errors() && !shown.contains("hunter"), "{lines}: {shown}");
    }

    #[test]
    fn toml_reports_hide_mistyped_secrets() {
        for lines in [
            "pks = \"hunter2\"",
            "PSK = 'hünter2 hunter2'",
            "psk = [\"hunter2\"]",
            "psk = [\n\"hunter2\" \"hunter2\"\n]",
            "ntlm = [\"hunter2\"]",
            "ntlm = \"hunter2\"",
            "psk = hunter2",
            "psk: \"hunter2\"",
            "psk \"hunter2\"",
            "psk == \"hunter2\"",
            "psk =\n\"hunter2\"",
            "pks = \"hunter2",
            "pks = \"\"\"\nhunter2\\q\n\"\"\"",
            "psk = { text = \"hunter2\" }",
            "psk = { \"hunter2\" }",
            "psk = { file = \"hunter2\" }",
            "psk = { file = \"gone.psk\" } # was hunter2",
            "hunter2",
            "hunter2==",
            "[secrets]\nalice = \"hunter2\"",
            "[radius.a]\nsecert = \"hunter2\"",
            "[connections.a]\nlocal = { auth = \"pks\", pw = \"hunter2\" }",
            "[connections.a]\nlocal = { auth = \"cert\", key = \"-----BEGIN\\nhunter2\" }",
            "[connections.a]\ndpd = '''30s\npks = \"hunter2\"'''",
            "[connections.a]\ndpd = \"http://me:hunter2@pki.example.org/a.crl\"",
        ] {
            let text = format!("version = 1\n[secrets.a]\nids = [\"a\"]\n{lines}\n");
            assert_hidden(&load("gateway.toml", &text), lines);
            assert_hidden(&NodeConfig::parse("node.toml", lines, "/etc/pontoon".as_ref()).1, lines);
        }
    }

    #[test]
    fn strongswan_reports_hide_misplaced_secrets() {
        for lines in
            ["pks = hunter2", "pks hunter2", "\"hunter2\"", "hunter2", "hunter2==", "x = y # hunter2"]
        {
            assert_hidden(&load("swanctl.conf", &format!("connections {{\na {{\n{lines}\n}}\n}}\n")), lines);
            assert_hidden(&load("ipsec.conf", &format!("conn a\n {lines}\n")), lines);
        }
    }

    #[test]
    fn base64_on_its_own_line_is_hidden_in_secrets_and_unused_sections() {
        for section in ["secrets", "other"] {
            let text = format!("{section} {{\nike {{\nsecret =\nhunter2==\n}}\n}}\n");
            assert_hidden(&load("swanctl.conf", &text), &text);
        }
    }

    #[test]
    fn keys_and_other_values_stay_visible() {
        let text = "version = 1\n[secrets.a]\npks = \"abc\"\n[pools.a]\naddresses = \"10.0.0.0/33\"\n";
        let shown = load("gateway.toml", text).render(false);
        for expected in ["pks = \"***\"", "did you mean psk?", "addresses = \"10.0.0.0/33\""] {
            assert!(shown.contains(expected), "{expected} in {shown}");
        }
    }

    #[test]
    fn values_below_a_mistyped_section_are_hidden() {
        for text in [
            "connections {\na {\nsecrts {\nkey = hunter2\n}\n}\n}\n",
            "connections {\nsecrts {\nike {\nkey = hunter2\n}\n}\n}\n",
            "secrets {\nkie {\nid = anna:hunter2\n}\n}\n",
            "secrts {\nike { key = hunter2 } ike { key = hunter3 }\n}\n",
        ] {
            assert_hidden(&load("swanctl.conf", text), text);
        }
    }
}
