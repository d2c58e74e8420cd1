//! The record of a node's short outages, from which flapping is recognized (CONTROL C54).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// The dropout with which a node is first held out. Two can be one repair, such as moving a cable.
const FLAPPING_COUNT: u32 = 3;

/// The time for which a node must be stable to end its first hold. It doubles with each further hold.
const HOLD_MIN: Duration = Duration::from_secs(30);

/// Limits that time to 16 minutes.
const DOUBLINGS_MAX: u32 = 5;

/// For this long after a dropout has ended, further evidence belongs to the same one.
const SETTLE_MS: u64 = 3_000;

/// Who has lost contact with a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LostBy {
    /// The leader, or several primaries. The node itself is at fault.
    Cluster,
    /// Only this primary, which may be at fault instead.
    Primary(NodeId),
}

/// The recent times that one process of a node was unreachable, or had a replica evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dropouts {
    /// The dropouts that have ended.
    pub count: u32,
    /// When the last of them ended, in milliseconds since the Unix epoch.
    pub ended_at_ms: u64,
    /// The dropout that has not ended yet.
    pub current: Option<LostBy>,
    /// The number of holds so far, including a current one.
    pub holds: u32,
    /// The node is flapping, and is avoided until it is stable.
    pub is_held: bool,
}

impl Dropouts {
    /// Returns for how long a held node must be stable.
    pub(crate) fn hold_time(&self) -> Duration {
        HOLD_MIN * 2_u32.pow(self.holds.saturating_sub(1).min(DOUBLINGS_MAX))
    }

    /// Returns whether a dropout has only just ended.
    pub(crate) fn is_settling(&self, now_ms: u64) -> bool {
        self.count > 0 && now_ms.abs_diff(self.ended_at_ms) < SETTLE_MS
    }

    /// Records evidence of a dropout. A hold starts now, because replicas rejoin as soon as the dropout ends.
    pub(crate) fn begin(&mut self, lost_by: LostBy) {
        let is_confirmed = self.current.is_some_and(|current| current != lost_by);
        self.current = Some(if is_confirmed { LostBy::Cluster } else { lost_by });
        if self.count >= FLAPPING_COUNT - 1 {
            self.hold();
        }
    }

    /// Counts a dropout that is this node's fault.
    pub(crate) fn count(&mut self, now_ms: u64) {
        if self.is_settling(now_ms) {
            return;
        }
        self.count = self.count.saturating_add(1);
        self.ended_at_ms = now_ms;
        if self.count >= FLAPPING_COUNT {
            self.hold();
        }
    }

    fn hold(&mut self) {
        if !self.is_held {
            self.is_held = true;
            self.holds = self.holds.saturating_add(1);
        }
    }

    /// Ends a hold, but keeps the counts, so that the next dropout starts a longer one.
    pub(crate) fn end_hold(&mut self) {
        self.is_held = false;
        // Otherwise the return of the replicas would count as a relapse.
        self.current = None;
    }
}
