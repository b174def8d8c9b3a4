//! Builds the workspace's tests and scenarios, and lists and runs them with cargo-nextest.
//!
//! nextest gets a description of the finished build, so it does not take cargo's lock, and clippy can run meanwhile.
//! Neither libtest nor nextest lets a running test skip itself, so a test prints `skipped: REASON` and passes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::summary::Item;
use testbed_support::{cargo, ensure, exec};

use crate::tools;

/// Lines of a failed test's output that the summary repeats, because the original is far above.
const REPEATED_LINES: usize = 20;

/// The test program of the scenarios, as nextest names it.
const SCENARIO_PROGRAM: &str = "testbed-scenarios::scenarios";

/// The tests of one build.
#[derive(Debug)]
pub struct Suite {
    nextest: PathBuf,
    /// Holds nextest's configuration, its description of the build, and its reports.
    dir: TempDir,
}

/// Some tests of a suite.
#[derive(Clone, Debug)]
pub struct Selection {
    /// A profile of `nextest.toml`.
    pub profile: &'static str,
    /// A filterset of nextest, which narrows that of the profile.
    pub filter: String,
    /// The Kth of N parts of those tests.
    pub part: Option<(usize, usize)>,
    /// Their results depend on the speed of the host, so a stall may explain a failure.
    pub is_timed: bool,
}

/// One test of a test program.
#[derive(Clone, Debug)]
pub struct Test {
    /// The program, as nextest names it: `raft`, `raft::it` or `testbed-sim::bin/sim`.
    program: String,
    pub name: String,
    path: PathBuf,
    package: PathBuf,
}

impl Suite {
    /// Builds `pontoon` and the targets that these arguments of cargo select.
    pub fn build(targets: &[&str]) -> Result<Suite> {
        cargo::run(cargo::workspace("build", &["--bin", "pontoon"]).args(targets))?;
        let suite = Suite { nextest: tools::nextest()?, dir: tempfile::tempdir()? };

        let mut list = suite.nextest();
        list.args(cargo::workspace("list", targets).get_args());
        list.args(["--list-type", "binaries-only", "--message-format", "json"]);
        let mut metadata = cargo::command(&["metadata", "--no-deps", "--format-version", "1"]);
        let dir = suite.dir.path();
        fs::write(dir.join("binaries-metadata"), exec::run(&mut list)?)?;
        fs::write(dir.join("cargo-metadata"), exec::run(&mut metadata)?)?;
        fs::write(
            dir.join("config-file"),
            format!("store.dir = {dir:?}\n{}", include_str!("../nextest.toml")),
        )?;
        Ok(suite)
    }

    /// Returns the selected tests.
    pub fn list(&self, selection: &Selection) -> Result<Vec<Test>> {
        let text = exec::run(self.select("list", selection).args(["--message-format", "json"]))?;
        let list: Value = serde_json::from_str(&text).context("nextest's list")?;
        let mut tests = Vec::new();
        for (program, suite) in list["rust-suites"].as_object().context("nextest lists no programs")? {
            let path = |key: &str| suite[key].as_str().map(PathBuf::from).context(key);
            for (name, case) in suite["testcases"].as_object().into_iter().flatten() {
                if case["filter-match"]["status"] == "matches" {
                    let (program, name) = (program.clone(), name.clone());
                    tests.push(Test { program, name, path: path("binary-path")?, package: path("cwd")? });
                }
            }
        }
        Ok(tests)
    }

    /// Runs `tests`, which `selection` lists, and returns their results in the same order. `configure` may add
    /// arguments of `nextest run` and variables.
    pub fn run(
        &self,
        selection: &Selection,
        tests: &[Test],
        configure: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Result<Vec<Item>> {
        if tests.is_empty() {
            return Ok(Vec::new());
        }
        exec::settle_disk();
        let status = configure(&mut self.select("run", selection)).status().context("cargo nextest")?;
        let path = self.dir.path().join(selection.profile).join("junit.xml");
        let text =
            fs::read_to_string(&path).context(format!("nextest ended with {status} and left no report"))?;
        fs::remove_file(path)?;
        let items = read_report(&text, tests)?;
        ensure!(status.success() || items.iter().any(Item::failed), "nextest ended with {status}");
        Ok(items)
    }

    fn select(&self, verb: &str, selection: &Selection) -> Command {
        let mut command = self.nextest();
        // `#[ignore]` only keeps a test out of `cargo test`.
        command.args([verb, "--run-ignored", "all"]);
        command.args(["--profile", selection.profile, "--filterset", &selection.filter]);
        command.args(selection.part.map(|(number, count)| format!("--partition=slice:{number}/{count}")));
        for file in ["binaries-metadata", "cargo-metadata", "config-file"] {
            command.arg(format!("--{file}")).arg(self.dir.path().join(file));
        }
        command
    }

    fn nextest(&self) -> Command {
        let mut command = Command::new(&self.nextest);
        command.arg("nextest").current_dir(testbed_support::root());
        command
    }
}

impl Selection {
    pub fn new(profile: &'static str, filter: impl Into<String>) -> Selection {
        Selection { profile, filter: filter.into(), part: None, is_timed: false }
    }

