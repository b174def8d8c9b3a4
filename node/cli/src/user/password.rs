//! The sources of a user's password: a file, stdin, a hidden prompt, or the random number generator.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::path::Path;

use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use node_api::error::{Exit, UserError, describe_io_error};
use node_api::output::Output;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

/// Clients do not send longer passwords (RFC 2759, 8.1).
const CHARACTERS_MAX: usize = 256;
/// A password with fewer characters, or with fewer different ones, draws a warning.
const ADVISED_CHARACTERS: usize = 12;
const ADVISED_DIFFERENT: usize = 5;
/// More bytes than the longest password has in any encoding.
const INPUT_LEN_MAX: usize = 4_096;

/// Reads the password from a file. `-` is stdin, with a prompt if that is a terminal.
pub fn from_file(path: &Path, out: &Output) -> Result<PasswordHash, UserError> {
    if path == Path::new("-") && io::stdin().is_terminal() {
        return from_terminal(out);
    }
    text_from_file(path, out).map(|text| hash_of(&text, &mut printing(out)))
}

/// Like `from_file`, but returns the password itself, in UTF-8. A terminal is asked only once.
pub fn text_from_file(path: &Path, out: &Output) -> Result<Secret, UserError> {
    let is_stdin = path == Path::new("-");
    if is_stdin && io::stdin().is_terminal() {
        return prompt("Password: ");
    }
    let source = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
    let unusable = |why: String| UserError::usage(format!("cannot use the password in {source}")).why(why);
    let (mut bytes, limit) = (Vec::with_capacity(INPUT_LEN_MAX), INPUT_LEN_MAX as u64);
    let read = match is_stdin {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)),
    };
    let bytes = Secret::from(bytes);
    read.map_err(|error| unusable(describe_io_error(&error)))?;
    validate(bytes.as_bytes(), &mut printing(out)).map_err(unusable)
}

/// Asks for the password twice, on the terminal that is stdin.
pub fn from_terminal(out: &Output) -> Result<PasswordHash, UserError> {
    let first = prompt("Password: ")?;
    let hash = hash(first.as_bytes(), &mut printing(out))
        .map_err(|why| UserError::usage("cannot use the password").why(why))?;
    if prompt("Repeat the password: ")? != first {
        return Err(UserError::usage("the passwords differ; nothing was changed"));
    }
    Ok(hash)
}

pub fn generate() -> String {
    String::from_utf8_lossy(node_pki::passphrase().as_bytes()).into_owned()
}

/// Reads one line without echo. The interrupt key ends the line instead of the process, so the echo is always restored.
pub fn prompt(text: &str) -> Result<Secret, UserError> {
    let failed = |error: rustix::io::Errno| UserError::failed("cannot read from the terminal").why(error);
    let stdin = io::stdin();
    let saved = tcgetattr(&stdin).map_err(failed)?;
    let (mut hidden, interrupt) = (saved.clone(), saved.special_codes[SpecialCodeIndex::VINTR]);
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ECHONL | LocalModes::ISIG);
    hidden.local_modes.insert(LocalModes::ICANON);
    hidden.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    tcsetattr(&stdin, OptionalActions::Now, &hidden).map_err(failed)?;
    // A failure to write to stderr cannot be reported.
    let _ = write!(io::stderr(), "{text}");
    let mut line = vec![0; INPUT_LEN_MAX];
    let read = rustix::io::read(&stdin, &mut line[..]);
    let line = Secret::from(line);
    let restored = tcsetattr(&stdin, OptionalActions::Now, &saved);
    let _ = writeln!(io::stderr());
    restored.map_err(failed)?;
    match &line.as_bytes()[..read.map_err(failed)?] {
        [typed @ .., b'\n'] => Ok(Secret::from_slice(typed)),
        _ => Err(UserError::new(Exit::Interrupted, "interrupted; nothing was changed")),
    }
}

fn printing(out: &Output) -> impl FnMut(&str) {
    |warning| out.warn(&format!("warning: {warning}"))
}

/// Validates and hashes a new password.
pub fn hash(input: &[u8], warn: &mut dyn FnMut(&str)) -> Result<PasswordHash, String> {
    validate(input, warn).map(|text| hash_of(&text, warn))
}

