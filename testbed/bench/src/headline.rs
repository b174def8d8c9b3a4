//! The headline table of the README and the manual: parts of `handover`, `ha` and `scale`, all with default settings.
//! The clients of `scale` send liveness checks, which is the worse of its two crowds.
//!
//! `--publish` replaces the table in both pages, and the plots in `docs/figures`.

use std::fs;

use testbed_net::world::TestEnv;
use testbed_support::outcome::{Context, Result};
use testbed_support::root;

use super::options::Options;
use super::table::{Cell, Spread, Table, grouped};
use super::{ha, handover, scale};

pub const NAME: &str = "headline";

/// The pages with the table, which follows this line in each.
const PAGES: [&str; 2] = ["README.md", "docs/reference/performance.md"];
const MARKER: &str = "<!-- `cargo figures headline --publish` writes the table that follows this line. -->\n";
const PLOTS: [&str; 2] = ["handover.svg", "scale.svg"];

/// Each row of the headline table about an outage, and its case of `handover`.
const OUTAGES: [(&str, &str); 4] = [
    ("Outage when the node that serves a tunnel is killed, ms", "killed"),
    ("The same if it is also the leader, ms", "leader-killed"),
    ("Outage when all links of that node are cut, ms", "all-links"),
    ("The same if it is also the leader, ms", "leader-all-links"),
];

/// The case of `ha` that most tunnels of a cluster are in.
const PLACEMENT: &str = "other-owner";

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let with = |rounds: u32, seconds: Option<u32>, cases: &[&str]| Options {
        rounds: (!options.quick).then_some(rounds),
        seconds: seconds.filter(|_| !options.quick),
        cases: cases.iter().map(|&case| case.to_owned()).collect(),
        ..options.clone()
    };
    let outages = handover::run(env, &with(10, None, &[]))?;
    let traffic = ha::run(env, &with(3, Some(2), &["offloads", "wire"]))?;
    let sizes = scale::run(env, &with(3, Some(3), &[scale::CHECKING]))?;

    let mut table = Table::new("headline figures", &["figure", "median", "worst"]);
    for (label, case) in OUTAGES {
        let row = [handover::description(case)?];
        table.row(vec![label.into(), outages[0].cell(&row, "p50 ms")?, outages[0].cell(&row, "max ms")?]);
    }
    let mut add = |label: &str, cell: Cell, worst: fn(Spread) -> f64| match cell {
        Cell::Spread(spread) => {
            let worst = (spread.count > 1).then(|| worst(spread));
            table.row(vec![label.into(), Cell::Number(spread.median), worst.into()]);
            Ok(())
        }
        _ => Err(format!("not measured: {label}")),
    };
    let labels =
        ["Download through one tunnel with ESP in UDP, Gbit/s", "The same without network offloads, Gbit/s"];
    for (label, load) in labels.into_iter().zip(&traffic) {
        add(label, load.cell(&[PLACEMENT, "down"], "Gbit/s")?, |it| it.min)?;
    }
    let count = scale::counts(options).pop().context("no number of tunnels")?;
    let at_size = |figure| sizes[0].cell(&[figure], &count.to_string());
    let tunnels = grouped(count as f64);
    add(&format!("{tunnels} tunnels: set-ups per second"), at_size(scale::SETUPS)?, |it| it.min)?;
    for (label, figure) in [
        ("outage when a follower is killed, ms", scale::SILENCES[0]),
        ("idle CPU time of a node, % of a core", scale::IDLE),
        ("memory of a node, MiB", scale::MEMORY),
    ] {
        add(&format!("{tunnels} tunnels: {label}"), at_size(figure)?, |it| it.max)?;
    }
    if options.publish {
        publish(&table, options)?;
    }
    Ok([outages, traffic, sizes, vec![table]].concat())
}

fn publish(table: &Table, options: &Options) -> Result {
    for page in PAGES {
        let text = fs::read_to_string(root().join(page)).context(page)?;
        let text = with_table(&text, &table.markdown()).context(format!("{page} lacks {MARKER}"))?;
        fs::write(root().join(page), text).context(page)?;
    }
    for plot in PLOTS {
        fs::copy(options.out_dir().join(plot), root().join("docs/figures").join(plot)).context(plot)?;
    }
    Ok(())
}

/// Replaces the table that follows `MARKER`.
fn with_table(page: &str, table: &str) -> Option<String> {
    let (before, rest) = page.split_once(MARKER)?;
    let after: String = rest.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
    Some([before, MARKER, table, &after].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_marked_table_is_replaced() {
        let mut table = Table::new("", &["figure", "median", "worst"]);
        table.row(vec!["rate".into(), Cell::Number(1_234.4), Cell::Nothing]);
        let page = format!("| a |\n\n{MARKER}| old |\n|---|\n\n| b |\n");
        let new = "| figure | median | worst |\n|---|---|---|\n| rate | 1,234 |  |\n";
        assert_eq!(with_table(&page, &table.markdown()), Some(format!("| a |\n\n{MARKER}{new}\n| b |\n")));
    }

    #[test]
    fn each_page_has_the_marker() {
        for page in PAGES {
            assert!(fs::read_to_string(root().join(page)).unwrap().contains(MARKER), "{page}");
        }
    }
}
