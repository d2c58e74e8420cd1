//! Decides when a storage pod becomes ready, which allows a rolling update to stop the next node. No I/O.
//!
//! A pod then stays ready until `ashlard` restarts. The DaemonSet controller replaces unready pods without regard to
//! `maxUnavailable`, so a readiness that followed the cluster's health would restart all nodes at once.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ashlar_proto::v1::{Health, Severity};

/// Time for which no condition may block. Health is based on reports that can be up to 5 s old.
const STABLE_TIME: Duration = Duration::from_secs(6);

/// Returns why no other node should be stopped now, if there is a reason.
pub(super) fn blocker(health: &Health) -> Option<String> {
    if health.status() == Severity::Unspecified {
        return Some("the cluster's health is unknown".to_owned());
    }
    // The list is truncated, but includes every kind that has a condition.
    let blocking = health.conditions.iter().filter(|condition| condition.blocks_rolling_update);
    let kinds = Vec::from_iter(BTreeSet::from_iter(blocking.map(|condition| condition.kind.as_str())));
    if kinds.is_empty() {
        return None;
    }
    Some(format!("the cluster reports {}; see `ashlar cluster check`", kinds.join(", ")))
}

/// Tracks for how long nothing has blocked.
#[derive(Debug, Default)]
pub(super) struct Stability {
    unblocked_since: Option<Instant>,
}

impl Stability {
    /// Records the result of one check, and returns why the pod must not become ready yet.
    pub(super) fn update(&mut self, blocker: Option<String>, now: Instant) -> Option<String> {
        if blocker.is_some() {
            self.unblocked_since = None;
            return blocker;
        }
        let elapsed = now.duration_since(*self.unblocked_since.get_or_insert(now));
        (elapsed < STABLE_TIME).then(|| "confirming that all replicas stay in sync".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Condition;

    use super::*;

    fn health(conditions: &[(&str, bool)]) -> Health {
        let conditions = conditions.iter().map(|&(kind, blocks_rolling_update)| Condition {
            kind: kind.to_owned(),
            blocks_rolling_update,
            ..Condition::default()
        });
        Health { status: Severity::Warning.into(), conditions: conditions.collect(), ..Health::default() }
    }

    #[test]
    fn only_marked_conditions_and_unknown_health_block() {
        assert_eq!(
            blocker(&health(&[("Harmless", false), ("NewKind", true), ("NewKind", true)])).as_deref(),
            Some("the cluster reports NewKind; see `ashlar cluster check`")
        );
        assert!(blocker(&Health::default()).is_some());
        assert_eq!(blocker(&health(&[("Harmless", false)])), None);
    }

    #[test]
    fn any_blocker_restarts_the_wait() {
        let mut stability = Stability::default();
        let start = Instant::now();
        assert!(stability.update(None, start).is_some());
        assert!(stability.update(Some("resync".to_owned()), start + STABLE_TIME).is_some());
        assert!(stability.update(None, start + STABLE_TIME * 2).is_some());
        assert_eq!(stability.update(None, start + STABLE_TIME * 3), None);
    }
}
