//! The results of tests, scenarios and other steps, and the summary that ends a run.

use crate::outcome::{Result, Stop};

/// One line of the summary.
#[derive(Debug)]
pub struct Item {
    pub name: String,
    pub result: Result,
    /// The reason why a first run was discarded.
    pub repeated: Option<String>,
}

impl Item {
    pub fn new(name: impl Into<String>, result: Result) -> Item {
        Item { name: name.into(), result, repeated: None }
    }

    pub fn skipped(&self) -> bool {
        self.result.as_ref().is_err_and(Stop::is_skip)
    }

    pub fn failed(&self) -> bool {
        self.result.is_err() && !self.skipped()
    }
}

/// Prints the repeated, skipped and failed items, then the totals. Returns true if nothing failed.
pub fn summarise(items: &[Item]) -> bool {
    let list = |label: &str, reason: fn(&Item) -> Option<String>| {
        let listed = items.iter().filter_map(|item| Some((&item.name, reason(item)?)));
        listed.inspect(|(name, why)| println!("{label:<8} {name}: {why}")).count()
    };
    println!();
    list("repeated", |item| item.repeated.clone());
    let skipped =
        list("skipped", |item| item.result.as_ref().err().filter(|_| item.skipped()).map(Stop::to_string));
    let failed =
        list("FAILED", |item| item.result.as_ref().err().filter(|_| item.failed()).map(Stop::to_string));
    println!("{} passed, {failed} failed, {skipped} skipped", items.len() - failed - skipped);
    failed == 0
}
