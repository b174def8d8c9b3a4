//! The results of tests, scenarios and other steps, and the summary that ends a run.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::scenarios::ScenarioResult;
use crate::support::outcome::{Result, Stop};

/// One line of the summary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Item {
    pub name: String,
    /// The reason for a failure or skip; `None` if it passed.
    pub fault: Option<String>,
    pub skipped: bool,
    /// The reason why a first run was discarded.
    #[serde(default)]
    pub repeated: Option<String>,
    pub seconds: f64,
}

impl Item {
    pub fn new(name: impl Into<String>, result: &Result, took: Duration) -> Item {
        Item {
            name: name.into(),
            fault: result.as_ref().err().map(Stop::to_string),
            skipped: result.as_ref().is_err_and(Stop::is_skip),
            repeated: None,
            seconds: took.as_secs_f64(),
        }
    }

    pub fn failed(&self) -> bool {
        self.fault.is_some() && !self.skipped
    }
}

/// Converts the results of scenarios to summary lines.
pub fn items(ended: &[ScenarioResult]) -> Vec<Item> {
    let item = |one: &ScenarioResult| Item {
        repeated: one.repeated.clone(),
        ..Item::new(one.name, &one.result, one.took)
    };
    ended.iter().map(item).collect()
}

/// Prints the skipped and failed items, then the totals. Returns true if nothing failed.
pub fn summarise(items: &[Item]) -> bool {
    summarise_after(items, items.iter().map(|item| item.seconds).sum())
}

/// As [`summarise`], for items that ran concurrently within `seconds`.
pub(super) fn summarise_after(items: &[Item], seconds: f64) -> bool {
    let skipped: Vec<&Item> = items.iter().filter(|item| item.skipped).collect();
    let failed: Vec<&Item> = items.iter().filter(|item| item.failed()).collect();
    println!();
    for (item, why) in items.iter().filter_map(|item| Some((item, item.repeated.as_ref()?))) {
        println!("repeated {:<28} {why}", item.name);
    }
    for item in &skipped {
        println!("skipped  {:<28} {}", item.name, item.fault.as_deref().unwrap_or(""));
    }
    for item in &failed {
        println!("FAILED   {:<28} {}", item.name, item.fault.as_deref().unwrap_or(""));
    }
    println!("in {seconds:.0} s");
    println!(
        "{} passed, {} failed, {} skipped",
        items.len() - failed.len() - skipped.len(),
        failed.len(),
        skipped.len()
    );
    failed.is_empty()
}
