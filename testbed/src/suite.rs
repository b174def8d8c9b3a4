//! Builds and lists the workspace's tests and scenarios, and runs each in a process of its own.
//!
//! cargo-nextest runs them if it is installed, and adds timeouts and progress. Neither way takes cargo's lock after the
//! build, so clippy can run meanwhile. Neither libtest nor nextest lets a running test skip itself, so a test prints
//! `skipped: REASON` and passes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::parallel::parallel_map;
use testbed_support::summary::Item;
use testbed_support::{cargo, ensure, exec, root};

/// Lines of a failed test's output that the summary repeats, because the original is far above.
const REPEATED_LINES: usize = 20;

/// The tests of one build.
#[derive(Debug)]
pub struct Suite {
    pub tests: Vec<Test>,
    /// Holds nextest's description of the build and its report, if nextest is installed.
    nextest: Option<TempDir>,
}

/// One test of a test program.
#[derive(Clone, Debug)]
pub struct Test {
    /// The program, as nextest names it: `raft`, `raft::it` or `testbed-sim::bin/sim`.
    pub program: String,
    pub name: String,
    /// It has `#[ignore]`.
    pub ignored: bool,
    path: PathBuf,
    package: PathBuf,
}

/// How a group of tests runs.
#[derive(Clone, Copy, Debug)]
pub struct Mode<'a> {
    pub jobs: usize,
    /// Environment variables and their values.
    pub variables: &'a [(&'a str, &'a str)],
    /// Also prints the output of the tests that pass.
    pub verbose: bool,
}

impl Suite {
    /// Builds `pontoon` and the targets that these arguments of cargo select.
    pub fn build(targets: &[&str]) -> Result<Suite> {
        let mut build =
            cargo::workspace("build", &["--bin", "pontoon", "--message-format=json-render-diagnostics"]);
        let output = build.args(targets).stderr(Stdio::inherit()).output().context("cargo")?;
        ensure!(output.status.success(), "`{}` ended with {}", exec::show(&build), output.status);
        let mut tests = Vec::new();
        for program in String::from_utf8_lossy(&output.stdout).lines().filter_map(test_program) {
            let list = |flag| exec::run(program.command().args(["--list", "--format", "terse", flag]));
            let ignored = list("--ignored")?;
            tests.extend(list("--include-ignored")?.lines().filter_map(|line| {
                let name = line.strip_suffix(": test")?.to_owned();
                Some(Test { name, ignored: ignored.lines().any(|it| it == line), ..program.clone() })
            }));
        }
        ensure!(!tests.is_empty(), "cargo built no test");
        tests.sort_by_cached_key(Test::id);
        let nextest = exec::installed("cargo-nextest").then(|| describe_build(targets)).transpose()?;
        Ok(Suite { tests, nextest })
    }

    /// Runs `tests` and returns their results in the same order.
    pub fn run(&self, tests: &[&Test], mode: Mode) -> Result<Vec<Item>> {
        exec::settle_disk();
        match &self.nextest {
            Some(dir) if !tests.is_empty() => run_with_nextest(dir.path(), tests, mode),
            _ => parallel_map(mode.jobs, tests.iter(), |test| test.run(mode)).into_iter().collect(),
        }
    }
}

impl Test {
    pub fn is_scenario(&self) -> bool {
        self.program == "testbed-scenarios::scenarios"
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

    fn run(&self, mode: Mode) -> Result<Item> {
        let output = self
            .command()
            .args(["--exact", &self.name, "--nocapture"])
            .envs(mode.variables.iter().copied())
            .output()?;
        let passed = output.status.success();
        let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        let shown = if passed && !mode.verbose { "" } else { &text };
        print!("   {} {}\n{shown}", if passed { "PASS" } else { "FAIL" }, self.id());
        Ok(item(self.id(), passed, &text))
    }
}

/// Returns the test program that a message of cargo announces, as a test without a name.
fn test_program(line: &str) -> Option<Test> {
    let message =
        serde_json::from_str::<Value>(line).ok().filter(|message| message["profile"]["test"] == true)?;
    let package = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
    // The package in `node/io` is called `node-io`.
    let package_name = package.strip_prefix(root()).unwrap_or(&package).to_string_lossy().replace('/', "-");
    let target = message["target"]["name"].as_str()?;
    let program = match message["target"]["kind"][0].as_str()? {
        "lib" => package_name,
        "test" => format!("{package_name}::{target}"),
        kind => format!("{package_name}::{kind}/{target}"),
    };
    Some(Test {
        program,
        name: String::new(),
        ignored: false,
        path: message["executable"].as_str()?.into(),
        package,
    })
}

/// Writes the files with which nextest runs the tests of a finished build without calling cargo.
fn describe_build(targets: &[&str]) -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let mut list = cargo::command(&["nextest"]);
    list.args(cargo::workspace("list", targets).get_args());
    list.args(["--list-type", "binaries-only", "--message-format", "json"]);
    fs::write(dir.path().join("binaries-metadata"), exec::run(&mut list)?)?;
    let metadata = exec::run(&mut cargo::command(&["metadata", "--no-deps", "--format-version", "1"]))?;
    fs::write(dir.path().join("cargo-metadata"), metadata)?;
    let config = format!("store.dir = {:?}\n{}", dir.path(), include_str!("../nextest.toml"));
    fs::write(dir.path().join("config-file"), config)?;
    Ok(dir)
}

fn run_with_nextest(dir: &Path, tests: &[&Test], mode: Mode) -> Result<Vec<Item>> {
    let mut command = cargo::command(&["nextest", "run", "--test-threads", &mode.jobs.to_string()]);
    for file in ["binaries-metadata", "cargo-metadata", "config-file"] {
        command.arg(format!("--{file}")).arg(dir.join(file));
    }
    command.args(["--success-output", if mode.verbose { "immediate" } else { "never" }]);
    command.args(["--", "--exact"]).args(tests.iter().map(|test| &test.name));
    let status = command.envs(mode.variables.iter().copied()).status().context("cargo nextest")?;
    let path = dir.join("default/junit.xml");
    let text =
        fs::read_to_string(&path).context(format!("nextest ended with {status} and left no report"))?;
    fs::remove_file(path)?;
    read_report(&text, tests)
}

/// Looks `tests` up in a JUnit report. A test that the report lacks has failed.
fn read_report(text: &str, tests: &[&Test]) -> Result<Vec<Item>> {
    let report = roxmltree::Document::parse(text).context("nextest's report")?;
    let cases: std::collections::HashMap<_, _> = report
        .descendants()
        .filter_map(|case| Some(((case.attribute("classname")?, case.attribute("name")?), case)))
        .collect();
    let result = |test: &&Test| {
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
            ignored: false,
            path: root(),
            package: root(),
        });
        let items = read_report(report, &tests.each_ref()).unwrap();
        assert!(items[0].result.is_ok() && items[1].skipped() && items[2].failed() && items[3].failed());
        assert_eq!(items[0].repeated.as_deref(), Some("a stall"));
        assert_eq!(items[1].result.as_ref().unwrap_err().to_string(), "b: no file; no root");
    }
}
