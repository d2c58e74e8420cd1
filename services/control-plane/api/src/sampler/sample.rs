//! The values of a node's cumulative counters.

use ashlar_agent::DeviceCounters;
use ashlar_control::ids::VolumeId;
use ashlar_reactor::stages::Stages;
use ashlar_reactor::{CoreCounters, Instant, ThreadCounters};
use ashlar_target::target::Metrics;
use ashlar_volume::data_core::CoreTimings;

/// A node's cumulative counters at one moment.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    pub at: Instant,
    /// Indexed by core.
    pub cores: Vec<CoreCounters>,
    /// Indexed by data thread, including those that run no core.
    pub threads: Vec<ThreadCounters>,
    /// Host I/O latency by stage.
    pub stages: Stages,
    pub payload: PayloadCounts,
    /// The counters of a namespace start from zero whenever it is added.
    pub target: Metrics,
    /// Slightly older than the rest.
    pub devices: Option<DeviceCounters>,
    /// Read only for a latency breakdown, because each core has to visit all its shards.
    pub timings: Option<VolumeTimings>,
}

/// Bytes of volume data that have crossed the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PayloadCounts {
    pub hosts_sent: u64,
    pub hosts_received: u64,
    pub background_sent: u64,
    pub background_received: u64,
}

/// The time that requests have spent in all lanes, and in the round trips of one volume.
#[derive(Debug, Clone)]
pub struct VolumeTimings {
    pub volume: VolumeId,
    /// Indexed by core.
    pub cores: Vec<CoreTimings>,
}
