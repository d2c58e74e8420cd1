//! Metrics per namespace and core: operations, bytes, errors by status, latency and commands in flight.
//!
//! Each core is the only writer of its counters, so updates need no atomic read-modify-write and share no cache lines.
//! Any thread may read them.

use std::ops::AddAssign;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use ashlar_nvme::opcode::NvmOpcode;
use ashlar_nvme::{Nqn, Nsid, Status};
use ashlar_reactor::latency::{Histogram, Latencies};
use ashlar_reactor::{CoreId, Instant};
use uuid::Uuid;

use crate::target::authentication::AuthenticationMetrics;

/// Operation types distinguished in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Operation {
    Read,
    Write,
    Flush,
    /// Compare, alone or fused.
    Compare,
    WriteZeroes,
    DatasetManagement,
    /// Verify and everything else.
    Other,
}

impl Operation {
    /// All operation types, in counter order.
    pub const ALL: [Operation; 7] = [
        Operation::Read,
        Operation::Write,
        Operation::Flush,
        Operation::Compare,
        Operation::WriteZeroes,
        Operation::DatasetManagement,
        Operation::Other,
    ];

    /// Classifies an I/O opcode.
    #[inline]
    pub fn from_opcode(opcode: u8) -> Operation {
        match NvmOpcode::try_from(opcode) {
            Ok(NvmOpcode::Read) => Operation::Read,
            Ok(NvmOpcode::Write) => Operation::Write,
            Ok(NvmOpcode::Flush) => Operation::Flush,
            Ok(NvmOpcode::Compare) => Operation::Compare,
            Ok(NvmOpcode::WriteZeroes) => Operation::WriteZeroes,
            Ok(NvmOpcode::DatasetManagement) => Operation::DatasetManagement,
            _ => Operation::Other,
        }
    }

    /// Returns the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Operation::Read => "read",
            Operation::Write => "write",
            Operation::Flush => "flush",
            Operation::Compare => "compare",
            Operation::WriteZeroes => "write_zeroes",
            Operation::DatasetManagement => "dataset_management",
            Operation::Other => "other",
        }
    }
}

const OPERATIONS: usize = Operation::ALL.len();

/// Number of distinct error statuses counted per namespace and core. Further statuses are added to the last slot.
const ERROR_SLOTS: usize = 16;

/// Where a command has spent its time, from its arrival to its completion.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CommandTime {
    pub(crate) total_ns: u64,
    /// The part that it has waited for rate limits.
    pub(crate) throttled_ns: u64,
    /// The part that it has waited for the host to send or accept data.
    pub(crate) transfer_ns: u64,
}

impl CommandTime {
    /// Describes a command that completes now, and has waited neither for a limit nor for the host.
    #[inline]
    pub(crate) fn since(arrived_at: Instant) -> Self {
        Self { total_ns: ashlar_reactor::now().as_ns().saturating_sub(arrived_at.as_ns()), ..Self::default() }
    }
}

/// The time of the reads or of the writes on one core.
#[derive(Debug, Default)]
struct DirectionTimes {
    latency: Latencies,
    unthrottled_latency: Latencies,
    transfer_ns: AtomicU64,
}

impl DirectionTimes {
    #[inline]
    fn record(&self, time: CommandTime) {
        self.latency.record_ns(time.total_ns);
        self.unthrottled_latency.record_ns(time.total_ns.saturating_sub(time.throttled_ns));
        add(&self.transfer_ns, time.transfer_ns);
    }
}

/// Counters of one namespace on one core, in cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct CoreCounts {
    operations: [AtomicU64; OPERATIONS],
    bytes: [AtomicU64; OPERATIONS],
    reads: DirectionTimes,
    writes: DirectionTimes,
    flush_ns: AtomicU64,
    errors: [(AtomicU32, AtomicU64); ERROR_SLOTS],
    in_flight: AtomicU64,
    throttled_us: AtomicU64,
    backlogged: AtomicU64,
}

/// Adds to a counter. Only the owning core writes, so a plain load and store suffice.
#[inline]
fn add(counter: &AtomicU64, delta: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(delta), Ordering::Relaxed);
}

impl CoreCounts {
    #[inline]
    pub(crate) fn command_started(&self) {
        add(&self.in_flight, 1);
    }

    pub(crate) fn record_throttled(&self, time: Duration) {
        add(&self.throttled_us, time.as_micros() as u64);
    }

    pub(crate) fn record_backlogged(&self) {
        add(&self.backlogged, 1);
    }

