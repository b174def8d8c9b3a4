//! Reads a list of users from CSV (RFC 4180), with the encodings and separators that spreadsheets use.
//!
//! An error names the line and the column but quotes only headings, because a misplaced separator can put a password into
//! any other cell.

use std::collections::HashMap;

use chrono::{Datelike as _, NaiveDate};
use crypto::Secret;
use csv::StringRecord;
use ipsec::limits::USER_GROUPS_MAX;
use node_api::Expiry;
use node_control::wire::{HexSecret, ImportedUser};
use raft_state::limits::{USERS_COMMAND_LEN_MAX, USERS_PER_COMMAND_MAX};

use super::header::{self, Column, EXPECTED, Header};
use super::{group_name, name_warning, password, user_name};
use crate::time;

/// The characters 0x80 to 0x9f of Windows-1252. The others equal their Unicode code points.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

/// Parsed, the cells of a line take up to 50 times its size.
const LINE_LEN_MAX: usize = 64 << 10;

#[derive(Debug, Default)]
pub struct Sheet {
    pub users: Vec<ImportedUser>,
    pub warnings: Vec<String>,
    /// One for each invalid row.
    pub errors: Vec<String>,
}

impl Sheet {
    /// Skips the columns whose headings are in `ignored`. Fails if the file as a whole is unusable.
    pub fn read(bytes: &[u8], ignored: &[String]) -> Result<Sheet, String> {
        let mut sheet = Sheet::default();
        let text = sheet.decode(bytes)?;
        if let Some(at) = text.as_bytes().split(|&byte| byte == b'\n').position(|it| it.len() > LINE_LEN_MAX)
        {
            return Err(format!("line {} exceeds {LINE_LEN_MAX} bytes", at + 1));
        }
        // Excel reads the separator from such a first line.
        let (separator, text) = match text.as_bytes().strip_prefix(b"sep=").and_then(<[u8]>::split_first) {
            Some((&separator, rest)) => (Some(separator), rest),
            None => (None, text.as_bytes()),
        };
        let no_users = || format!("no users were found; {EXPECTED}");
        let header = Header::find(text, separator, ignored).ok_or_else(no_users)?;
        let rows = rows(text, &header)?;
        let ((header_line, _), rows) =
            rows.split_first().filter(|(_, rows)| !rows.is_empty()).ok_or_else(no_users)?;
        if follows_user(text, &header) {
            let line = header_line - 1;
            return Err(format!("line {line} looks like a user; delete it if it is a title; {EXPECTED}"));
        }
        header.check()?;
        if header::filled_lines(text).next() != Some(header.start) {
            sheet.warnings.push(format!("the text above the header in line {header_line} was skipped"));
        }
        let absent = ignored.iter().filter(|heading| !header.has(heading));
        sheet.warnings.extend(absent.map(|heading| format!("there is no column {heading:?} to ignore")));
        let (mut lines, mut len) = (HashMap::new(), 0);
        for (line, row) in rows {
            let mut warn = |warning: &str| sheet.warnings.push(format!("line {line}: {warning}"));
            match user(&header.columns, row, &mut warn)
                .map(|user| (lines.insert(user.name.clone(), line), user))
            {
                Ok((None, user)) => {
                    // Each text takes two bytes more in the command.
                    let texts = user.settings.groups.iter().flatten().chain([&user.name]);
                    len += texts.map(|text| text.len() + 2).sum::<usize>();
                    if len > USERS_COMMAND_LEN_MAX {
                        return Err(format!(
                            "its names and groups exceed {USERS_COMMAND_LEN_MAX} bytes; split it"
                        ));
                    }
                    sheet.users.push(user);
                }
                Ok((Some(first), _)) => {
                    sheet.errors.push(format!("line {line}: the name is also in line {first}"))
                }
                Err(error) => sheet.errors.push(format!("line {line}, {error}")),
            }
        }
        Ok(sheet)
    }

    /// Returns the text in UTF-8 with line feeds, without a byte order mark.
    fn decode(&mut self, bytes: &[u8]) -> Result<Secret, String> {
        let decoded = password::decode(bytes).filter(|it| !it.as_bytes().contains(&0));
        let decoded = decoded.ok_or("it is not text in a known encoding; save it as CSV in UTF-8")?;
        let text = String::from_utf8(decoded.as_bytes().to_vec()).unwrap_or_else(|_| {
            self.warnings
                .push("the file is not UTF-8, and was read as Windows-1252 (Western European)".into());
            let special = |byte: u8| WINDOWS_1252.chars().nth(usize::from(byte.checked_sub(0x80)?));
            bytes.iter().map(|&byte| special(byte).unwrap_or(byte.into())).collect()
        });
        Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n").into_bytes().into())
    }
}

