//! Cluster-wide summary for metrics, computed from the local copy of the cluster state.

use std::collections::BTreeMap;

use ashlar_control::health::Observation;
use ashlar_control::ids::{NodeId, PoolId};
use ashlar_control::nodes::{self, Pool, SchedulingState};
use ashlar_control::rebalance::{Localities, LocalityStatus};
use ashlar_control::snapshots::{AbortCause, SnapshotState};
use ashlar_control::state::{EventKind, PrimaryChangeCause, SnapshotEvent, State};
use ashlar_control::volumes::{self, VolumeHealth};
use ashlar_control::{projects, trash};
use ashlar_proto::{VolumeClaim, volume_claim};
use uuid::Uuid;

/// Summary of the cluster as seen by this node. Volumes are keyed by their metric label.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterStatus {
    pub node: Uuid,
    pub name: String,
    /// Node counts by state.
    pub nodes: NodeCount,
    /// The health of every volume.
    pub volumes: BTreeMap<String, VolumeHealth>,
    /// The health of the records that are in the trash, or remain only for their snapshots.
    pub hidden_volumes: BTreeMap<String, VolumeHealth>,
    /// The volumes with connected hosts, by locality. Unknown without a leader.
    pub locality: Option<LocalityCount>,
    /// The snapshots of each volume that has any and whose primary is this node.
    pub snapshots: BTreeMap<String, SnapshotSummary>,
    /// The backups of each volume whose primary is this node, by volume and target.
    pub backups: BTreeMap<(String, String), BackupSummary>,
    /// The Unix time of the backup that each standby whose primary is this node has applied, or 0.
    pub standbys: BTreeMap<String, u64>,
    /// The Kubernetes claim of each volume whose primary is this node.
    pub claims: BTreeMap<String, VolumeClaim>,
    /// Number of primary changes caused by a node failure.
    pub failovers: u64,
    /// Number of snapshots aborted by a fault, counting each volume of a group.
    pub snapshot_aborts: u64,
    /// Pools of this node.
    pub pools: BTreeMap<PoolId, Pool>,
    /// The bytes that the trash keeps provisioned in each pool that has any.
    pub trash_bytes: BTreeMap<PoolId, u64>,
    /// The total size of the volumes with the default settings that still fit, unless there is no leader.
    pub available_bytes: Option<u64>,
    /// Expiry of each API credential by name, as a Unix timestamp in seconds.
    pub credentials: BTreeMap<String, u64>,
    /// All projects by name.
    pub projects: BTreeMap<String, ProjectSummary>,
}

/// The capacity of one project, with all replicas (CONTROL C66).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProjectSummary {
    pub provisioned_bytes: u64,
    pub quota_bytes: Option<u64>,
}

/// The snapshots of one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SnapshotSummary {
    /// Number of ready snapshots.
    pub count: u64,
    /// Space that snapshots hold in one replica (CONTROL C33).
    pub held_bytes: u64,
    /// Time at which the newest ready snapshot was requested, as a Unix timestamp in seconds, or 0.
    pub newest_s: u64,
}

/// The backups of one volume in one target. Times are Unix timestamps in seconds, or 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackupSummary {
    /// Time of the snapshot of the newest complete backup that is not known to be damaged.
    pub newest_s: u64,
    /// Number of backups that are known to be damaged.
    pub damaged: u64,
    /// Start of the last scheduled verification that has finished.
    pub verified_s: u64,
}

/// Counts of volumes by [`LocalityStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LocalityCount {
    pub local: u64,
    pub pending: u64,
    pub blocked: u64,
    pub remote: u64,
}

/// Node counts by state. Each node is in exactly one state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeCount {
    /// Nodes that are up and schedulable.
    pub ready: u64,
    /// Nodes that are up but excluded from new placements.
    pub cordoned: u64,
    /// Nodes that are up and being drained.
    pub draining: u64,
    /// Nodes that are down.
    pub unreachable: u64,
}

/// Returns the cluster status and the latest event number. Counts the events after number `after`, if given.
pub(crate) fn cluster_status(
    observation: &Observation,
    local: NodeId,
    after: Option<u64>,
) -> (ClusterStatus, u64) {
    let last_event = observation.state.events.get_max().map_or(0, |(number, _)| *number);
    (status(observation, local, after.unwrap_or(last_event)), last_event)
}

fn status(observation: &Observation, local: NodeId, after: u64) -> ClusterStatus {
    let state = &observation.state;
    let adoptions = state.adoptions.iter().map(|(id, adoption)| (id, &adoption.newest.volume));
    let conditions = observation.volume_checker();
    let mut volumes = BTreeMap::new();
    let mut hidden_volumes = BTreeMap::new();
    for (id, volume) in adoptions.chain(&state.volumes) {
        let healths = if volume.is_hidden() { &mut hidden_volumes } else { &mut volumes };
        healths.insert(id.to_string(), VolumeHealth::from_conditions(&conditions(*id)));
    }
    let claims = state.volumes.iter().filter_map(|(id, volume)| {
        if volume.is_hidden() || volume.primary?.node != local {
            return None;
        }
        let claim = volume_claim(|key| volume.spec.labels.get(key).cloned())?;
        Some((id.to_string(), claim))
    });
    let new = || state.events.iter().rev().take_while(|(number, _)| **number > after);
    let failovers = new().filter(|(_, event)| {
        matches!(event.kind, EventKind::Primary { to: Some(_), cause: PrimaryChangeCause::NodeDown, .. })
    });
    let aborts = new().filter(|(_, event)| match event.kind {
        EventKind::Snapshot { change: SnapshotEvent::Aborted(cause), .. } => cause != AbortCause::Deleted,
        _ => false,
    });
    let pools = nodes::nonempty_pools(state, local);
    let credentials =
        state.credentials.iter().map(|(name, credential)| (name.clone(), credential.expires_at_ms / 1000));
    ClusterStatus {
        node: local.0,
        name: state.node_name(local),
        nodes: nodes(observation),
        volumes,
        hidden_volumes,
        locality: observation.has_leader().then(|| locality(observation)),
        snapshots: snapshots(state, local),
        backups: backups(state, local),
        standbys: standbys(state, local),
        claims: claims.collect(),
        failovers: failovers.count() as u64,
        snapshot_aborts: aborts.count() as u64,
        pools: pools.map(|(id, pool)| (*id, pool.clone())).collect(),
        trash_bytes: trash_bytes(state),
        available_bytes: observation
            .has_leader()
            .then(|| volumes::available_for_defaults(observation.view())),
        credentials: credentials.collect(),
        projects: projects(state),
    }
}