    #[inline]
    pub(crate) fn command_finished(&self) {
        // The addition wraps, so this subtracts one.
        add(&self.in_flight, u64::MAX);
    }

    #[inline]
    pub(crate) fn record(&self, operation: Operation, bytes: u32, status: Status, time: CommandTime) {
        let kind = operation as usize;
        if let Some(count) = self.operations.get(kind) {
            add(count, 1);
        }
        match operation {
            Operation::Read => self.reads.record(time),
            Operation::Write => self.writes.record(time),
            Operation::Flush => add(&self.flush_ns, time.total_ns),
            _ => {}
        }
        if !status.is_success() {
            return self.record_error(status);
        }
        if let Some(count) = self.bytes.get(kind) {
            add(count, u64::from(bytes));
        }
    }

    /// Counts an error without counting an operation, as for a command rejected before execution.
    #[cold]
    pub(crate) fn record_error(&self, status: Status) {
        // Code 0 (success) marks a free slot.
        let code = u32::from(status.code());
        let slot = self.errors.iter().position(|(existing, _)| {
            let existing = existing.load(Ordering::Relaxed);
            existing == 0 || existing == code
        });
        let (existing, count) = &self.errors[slot.unwrap_or(ERROR_SLOTS - 1)];
        if existing.load(Ordering::Relaxed) == 0 {
            existing.store(code, Ordering::Relaxed);
        }
        add(count, 1);
    }

    /// Returns whether the core has completed a read, write or flush.
    pub(crate) fn is_active(&self) -> bool {
        let [reads, writes, flushes, ..] = &self.operations;
        [reads, writes, flushes].iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    pub(crate) fn snapshot(&self) -> Counts {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let errors = self.errors.iter().filter(|(code, _)| code.load(Ordering::Relaxed) != 0);
        Counts {
            operations: self.operations.each_ref().map(load),
            bytes: self.bytes.each_ref().map(load),
            read_latency: self.reads.latency.snapshot(),
            write_latency: self.writes.latency.snapshot(),
            unthrottled_read_latency: self.reads.unthrottled_latency.snapshot(),
            unthrottled_write_latency: self.writes.unthrottled_latency.snapshot(),
            read_transfer_ns: load(&self.reads.transfer_ns),
            write_transfer_ns: load(&self.writes.transfer_ns),
            flush_ns: load(&self.flush_ns),
            errors: errors
                .map(|(code, count)| {
                    let code = code.load(Ordering::Relaxed);
                    (Status::from_parts((code >> 8) as u8, code as u8), load(count))
                })
                .collect(),
            in_flight: load(&self.in_flight),
            throttled: Duration::from_micros(load(&self.throttled_us)),
            backlogged: load(&self.backlogged),
        }
    }
}

/// Counters of one namespace on all cores.
#[derive(Debug)]
pub(crate) struct NamespaceCounts {
    cores: Box<[CoreCounts]>,
}

impl NamespaceCounts {
    pub(crate) fn new(cores: usize) -> Arc<Self> {
        Arc::new(Self { cores: (0..cores).map(|_| CoreCounts::default()).collect() })
    }

    pub(crate) fn core(&self, core: CoreId) -> Option<&CoreCounts> {
        self.cores.get(core.index())
    }

    /// Returns the counters of each core, in core order.
    pub(crate) fn cores(&self) -> &[CoreCounts] {
        &self.cores
    }

    /// Returns a snapshot of each core's counters, in core order.
    pub(crate) fn snapshot(&self) -> Vec<Counts> {
        self.cores.iter().map(CoreCounts::snapshot).collect()
    }
}

/// A snapshot of I/O counters, possibly summed over cores or namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Counts {
    /// Completed operations, indexed like [`Operation::ALL`].
    pub operations: [u64; OPERATIONS],
    /// Bytes transferred by successful operations.
    pub bytes: [u64; OPERATIONS],
    /// From arrival to completion, which is what hosts see apart from their own link.
    pub read_latency: Histogram,
    pub write_latency: Histogram,
    /// The same without the wait for rate limits. A volume at its limit must not use up the cluster's latency budget.
    pub unthrottled_read_latency: Histogram,
    pub unthrottled_write_latency: Histogram,
    /// Total time that reads have waited for hosts to accept their data.
    pub read_transfer_ns: u64,
    /// Total time that writes have waited for hosts to send their data.
    pub write_transfer_ns: u64,
    /// Total latency of flushes.
    pub flush_ns: u64,
    /// Failures by status, including commands rejected before execution.
    pub errors: Vec<(Status, u64)>,
    /// Commands currently running.
    pub in_flight: u64,
    /// Total time that commands of all types waited for rate limits.
    pub throttled: Duration,
    /// Commands whose wait has stopped their queue from receiving. Later ones then wait in the socket, untimed.
    pub backlogged: u64,
}