/// Returns the rows that are not empty, from the header on, each with the line in which it starts.
fn rows(text: &[u8], header: &Header) -> Result<Vec<(u64, StringRecord)>, String> {
    let (title, text) = text.split_at(header.start);
    let title_lines = title.split_inclusive(|&byte| byte == b'\n').count() as u64;
    let mut reader = header::reader(text, header.separator);
    let (mut rows, mut row) = (Vec::new(), StringRecord::new());
    loop {
        let (start, line) = (reader.position().byte() as usize, title_lines + reader.position().line());
        if !reader.read_record(&mut row).map_err(|error| error.to_string())? {
            return Ok(rows);
        }
        let raw = &text[start..reader.position().byte() as usize];
        let line = line + raw.iter().take_while(|&&byte| byte == b'\n').count() as u64;
        // The reader would take the rest of the file for one cell.
        if raw.iter().filter(|&&byte| byte == b'"').count() % 2 == 1 {
            return Err(format!("line {line} has an unpaired quotation mark; write \"a\"\"b\" for a\"b"));
        }
        if row.iter().any(|cell| !cell.trim().is_empty()) {
            rows.push((line, row.clone()));
        }
        if rows.len() > 1 + USERS_PER_COMMAND_MAX {
            return Err(format!("it has more than {USERS_PER_COMMAND_MAX} users; split it"));
        }
    }
}

/// Returns whether the line directly above the header could be a user, as after sorting a sheet together with its header.
fn follows_user(text: &[u8], header: &Header) -> bool {
    let line = text[..header.start].rsplit(|&byte| byte == b'\n').nth(1).unwrap_or_default();
    let Some(Ok(row)) = header::reader(line, header.separator).into_records().next() else { return false };
    row.iter().filter(|cell| !cell.trim().is_empty()).count() > 1
        && user(&header.columns, &row, &mut |_| {}).is_ok_and(|user| !user.name.contains(' '))
}

fn user(columns: &[Column], row: &StringRecord, warn: &mut dyn FnMut(&str)) -> Result<ImportedUser, String> {
    let mut user = ImportedUser::default();
    // Spreadsheets omit and add empty cells at the end of a row.
    for at in 0..columns.len().max(row.len()) {
        let (column, cell) =
            (columns.get(at).copied().unwrap_or(Column::Unnamed), row.get(at).unwrap_or_default());
        read_cell(&mut user, column, cell, warn).map_err(|error| format!("column {}: {error}", at + 1))?;
    }
    Ok(user)
}

fn read_cell(
    user: &mut ImportedUser,
    column: Column,
    cell: &str,
    warn: &mut dyn FnMut(&str),
) -> Result<(), String> {
    let items =
        || cell.split(|c: char| c.is_whitespace() || ",;|".contains(c)).filter(|item| !item.is_empty());
    match (column, cell.trim()) {
        (Column::Name, text) => {
            let name = user_name(text)?;
            if let Some(warning) = name_warning(&name) {
                warn(&warning);
            }
            user.name = name.to_string();
        }
        (Column::Password | Column::State | Column::Unnamed, "") | (Column::Skipped | Column::Unknown, _) => {
        }
        (Column::Password, _) => {
            let hash =
                password::hash(cell.as_bytes(), warn).map_err(|why| format!("invalid password: {why}"))?;
            user.password_hash = Some(HexSecret(Secret::from_slice(hash.as_bytes())));
        }
        (Column::Groups, _) if items().count() > USER_GROUPS_MAX => {
            return Err(format!("a user is in at most {USER_GROUPS_MAX} groups"));
        }
        (Column::Groups, _) => {
            user.groups_split_at_spaces =
                cell.split([',', ';', '|']).any(|it| it.split_whitespace().count() > 1);
            user.settings.groups = Some(items().map(group_name).collect::<Result<_, _>>()?)
        }
        (Column::Expires, text) => user.settings.expires = Some(expiry(text)?),
        (Column::Address, _) => {
            let addresses = items().map(str::parse).collect::<Result<_, _>>();
            user.addresses = Some(addresses.map_err(|_| "expected an IP address")?);
        }
        (Column::State, text) => match text.to_lowercase().as_str() {
            "active" | "enabled" => user.settings.disabled = Some(false),
            "disabled" => user.settings.disabled = Some(true),
            _ => return Err("expected active or disabled".into()),
        },
        (Column::Unnamed, _) => {
            return Err("it has no heading; quote a cell that contains the separator".into());
        }
    }
    Ok(())
}

