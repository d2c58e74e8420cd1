//! The configuration of a simulated cluster.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::raft::Settings;
use ashlar_io::Bug;
use ashlar_sim::disk::DeviceSettings;
use ashlar_volume::{EngineSettings, PoolSettings, ScrubSettings};

use crate::fault_classes::FaultClasses;

/// Settings that are the same on all machines of a run.
#[derive(Debug)]
pub(crate) struct ClusterSettings {
    pub(crate) drive: DeviceSettings,
    pub(crate) rebuild_after: Option<Duration>,
    /// See [`ashlar_control::rebalance::SETTLE_TIME`].
    pub(crate) settle_time: Duration,
    /// The wait for absent replicas of the processes that start from now on.
    pub(crate) replica_wait: Cell<Option<Duration>>,
    pub(crate) raft: Settings,
    /// A bug that the members which start from now on have, and on which they are expected to halt (CONTROL C4).
    pub(crate) halting_bug: Cell<Option<Bug>>,
    /// Journal size of each lane.
    pub(crate) journal_blocks: u64,
    /// Slabs per drive.
    pub(crate) slabs: u64,
    /// Data cores per process, or `None` to vary them with every start.
    pub(crate) cores: Cell<Option<u16>>,
    /// Lanes per drive, or `None` to vary them by machine.
    pub(crate) lanes: Cell<Option<u32>>,
    /// Whether connections ask for the wrong core, as if they had been opened for another volume.
    pub(crate) shifts_connections: bool,
    pub(crate) scrub: Option<ScrubSettings>,
    /// Memory for the snapshot index of each node.
    pub(crate) index_bytes: Option<u64>,
    pub(crate) faults: FaultClasses,
    /// Number of blocks at the start of each extent that the workload writes.
    pub(crate) blocks: u64,
}

impl ClusterSettings {
    /// Returns the settings of a process that starts now.
    pub(crate) fn engine(&self, pools: BTreeMap<String, PoolSettings>) -> EngineSettings {
        EngineSettings {
            pools,
            rebuild_after: self.rebuild_after,
            replica_wait: self.replica_wait.get(),
            scrub: self.scrub.unwrap_or_default(),
            index_bytes: self.index_bytes,
            ..EngineSettings::default()
        }
    }
}
