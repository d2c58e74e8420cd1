//! Conditions of the control plane: quorum, members, recovery, upgrades and credentials.

use std::collections::BTreeMap;

use super::voter_spread::{Domain, VoterSpread};
use crate::credentials::Credential;
use crate::health::{Condition, Kind, Object, Observation};
use crate::ids::MemberId;
use crate::{ClusterView, FeatureLevel, recovery};

/// Maximum Raft log lag. Some lag is normal while entries are being proposed.
pub(crate) const LAG_ENTRIES_MAX: u64 = 100;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// A credential is reported during the last third of its lifetime, but for no longer than this before it expires.
const EXPIRY_WARNING_MS_MAX: u64 = 14 * DAY_MS;

/// A credential with at most this lifetime is meant to expire, like the one that a web console creates for itself.
const SHORT_LIFETIME_MS_MAX: u64 = DAY_MS;

pub(crate) fn check_health(observation: &Observation, found: &mut Vec<Condition>) {
    let view = observation.view();
    check_quorum(observation, found);
    check_members(observation, found);
    check_versions(view, found);
    if view.state.is_ahead_of(view.now_ms) {
        let ahead_s = (view.state.now_ms - view.now_ms) / 1000;
        found.push(Kind::ClockSkew.on(
            Object::Cluster,
            format!("the last change is dated {ahead_s} s in the future, which blocks policies and joins"),
            "synchronize the clocks with NTP; the leader then corrects the date",
        ));
    }
    let pending = Vec::from_iter(recovery::pending_nodes(view.state)).join(", ");
    if !pending.is_empty() {
        found.push(Kind::RecoveryPending.on(
            Object::Cluster,
            format!(
                "changes to {} volumes are blocked until these nodes report: {pending}",
                view.state.adoptions.len()
            ),
            "rejoin them, or run `ashlar node mark-lost` for any that are permanently lost",
        ));
    }
    for (name, credential) in &view.state.credentials {
        let Some(cause) = describe_expiry(credential, view.now_ms) else { continue };
        let remedy = format!("run `ashlar credential renew {name}`, or delete it if it is no longer used");
        found.push(Kind::CredentialExpiring.on(Object::Credential(name.clone()), cause, remedy));
    }
    for (key, error) in view.state.failures_of(None).filter(|(key, _)| key.node.is_none()) {
        let cause = format!("{}: {error}", key.task);
        found.push(Kind::ReconcileFailing.on(Object::Cluster, cause, "see the leader's log"));
    }
}

/// Returns why a credential should be replaced, if it should.
fn describe_expiry(credential: &Credential, now_ms: u64) -> Option<String> {
    let lifetime_ms = credential.ttl_s.saturating_mul(1000);
    if lifetime_ms <= SHORT_LIFETIME_MS_MAX {
        return None;
    }
    let warning_ms = (lifetime_ms / 3).min(EXPIRY_WARNING_MS_MAX);
    let left_ms = credential.expires_at_ms.saturating_sub(now_ms);
    if left_ms == 0 {
        return Some("expired".to_owned());
    }
    (left_ms <= warning_ms).then(|| format!("expires within {} d", left_ms.div_ceil(DAY_MS)))
}

/// Returns a member's node, or the member itself if it has none.
fn object(observation: &Observation, member: MemberId) -> Object {
    observation.state.node_of_member(member).map_or(Object::Member(member), |(node, _)| Object::Node(node))
}

fn check_quorum(observation: &Observation, found: &mut Vec<Condition>) {
    let Observation { state, voters, live_nodes, has_leader, local, .. } = observation;
    let others = voters.iter().filter(|voter| *voter != local).map(|voter| object(observation, *voter));
    let down: Vec<_> =
        others.filter(|voter| voter.node(state).is_none_or(|node| !live_nodes.contains(&node))).collect();
    let reachable = voters.len() - down.len();
    let mut count = format!("{reachable} of {} voters are reachable", voters.len());
    if !down.is_empty() {
        count += &format!(
            " (missing: {})",
            Vec::from_iter(down.iter().map(|voter| voter.describe(state))).join(", ")
        );
    }
    if !has_leader {
        let cause = format!("no leader, so changes and failovers are blocked; {count}");
        let remedy = "start the voters; if they are running, check the links, firewalls and addresses, also of this \
            node; if their addresses have changed, set `cluster.seeds` in its configuration; if most are lost, \
            see `ashlard control recover --help`";
        found.push(Kind::NoLeader.on(Object::Cluster, cause, remedy).caused_by(down));
    } else if !down.is_empty() && reachable <= voters.len() / 2 + 1 {
        let cause = format!("losing one more voter would block all changes; {count}");
        let remedy = "restore the missing voters before stopping another node";
        found.push(Kind::QuorumAtRisk.on(Object::Cluster, cause, remedy).caused_by(down));
    } else if let Some(Domain { label, value }) = VoterSpread::new(state).critical_domains(voters).pop() {
        found.push(Kind::QuorumInOneDomain.on(
            Object::Cluster,
            format!("losing {label} {value} would block all changes and failovers, because it has most of the voters"),
            format!("run nodes in at least three {label}s; a node without devices is enough for the third"),
        ));
    }
}

fn check_members(observation: &Observation, found: &mut Vec<Condition>) {
    let Observation { state, followers, local, .. } = observation;
    if !state.members.contains_key(local) {
        found.push(lagging(observation, *local, "has not received the cluster state"));
    } else if observation.lacks_leader_report {
        found.push(lagging(
            observation,
            *local,
            "has no current report from the leader, so its view may be outdated",
        ));
    }
    for (id, member) in &state.members {
        if state.node_of_member(*id).is_none() {
            let mut cause = "has joined, but has not registered its name".to_owned();
            if followers.get(id).is_some_and(|follower| !follower.is_reachable) {
                cause += &format!(", and is unreachable at {}", member.address);
            }
            let remedy = format!("unless it is still joining, run `ashlar cluster remove {id}`");
            found.push(Kind::MemberOrphaned.on(Object::Member(*id), cause, remedy));
        }
        let Some(follower) = followers.get(id) else { continue };
        if follower.diverged {
            let cause = "control plane state has diverged from the leader's";
            let remedy = "follow docs/runbooks/AshlarMemberFailed.md";
            found.push(Kind::MemberDiverged.on(object(observation, *id), cause, remedy));
        }
        if follower.is_reachable && follower.lag_entries > LAG_ENTRIES_MAX {
            found.push(lagging(
                observation,
                *id,
                &format!("Raft log is {} entries behind the leader", follower.lag_entries),
            ));
        }
    }
}

fn lagging(observation: &Observation, member: MemberId, cause: &str) -> Condition {
    Kind::MemberLagging.on(
        object(observation, member),
        cause,
        "check its state disk and its link to the leader",
    )
}

fn check_versions(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let mut versions = BTreeMap::<&str, Vec<&str>>::new();
    for (id, node) in &view.state.nodes {
        if let Some(report) = view.report(*id) {
            versions.entry(&report.summary.version).or_default().push(&node.name);
        }
    }
    let remedy = "upgrade all nodes, then run `ashlar cluster finalize-upgrade`";
    if versions.len() > 1 {
        let each: Vec<_> =
            versions.iter().map(|(version, nodes)| format!("{version} on {}", nodes.join(", "))).collect();
        found.push(Kind::UpgradePending.on(
            Object::Cluster,
            format!("version mismatch: {}", each.join("; ")),
            remedy,
        ));
    } else if view.state.feature_level < FeatureLevel::NEWEST {
        found.push(Kind::UpgradePending.on(Object::Cluster, "upgrade is not finalized", remedy));
    }
}
