//! What only the leader knows about future rebuilds. It travels in the leader's node report, so that every member can
//! show it in its health conditions (CONTROL C11, C16).

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, PoolId};

/// How far rebuilds may fill a pool while several nodes are down (CONTROL C11).
pub(crate) const MASS_FAILURE_FILL_PERCENT_MAX: u64 = 80;

/// The leader's expectations. Empty on all other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RebuildOutlook {
    /// The pools whose out-of-sync replicas are waiting for the rebuild delay.
    pub pending: BTreeMap<PoolId, RebuildStart>,
    /// The provisioned bytes of the rebuilds that are due, but would fill a pool while several nodes are down.
    pub withheld_bytes: u64,
    /// The provisioned bytes that could not be rebuilt for lack of space if each of these nodes were lost.
    pub shortfalls: BTreeMap<NodeId, u64>,
}

impl RebuildOutlook {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// When a rebuild starts unless its cause ends. Earlier is less.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RebuildStart {
    /// Rounded up, so that the report changes only once a minute.
    InMinutes(u64),
    /// Automatic rebuilds are disabled.
    Never,
}

impl RebuildStart {
    /// Converts the rest of the rebuild delay, which is `None` if automatic rebuilds are disabled.
    pub fn after(remaining: Option<Duration>) -> Self {
        remaining.map_or(Self::Never, |remaining| Self::InMinutes(remaining.as_secs().div_ceil(60).max(1)))
    }
}

impl fmt::Display for RebuildStart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InMinutes(minutes) => write!(f, "the rebuild starts in {minutes} min"),
            Self::Never => f.write_str("no rebuild starts, because `rebuild.enabled` is false"),
        }
    }
}