/// Also reads the local date formats whose order of day and month is certain.
fn expiry(text: &str) -> Result<Expiry, String> {
    const FORMATS: [&str; 7] =
        ["%d.%m.%Y", "%Y/%m/%d", "%d/%m/%Y", "%m/%d/%Y", "%d %B %Y", "%d-%B-%Y", "%B %d, %Y"];
    let readings = FORMATS.iter().filter_map(|format| NaiveDate::parse_from_str(text, format).ok());
    // A year of two digits could also be a day.
    let mut days: Vec<NaiveDate> = readings.filter(|day| day.year() >= 100).collect();
    days.dedup();
    match days[..] {
        [] if text.is_empty() => Ok(Expiry::Never),
        [] => time::expiry(text),
        [day] => time::expiry(&day.to_string()),
        _ => Err("the order of day and month is unknown; format dates as 2026-12-31".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str =
        "name,password,groups,expires\njürgen,\"12 €, \"\"or\"\"; more\",a b,2026-12-31\nbob,,,\n";

    fn read(bytes: &[u8]) -> Result<String, String> {
        let mut sheet = Sheet::read(bytes, &["home town".into(), "status".into()])?;
        sheet.users.iter_mut().for_each(|user| user.groups_split_at_spaces = false);
        if sheet.errors.is_empty() {
            Ok(serde_json::to_string(&sheet.users).unwrap())
        } else {
            Err(sheet.errors.join("\n"))
        }
    }

    #[test]
    fn forms_of_spreadsheets_give_the_same_users() {
        let expected = read(PLAIN.as_bytes()).unwrap();
        let hash = hex::encode(crypto::mschapv2::PasswordHash::of("12 €, \"or\"; more").as_bytes());
        assert!(expected.contains(&hash) && expected.contains(r#"["a","b"]"#), "{expected}");
        let tabs = "\u{feff}Groups\tUser name\t# Room\tPassword\tExpires\r\n\
                    \"a\nb\"\t Jürgen \t7\t\"12 €, \"\"or\"\"; more\"\t2026/12/31\r\n\tBob";
        for form in [
            format!("\u{feff}{}", PLAIN.replace('\n', ",,\r\n")).into_bytes(),
            format!("sep=,\n\n{PLAIN},,,\n").replace('\n', "\r").into_bytes(),
            PLAIN.replace("2026-12-31", "12/31/2026").into_bytes(),
            PLAIN.replace("2026-12-31", "31 Dec 2026").into_bytes(),
            format!("VPN users; 19\" rack\nExported,2026-12-01\n,,,\n{PLAIN}").into_bytes(),
            format!("User\n{PLAIN}").into_bytes(),
            format!("\"Staff,\nall sites\",,,\n{PLAIN}").into_bytes(),
            PLAIN.replace("expires", "expires,\"Home\nTown\",Status").replace("-31", "-31,Ulm,married").into_bytes(),
            tabs.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            b"Name;Password;Group;Expires\r\nJ\xfcrgen;\"12 \x80, \"\"or\"\"; more\";a, b;31.12.2026\r\nbob;;;".to_vec(),
        ] {
            assert_eq!(read(&form).as_ref(), Ok(&expected), "{}", String::from_utf8_lossy(&form));
        }
    }

    #[test]
    fn errors_name_the_place_and_quote_no_cell() {
        for (text, expected) in [
            ("", "no users"),
            ("PK\x03\x04\0", "save it as CSV"),
            ("anna,secret\nbob,secret", "must name the columns"),
            ("anna,secret\nuser,secret\nbob,secret", "line 1 looks like a user"),
            ("anna,secret\nname,password\nzoe,secret", "line 1 looks like a user"),
            ("Staff\n\nname,Locked\nanna,secret", "column 2 has an unknown heading: \"Locked\""),
            ("Unit, team;name;Room\nsecret;anna;7", "--ignore-column 'Unit, team' --ignore-column Room"),
            ("Staff\n\nname\n*", "line 4, column 1"),
            ("Staff\nname,password", "no users"),
            (&format!("name\nanna{}", ",".repeat(LINE_LEN_MAX)), "line 2 exceeds"),
            ("name,user\na,b", "column 2 has the same meaning"),
            ("name,password\r\n\r\nanna,top,secret\r\n", "line 3, column 3"),
            ("name,comment\nanna,\"secret\nbob,\n", "line 2 has an unpaired"),
            ("name\nanna\nbob\nAnna\n*", "line 4: the name is also in line 2\nline 5, column 1"),
            ("name,expires\nanna,01/02/2027", "order of day and month"),
            ("name,expires\nanna,01.02.27", "expected a time"),
            ("name,groups\nanna,secret!", "a group name"),
        ] {
            let error = read(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{text:?}: {error}");
        }
    }

    #[test]
    fn groups_that_only_spaces_separate_are_marked() {
        let sheet = Sheet::read(b"name,groups\na,Former Sales\nb,\" x, y \"\nc,x;y z", &[]).unwrap();
        assert_eq!(
            Vec::from_iter(sheet.users.iter().map(|it| it.groups_split_at_spaces)),
            [true, false, true]
        );
    }

    #[test]
    fn oversized_sheet_is_refused_before_it_is_sent() {
        let groups = Vec::from_iter((0..8).map(|at| format!("{at:g>30}"))).join(" ");
        let rows = String::from_iter((0..9_000).map(|at| format!("user{at},{groups}\n")));
        let error = Sheet::read(format!("name,groups\n{rows}").as_bytes(), &[]).unwrap_err();
        assert!(error.ends_with("bytes; split it"), "{error}");
    }

    #[test]
    fn title_and_unused_option_draw_warnings() {
        let warnings = |text: &str| Sheet::read(text.as_bytes(), &["Room".into()]).unwrap().warnings;
        assert!(warnings("sep=;\n;\nname;room\nuser;7").is_empty());
        assert_eq!(
            warnings("Staff\nname\nanna"),
            ["the text above the header in line 2 was skipped", "there is no column \"Room\" to ignore"]
        );
    }
}
