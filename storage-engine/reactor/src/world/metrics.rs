//! Per-core disk latency and error counters.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_io::{DiskError, DiskOperation, Instant};

use crate::latency::{Histogram, Latencies};
use crate::stages::{self, Direction, Stage};

/// Operation types that have separate counters.
const OPERATIONS: [DiskOperation; 4] =
    [DiskOperation::Read, DiskOperation::Write, DiskOperation::Flush, DiskOperation::Discard];

#[derive(Debug, Default)]
struct OperationCounters {
    latency: Latencies,
    bytes: Cell<u64>,
    failed: Cell<u64>,
}

/// Counters of a disk on one core. Clones share the counters.
#[derive(Debug, Clone, Default)]
pub(super) struct Counters(Rc<[OperationCounters; OPERATIONS.len()]>);

/// Metrics for one type of disk operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskCounts {
    pub operation: DiskOperation,
    /// Time from submission to completion, including failed operations.
    pub latency: Histogram,
    /// Bytes read or written.
    pub bytes: u64,
    /// Number of failed operations.
    pub failed: u64,
}

/// Times one in-flight operation. Canceled operations are not recorded.
pub(super) struct OperationTimer<'a> {
    counters: &'a Counters,
    operation: DiskOperation,
    bytes: u32,
    start: Instant,
}

impl Counters {
    #[inline]
    pub(super) fn begin(&self, operation: DiskOperation, bytes: usize) -> OperationTimer<'_> {
        OperationTimer { counters: self, operation, bytes: bytes as u32, start: crate::now() }
    }

    pub(super) fn counts(&self) -> Vec<DiskCounts> {
        let operations = OPERATIONS.into_iter().zip(self.0.iter());
        let counts = operations.map(|(operation, counters)| DiskCounts {
            operation,
            latency: counters.latency.snapshot(),
            bytes: counters.bytes.get(),
            failed: counters.failed.get(),
        });
        counts.collect()
    }
}

impl OperationTimer<'_> {
    #[inline(always)]
    pub(super) fn end(&self, result: &Result<(), DiskError>) {
        self.record(result.is_err());
    }

    fn record(&self, has_failed: bool) {
        let bytes = self.bytes as usize;
        let elapsed_ns = crate::now().as_ns().saturating_sub(self.start.as_ns());
        match self.operation {
            DiskOperation::Read => stages::record_ns(Stage::Device, Direction::Read, bytes, elapsed_ns),
            DiskOperation::Write => stages::record_ns(Stage::Device, Direction::Write, bytes, elapsed_ns),
            _ => {}
        }
        if let Some(counters) = self.counters.0.get(self.operation as usize) {
            counters.latency.record_ns(elapsed_ns);
            counters.bytes.set(counters.bytes.get().wrapping_add(self.bytes.into()));
            counters.failed.set(counters.failed.get() + u64::from(has_failed));
        }
    }
}
