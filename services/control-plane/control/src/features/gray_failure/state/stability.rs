//! The record of a node's recent faults, which decides how far the cluster relies on it (CONTROL C54).
//!
//! Its times are counted by the leader and committed, so they survive a change of leader. They pause without a
//! quorum, and a step of the clocks does not change them.

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::state::is_default;

/// The probation after the first, second and later recent faults, in minutes.
const PROBATION_MINUTES: [u32; 6] = [2, 5, 10, 20, 40, 60];

/// The number of recent faults that make a node unstable. Two can be one repair, such as moving a cable.
const UNSTABLE_FAULTS: u32 = 3;

/// The stable time that halves the counts. Faults a few hours apart add up, and those a day apart do not.
const HALF_LIFE_S: u32 = 6 * 3600;

/// Evidence that is this close together can have one cause.
const COINCIDENCE_MS: u64 = 10_000;

/// For this long after an outage, the eviction of a replica is a late effect of it.
const SETTLE_MS: u64 = 3_000;

/// Returns whether something that happened at `at_ms` can have the same cause as what happens now.
pub(crate) fn coincides(at_ms: u64, now_ms: u64) -> bool {
    now_ms.abs_diff(at_ms) < COINCIDENCE_MS
}

/// The recent faults of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    /// Outages that the process has survived.
    pub dropouts: u32,
    /// Restarts without a graceful shutdown.
    pub crashes: u32,
    /// Periods in which the node, one of its links or one of its devices was slow (CONTROL C19).
    pub slowdowns: u32,
    /// Seconds for which the node has been up since the last fault, less the half-lives that have been applied.
    pub stable_s: u32,
    /// Seconds for which it has yet to be up before optional moves may go to it.
    pub probation_s: u32,
}

impl Faults {
    fn total(&self) -> u32 {
        self.dropouts.saturating_add(self.crashes).saturating_add(self.slowdowns)
    }

    /// Returns whether the node has had a fault, and has not been stable for long enough since.
    pub fn is_on_probation(&self) -> bool {
        self.probation_s > 0
    }

    /// Returns whether the node keeps failing, in whichever way.
    pub fn is_unstable(&self) -> bool {
        self.is_on_probation() && self.total() >= UNSTABLE_FAULTS
    }

    /// Returns whether the node keeps dropping out. Unlike a crash, which resets its connections, each dropout pauses
    /// the writes to its replicas until a timeout.
    pub fn is_flapping(&self) -> bool {
        self.is_on_probation() && self.dropouts >= UNSTABLE_FAULTS
    }

    /// Returns whether what is slow on the node must stay on record even if it probes well. A failure that shows only
    /// under host load would otherwise come and go.
    pub fn has_relapsed(&self) -> bool {
        self.is_on_probation() && self.slowdowns > 1
    }

    /// Starts the probation that the counts call for.
    pub(crate) fn start_probation(&mut self) {
        let index = (self.total() as usize).clamp(1, PROBATION_MINUTES.len()) - 1;
        self.probation_s = 60 * PROBATION_MINUTES[index];
        self.stable_s = 0;
    }

    /// Adds time in which the node was up.
    pub(crate) fn age(&mut self, seconds: u32) {
        self.probation_s = self.probation_s.saturating_sub(seconds);
        self.stable_s = self.stable_s.saturating_add(seconds);
        if self.stable_s >= HALF_LIFE_S {
            self.stable_s -= HALF_LIFE_S;
            self.dropouts /= 2;
            self.crashes /= 2;
            self.slowdowns /= 2;
        }
        if self.total() == 0 && !self.is_on_probation() {
            *self = Self::default();
        }
    }
}

/// What an outage is taken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OutageKind {
    /// Only this primary has lost the node, and may be at fault itself. Nothing has been counted yet.
    Suspected(NodeId),
    /// It has been counted as a dropout. A restart can still show that it was a crash.
    Dropout,
    /// It was planned, or is not the node's fault.
    Excused,
    /// It has ended with a restart, so another restart is another outage.
    Restart,
}

/// The current or latest outage of a node. One outage leaves several kinds of evidence, and must count once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Outage {
    pub(crate) kind: OutageKind,
    pub(crate) has_ended: bool,
    /// The cluster time at which it began or, once it has, ended.
    pub(crate) at_ms: u64,
}

impl Outage {
    /// Returns whether it accounts for the eviction of a replica at `now_ms`.
    pub(crate) fn explains_eviction(&self, now_ms: u64) -> bool {
        match self.kind {
            OutageKind::Suspected(_) => false,
            _ => !self.has_ended || now_ms.abs_diff(self.at_ms) < SETTLE_MS,
        }
    }
}

/// A fault that is taken back if most nodes turn out to have failed with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ProvisionalFault {
    /// The cluster time at which it was counted.
    pub(crate) at_ms: u64,
    /// The record without it.
    pub(crate) before: Faults,
}

/// A node's faults, and the evidence of the last few seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Stability {
    #[serde(skip_serializing_if = "is_default")]
    pub faults: Faults,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) outage: Option<Outage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) provisional: Option<ProvisionalFault>,
    /// The cluster time at which an outage of most nodes was found. Its evidence keeps arriving for some seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) excused_at_ms: Option<u64>,
}

impl Stability {
    /// Returns the kind of the outage that has not ended.
    pub(crate) fn current_outage(&self) -> Option<OutageKind> {
        self.outage.filter(|outage| !outage.has_ended).map(|outage| outage.kind)
    }

    /// Takes back the provisional fault, if there is one, and excuses the rest of its outage.
    pub(crate) fn excuse(&mut self) {
        if let Some(provisional) = self.provisional.take() {
            self.faults = provisional.before;
        }
        if let Some(outage) = self.outage.as_mut().filter(|outage| outage.kind != OutageKind::Restart) {
            outage.kind = OutageKind::Excused;
        }
    }
}
