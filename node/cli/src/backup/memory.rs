//! Checks that a large allocation can succeed. A failed one would abort the process, or have the kernel kill it.

use std::path::Path;

use node_api::error::UserError;

/// Allows for the small allocations around the large ones.
const MARGIN: usize = 16 << 20;

/// Fails, and states the need, unless this process can use `bytes` more. `task` completes "not enough memory to".
pub fn require(bytes: usize, task: &str) -> Result<(), UserError> {
    let bytes = bytes.saturating_add(MARGIN);
    // Resource limits refuse the reservation, whereas a cgroup counts only the pages that are written.
    let can_reserve = || std::hint::black_box(&mut Vec::<u8>::new()).try_reserve_exact(bytes).is_ok();
    if available(Path::new("/")).is_none_or(|free| free >= bytes as u64) && can_reserve() {
        return Ok(());
    }
    Err(UserError::failed(format!("not enough memory to {task}; nothing was changed"))
        .why(format!("that needs {} MiB in addition to the program itself", bytes.div_ceil(1 << 20)))
        .hint(
            "free some memory, or raise the limit of this command (ulimit, MemoryMax, the container's limit)",
        ))
}

/// Returns the bytes of memory and swap that the host and the cgroups of this process have left, if that is known.
fn available(root: &Path) -> Option<u64> {
    let of_host = |key| Some(number(&root.join("proc/meminfo"), key)? << 10);
    let (mut memory, mut swap) = (of_host("MemAvailable:")?, of_host("SwapFree:")?);
    for line in std::fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let (mount, group, limit, used) = match (line.strip_prefix("0::/"), line.split_once(":memory:/")) {
            (Some(group), _) => ("sys/fs/cgroup", group, "memory.max", "anon "),
            (_, Some((_, group))) => ("sys/fs/cgroup/memory", group, "memory.limit_in_bytes", "total_rss "),
            _ => continue,
        };
        for dir in Path::new(group).ancestors().map(|group| root.join(mount).join(group)) {
            let limit_in = |file| number(&dir.join(file), "").unwrap_or(u64::MAX);
            let used = number(&dir.join("memory.stat"), used).unwrap_or(0);
            memory = memory.min(limit_in(limit).saturating_sub(used));
            swap = swap.min(limit_in("memory.swap.max"));
        }
    }
    Some(memory + swap)
}

/// Reads the number after `key` from the first line that starts with it.
fn number(file: &Path, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tightest_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(available(root.path()), None);
        for (file, text, expected) in [
            ("proc/meminfo", "MemAvailable:   8 kB\nSwapFree:  1 kB\n", 9_216),
            ("proc/self/cgroup", "4:memory:/old\n0::/a/b\n", 9_216),
            ("sys/fs/cgroup/a/b/memory.max", "max\n", 9_216),
            ("sys/fs/cgroup/a/memory.max", "5000\n", 6_024),
            ("sys/fs/cgroup/a/b/memory.swap.max", "0\n", 5_000),
            ("sys/fs/cgroup/a/memory.stat", "file 3000\nanon 1000\n", 4_000),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "700\n", 700),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(available(root.path()), Some(expected), "{file}");
        }
    }
}
