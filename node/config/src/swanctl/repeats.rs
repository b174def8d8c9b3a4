//! Warns of keys that a `swanctl.conf` sets twice, such as in two sections of one name.
//!
//! strongSwan merges such sections and keeps the last value, and so does the import.

use super::grammar::Section;
use crate::notes::Notes;

/// Any other section may be a mistyped `secrets`, whose lines must not be shown.
const SECTIONS: [&str; 4] = ["connections", "pools", "authorities", "secrets"];

/// Adds a warning at each value that is lost, and one at the value that counts.
pub fn report(root: &Section, notes: &Notes) {
    // After a syntax error, secrets may lie in another section.
    if notes.has_errors() {
        return;
    }
    for (name, section) in root.sections.iter().filter(|(name, _)| SECTIONS.contains(&name.as_str())) {
        report_below(name, section, notes);
    }
}

fn report_below(name: &str, section: &Section, notes: &Notes) {
    for (key, lost) in &section.replaced {
        let Some(kept) = section.value(key).filter(|kept| kept.text != lost.text) else { continue };
        let help = "only the last value counts, also across sections of one name; remove one, or rename a key or a section";
        notes.advice(&lost.span, format!("this value in {name:?} is lost: its key is set again")).help(help);
        notes.advice(&kept.span, format!("this value in {name:?} replaces an earlier one")).help(help);
    }
    for (name, inner) in &section.sections {
        report_below(name, inner, notes);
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
