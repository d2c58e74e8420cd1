//! Tells the data threads of a process, which run its data cores, from its other threads.

use std::collections::BTreeMap;
use std::fs;

use procfs_core::FromRead;
use procfs_core::process::Schedstat;

#[derive(Debug)]
pub(crate) struct Thread {
    /// The kernel's thread ID.
    pub(crate) id: i32,
    pub(crate) is_data_thread: bool,
}

/// Lists the threads of a process. Those that are not data threads can exit at any time.
pub(crate) fn list(pid: u32) -> Vec<Thread> {
    let mut threads = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/task")).expect("list threads").flatten() {
        let Ok(name) = fs::read_to_string(entry.path().join("comm")) else { continue };
        let id = entry.file_name().to_string_lossy().parse().expect("thread ID is a number");
        threads.push(Thread { id, is_data_thread: name.starts_with("data-") });
    }
    threads
}

/// Returns the IDs of a daemon's data threads, of which there must be at least one.
pub(crate) fn data_threads(pid: u32) -> Vec<i32> {
    let threads: Vec<_> =
        list(pid).into_iter().filter(|thread| thread.is_data_thread).map(|thread| thread.id).collect();
    assert!(!threads.is_empty(), "process {pid} has no data thread");
    threads
}

/// Returns the CPU time of a thread in seconds, or `None` if it has exited.
pub(crate) fn cpu_seconds(thread: i32) -> Option<f64> {
    let stat = Schedstat::from_file(format!("/proc/{thread}/schedstat")).ok()?;
    Some(stat.sum_exec_runtime as f64 / 1e9)
}

#[derive(Debug, Default)]
pub(crate) struct Usage {
    pub(crate) cpu_seconds: f64,
    /// Voluntary context switches.
    pub(crate) sleeps: f64,
}

/// Returns the totals of each data thread of the daemons, by thread ID.
fn usage(pids: &[u32]) -> BTreeMap<i32, Usage> {
    let mut usage = BTreeMap::new();
    for thread in pids.iter().copied().flat_map(data_threads) {
        let status = fs::read_to_string(format!("/proc/{thread}/status")).expect("read thread status");
        let sleeps = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        let sleeps = sleeps.expect("find context switches").trim().parse().expect("parse context switches");
        usage.insert(thread, Usage { cpu_seconds: cpu_seconds(thread).expect("read CPU time"), sleeps });
    }
    usage
}

/// Returns what each data thread of the daemons used while `action` ran.
pub(crate) fn usage_during(pids: &[u32], action: impl FnOnce()) -> Vec<Usage> {
    let mut before = usage(pids);
    action();
    let mut used = Vec::new();
    for (thread, after) in usage(pids) {
        let before = before.remove(&thread).unwrap_or_default();
        used.push(Usage {
            cpu_seconds: after.cpu_seconds - before.cpu_seconds,
            sleeps: after.sleeps - before.sleeps,
        });
    }
    assert!(before.is_empty(), "data threads have exited, so their usage is unknown: {before:?}");
    used
}
