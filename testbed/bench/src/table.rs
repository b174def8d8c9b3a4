//! A table of benchmark results, printed as columns or written as JSON.

use std::fmt;

pub use node_demo::bench::results::{quantile, sorted};
use serde_json::{Map, Value, json};
use testbed_support::outcome::{Context, Result};

/// Results with a title, column names and notes.
#[derive(Clone, Debug)]
pub struct Table {
    title: String,
    columns: Vec<String>,
    rows: Vec<Vec<Cell>>,
    notes: Vec<String>,
}

#[derive(Clone, Debug)]
pub enum Cell {
    Text(String),
    /// A single measurement.
    Number(f64),
    /// A repeated measurement.
    Spread(Spread),
    /// Nothing was measured.
    Nothing,
}

/// The median, minimum and maximum of several measurements.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
    pub count: usize,
}

impl Spread {
    /// Ignores NaN. Returns `None` if no value remains.
    pub fn of(values: &[f64]) -> Option<Spread> {
        let sorted = sorted(values);
        Some(Spread {
            median: quantile(&sorted, 0.5)?,
            min: *sorted.first()?,
            max: *sorted.last()?,
            count: sorted.len(),
        })
    }
}

impl Table {
    pub fn new(title: impl Into<String>, columns: &[&str]) -> Table {
        let columns = columns.iter().map(|&name| name.to_owned()).collect();
        Table { title: title.into(), columns, rows: Vec::new(), notes: Vec::new() }
    }

    /// Appends a row with one cell per column.
    pub fn row(&mut self, cells: Vec<Cell>) {
        debug_assert_eq!(cells.len(), self.columns.len());
        self.rows.push(cells);
    }

    /// Adds a note that explains the results.
    pub fn note(mut self, text: impl Into<String>) -> Table {
        self.notes.push(text.into());
        self
    }

    /// Returns the cell in `column` of the row that starts with these texts.
    pub fn cell(&self, start: &[&str], column: &str) -> Result<Cell> {
        let row =
            self.rows.iter().find(|row| row.iter().zip(start).all(|(cell, text)| cell.to_string() == *text));
        let found = row.zip(self.columns.iter().position(|name| name == column));
        found.map(|(row, at)| row[at].clone()).context(format!("{}: no {column} of {start:?}", self.title))
    }

    pub fn markdown(&self) -> String {
        let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
        let text = |cell: &Cell| match cell {
            Cell::Number(number) => grouped(*number),
            Cell::Nothing => String::new(),
            _ => cell.to_string(),
        };
        let rows: String = self.rows.iter().map(|row| line(&Vec::from_iter(row.iter().map(text)))).collect();
        format!("{}{}|\n{rows}", line(&self.columns), "|---".repeat(self.columns.len()))
    }

    pub fn json(&self) -> Value {
        let row = |cells: &Vec<Cell>| {
            let named = self.columns.iter().zip(cells).map(|(name, cell)| (name.clone(), cell.json()));
            Value::Object(named.collect::<Map<String, Value>>())
        };
        let rows: Vec<Value> = self.rows.iter().map(row).collect();
        json!({ "title": self.title, "rows": rows, "notes": self.notes })
    }
}

impl Cell {
    pub fn spread(values: &[f64]) -> Cell {
        Spread::of(values).map_or(Cell::Nothing, Cell::Spread)
    }

    fn json(&self) -> Value {
        match self {
            Cell::Text(text) => json!(text),
            Cell::Number(number) => json!(number),
            Cell::Spread(Spread { median, min, max, count }) => {
                json!({ "median": median, "min": min, "max": max, "count": count })
            }
            Cell::Nothing => Value::Null,
        }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Cell {
        Cell::Text(text.to_owned())
    }
}

impl From<Option<f64>> for Cell {
    fn from(number: Option<f64>) -> Cell {
        number.map_or(Cell::Nothing, Cell::Number)
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cell::Text(text) => f.write_str(text),
            Cell::Number(number) => f.write_str(&short(*number)),
            Cell::Spread(Spread { median, count: 1, .. }) => f.write_str(&short(*median)),
            Cell::Spread(Spread { median, min, max, .. }) => {
                write!(f, "{} ({}-{})", short(*median), short(*min), short(*max))
            }
            Cell::Nothing => f.write_str("-"),
        }
    }
}

/// Formats a number with about three significant digits.
pub fn short(number: f64) -> String {
    match number.abs() {
        size if size >= 99.95 => format!("{number:.0}"),
        size if size >= 9.995 => format!("{number:.1}"),
        _ => format!("{number:.2}"),
    }
}

/// Like `short`, with a comma between thousands.
pub fn grouped(number: f64) -> String {
    match number.round() as u64 {
        whole @ 1_000.. => {
            let mut text = whole.to_string();
            (1..text.len()).rev().skip(2).step_by(3).for_each(|at| text.insert(at, ','));
            text
        }
        _ => short(number),
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "   {}", self.title)?;
        let shown: Vec<Vec<String>> =
            self.rows.iter().map(|row| row.iter().map(Cell::to_string).collect()).collect();
        let heads: Vec<String> = self.columns.clone();
        let width = |at: usize| shown.iter().chain([&heads]).map(|row| row[at].chars().count()).max();
        let widths: Vec<usize> = (0..heads.len()).map(|at| width(at).unwrap_or(0)).collect();
        for row in [&heads].into_iter().chain(&shown) {
            let cells = row.iter().zip(&widths).enumerate().map(|(at, (cell, &width))| match at {
                0 => format!("{cell:<width$}"),
                _ => format!("{cell:>width$}"),
            });
            writeln!(f, "   {}", cells.collect::<Vec<_>>().join("   "))?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "   {note}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_ignores_nan() {
        assert_eq!(Spread::of(&[3.0, f64::NAN, 1.0]).map(|it| (it.median, it.count)), Some((2.0, 2)));
    }

    #[test]
    fn table_renders_as_text_and_json() {
        let mut table = Table::new("cost", &["who", "CPU-s/GB"]).note("of gold");
        table.row(vec!["a".into(), Cell::spread(&[3.0, 1.0, 20.0])]);
        table.row(vec!["longer".into(), Cell::Nothing]);
        let lines = [
            "cost",
            "who              CPU-s/GB",
            "a        3.00 (1.00-20.0)",
            "longer                  -",
            "of gold",
        ];
        assert_eq!(table.to_string(), lines.map(|line| format!("   {line}\n")).concat());
        assert_eq!(table.json()["rows"][0]["CPU-s/GB"]["max"], 20.0);
    }
}