fn hash_of(text: &Secret, warn: &mut dyn FnMut(&str)) -> PasswordHash {
    let text = String::from_utf8_lossy(text.as_bytes());
    let different = text.char_indices().filter(|&(at, c)| text.find(c) == Some(at)).count();
    if text.chars().count() < ADVISED_CHARACTERS || different < ADVISED_DIFFERENT {
        warn(&format!(
            "the password is short or easy to guess; use at least {ADVISED_CHARACTERS} varied characters, or --generate"
        ));
    }
    PasswordHash::of(&text)
}

/// Returns the password in UTF-8, without a line end. The error never contains a part of it.
fn validate(input: &[u8], warn: &mut dyn FnMut(&str)) -> Result<Secret, String> {
    let too_long = || format!("it has more than {CHARACTERS_MAX} characters");
    if input.len() >= INPUT_LEN_MAX {
        return Err(too_long());
    }
    let decoded = decode(input).ok_or("it is neither UTF-8 nor UTF-16 with a byte order mark")?;
    let text = std::str::from_utf8(decoded.as_bytes()).map_err(|_| "it is not UTF-8; save it as UTF-8")?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text).trim_end_matches(['\r', '\n']);
    if text.is_empty() {
        return Err("it is empty".into());
    } else if text.contains('\0') {
        return Err("it seems to be in UTF-16 without a byte order mark; save it as UTF-8".into());
    } else if text.contains(['\r', '\n']) {
        return Err("it has more than one line".into());
    } else if text.contains(char::is_control) {
        return Err("it contains a control character".into());
    } else if text.encode_utf16().count() > CHARACTERS_MAX {
        return Err(too_long());
    }
    if text.trim() != text {
        warn("the white space at the start or end is part of the password");
    }
    Ok(Secret::from_slice(text.as_bytes()))
}

/// Converts UTF-16 with a byte order mark, which Windows PowerShell writes, to UTF-8. Copies any other input.
pub fn decode(input: &[u8]) -> Option<Secret> {
    let (unit, rest): (fn([u8; 2]) -> u16, _) = match input {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => return Some(Secret::from_slice(input)),
    };
    let (units, []) = rest.as_chunks::<2>() else { return None };
    let text: Result<String, _> = char::decode_utf16(units.iter().copied().map(unit)).collect();
    Some(Secret::from(text.ok()?.into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(input: &[u8]) -> Result<PasswordHash, String> {
        hash(input, &mut |_| {})
    }

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn encodings_and_line_ends_give_the_same_password() {
        for input in [
            "grüß 🌉".as_bytes().to_vec(),
            "grüß 🌉\n".as_bytes().to_vec(),
            "\u{feff}grüß 🌉\r\n\r\n".as_bytes().to_vec(),
            utf16("\u{feff}grüß 🌉\r\n", u16::to_le_bytes),
            utf16("\u{feff}grüß 🌉", u16::to_be_bytes),
        ] {
            assert_eq!(read(&input), Ok(PasswordHash::of("grüß 🌉")), "{input:?}");
        }
        assert_eq!(read(b"a \n"), Ok(PasswordHash::of("a ")));
        assert!(read("€".repeat(CHARACTERS_MAX).as_bytes()).is_ok());
    }

    #[test]
    fn ambiguous_input_is_refused_with_its_cause() {
        for (input, cause) in [
            (b"\xef\xbb\xbf\r\n".to_vec(), "empty"),
            (b"anna\nsecret\n".to_vec(), "more than one line"),
            (b"gr\xfcn".to_vec(), "not UTF-8"),
            (b"\xff\xfea\0b".to_vec(), "neither"),
            (utf16("secret\r\n", u16::to_le_bytes), "without a byte order mark"),
            (b"a\x1b[A".to_vec(), "control character"),
            (vec![b'a'; CHARACTERS_MAX + 1], "more than 256"),
            (vec![b'\n'; INPUT_LEN_MAX], "more than 256"),
        ] {
            let error = read(&input).unwrap_err();
            assert!(error.contains(cause), "{cause}: {error}");
        }
    }

    #[test]
    fn generated_passwords_differ() {
        assert_eq!(generate().len(), 20);
        assert_ne!(generate(), generate());
    }
}
