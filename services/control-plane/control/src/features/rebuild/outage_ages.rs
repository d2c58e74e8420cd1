//! How long nodes and pools have been waiting for the rebuild delay (CONTROL C11).
//!
//! The leader counts that time and commits it in steps, so that the next leader can continue. A timestamp would not do:
//! after a weekend without power, the delay would have passed for the node that was switched off first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, PoolId};

/// Seconds between commits. A change of leader prolongs the delay by at most this.
const STEP_S: u64 = 5;

/// The committed ages of the current outages, in seconds. They stop at the rebuild delay.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OutageAges {
    pub nodes: BTreeMap<NodeId, u64>,
    pub pools: BTreeMap<PoolId, u64>,
}

/// The leader's exact ages of one kind of outage.
#[derive(Debug)]
pub(super) struct OutageTimers<K> {
    ages: BTreeMap<K, Duration>,
    /// The time as leader at the last update, or `None` before the first.
    updated_at: Option<Duration>,
}

impl<K: Ord + Copy> OutageTimers<K> {
    pub(super) fn new() -> Self {
        Self { ages: BTreeMap::new(), updated_at: None }
    }

    /// Records the outages that are `present`, and returns those that have lasted for `delay`. The first call continues
    /// from the `committed` ages.
    pub(super) fn update(
        &mut self,
        present: BTreeSet<K>,
        committed: &BTreeMap<K, u64>,
        elapsed: Duration,
        delay: Duration,
    ) -> BTreeSet<K> {
        let previous = self.updated_at.replace(elapsed);
        let age = |key: K| match previous {
            Some(previous) => {
                self.ages.get(&key).map(|age| age.saturating_add(elapsed.saturating_sub(previous)))
            }
            None => committed.get(&key).copied().map(Duration::from_secs),
        };
        self.ages = present.into_iter().map(|key| (key, age(key).unwrap_or_default())).collect();
        self.ages.iter().filter(|(_, age)| **age >= delay).map(|(key, _)| *key).collect()
    }

    pub(super) fn age(&self, key: K) -> Option<Duration> {
        self.ages.get(&key).copied()
    }

    /// Returns the ages that should be committed. Without a delay, nothing waits for them.
    pub(super) fn to_commit(&self, delay: Option<Duration>) -> BTreeMap<K, u64> {
        let limit_s = delay.unwrap_or_default().as_secs();
        let ages = self.ages.iter().map(|(key, age)| (*key, (age.as_secs() / STEP_S * STEP_S).min(limit_s)));
        ages.filter(|(_, age_s)| *age_s > 0).collect()
    }
}