impl AddAssign<&Counts> for Counts {
    fn add_assign(&mut self, other: &Counts) {
        for (sum, delta) in self.operations.iter_mut().zip(other.operations) {
            *sum += delta;
        }
        for (sum, delta) in self.bytes.iter_mut().zip(other.bytes) {
            *sum += delta;
        }
        self.read_latency += other.read_latency;
        self.write_latency += other.write_latency;
        self.unthrottled_read_latency += other.unthrottled_read_latency;
        self.unthrottled_write_latency += other.unthrottled_write_latency;
        self.read_transfer_ns = self.read_transfer_ns.wrapping_add(other.read_transfer_ns);
        self.write_transfer_ns = self.write_transfer_ns.wrapping_add(other.write_transfer_ns);
        self.flush_ns = self.flush_ns.wrapping_add(other.flush_ns);
        for (status, count) in &other.errors {
            match self.errors.iter_mut().find(|(existing, _)| existing == status) {
                Some((_, sum)) => *sum += count,
                None => self.errors.push((*status, *count)),
            }
        }
        self.in_flight += other.in_flight;
        self.throttled += other.throttled;
        self.backlogged += other.backlogged;
    }
}

/// Counters of one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceMetrics {
    pub subsystem: Nqn,
    pub nsid: Nsid,
    pub uuid: Uuid,
    /// Size in bytes.
    pub bytes: u64,
    /// Counters summed over all cores.
    pub counts: Counts,
}

/// Connections of one core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CoreQueues {
    pub io: usize,
    /// Admin queues, one per controller.
    pub admin: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CoreMetrics {
    /// Number of queues on the core.
    pub queues: CoreQueues,
    /// Counters summed over all namespaces, including removed ones.
    pub counts: Counts,
}

/// A snapshot of all target metrics.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metrics {
    pub namespaces: Vec<NamespaceMetrics>,
    pub cores: Vec<CoreMetrics>,
    /// Open connections, including those that have not completed Connect.
    pub connections: usize,
    /// Connections refused because a limit was reached.
    pub refused: u64,
    /// Results of host authentication.
    pub authentication: AuthenticationMetrics,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_by_status_without_bytes() {
        let counts = CoreCounts::default();
        counts.record(Operation::Read, 4096, Status::SUCCESS, CommandTime::default());
        counts.record(Operation::Read, 4096, Status::LBA_OUT_OF_RANGE, CommandTime::default());
        counts.record(Operation::Write, 4096, Status::LBA_OUT_OF_RANGE, CommandTime::default());
        let seen = counts.snapshot();
        assert_eq!(seen.operations[Operation::Read as usize], 2);
        assert_eq!(seen.operations[Operation::Write as usize], 1);
        assert_eq!(seen.bytes[Operation::Read as usize], 4096);
        assert_eq!(seen.bytes[Operation::Write as usize], 0);
        assert_eq!(seen.errors, [(Status::LBA_OUT_OF_RANGE, 2)]);
    }

    #[test]
    fn latency_includes_the_wait_for_limits() {
        let counts = CoreCounts::default();
        let time = CommandTime { total_ns: 80_000_000, throttled_ns: 79_000_000, transfer_ns: 300 };
        counts.record(Operation::Write, 4096, Status::SUCCESS, time);
        let seen = counts.snapshot();
        assert_eq!(seen.write_latency.sum_ns, 80_000_000);
        assert_eq!(seen.unthrottled_write_latency.sum_ns, 1_000_000);
        assert_eq!([seen.read_transfer_ns, seen.write_transfer_ns], [0, 300]);
    }

    #[test]
    fn statuses_beyond_slot_count_are_still_counted() {
        let counts = CoreCounts::default();
        for status in Status::ALL.iter().filter(|status| !status.is_success()) {
            counts.record(Operation::Other, 0, *status, CommandTime::default());
        }
        let seen: u64 = counts.snapshot().errors.iter().map(|(_, count)| count).sum();
        assert_eq!(seen as usize, Status::ALL.len() - 1);
    }
}
