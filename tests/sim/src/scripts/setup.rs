//! The clusters and volumes with which scripts start.

use std::time::Duration;

use ashlar_control::rebalance::SETTLE_TIME;
use ashlar_volume::ScrubSettings;

use crate::drive::Drive;
use crate::harness::Cache;
use crate::operator::EAGER_SETTLE_TIME;

/// The cluster and the volume with which a script starts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    /// The pool of each drive of each machine.
    pub(super) nodes: &'static [&'static [&'static str]],
    pub(super) replicas: u32,
    /// The size of the volume.
    pub(super) extents: u64,
    /// Shards per segment.
    pub(super) shards: u32,
    /// Extents per shard.
    pub(super) shard_extents: u64,
    /// Cores per node, or `None` for a random number.
    pub(super) cores: Option<u16>,
    /// Lanes per drive, or `None` for a random number.
    pub(super) lanes: Option<u32>,
    /// See [`crate::settings::ClusterSettings::shifts_connections`].
    pub(super) shifts_connections: bool,
    /// Slabs per drive.
    pub(super) slabs: u64,
    pub(super) cache: Cache,
    pub(super) scrub: Option<ScrubSettings>,
    /// The rebuild delay, or `None` for no automatic rebuilds.
    pub(super) rebuild_after_s: Option<u64>,
    /// See [`crate::settings::ClusterSettings::settle_time`].
    pub(super) settle_time: Duration,
    /// Whether hosts issue random requests in the background.
    pub(super) is_busy: bool,
    /// Whether the script measures performance, which needs slow drives with steady latencies.
    pub(super) is_timed: bool,
    /// Whether the script simulates minutes, which is too slow for `make test`.
    pub(super) is_long: bool,
}

impl Setup {
    /// Lets rebalancing start almost at once.
    pub(super) const fn eager(self) -> Self {
        Self { settle_time: EAGER_SETTLE_TIME, ..self }
    }
}

pub(super) const ONE_DRIVE: &[&str] = &["a"];
pub(super) const TWO_DRIVES: &[&str] = &["a", "a"];
/// Three nodes and an idle volume with one segment and two replicas.
pub(super) const PAIR: Setup = Setup {
    nodes: &[ONE_DRIVE; 3],
    replicas: 2,
    extents: 2,
    shards: 2,
    shard_extents: 1,
    cores: None,
    lanes: None,
    shifts_connections: false,
    slabs: Drive::SLABS,
    cache: Cache::Random,
    scrub: None,
    rebuild_after_s: None,
    settle_time: SETTLE_TIME,
    is_busy: false,
    is_timed: false,
    is_long: false,
};
pub(super) const DURABLE_PAIR: Setup = Setup { cache: Cache::Durable, ..PAIR };
pub(super) const VOLATILE_TRIPLE: Setup = Setup { replicas: 3, cache: Cache::Volatile, ..PAIR };
pub(super) const TWO_CORES: Setup = Setup { cores: Some(2), lanes: Some(2), ..PAIR };
pub(super) const BUSY_PAIR: Setup = Setup { is_busy: true, ..PAIR };
pub(super) const BUSY_TRIPLE: Setup = Setup { replicas: 3, ..BUSY_PAIR };
/// Three segments, each with a replica on every node.
pub(super) const SPARSE: Setup = Setup { extents: 6, replicas: 3, ..DURABLE_PAIR };
/// Keeps its quorum when two replicas are down.
pub(super) const FIVE_NODES: Setup = Setup { nodes: &[ONE_DRIVE; 5], ..BUSY_TRIPLE };
/// A fixed number of lanes gives all drives the same capacity.
pub(super) const SIX_SEGMENTS: Setup = Setup { extents: 18, shards: 3, lanes: Some(2), ..BUSY_PAIR };
pub(super) const SPARE_POOL: Setup = Setup { nodes: &[&["a", "b"]], replicas: 1, ..PAIR };
/// One node with a mirror of two drives.
pub(super) const MIRROR: Setup = Setup { nodes: &[&["a", "b"]], ..DURABLE_PAIR };
/// The default numbers of shards and lanes on a large machine with large drives.
pub(super) const MANY_CORES: Setup =
    Setup { extents: 32, shards: 32, cores: Some(32), lanes: Some(16), slabs: 48, ..MIRROR };
/// Connections are served by other cores than the lane's.
pub(super) const ONE_LANE: Setup =
    Setup { cores: Some(4), lanes: Some(1), shifts_connections: true, ..DURABLE_PAIR };
pub(super) const TIMED: Setup = Setup { is_timed: true, cores: Some(4), lanes: Some(2), ..MIRROR };
/// One node, one drive and one shard.
pub(super) const ONE_SHARD: Setup =
    Setup { nodes: &[ONE_DRIVE], replicas: 1, shards: 1, shard_extents: 2, ..PAIR };
/// Two nodes with one segment each, so that the primary depends on a remote replica that cannot be evicted.
pub(super) const SPREAD: Setup =
    Setup { nodes: &[ONE_DRIVE; 2], replicas: 1, extents: 4, slabs: FAMILY.slabs, ..DURABLE_PAIR };
/// Has space for snapshots and clones.
pub(super) const FAMILY: Setup = Setup { slabs: Drive::SNAPSHOT_SLABS, ..PAIR };
pub(super) const BUSY_FAMILY: Setup = Setup { is_busy: true, ..FAMILY };
