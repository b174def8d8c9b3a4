//! Warns of keys that a `swanctl.conf` sets twice, such as in two sections of one name.
//!
//! strongSwan merges such sections and keeps the last value, and so does the import.

use super::grammar::Section;
use super::keys::READ;
use crate::files::Files;

/// Adds a warning at each value that is lost, and one at the value that counts.
pub fn report(root: &Section, files: &mut Files) {
    // After a syntax error, the rest of a secret may be taken for a name.
    if files.notes.has_errors() {
        return;
    }
    for (name, section) in root.sections.iter().filter(|(name, _)| READ.contains(&name.as_str())) {
        report_below(name, section, files);
    }
}

fn report_below(name: &str, section: &Section, files: &mut Files) {
    for (key, lost) in &section.replaced {
        let Some(kept) = section.value(key).filter(|kept| kept.text != lost.text) else { continue };
        let help = "only the last value counts, also across sections of one name; remove one, or rename a key or a section";
        for (value, outcome) in [(lost, "is lost: its key is set again"), (kept, "replaces an earlier one")] {
            files.notes.advice(&value.span, format!("this value in {name:?} {outcome}")).help(help);
            // The key has not been checked yet, so any value may be a misplaced secret.
            files.hide(value.span.clone());
        }
    }
    for (name, inner) in &section.sections {
        report_below(name, inner, files);
    }
}

#[cfg(test)]
mod tests {
    use ipsec::policy::Dialect;

    #[test]
    fn key_that_is_set_again_gets_a_warning_at_both_lines() {
        for (second, lines) in [
            ("ike-a { secret = \"the second key, long enough\" }", &[2, 4][..]),
            ("ike-a { secret = \"the first key,\nlong enough\" }", &[]),
            ("ike-a : secrets.ike-b { secret = \"a second key, long enough\" }\nike-b { }", &[2, 4]),
            ("ike-a { id = north }", &[]),
            ("ike-b { id = north : PSK 0senough== }", &[]),
            ("ike-a { file = a.pem:enough }\nike-a { file = b.pem }", &[4, 5]),
            ("ike-b { id = north : PSK \"long enough\" }", &[]),
            ("ike-a { secret = \"the second key, long enough\" }\n}", &[]),
            ("ike-b { secret = \"the second key, long enough\" }", &[]),
        ] {
            let text =
                format!("secrets {{\nike-a {{ secret = \"the first key,\nlong enough\" }}\n{second}\n}}\n");
            let report = crate::swanctl::load("/none/swanctl.conf".as_ref(), text, Dialect::V5, &[]).report;
            let repeats =
                report.diagnostics.iter().filter(|it| it.text.starts_with("this value in \"ike-a\""));
            let found = Vec::from_iter(repeats.map(|it| report.text[..it.span.start].lines().count()));
            assert_eq!(found, lines, "{second}");
            assert!(!report.text.contains("enough"), "{}", report.text);
        }
    }
}
