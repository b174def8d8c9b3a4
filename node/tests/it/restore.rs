//! `pontoon restore` with 200 MB of memory: every file gets a message and an exit code.

use std::fs::{self, File};
use std::process::Command;

use crypto::rng::OsRng;
use crypto::{Secret, age};

#[test]
fn restore_under_a_memory_limit_refuses_or_states_its_need() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("passphrase"), "words").unwrap();
    let seal =
        |content: &[u8], cost| age::encrypt(content, &Secret::from(*b"words"), cost, &mut OsRng).unwrap();
    let valid = &include_bytes!("../../../raft/state/tests/golden/backup.v1.bin")[..];
    let cheap = seal(valid, 2);
    let costly = String::from_utf8_lossy(&cheap).replacen(" 2\n", " 40\n", 1).into_bytes();
    let empty_leases = |count| seal(&[valid, &[0x3a_u8, 0].repeat(count)].concat(), 2);
    // Each file is extended with zeros to the given length.
    for (start, len, code, text) in [
        (cheap.clone(), 0, 3, "cannot reach pontoon"),
        (seal(valid, 18), 0, 1, "needs 273 MiB"),
        (Vec::new(), 250 << 20, 2, "not a file of"),
        (age::MAGIC.to_vec(), 250 << 20, 2, "damaged"),
        (cheap.clone(), 250 << 20, 1, "needs 516 MiB"),
        (cheap, 8 << 30, 2, "larger than 256 MiB"),
        (costly, 0, 2, "more than 1 GiB"),
        (empty_leases(3_000_000), 0, 1, "memory to decode"),
        (empty_leases(7_000_000), 0, 2, "more records than"),
    ] {
        let path = dir.path().join("backup");
        fs::write(&path, &start).unwrap();
        File::options().write(true).open(&path).unwrap().set_len(u64::max(len, start.len() as u64)).unwrap();
        let script =
            "ulimit -d 200000 && exec \"$0\" --socket absent restore backup --passphrase-file passphrase";
        let output = Command::new("sh")
            .args(["-c", script, env!("CARGO_BIN_EXE_pontoon")])
            .current_dir(&dir)
            .output()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && error.contains(text),
            "{text}: {}: {error}",
            output.status
        );
    }
}
