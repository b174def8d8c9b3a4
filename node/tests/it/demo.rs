//! End-to-end tests of `pontoon demo`: a node is killed or drained while a small file is downloaded.
//!
//! A test is skipped, with a message, if the machine allows no namespaces or TUN devices. All values come from the JSON
//! document that the command prints.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

/// Each demo uses all available CPUs.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
/// The arguments of a single-node demo that runs long enough to be stopped.
const LONG: &str = "--nodes 1 --size 1GiB";

/// Runs the demo and returns its summary. Prints a skip message and returns `None` if the machine does not allow it.
fn demo(test: &str, arguments: &str) -> Option<Value> {
    let _turn = ONE_AT_A_TIME.lock();
    let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
    let output =
        command.args(["demo", "-o", "json"]).args(arguments.split(' ')).output().expect("the program starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    let forbidden = ["cannot create namespaces", "/dev/net/tun", "cannot create the TUN device"];
    if !output.status.success() && forbidden.iter().any(|words| stderr.contains(words)) {
        println!("skipped: {test}: {}", stderr.trim());
        return None;
    }
    assert!(output.status.success(), "{stderr}");
    Some(serde_json::from_slice(&output.stdout).expect("one JSON document"))
}

/// Asserts the properties that hold after any failure.
fn assert_invariants(summary: &Value) {
    assert_eq!(summary["schema"], 1);
    for check in ["file_intact", "same_sa", "digests_agree"] {
        assert_eq!(summary[check], true, "{check}: {summary}");
    }
    for counter in ["numbers_twice", "ivs_twice", "ike_messages"] {
        assert_eq!(summary[counter], 0, "{counter}: {summary}");
    }
}

#[test]
fn a_download_survives_a_killed_owner() {
    let Some(summary) = demo("a_download_survives_a_killed_owner", "--size 8MiB") else { return };
    assert_invariants(&summary);
    assert_eq!((&summary["octets"], &summary["nodes"]), (&(8 << 20).into(), &3.into()));
    assert!(summary["killed"].as_str().is_some_and(|name| name.starts_with("edge-")), "{summary}");
    // 8 MiB in packets of at most 1,400 bytes.
    assert!(summary["esp_packets"].as_u64().expect("a number") >= 5_992, "{summary}");
    let gap = |part: &str| summary["gap"][part].as_f64().expect("a number");
    assert!(gap("gap_ms") > 0.0, "{summary}");
    let parts = ["detect_ms", "commit_ms", "resume_ms", "rest_ms"].map(gap);
    assert!((parts.iter().sum::<f64>() - gap("gap_ms")).abs() < 0.001, "{summary}");
}

#[test]
fn a_download_survives_a_killed_leader() {
    let arguments = "--size 8MiB --kill leader";
    let Some(summary) = demo("a_download_survives_a_killed_leader", arguments) else { return };
    assert_invariants(&summary);
}

#[test]
#[ignore = "needs an idle machine"]
fn a_drain_loses_nothing() {
    let Some(summary) = demo("a_drain_loses_nothing", "--size 8MiB --drain") else { return };
    assert_invariants(&summary);
    assert_eq!((&summary["killed"], &summary["probes_lost"]), (&Value::Null, &0.into()), "{summary}");
}

#[test]
fn single_node_resumes_after_restart() {
    let arguments = "--nodes 1 --size 8MiB";
    let Some(summary) = demo("single_node_resumes_after_restart", arguments) else { return };
    assert_invariants(&summary);
    assert_eq!(summary["killed"], "edge-1");
}

#[test]
fn one_byte_download_succeeds_without_failure() {
    let arguments = "--size 1B --kill none --nodes 1";
    let Some(summary) = demo("one_byte_download_succeeds_without_failure", arguments) else { return };
    assert_eq!(
        (&summary["octets"], &summary["killed"], &summary["gap"]),
        (&1.into(), &Value::Null, &Value::Null)
    );
    assert_eq!(summary["file_intact"], true);
}

/// Starts a demo and reads `lines` lines of its output. Returns the process, its stdout and its directory,
/// or `None` if the machine does not allow the demo.
fn start_demo(test: &str, arguments: &str, lines: usize) -> Option<(Child, BufReader<ChildStdout>, PathBuf)> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
    command.arg("demo").args(arguments.split(' ')).stdout(Stdio::piped());
    let mut demo = command.stderr(Stdio::piped()).spawn().expect("the program starts");
    let dir = std::env::temp_dir().join(format!("pontoon-demo-{}", demo.id()));
    let mut stdout = BufReader::new(demo.stdout.take().expect("a pipe"));
    for _ in 0..lines {
        let mut line = String::new();
        if stdout.read_line(&mut line).expect("text") == 0 {
            let output = demo.wait_with_output().expect("it ends");
            let stderr = String::from_utf8_lossy(&output.stderr);
            let forbidden = stderr.contains("cannot create namespaces") || stderr.contains("/dev/net/tun");
            assert!(forbidden, "{stderr}");
            println!("skipped: {test}: {}", stderr.trim());
            return None;
        }
    }
    Some((demo, stdout, dir))
}

