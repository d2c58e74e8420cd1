//! Detection of gray failures: devices, nodes and links that work, but far worse than their peers (CONTROL C19).
//!
//! Latency under host load cannot tell a slow device from a busy one, and says nothing once the device is avoided. It
//! therefore only raises a suspicion. The suspecting node then asks all nodes to run identical short probes, and the
//! leader compares the results. The same probes later show the recovery.
//!
//! | step | where |
//! |---|---|
//! | sample counters, run probes, report [`Measurements`] | the agent's `gray_monitor` |
//! | find links that stay poor, whatever their peers do | [`LinkHistory`](super::LinkHistory) |
//! | compare one round of measurements | `reconcile::diagnosis` |
//! | apply hysteresis and commit the result | `reconcile::impairments` |
//! | move primaries and the leadership | [`failover`](crate::failover), `reconcile::impairments` |
//! | take replicas out of the I/O path | the agent's `slow_replicas` |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{DeviceId, NodeId};

/// Time between two rounds of measurements.
pub const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// Blocks per second from which a device or probe is not slow, whatever its latency. A probe is too short to notice a
/// higher rate limit, so an idle peer with the same limit would look faster.
pub const BUSY_DEVICE_RATE: u64 = 2_000;

/// Blocks per second from which a node's own traffic may explain the latency of its links: a third of 1 Gbit/s.
pub const BUSY_NODE_RATE: u64 = 10_000;

/// The share of a CPU from which a thread with late timers is busy rather than starved.
const BUSY_CPU_PERCENT: u64 = 20;

/// The result of probing a device or link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Probe {
    /// Time-weighted mean latency, in microseconds.
    pub latency_us: u64,
    /// Blocks per second. For a device, this includes its other I/O.
    pub rate: u64,
}

impl Probe {
    /// Returns whether the result is bad enough to be worth a comparison with peers.
    pub fn is_poor(self, threshold_us: u64) -> bool {
        self.latency_us >= threshold_us && self.rate < BUSY_DEVICE_RATE
    }

    /// Returns whether a link passes small messages but no large ones. No load explains that.
    pub(crate) fn is_blocked(self) -> bool {
        self.rate == 0
    }
}

/// What a node has measured in its latest round.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Measurements {
    /// Counts the rounds of this process, from 1.
    pub round: u64,
    /// The node's configured latency threshold, in microseconds.
    pub threshold_us: u64,
    /// Asks all nodes to probe their devices and links.
    pub requests_probes: bool,
    /// Mean timer lateness of the worst data core, in microseconds.
    pub scheduling_delay_us: u64,
    /// The share of a CPU that this core's thread has used, for all the cores that it runs.
    pub cpu_percent: u64,
    /// Blocks per second on all devices, or on all outgoing sessions if that is more.
    pub load: u64,
    /// The devices that were probed.
    pub devices: BTreeMap<DeviceId, Probe>,
    /// The links that were probed, by remote node.
    pub links: BTreeMap<NodeId, Probe>,
    /// The remote nodes of the links that have been poor for many rounds, with or without a culprit.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub poor_links: BTreeSet<NodeId>,
    /// Why the state directory cannot be relied on.
    pub state_disk_error: Option<String>,
}

impl Measurements {
    /// Returns whether the node suspects its own CPU or all of its links, before any comparison with peers.
    pub(crate) fn suggests_slow_node(&self) -> bool {
        let has_poor_links =
            self.links.len() > 1 && self.links.values().all(|link| link.is_poor(self.threshold_us));
        self.requests_probes && (has_poor_links || self.lacks_cpu(self.threshold_us))
    }

    /// Returns whether a data core runs late although its thread uses little CPU time.
    pub fn lacks_cpu(&self, threshold_us: u64) -> bool {
        self.scheduling_delay_us / 2 >= threshold_us && self.cpu_percent < BUSY_CPU_PERCENT
    }
}

/// Returns the latency from which a probe that involves `node` is poor.
pub(super) fn latency_limit_us(node: &Measurements) -> u64 {
    node.threshold_us.max(node.scheduling_delay_us.saturating_mul(SCHEDULING_FACTOR))
}

/// Latency of up to this multiple of a node's scheduling delay is attributed to its CPU.
pub(crate) const SCHEDULING_FACTOR: u64 = 4;
