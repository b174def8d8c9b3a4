//! Runs the shell blocks of `docs/start/getting-started.md` as written, on hosts made of namespaces.
//!
//! Each block follows a line `<!-- run: HOSTS -->` or `<!-- skip: REASON -->`. `getting_started/hosts.sh` builds the
//! page's network and runs the blocks. The test is skipped, with a message, if namespaces, TUN devices or one of the
//! page's programs are unavailable.
//!
//! The nodes use the default timing profile, as on the page. They lose their quorum if they are starved of CPU time.

use std::process::Command;

const NODE: &str = env!("CARGO_MANIFEST_DIR");

/// Arguments of `unshare`. The user namespace denies changes to the machine, and all processes end with the first.
const ISOLATED: [&str; 6] = ["--map-root-user", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"];

/// The exit status with which `hosts.sh` reports that the machine lacks something.
const UNAVAILABLE: i32 = 77;

#[test]
fn getting_started_commands_connect_a_client() {
    let page = std::fs::read_to_string(format!("{NODE}/../docs/start/getting-started.md")).expect("the page");
    let steps = steps(&page);
    let skip = |reason: &str| println!("skipped: getting_started_commands_connect_a_client: {reason}");
    let probe = Command::new("unshare").args(ISOLATED).arg("true").output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return skip("cannot create namespaces");
    }

    // Only a mount point: the hosts' files are on a tmpfs.
    let dir = std::env::temp_dir().join(format!("pontoon-getting-started-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a temporary directory");
    let output = Command::new("unshare")
        .args(ISOLATED)
        .args(["bash", &format!("{NODE}/tests/getting_started/hosts.sh"), env!("CARGO_BIN_EXE_pontoon")])
        .arg(&dir)
        .args(steps.iter().flat_map(|(host, commands)| [*host, commands.as_str()]))
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .output()
        .expect("unshare starts");
    std::fs::remove_dir(&dir).expect("the directory is empty");

    let transcript = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    if output.status.code() == Some(UNAVAILABLE) {
        return skip(transcript.trim());
    }
    println!("{transcript}");
    assert!(output.status.success(), "a command failed; see the transcript");
}

/// Returns the host and the commands of each step, in the page's order. Panics on an unmarked block.
fn steps(page: &str) -> Vec<(&str, String)> {
    let lines: Vec<&str> = page.lines().collect();
    let mut steps = Vec::new();
    for at in (1..lines.len()).filter(|&at| lines[at].trim() == "```sh") {
        let marker = lines[at - 1].trim().strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->"));
        let hosts = match marker.and_then(|marker| marker.split_once(": ")) {
            Some(("run", hosts)) => hosts,
            Some(("skip", _)) => continue,
            _ => panic!("the block in line {} has no `run` or `skip` marker", at + 1),
        };
        let block: Vec<&str> =
            lines[at + 1..].iter().copied().take_while(|line| line.trim() != "```").collect();
        steps.extend(hosts.split_whitespace().map(|host| (host, block.join("\n"))));
    }
    steps
}
