//! Reads a core's counters of the time that host requests take.

use std::collections::BTreeMap;

use ashlar_io::{PrimaryEpoch, VolumeId};
use ashlar_replication::timing::{LaneTiming, LaneTimingKey, ReplicaTimings};

use super::state::{CoreCalls, DataCore};

/// One core's counters of a volume that is open on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryTimings {
    /// The counters of different epochs cannot be compared.
    pub epoch: PrimaryEpoch,
    pub replicas: ReplicaTimings,
    /// Writes that also had to wait for a flush, because they had to be durable.
    pub flushed_writes: u64,
}

/// The cumulative counters of one core.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CoreTimings {
    /// Covers all volumes, because they compete for the devices.
    pub lanes: BTreeMap<LaneTimingKey, LaneTiming>,
    /// `None` unless the requested volume is open on this node.
    pub primary: Option<PrimaryTimings>,
}

impl<C: CoreCalls> DataCore<C> {
    /// Returns the counters of this core's lanes, and those of its shards of `volume`.
    pub async fn timings(&self, volume: VolumeId) -> CoreTimings {
        let lanes = match self.server() {
            Ok(server) => server.lane_timings().await,
            Err(_) => BTreeMap::new(),
        };
        CoreTimings { lanes, primary: self.primary_timings(volume) }
    }

    fn primary_timings(&self, volume: VolumeId) -> Option<PrimaryTimings> {
        let gate = self.gate(volume)?;
        let open = gate.volume()?;
        Some(PrimaryTimings {
            epoch: open.membership.epoch,
            replicas: open.shards.replica_timings(),
            flushed_writes: gate.flushed_writes.get(),
        })
    }
}