#[test]
fn interrupted_demo_cleans_up() {
    // The heading, the node, the client, an empty line, and the start of the download.
    let Some((demo, _story, dir)) = start_demo("interrupted_demo_cleans_up", LONG, 5) else { return };
    assert!(dir.is_dir(), "the directory exists while the demo runs");
    let parts = descendants(demo.id());
    assert_eq!(parts.len(), 5, "machine, node, exit helper, client and server");
    let pid = nix::unistd::Pid::from_raw(demo.id().cast_signed());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).expect("it runs");
    let output = demo.wait_with_output().expect("it ends");
    assert_eq!(output.status.code(), Some(130), "{}", String::from_utf8_lossy(&output.stderr));
    assert_cleaned_up(&dir, &parts);
}

/// As with `pontoon demo | head -1`.
#[test]
fn demo_cleans_up_when_stdout_is_closed() {
    let Some((demo, stdout, dir)) = start_demo("demo_cleans_up_when_stdout_is_closed", LONG, 1) else {
        return;
    };
    drop(stdout);
    let output = demo.wait_with_output().expect("it ends");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "a closed stdout is not an error: {stderr}");
    assert_cleaned_up(&dir, &[]);
}

/// Follows the instructions that `--keep` prints.
#[test]
#[ignore = "needs an idle machine"]
fn kept_demo_serves_its_console_and_its_commands_work() {
    let _turn = ONE_AT_A_TIME.lock();
    let test = "kept_demo_serves_its_console_and_its_commands_work";
    // `--drain` selects the relaxed timing, under which a busy machine causes no failover.
    let Some((demo, stdout, dir)) = start_demo(test, "--size 1MiB --drain --keep", 1) else { return };
    let mut demo = Interrupting(demo);
    // A demo that fails ends its output early, and gives the reason on stderr.
    let stderr = demo.0.stderr.take().expect("a pipe");
    std::thread::spawn(|| {
        BufReader::new(stderr).lines().map_while(Result::ok).for_each(|line| eprintln!("{line}"))
    });
    let mut lines = stdout.lines().map(|line| line.expect("text"));
    let mut line_with = |text: &str| lines.find(|line| line.contains(text)).expect(text).trim().to_owned();
    let (url, status, kill) = (line_with("http://"), line_with("nsenter"), line_with("kill -9 PID"));

    for command in ["status", "sas --long", "segments", "events", "members"] {
        let command = format!("{}{command}", status.strip_suffix("status").expect("the command is `status`"));
        let output = Command::new("sh").args(["-c", &command]).output().expect("a shell starts");
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    }
    wait_for_console(&url, "tunnels?search=rosa", |it| {
        it["sas"][0]["children"][0]["bytes_out"].as_u64() > Some(0)
    });
    wait_for_console(&url, "attempts", |it| it["attempts"].to_string().contains("sven@example.org"));

    // Another node takes the place of the one that serves the console.
    let snapshot = wait_for_console(&url, "snapshot", |_| true);
    let serving = snapshot["status"]["node"].as_str().expect("a name");
    let pid = kill.split(serving).nth(1).and_then(|rest| rest.split(',').next()).expect("a process ID");
    assert!(Command::new("kill").args(["-9", pid.trim()]).status().expect("kill starts").success());
    wait_for_console(&url, "snapshot", |it| it["status"]["node"] != serving);
    line_with("is restarting");
    wait_for_console(&url, "snapshot", |it| it["status"]["quorum"]["up"] == 3);
    assert_eq!(demo.interrupt(), Some(130));
    assert_cleaned_up(&dir, &[]);
}

/// A demo that is interrupted on drop, so that a failed test leaves no cluster running.
struct Interrupting(Child);

impl Interrupting {
    fn interrupt(&mut self) -> Option<i32> {
        if let Ok(None) = self.0.try_wait() {
            let pid = nix::unistd::Pid::from_raw(self.0.id().cast_signed());
            nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).ok()?;
        }
        self.0.wait().ok()?.code()
    }
}

impl Drop for Interrupting {
    fn drop(&mut self) {
        self.interrupt();
    }
}

/// Polls a document of the console at `url` until it satisfies `holds`, and returns it.
fn wait_for_console(url: &str, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let host = url.split('/').nth(2).expect("a URL");
    let get = || -> Option<Value> {
        let (mut stream, mut text) = (TcpStream::connect(host).ok()?, String::new());
        write!(stream, "GET /console/api/{name} HTTP/1.1\r\nHost: {host}\r\n\r\n").ok()?;
        stream.read_to_string(&mut text).ok()?;
        serde_json::from_str(text.strip_prefix("HTTP/1.1 200")?.split_once("\r\n\r\n")?.1).ok()
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match get() {
            Some(document) if holds(&document) => return document,
            last => assert!(Instant::now() < deadline, "{name}: {last:?}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn assert_cleaned_up(dir: &Path, processes: &[u32]) {
    assert!(!dir.exists(), "the demo's directory still exists");
    for process in processes {
        assert!(!Path::new(&format!("/proc/{process}")).exists(), "process {process} still exists");
    }
}

/// Returns the IDs of all descendants of a process.
fn descendants(pid: u32) -> Vec<u32> {
    // A process that has exited in the meantime has no children.
    let list = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let children: Vec<u32> = list.split_whitespace().map(|pid| pid.parse().expect("a number")).collect();
    let below: Vec<u32> = children.iter().flat_map(|&child| descendants(child)).collect();
    [children, below].concat()
}
