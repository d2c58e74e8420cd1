//! The settings, planned moves and progress of rebalancing (CONTROL C22).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{PoolId, ReplicaId, SegmentId};
use crate::state::is_default;
use crate::volumes::{Segment, Volume};

/// Longer than the restart or eviction of a pod and most live migrations, and short compared with a copy of a volume.
const LOCALITY_DELAY_DEFAULT_S: u32 = 300;

/// Time for which nodes and pools must be unchanged before rebalancing plans, so that devices which are added together
/// get one plan. A node that has failed waits for its probation instead (CONTROL C54).
pub const SETTLE_TIME: Duration = Duration::from_secs(20);

/// The cluster's rebalancing settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebalanceSettings {
    /// Stops the rebalancing of replicas, of primaries and between the devices of a pool.
    pub is_paused: bool,
    /// Difference in utilization between two pools, in percentage points, above which replicas move.
    pub threshold_percent: u32,
    /// Maximum number of replicas that are copied at a time.
    pub concurrency: u32,
    /// Seconds for which a volume's only host must run on a node before replicas move there (CONTROL C73).
    pub locality_delay_s: u32,
}

impl Default for RebalanceSettings {
    fn default() -> Self {
        Self {
            is_paused: false,
            threshold_percent: 10,
            concurrency: 4,
            locality_delay_s: LOCALITY_DELAY_DEFAULT_S,
        }
    }
}

/// A change to [`RebalanceSettings`]. `None` leaves a setting unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebalanceUpdate {
    /// Pauses or resumes rebalancing.
    pub is_paused: Option<bool>,
    /// 1 to 100 percentage points.
    pub threshold_percent: Option<u32>,
    /// 1 to 8 replicas.
    pub concurrency: Option<u32>,
    /// One second to one day.
    pub locality_delay_s: Option<u32>,
}

/// The completed part of the current or last rebalance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebalanceProgress {
    /// Provisioned size of the replicas that have moved.
    pub moved_bytes: u64,
    /// When the rebalance started or was last resumed, in milliseconds since the Unix epoch.
    pub resumed_at_ms: u64,
    /// The value of `moved_bytes` at that time.
    pub resumed_at_bytes: u64,
}

/// The planned move of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaMove {
    pub segment: SegmentId,
    /// The destination.
    pub to: PoolId,
    #[serde(default, skip_serializing_if = "is_default")]
    pub cause: MoveCause,
}

/// The reason for a [`ReplicaMove`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveCause {
    /// The move evens out the utilization of pools (CONTROL C22).
    #[default]
    Utilization,
    /// The volume's only host runs on the destination's node (CONTROL C73).
    Locality,
    /// The replica shares its node with another of its segment (CONTROL C22).
    SharedNode,
}

/// How far a move has progressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveStage {
    /// The destination has no replica yet.
    Planned,
    /// This new replica is being built.
    Copying(ReplicaId),
    /// The new replica is in sync, and the old one can be removed.
    Copied,
}

/// A planned move, with the resources that it refers to.
#[derive(Debug, Clone, Copy)]
pub struct MoveStatus<'a> {
    /// The replica that will be removed.
    pub replica: ReplicaId,
    /// Its pool.
    pub from: PoolId,
    /// Its segment and destination.
    pub plan: ReplicaMove,
    /// Its provisioned size.
    pub bytes: u64,
    /// The progress of the move.
    pub stage: MoveStage,
    pub volume: &'a Volume,
    pub segment: &'a Segment,
}
