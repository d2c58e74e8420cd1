//! Process resource limits, the scheduling priority and the shutdown timeout.

use std::time::Duration;

use ashlar_reactor::limits::CORE_NICE;
use ashlar_target::limits::Limits;
use rustix::process::{Resource, Rlimit, getrlimit, setpriority_process, setrlimit};
use rustix::thread::{CapabilitySet, capabilities};

use crate::config::CoreSettings;

/// Time allowed for in-flight host commands to complete at shutdown. Even after the longest switchover, it ends
/// before the default host I/O timeout (30 s, nvme_core.io_timeout) and the stop timeout of the systemd unit (30 s).
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Recommended file descriptor limit, covering connections, files and rings.
const DESCRIPTORS: u64 = 262_144;

/// The limit below which a few hundred hosts with 64 queues each can run out of connections.
const DESCRIPTORS_LOW: u64 = 65_536;

/// Raises the file descriptor limit, and warns if it or the locked-memory limit is too low.
pub fn raise(cores: &CoreSettings) {
    let before = getrlimit(Resource::Nofile);
    let unlimited = |value: Option<u64>| value.unwrap_or(u64::MAX);
    if unlimited(before.current) < DESCRIPTORS {
        let new_limit = unlimited(before.maximum).min(DESCRIPTORS);
        match setrlimit(Resource::Nofile, Rlimit { current: Some(new_limit), maximum: before.maximum }) {
            Ok(()) if new_limit < DESCRIPTORS_LOW => tracing::warn!(
                limit = new_limit,
                recommended = DESCRIPTORS,
                "low file descriptor limit restricts the number of host connections; raise LimitNOFILE"
            ),
            Ok(()) => {}
            Err(error) => tracing::warn!(%error, "failed to raise file descriptor limit"),
        }
    }
    let locked = unlimited(getrlimit(Resource::Memlock).current);
    let needed = buffer_bytes(cores);
    if locked < needed && !has_cap_ipc_lock() {
        tracing::warn!(
            limit_bytes = locked,
            needed_bytes = needed,
            "locked-memory limit is too low to register I/O buffers, which may reduce performance; raise LimitMEMLOCK"
        );
    }
}

/// Keeps the process working when memory is short. The kernel may then be waiting for writeback to a local volume, so
/// the calling thread and those that it starts must not wait for writeback themselves.
pub fn resist_memory_pressure() {
    if let Err(error) = ashlar_reactor::lock_code() {
        tracing::warn!(
            %error,
            "failed to lock the program in memory, so a memory shortage can stall I/O; raise LimitMEMLOCK"
        );
    }
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(
            %error,
            "failed to set PR_SET_IO_FLUSHER, so volumes mounted on this node can deadlock when memory is short; \
             grant CAP_SYS_RESOURCE"
        );
    }
}

/// Returns the target's limits. Hosts get two thirds of the file descriptors, so that devices and peers never lack one.
pub(crate) fn for_target() -> Limits {
    let limits = Limits::default();
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    Limits { connections: limits.connections.min((descriptors / 3 * 2) as usize), ..limits }
}

/// Gives the calling thread, and the threads that it starts, the priority of the data cores. Otherwise busy cores could
/// delay Raft heartbeats until the node counts as down (CONTROL C1).
pub fn raise_priority() {
    if let Err(error) = setpriority_process(None, CORE_NICE) {
        tracing::debug!(%error, "failed to raise scheduling priority");
    }
}

/// Whether the process has CAP_IPC_LOCK, which lifts the limit on locked memory.
fn has_cap_ipc_lock() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK))
}

/// Returns the total size of all cores' I/O buffers in bytes.
fn buffer_bytes(cores: &CoreSettings) -> u64 {
    let [block, capsule, slice] = ashlar_reactor::buffer::CLASS_BYTES.map(|bytes| bytes as u64);
    let counts = cores.buffers;
    let per_core = u64::from(counts.blocks) * block
        + u64::from(counts.capsules) * capsule
        + u64::from(counts.slices) * slice;
    per_core * cores.cpus.len() as u64
}
