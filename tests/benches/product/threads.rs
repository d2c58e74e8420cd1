//! Tells the data cores of a process from its other threads.

use std::fs;

use procfs_core::FromRead;
use procfs_core::process::Schedstat;

#[derive(Debug)]
pub(crate) struct Thread {
    /// The kernel's thread ID.
    pub(crate) id: i32,
    pub(crate) is_data_core: bool,
}

/// Lists the threads of a process. Those that are not data cores can exit at any time.
pub(crate) fn list(pid: u32) -> Vec<Thread> {
    let mut threads = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/task")).expect("list threads").flatten() {
        let Ok(name) = fs::read_to_string(entry.path().join("comm")) else { continue };
        let id = entry.file_name().to_string_lossy().parse().expect("thread ID is a number");
        threads.push(Thread { id, is_data_core: name.starts_with("data-") });
    }
    threads
}

/// Returns the thread IDs of a daemon's data cores, of which there must be at least one.
pub(crate) fn data_cores(pid: u32) -> Vec<i32> {
    let cores: Vec<_> =
        list(pid).into_iter().filter(|thread| thread.is_data_core).map(|thread| thread.id).collect();
    assert!(!cores.is_empty(), "process {pid} has no data core");
    cores
}

/// Returns the CPU time of a thread in seconds, or `None` if it has exited.
pub(crate) fn cpu_seconds(thread: i32) -> Option<f64> {
    let stat = Schedstat::from_file(format!("/proc/{thread}/schedstat")).ok()?;
    Some(stat.sum_exec_runtime as f64 / 1e9)
}
