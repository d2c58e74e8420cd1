//! What the hosts have experienced, from which the health checks infer outages.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::VolumeId;
use ashlar_control::volumes::Primary;
use ashlar_io::{Instant, World};
use ashlar_sim::SimWorld;
use ashlar_volume::data_core::IoError;

/// A host request in flight.
#[derive(Clone, Copy)]
pub(crate) struct InFlight {
    pub(crate) volume: VolumeId,
    /// The process to which it was sent.
    pub(crate) on: Primary,
    pub(crate) since: Instant,
}

/// An uninterrupted series of failed requests.
#[derive(Clone, Copy)]
pub(crate) struct FailureSeries {
    pub(crate) first: Instant,
    pub(crate) last: Instant,
}

#[derive(Default)]
pub(crate) struct HostLog {
    next_id: Cell<u64>,
    pub(crate) pending: RefCell<BTreeMap<u64, InFlight>>,
    pub(crate) failures: RefCell<BTreeMap<VolumeId, FailureSeries>>,
    /// The volumes that have gained an optimized path since the last check.
    pub(crate) new_paths: RefCell<BTreeSet<VolumeId>>,
}

/// Keeps a request in the log until it is dropped.
pub(crate) struct PendingRequest<'a> {
    log: &'a HostLog,
    world: &'a SimWorld,
    volume: VolumeId,
    id: u64,
}

impl<'a> PendingRequest<'a> {
    pub(crate) fn start(log: &'a HostLog, world: &'a SimWorld, volume: VolumeId, on: Primary) -> Self {
        let id = log.next_id.replace(log.next_id.get() + 1);
        log.pending.borrow_mut().insert(id, InFlight { volume, on, since: world.now() });
        Self { log, world, volume, id }
    }

    pub(crate) fn finish<T>(self, result: Result<T, IoError>) -> Result<T, IoError> {
        let now = self.world.now();
        let mut failures = self.log.failures.borrow_mut();
        match &result {
            Ok(_) => {
                failures.remove(&self.volume);
            }
            // Lost data is no outage. `remedies` checks that a condition names a lost block.
            Err(IoError::Canceled | IoError::Unrecovered | IoError::WritesLost) => {}
            Err(_) => {
                let series = failures.entry(self.volume).or_insert(FailureSeries { first: now, last: now });
                series.last = now;
            }
        }
        result
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.log.pending.borrow_mut().remove(&self.id);
    }
}

/// Counts the periods in which some pool was full, and so could refuse writes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FullPeriods {
    pub(crate) started: u32,
    pub(crate) ended: u32,
}
