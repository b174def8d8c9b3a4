//! The raw data of a benchmark: one value for each measurement, under a key that says what was measured.
//!
//! Tables, plots and the CSV file all derive from it.

use super::table::Cell;

#[derive(Debug)]
pub struct Samples {
    /// The names of the parts of a key.
    columns: &'static [&'static str],
    rows: Vec<(Vec<String>, f64)>,
}

impl Samples {
    pub fn new(columns: &'static [&'static str]) -> Samples {
        Samples { columns, rows: Vec::new() }
    }

    pub fn add(&mut self, key: &[&str], value: f64) {
        assert_eq!(key.len(), self.columns.len(), "a key has one part for each column");
        self.rows.push((key.iter().map(|&part| part.to_owned()).collect(), value));
    }

    /// Returns the values of a key in the order of their measurement.
    pub fn values(&self, key: &[&str]) -> Vec<f64> {
        self.rows.iter().filter(|(own, _)| own == key).map(|(_, value)| *value).collect()
    }

    /// Returns the median, minimum and maximum of a key's values.
    pub fn cell(&self, key: &[&str]) -> Cell {
        Cell::spread(&self.values(key))
    }

    /// Like `cell`, for the ratios of `key` to `base` within each round.
    pub fn ratio(&self, key: &[&str], base: &[&str]) -> Cell {
        let pairs = self.values(key).into_iter().zip(self.values(base));
        Cell::spread(&pairs.map(|(value, base)| value / base).collect::<Vec<_>>())
    }

    /// Formats the data as in RFC 4180, with LF line ends.
    pub fn csv(&self) -> String {
        let mut text = format!("{},value\n", self.columns.join(","));
        for (key, value) in &self.rows {
            let quoted: Vec<String> = key.iter().map(|part| quote(part)).collect();
            text.push_str(&format!("{},{value}\n", quoted.join(",")));
        }
        text
    }
}

fn quote(field: &str) -> String {
    match field.contains([',', '"', '\n']) {
        true => format!("\"{}\"", field.replace('"', "\"\"")),
        false => field.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_pairs_the_rounds() {
        let mut samples = Samples::new(&["case"]);
        for (a, b) in [(2.0, 1.0), (30.0, 10.0), (400.0, 100.0)] {
            samples.add(&["a"], a);
            samples.add(&["b"], b);
        }
        assert_eq!(samples.ratio(&["a"], &["b"]).to_string(), "3.00 (2.00-4.00)");
        assert_eq!(samples.ratio(&["a"], &["absent"]).to_string(), "-");
    }

    #[test]
    fn csv_quotes_separators() {
        let mut samples = Samples::new(&["case", "figure"]);
        samples.add(&["killed, \"leader\"", "ms"], 1.5);
        assert_eq!(samples.csv(), "case,figure,value\n\"killed, \"\"leader\"\"\",ms,1.5\n");
    }
}
