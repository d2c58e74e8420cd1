//! Decides when a storage pod becomes ready, which allows a rolling update to stop the next node. No I/O.
//!
//! A pod then stays ready until `ashlard` restarts. The DaemonSet controller replaces unready pods without regard to
//! `maxUnavailable`, so a readiness that followed the cluster's health would restart all nodes at once.

use std::time::{Duration, Instant};

use ashlar_proto::v1::{Health, Severity};

/// Conditions under which stopping another node could make a volume or the control plane unavailable.
const BLOCKING_KINDS: [&str; 12] = [
    "MemberFailed",
    "MemberLagging",
    "NoLeader",
    "NodeStatusUnknown",
    "QuorumAtRisk",
    "RecoveryPending",
    "VolumeDegraded",
    "VolumeNoRedundancy",
    "VolumeResyncing",
    "VolumeStalled",
    "VolumeStatusUnknown",
    "VolumeUnavailable",
];

/// Time for which no condition may block. Health is based on reports that can be up to 5 s old.
const STABLE_TIME: Duration = Duration::from_secs(6);

/// Returns why no other node should be stopped now, if there is a reason.
pub(super) fn blocker(health: &Health) -> Option<String> {
    if health.status() == Severity::Unspecified {
        return Some("the cluster's health is unknown".to_owned());
    }
    let kinds = Vec::from_iter(BLOCKING_KINDS.into_iter().filter(|kind| health.counts.contains_key(*kind)));
    (!kinds.is_empty())
        .then(|| format!("the cluster reports {}; see `ashlar cluster check`", kinds.join(", ")))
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
    use super::*;

    fn health(kind: &str) -> Health {
        Health {
            status: Severity::Warning.into(),
            counts: [(kind.to_owned(), 1)].into(),
            ..Health::default()
        }
    }

    #[test]
    fn resync_and_unknown_health_block_but_other_warnings_do_not() {
        assert!(blocker(&health("VolumeResyncing")).is_some_and(|reason| reason.contains("VolumeResyncing")));
        assert!(blocker(&Health::default()).is_some());
        assert_eq!(blocker(&health("UpgradePending")), None);
    }

    #[test]
    fn blocking_kinds_exist() {
        let reference = include_str!("../../../../docs/reference/health.md");
        for kind in BLOCKING_KINDS {
            assert!(reference.contains(&format!("\n| `{kind}` |")), "{kind}");
        }
    }

    #[test]
    fn any_blocker_restarts_the_wait() {
        let (mut stability, start) = (Stability::default(), Instant::now());
        assert!(stability.update(None, start).is_some());
        assert!(stability.update(Some("resync".to_owned()), start + STABLE_TIME).is_some());
        assert!(stability.update(None, start + STABLE_TIME * 2).is_some());
        assert_eq!(stability.update(None, start + STABLE_TIME * 3), None);
    }
}
