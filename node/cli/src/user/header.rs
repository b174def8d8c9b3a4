//! Finds the header of a list of users below any title, and the meaning of its columns.

use std::cmp::Reverse;

use csv::{Reader, ReaderBuilder, StringRecord};
use node_api::output::shell_quoted;

pub const EXPECTED: &str = "a row above the users must name the columns: name, and any of password, groups, expires, \
                            address, state and comment";
const SEPARATORS: [u8; 3] = *b",;\t";
/// The header is among this many lines that are not empty.
const LINES_MAX: usize = 50;

#[derive(Debug)]
pub struct Header {
    /// The offset of its first byte in the text.
    pub start: usize,
    pub separator: u8,
    pub columns: Vec<Column>,
    headings: StringRecord,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column {
    Name,
    Password,
    Groups,
    Expires,
    Address,
    State,
    Skipped,
    Unknown,
    Unnamed,
}

impl Header {
    /// Returns the row with the most known headings, one of them for the name. `separator` is `None` if the file does not
    /// declare one. `ignored` holds the values of `--ignore-column`.
    pub fn find(text: &[u8], separator: Option<u8>, ignored: &[String]) -> Option<Header> {
        let candidates = filled_lines(text).take(LINES_MAX).flat_map(|start| {
            let nearest = text[start..].iter().copied().find(|byte| SEPARATORS.contains(byte));
            let guesses = nearest.into_iter().chain(SEPARATORS).filter(move |_| separator.is_none());
            separator.into_iter().chain(guesses).filter_map(move |separator| {
                let headings = reader(&text[start..], separator).into_records().next()?.ok()?;
                let columns = headings.iter().map(|heading| Column::of(heading, ignored)).collect();
                Some(Header { start, separator, columns, headings })
            })
        });
        candidates
            .filter(|header| header.columns.contains(&Column::Name))
            .min_by_key(|header| Reverse(header.columns.iter().filter(|column| column.is_read()).count()))
    }

    /// Refuses repeated and unknown headings. An unknown column is not skipped, because it may say that a user is locked.
    pub fn check(&self) -> Result<(), String> {
        let (mut errors, mut options) = (Vec::new(), String::new());
        for (at, (column, heading)) in self.columns.iter().zip(&self.headings).enumerate() {
            let fault = match column {
                Column::Unknown => "an unknown heading",
                _ if column.is_read() && self.columns[..at].contains(column) => {
                    "the same meaning as an earlier one"
                }
                _ => continue,
            };
            let heading = heading.trim().replace(char::is_control, " ");
            errors.push(format!("column {} has {fault}: {heading:?}", at + 1));
            options += &format!(" --ignore-column {}", shell_quoted(&heading));
        }
        match errors.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "{}\n{EXPECTED}\nif that data does not affect access, skip it with {options}",
                errors.join("\n")
            )),
        }
    }

    pub fn has(&self, heading: &str) -> bool {
        self.headings.iter().any(|own| normalized(own) == normalized(heading))
    }
}

impl Column {
    fn of(heading: &str, ignored: &[String]) -> Column {
        match normalized(heading).as_str() {
            other if other.starts_with('#') || ignored.iter().any(|it| normalized(it) == other) => {
                Column::Skipped
            }
            "name" | "user" | "username" | "login" => Column::Name,
            "password" => Column::Password,
            "groups" | "group" => Column::Groups,
            "expires" | "expiresat" | "expiry" => Column::Expires,
            "address" | "addresses" | "fixedaddress" => Column::Address,
            "state" | "status" => Column::State,
            "comment" | "note" | "notes" => Column::Skipped,
            "" => Column::Unnamed,
            _ => Column::Unknown,
        }
    }

    fn is_read(self) -> bool {
        !matches!(self, Column::Skipped | Column::Unknown | Column::Unnamed)
    }
}

pub fn reader(text: &[u8], separator: u8) -> Reader<&[u8]> {
    ReaderBuilder::new().delimiter(separator).has_headers(false).flexible(true).from_reader(text)
}

/// Returns the offsets of the lines that have more than empty cells.
pub fn filled_lines(text: &[u8]) -> impl Iterator<Item = usize> {
    let mut end = 0;
    text.split_inclusive(|&byte| byte == b'\n').filter_map(move |line| {
        end += line.len();
        let is_empty = line.iter().all(|byte| SEPARATORS.contains(byte) || b" \"\n".contains(byte));
        (!is_empty).then_some(end - line.len())
    })
}

fn normalized(heading: &str) -> String {
    heading.to_lowercase().replace(|c: char| c.is_whitespace() || c.is_control() || "_-".contains(c), "")
}