    /// Selects exactly these tests.
    pub fn of(profile: &'static str, tests: &[Test]) -> Selection {
        let filter = |test: &Test| format!("(binary_id(={}) & test(={}))", test.program, test.name);
        Selection::new(profile, tests.iter().map(filter).collect::<Vec<_>>().join(" | "))
    }
}

impl Test {
    pub fn is_scenario(&self) -> bool {
        self.program == SCENARIO_PROGRAM
    }

    /// Returns a name that is unique in the workspace.
    pub fn id(&self) -> String {
        if self.is_scenario() { self.name.clone() } else { format!("{} {}", self.program, self.name) }
    }

    /// Returns the command that starts its program in the package's directory, as `cargo test` does.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.current_dir(&self.package).env("CARGO_MANIFEST_DIR", &self.package);
        command
    }
}

/// Looks `tests` up in a JUnit report. A test that the report lacks has failed.
fn read_report(text: &str, tests: &[Test]) -> Result<Vec<Item>> {
    let report = roxmltree::Document::parse(text).context("nextest's report")?;
    let cases: std::collections::HashMap<_, _> = report
        .descendants()
        .filter_map(|case| Some(((case.attribute("classname")?, case.attribute("name")?), case)))
        .collect();
    let result = |test: &Test| {
        let Some(case) = cases.get(&(test.program.as_str(), test.name.as_str())) else {
            return item(test.id(), false, "it did not run");
        };
        let parts = |names: [&'static str; 2]| {
            case.children().filter(move |part| names.contains(&part.tag_name().name()))
        };
        let output: String = parts(["system-out", "system-err"]).filter_map(|part| part.text()).collect();
        item(test.id(), parts(["failure", "error"]).count() == 0, &output)
    };
    Ok(tests.iter().map(result).collect())
}

/// Interprets the exit status and the output of a test.
fn item(name: String, passed: bool, output: &str) -> Item {
    let reasons = |word: &str| {
        let reason = |line: &str| {
            // With one thread, libtest prints the test's first line after its name.
            let line =
                line.split_once(" ... ").filter(|_| line.starts_with("test ")).map_or(line, |(_, rest)| rest);
            let (first, why) = line.trim_start().split_once([' ', ':'])?;
            first.eq_ignore_ascii_case(word).then(|| why.trim().to_owned())
        };
        output.lines().filter_map(reason).reduce(|all, why| format!("{all}; {why}"))
    };
    let before_backtrace = output.split("stack backtrace:").next().unwrap_or_default();
    let result = match passed {
        true => reasons("skipped").map_or(Ok(()), |why| Err(Stop::Skipped(why))),
        false => Err(format!("\n{}", exec::tail(before_backtrace, REPEATED_LINES)).into()),
    };
    Item { name, result, repeated: reasons("repeated") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_distinguishes_passed_skipped_failed_and_missing_tests() {
        let report = r#"<testsuites><testsuite name="p">
            <testcase classname="p" name="a"><system-out>repeated: a stall</system-out></testcase>
            <testcase classname="p" name="b"><system-out>test b ... SKIPPED b: no file
 skipped: no root</system-out></testcase>
            <testcase classname="p" name="c"><failure/><system-err>skipped: one case</system-err></testcase>
            <testcase classname="other" name="d"/>
        </testsuite></testsuites>"#;
        let tests = ["a", "b", "c", "d"].map(|name| Test {
            program: "p".into(),
            name: name.into(),
            path: PathBuf::new(),
            package: PathBuf::new(),
        });
        let items = read_report(report, &tests).unwrap();
        assert!(items[0].result.is_ok() && items[1].skipped() && items[2].failed() && items[3].failed());
        assert_eq!(items[0].repeated.as_deref(), Some("a stall"));
        assert_eq!(items[1].result.as_ref().unwrap_err().to_string(), "b: no file; no root");
    }
}
