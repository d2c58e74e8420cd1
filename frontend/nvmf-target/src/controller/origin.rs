//! Tells a host that has rebooted from one that has only reconnected, unless it is an attachment (NVME N16).
//!
//! Linux scans a disk for partitions when it appears, and not when a controller reconnects. But a running host can read
//! the first block too, so the scan counts only if nothing shows that the host has used the volume before.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use ashlar_backend::ByteRange;
use ashlar_nvme::CommandId;
use ashlar_reactor::Instant;

/// The partition scan reads one page, which has at most this size. LVM's scan reads 128 KiB.
const SCAN_BYTES_MAX: u64 = 64 << 10;

/// Linux forms a command ID from a tag in these bits, and from the number of the tag's uses, modulo 16, in the others.
const LINUX_TAG_BITS: u32 = 12;

/// Returns whether a read could be the start of a partition scan.
pub(crate) fn is_partition_scan(read: ByteRange) -> bool {
    read.offset == 0 && read.len <= SCAN_BYTES_MAX
}

/// Returns whether the command ID of an I/O Connect shows that Linux has connected this queue before. Linux reserves
/// tag 0 for that command, and keeps counting when it reconnects.
fn is_reconnect(CommandId(id): CommandId) -> bool {
    id.trailing_zeros() >= LINUX_TAG_BITS && id >> LINUX_TAG_BITS > 1
}

/// What precedes the first I/O of a controller.
#[derive(Debug, Default)]
pub(crate) struct Origin {
    has_started: AtomicBool,
    /// When I/O may start, in nanoseconds of the reactor clock (CONTROL C89).
    start_ns: AtomicU64,
    /// Whether the host has used the volume before. Shared by its open controllers on this target.
    has_history: OnceLock<Arc<AtomicBool>>,
}

impl Origin {
    /// Records the Connect of an I/O queue. `sibling` is another open controller of the same host.
    pub(crate) fn record_connect(&self, command: CommandId, sibling: Option<&Self>) {
        let of_sibling =
            || sibling.and_then(|sibling| sibling.has_history.get()).cloned().unwrap_or_default();
        self.has_history.get_or_init(of_sibling).fetch_or(is_reconnect(command), Ordering::AcqRel);
    }

    pub(crate) fn delay_until(&self, start: Instant) {
        self.start_ns.store(start.as_ns(), Ordering::Release);
    }

    pub(crate) fn starts_at(&self) -> Instant {
        Instant::from_ns(self.start_ns.load(Ordering::Acquire))
    }

    #[inline]
    pub(crate) fn has_started(&self) -> bool {
        self.has_started.load(Ordering::Acquire)
    }

    pub(crate) fn has_history(&self) -> bool {
        self.has_history.get().is_none_or(|has_history| has_history.load(Ordering::Acquire))
    }

    /// Records that an I/O command has been admitted.
    pub(crate) fn start(&self) {
        if let Some(has_history) = self.has_history.get() {
            has_history.store(true, Ordering::Release);
        }
        self.has_started.store(true, Ordering::Release);
    }
}