fn locality(observation: &Observation) -> LocalityCount {
    let localities = Localities::new(observation.view());
    let mut count = LocalityCount::default();
    for (id, volume) in &observation.state.volumes {
        match localities.status(*id, volume) {
            LocalityStatus::NoHost => {}
            LocalityStatus::Local => count.local += 1,
            LocalityStatus::Pending(_) => count.pending += 1,
            LocalityStatus::Blocked(_) => count.blocked += 1,
            LocalityStatus::Remote(_) => count.remote += 1,
        }
    }
    count
}

fn projects(state: &State) -> BTreeMap<String, ProjectSummary> {
    let usages = projects::usage_by_project(state);
    let summaries = projects::all_projects(state).into_iter().map(|(name, project)| {
        let provisioned_bytes = usages.get(name).map_or(0, |usage| usage.bytes);
        (name.to_owned(), ProjectSummary { provisioned_bytes, quota_bytes: project.quota_bytes })
    });
    summaries.collect()
}

fn trash_bytes(state: &State) -> BTreeMap<PoolId, u64> {
    let mut sums = BTreeMap::<PoolId, u64>::new();
    for (pool, bytes) in trash::trashed(state).iter().flat_map(|trashed| trashed.volume.space_by_pool()) {
        *sums.entry(pool).or_default() += bytes;
    }
    sums
}

/// Summarizes the snapshots of each volume whose primary is on this node.
fn snapshots(state: &State, local: NodeId) -> BTreeMap<String, SnapshotSummary> {
    let mut summaries = BTreeMap::new();
    for (id, volume) in &state.volumes {
        if volume.history.snapshots.is_empty() || volume.primary.is_none_or(|primary| primary.node != local) {
            continue;
        }
        let ready =
            volume.history.snapshots.values().filter(|snapshot| snapshot.state == SnapshotState::Ready);
        let held = volume.segments.iter().map(|segment| segment.history.usage.held_bytes);
        let summary = SnapshotSummary {
            count: ready.clone().count() as u64,
            held_bytes: held.fold(0, u64::saturating_add),
            newest_s: ready.map(|snapshot| snapshot.created_ms / 1000).max().unwrap_or(0),
        };
        summaries.insert(id.to_string(), summary);
    }
    summaries
}

fn backups(state: &State, local: NodeId) -> BTreeMap<(String, String), BackupSummary> {
    let all = state.backups.series.iter().filter_map(|(key, series)| {
        let volume = state.volumes.get(&key.volume)?;
        if volume.is_hidden() || volume.primary?.node != local {
            return None;
        }
        let newest_ms = state.backups.intact_of(series).next_back().map(|(_, backup)| backup.created_ms);
        let verified_ms = series.verification.as_ref().and_then(|verification| verification.verified_ms);
        let summary = BackupSummary {
            newest_s: newest_ms.unwrap_or(0) / 1000,
            damaged: series.damaged.len() as u64,
            verified_s: verified_ms.unwrap_or(0) / 1000,
        };
        Some(((key.volume.to_string(), key.target.clone()), summary))
    });
    let mut all = BTreeMap::from_iter(all);
    // A series begins only with a policy's first backup.
    for (id, volume) in &state.volumes {
        if !volume.contents.awaits_population() && volume.primary.is_some_and(|primary| primary.node == local)
        {
            for target in volume.policies.iter().filter_map(|item| item.policy.target.clone()) {
                all.entry((id.to_string(), target)).or_default();
            }
        }
    }
    all
}

fn standbys(state: &State, local: NodeId) -> BTreeMap<String, u64> {
    let all = state.volumes.iter().filter_map(|(id, volume)| {
        let restore = volume.contents.restore()?;
        let is_standby = restore.poll_s.is_some();
        if !is_standby || volume.primary?.node != local {
            return None;
        }
        let applied_s = restore.reached.as_ref().map_or(0, |(backup, _)| backup.created_ms / 1000);
        Some((id.to_string(), applied_s))
    });
    all.collect()
}

fn nodes(observation: &Observation) -> NodeCount {
    let mut count = NodeCount::default();
    for (id, node) in &observation.state.nodes {
        match node.scheduling {
            _ if !observation.live_nodes.contains(id) => count.unreachable += 1,
            SchedulingState::Ready if node.is_schedulable() => count.ready += 1,
            SchedulingState::Ready | SchedulingState::Cordoned => count.cordoned += 1,
            SchedulingState::Draining | SchedulingState::ForceDraining => count.draining += 1,
        }
    }
    count
}
