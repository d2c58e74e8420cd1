//! Failover and switchover: the leader assigns each volume a live primary that holds in-sync replicas (PROTOCOL R1, R5,
//! R14; CONTROL C1, C2).
//!
//! A node counts as down once the failure detector times out. Leases need no handling here: replicas refuse the new
//! primary's fence until the old primary's lease has expired (R13).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use ashlar_control::command::{ITEMS_MAX, InSyncChange, PrimaryChange, PrimaryChangeCause};
use ashlar_control::ids::{MemberId, NodeId, ReplicaId, SegmentId, VolumeId};
use ashlar_control::state::{Primary, Replica, Segment, State, Volume};
use ashlar_control::{Command, Entry};
use tokio::time::Instant;
use tonic::Status;

use crate::clock::now_ms;
use crate::plane::ControlPlane;
use crate::raft_driver::{LocalMember, RaftError, RaftHandle};

/// Interval between checks for volumes without a live primary.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between full scans while the state and the set of live nodes are unchanged. Only elapsed time can change
/// the result then.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The inputs of the last scan that found nothing to do.
struct IdleState {
    revision: u64,
    live_nodes: BTreeSet<NodeId>,
    since: Instant,
}

/// Runs the failover reconciler until the member stops.
pub(crate) async fn run(raft: Weak<RaftHandle>) {
    let mut attempts: BTreeMap<VolumeId, Attempts> = BTreeMap::new();
    let mut idle: Option<IdleState> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(raft) = raft.upgrade() else { return };
        let (backoffs, before) = (current_backoffs(&mut attempts), idle.take());
        let planned = raft.read_local(move |member| {
            // Returns early unless this member is the leader.
            let (live_nodes, state) = (live_nodes(member)?, member.state());
            let is_unchanged = |idle: &IdleState| {
                idle.revision == state.revision
                    && idle.live_nodes == live_nodes
                    && idle.since.elapsed() < IDLE_SCAN_INTERVAL
            };
            if before.as_ref().is_some_and(is_unchanged) {
                return Some((Vec::new(), Vec::new(), before));
            }
            let moves = plan_primaries((state, now_ms()), |node| live_nodes.contains(&node), &backoffs);
            let liveness = liveness_changes(state, &live_nodes);
            let new = IdleState { revision: state.revision, live_nodes, since: Instant::now() };
            // Keep scanning while a backoff may expire.
            let idle = (moves.is_empty() && liveness.is_empty() && backoffs.is_empty()).then_some(new);
            Some((moves, liveness, idle))
        });
        let (moves, liveness) = match planned.await {
            Ok(planned) => {
                let (moves, liveness, next_idle) = planned.unwrap_or_default();
                idle = next_idle;
                (moves, liveness)
            }
            Err(RaftError::Stopped) => return,
            Err(_) => continue,
        };
        // Record liveness first, so that a new primary does not wait for nodes that are down.
        for command in liveness {
            // A failed proposal is retried by the next scan.
            let _ = raft.propose(Entry { now_ms: now_ms(), request: None, command }).await;
        }
        commit_primaries(&raft, moves, &mut attempts).await;
    }
}

/// Returns commands for the nodes whose recorded liveness is out of date.
fn liveness_changes(state: &State, live_nodes: &BTreeSet<NodeId>) -> Vec<Command> {
    let nodes = state.nodes.iter().map(|(&node, info)| (node, info.is_down, !live_nodes.contains(&node)));
    let liveness = nodes.filter(|(_, was_down, is_down)| was_down != is_down);
    liveness.map(|(node, _, is_down)| Command::SetNodeDown { node, is_down }).collect()
}

async fn commit_primaries(
    raft: &RaftHandle,
    moves: Vec<PrimaryChange>,
    attempts: &mut BTreeMap<VolumeId, Attempts>,
) {
    if moves.is_empty() {
        return;
    }
    for item in &moves {
        let new = || Attempts { primaries: BTreeSet::new(), count: 0, last: Instant::now() };
        let attempts = attempts.entry(item.volume).or_insert_with(new);
        attempts.primaries.extend(item.primary);
        (attempts.count, attempts.last) = (attempts.count + 1, Instant::now());
    }
    let count = moves.len();
    let entry = Entry { now_ms: now_ms(), request: None, command: Command::ChangePrimaries { moves } };
    match raft.propose(entry).await {
        Ok(_) => tracing::info!(volumes = count, "assigned new primaries"),
        // This leader or the next one retries.
        Err(error) => tracing::debug!(%error, "failed to assign primaries"),
    }
}

/// Returns the reachable nodes, or `None` if this member is not the leader.
pub(crate) fn live_nodes(member: &LocalMember) -> Option<BTreeSet<NodeId>> {
    let (local, followers) = (member.identity().id, member.followers());
    if member.status().leader != Some(local) {
        return None;
    }
    let is_reachable = |id: &MemberId| followers.get(id).is_some_and(|follower| follower.is_reachable);
    let nodes = member.state().nodes.iter();
    Some(
        nodes
            .filter(|(_, node)| node.member == local || is_reachable(&node.member))
            .map(|(id, _)| *id)
            .collect(),
    )
}

/// Per volume: the recently promoted instances, and whether retrying them is still in backoff.
type Backoffs = BTreeMap<VolumeId, (BTreeSet<Primary>, bool)>;

/// Recent promotion attempts for one volume.
struct Attempts {
    primaries: BTreeSet<Primary>,
    count: u32,
    last: Instant,
}

/// Time after the last attempt at which the backoff resets.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);

/// Maximum number of switchovers per scan, since each volume takes time to open.
const SWITCHOVERS_MAX: usize = 32;

/// Maximum backoff before the same instance is promoted again.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

fn current_backoffs(attempts: &mut BTreeMap<VolumeId, Attempts>) -> Backoffs {
    attempts.retain(|_, attempts| attempts.last.elapsed() < BACKOFF_RESET_AFTER);
    let to_backoff = |(volume, attempts): (&VolumeId, &Attempts)| {
        let backoff = POLL_INTERVAL.saturating_mul(1 << attempts.count.min(8)).min(BACKOFF_MAX);
        (*volume, (attempts.primaries.clone(), attempts.last.elapsed() < backoff))
    };
    attempts.iter().map(to_backoff).collect()
}

impl ControlPlane {
    /// Switches over the volumes of a node that is shutting down and returns the number of switchovers proposed.
    ///
    /// The node's replicas first leave every in-sync set that keeps a replica on one of `live_nodes`, so that the new
    /// primaries do not wait for them.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn switch_over_all(
        &self,
        primary: Primary,
        live_nodes: BTreeSet<NodeId>,
    ) -> Result<usize, Status> {
        let mut total = 0;
        loop {
            let count = self.switch_over_batch(primary, live_nodes.clone()).await?;
            total += count;
            if count < ITEMS_MAX {
                return Ok(total);
            }
        }
    }

    async fn switch_over_batch(
        &self,
        primary: Primary,
        live_nodes: BTreeSet<NodeId>,
    ) -> Result<usize, Status> {
        let planned = self.read(move |state| {
            let is_live = |node| live_nodes.contains(&node);
            let is_own = |volume: &Volume| volume.primary == Some(primary);
            let moves = plan_primaries_for((state, now_ms()), is_live, &Backoffs::new(), is_own).into_iter();
            let moves: Vec<PrimaryChange> =
                moves.map(|item| PrimaryChange { cause: PrimaryChangeCause::Shutdown, ..item }).collect();
            let changes: Vec<InSyncChange> = moves
                .iter()
                .flat_map(|item| in_sync_removals(state, item.volume, primary.node, is_live))
                .collect();
            (moves, changes)
        });
        let (moves, changes) = planned.await?;
        let count = moves.len();
        if count > 0 {
            for changes in changes.chunks(ITEMS_MAX) {
                // Rejections are ignored, as below.
                let _outcome =
                    self.propose(Command::ChangeInSyncSets { primary, changes: changes.to_vec() }).await?;
            }
            // A rejection means that a concurrent change superseded this one.
            let _outcome = self.propose(Command::ChangePrimaries { moves }).await?;
        }
        Ok(count)
    }
}

/// Returns changes that remove a node's replicas from every in-sync set that has another live replica.
fn in_sync_removals(
    state: &State,
    volume: VolumeId,
    node: NodeId,
    is_live: impl Fn(NodeId) -> bool,
) -> Vec<InSyncChange> {
    let Some(Volume { segments, primary_epoch, .. }) = state.volumes.get(&volume) else { return Vec::new() };
    let primary_epoch = *primary_epoch;
    let mut changes = Vec::new();
    for (index, segment) in (0..).zip(segments) {
        let in_sync = segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_some());
        let (local, others): (Vec<_>, Vec<_>) =
            in_sync.partition(|(_, replica)| state.node_of(replica.pool) == Some(node));
        if !others.iter().any(|(_, replica)| state.node_of(replica.pool).is_some_and(&is_live)) {
            continue;
        }
        let segment_id = SegmentId { volume, index };
        let leave = |(epoch, (replica, _)): (u64, (&ReplicaId, _))| InSyncChange {
            segment: segment_id,
            epoch,
            primary_epoch,
            replica: *replica,
            joins: None,
            is_incomplete: false,
        };
        changes.extend((segment.membership_epoch..).zip(local).map(leave));
    }
    changes
}

/// Plans failovers for volumes without a live primary, and switchovers for volumes whose primary is on a draining node
/// or holds a replica that must move.
fn plan_primaries(
    state: (&State, u64),
    is_live: impl Fn(NodeId) -> bool,
    backoffs: &Backoffs,
) -> Vec<PrimaryChange> {
    plan_primaries_for(state, is_live, backoffs, |_| true)
}

/// Like [`plan_primaries`], but only for the selected volumes.
fn plan_primaries_for(
    (state, now_ms): (&State, u64),
    is_live: impl Fn(NodeId) -> bool,
    backoffs: &Backoffs,
    is_selected: impl Fn(&Volume) -> bool,
) -> Vec<PrimaryChange> {
    let current_instance = |node| Some(Primary { node, instance: state.nodes.get(&node)?.instance });
    let is_serving =
        |primary: &Primary| current_instance(primary.node) == Some(*primary) && is_live(primary.node);
    let mut load: BTreeMap<NodeId, u32> = BTreeMap::new();
    for primary in state.volumes.values().filter_map(|volume| volume.primary) {
        *load.entry(primary.node).or_default() += 1;
    }
    let draining = state.draining_replicas();
    let must_vacate = |volume: &Volume, node| {
        let mut replicas = volume.segments.iter().flat_map(|segment| &segment.replicas);
        let leaves = |(id, replica): (&ReplicaId, &Replica)| {
            (draining.contains(id) || state.is_misplaced(volume, replica))
                && state.node_of(replica.pool) == Some(node)
        };
        let may_leave = !draining.is_empty() || volume.class.is_some();
        // A surplus out-of-sync replica on the primary's node can be removed only after a switchover.
        let blocks_removal = |segment: &Segment| {
            let is_draining =
                |replica: &Replica| state.node_of(replica.pool).is_some_and(|node| state.is_draining(node));
            let stays = |(id, replica): &(&ReplicaId, &Replica)| {
                replica.in_sync.is_some()
                    && !draining.contains(id)
                    && !is_draining(replica)
                    && !state.is_misplaced(volume, replica)
            };
            let desired = volume.replica_count as usize;
            segment.replicas.len() > desired
                && segment.replicas.iter().filter(stays).count() >= desired
                && segment
                    .replicas
                    .values()
                    .any(|replica| replica.in_sync.is_none() && state.node_of(replica.pool) == Some(node))
        };
        state.is_draining(node)
            || may_leave && replicas.any(leaves)
            || volume.segments.iter().any(blocks_removal)
    };
    let (mut moves, mut switchovers) = (Vec::new(), 0);
    for (&id, volume) in state.volumes.iter().filter(|(_, volume)| is_selected(volume)) {
        if moves.len() == ITEMS_MAX {
            break;
        }
        let live_primary = volume.primary.filter(&is_serving);
        if live_primary
            .is_some_and(|primary| !must_vacate(volume, primary.node) || switchovers == SWITCHOVERS_MAX)
        {
            continue;
        }
        // Switch over only to a node that hosts are connected to and that is not also being drained.
        let established = state.established_paths(volume, now_ms);
        let is_eligible = |node| {
            is_live(node)
                && (live_primary.is_none() || !must_vacate(volume, node) && established.contains(&node))
        };
        let planned = match backoffs.get(&id) {
            None => select_primary(state, (volume, &established), is_eligible, &load),
            // Prefer an untried instance, which may reach replicas that the others could not.
            Some((primaries, must_wait)) => {
                let is_new = |node| {
                    current_instance(node)
                        .is_some_and(|current_instance| !primaries.contains(&current_instance))
                };
                select_primary(state, (volume, &established), |node| is_eligible(node) && is_new(node), &load)
                    .or_else(|| {
                        if *must_wait {
                            None
                        } else {
                            select_primary(state, (volume, &established), is_eligible, &load)
                        }
                    })
            }
        };
        let Some(primary) = planned.and_then(current_instance) else { continue };
        *load.entry(primary.node).or_default() += 1;
        switchovers += usize::from(live_primary.is_some());
        let cause = match (live_primary, volume.primary) {
            (Some(_), _) => PrimaryChangeCause::Drain,
            (None, Some(_)) => PrimaryChangeCause::NodeDown,
            (None, None) => PrimaryChangeCause::Unassigned,
        };
        moves.push(PrimaryChange { volume: id, epoch: volume.primary_epoch, primary: Some(primary), cause });
    }
    moves
}

/// Selects a primary, or returns `None` if the latest data of any segment is unavailable.
///
/// Candidates are ranked by established host path, scheduling state, topology affinity, number of in-sync segments and
/// lowest load, in that order.
fn select_primary(
    state: &State,
    (volume, established): (&Volume, &BTreeSet<NodeId>),
    is_live: impl Fn(NodeId) -> bool,
    load: &BTreeMap<NodeId, u32>,
) -> Option<NodeId> {
    let mut candidates: BTreeMap<NodeId, usize> = BTreeMap::new();
    for segment in &volume.segments {
        let latest = state.latest_data(segment);
        if !latest.is_available(&is_live) {
            return None;
        }
        let eligible =
            latest.nodes.into_iter().filter(|node| is_live(*node) && !volume.blocked_nodes.contains(node));
        eligible.for_each(|node| *candidates.entry(node).or_default() += 1);
    }
    let rank = |(node, segments): &(NodeId, usize)| {
        let preference = state
            .nodes
            .get(node)
            .map(|node| (std::cmp::Reverse(node.scheduling), node.affinity(&volume.preferred_topology)));
        let volumes = load.get(node).copied().unwrap_or(0);
        (
            established.contains(node),
            preference,
            *segments,
            std::cmp::Reverse(volumes),
            std::cmp::Reverse(*node),
        )
    };
    candidates.into_iter().max_by_key(rank).map(|(node, _)| node)
}

#[cfg(test)]
pub(crate) mod tests {
    use ashlar_control::apply;
    use ashlar_control::command::Placement;
    use ashlar_control::ids::{DeviceId, Instance, PoolId};
    use ashlar_control::state::{BlockSize, FailureDomain, SchedulingState};
    use uuid::Uuid;

    use super::*;

    const SEGMENT_BYTES: u64 = 64 << 20;

    pub(crate) fn id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    fn start(state: &mut State, node: u128, instance: u128) {
        apply_ok(
            state,
            Command::RegisterNode {
                node: NodeId(id(node)),
                name: format!("n{node}"),
                instance: Instance(id(instance)),
                member: MemberId(u64::try_from(node).expect("node number fits in u64")),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            },
        );
    }

    pub(crate) fn apply_ok(state: &mut State, command: Command) {
        apply(state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
    }

    /// Builds three nodes with one pool each, and volumes with replicas on the first two.
    pub(crate) fn cluster(volumes: u128) -> State {
        let mut state = State::new(Uuid::nil());
        for node in 1..=3 {
            start(&mut state, node, node);
            let (pool, node) = (PoolId(id(node)), NodeId(id(node)));
            let (name, class) = ("fast".to_owned(), "nvme".to_owned());
            let capacity_bytes = 100 * SEGMENT_BYTES;
            let set = Command::SetPool { pool, node, name, class, capacity_bytes, is_volatile: false };
            apply_ok(&mut state, set);
        }
        for volume in 1..=volumes {
            let placement =
                |pool: u128| Placement { replica: ReplicaId(id(volume * 10 + pool)), pool: PoolId(id(pool)) };
            let create = Command::CreateVolume {
                volume: VolumeId(id(volume)),
                name: format!("v{volume}"),
                bytes: SEGMENT_BYTES,
                segment_bytes: SEGMENT_BYTES,
                shards: 1,
                replica_count: 2,
                domain: FailureDomain::Node,
                class: None,
                block_size: BlockSize::default(),
                preferred_topology: BTreeMap::new(),
                hosts: BTreeSet::new(),
                segments: vec![vec![placement(1), placement(2)]],
            };
            apply_ok(&mut state, create);
        }
        state
    }

    fn reconcile(state: &mut State, dead: &[u128]) -> Vec<u128> {
        reconcile_at(state, 0, dead)
    }

    pub(crate) fn reconcile_at(state: &mut State, now_ms: u64, dead: &[u128]) -> Vec<u128> {
        let moves =
            plan_primaries((state, now_ms), |node| !dead.contains(&node.0.as_u128()), &Backoffs::new());
        let nodes = moves.iter().filter_map(|item| Some(item.primary?.node.0.as_u128())).collect();
        apply_ok(state, Command::ChangePrimaries { moves });
        nodes
    }

    #[test]
    fn primaries_are_spread_over_replica_nodes() {
        let mut state = cluster(4);
        assert_eq!(reconcile(&mut state, &[]), [1, 2, 1, 2]);
        assert_eq!(reconcile(&mut state, &[]), [0; 0], "every volume has a primary");
        assert_eq!(reconcile(&mut state, &[1]), [2, 2]);
        assert_eq!(reconcile(&mut state, &[1, 2]), [0; 0], "no replica is available");
    }

    #[test]
    fn drain_switches_over_to_non_draining_node() {
        let mut state = cluster(2);
        assert_eq!(reconcile(&mut state, &[]), [1, 2]);
        let drain =
            |node| Command::SetScheduling { node: NodeId(id(node)), scheduling: SchedulingState::Draining };
        apply_ok(&mut state, drain(1));
        assert_eq!(reconcile(&mut state, &[2]), [1], "node 1 is the only candidate for volume 2");
        assert_eq!(reconcile(&mut state, &[]), [2, 2]);
        apply_ok(&mut state, drain(2));
        assert_eq!(reconcile(&mut state, &[]), [0; 0], "no switchover when both nodes are draining");
    }

    #[test]
    fn primary_selection_honors_preferred_topology() {
        let mut state = cluster(3);
        let zone = |zone: &str| BTreeMap::from([("zone".to_owned(), zone.to_owned())]);
        for (node, name) in [(1, "a"), (2, "b")] {
            state.nodes.get_mut(&NodeId(id(node))).expect("entry exists").topology = zone(name);
        }
        for volume in 1..=3 {
            state.volumes.get_mut(&VolumeId(id(volume))).expect("entry exists").preferred_topology =
                zone("b");
        }
        assert_eq!(reconcile(&mut state, &[]), [2, 2, 2]);
        assert_eq!(reconcile(&mut state, &[2]), [1, 1, 1]);
        assert_eq!(reconcile(&mut state, &[]), [0; 0], "topology alone does not trigger failback");
    }

    #[test]
    fn device_drain_triggers_switchover() {
        let mut state = cluster(2);
        assert_eq!(reconcile(&mut state, &[]), [1, 2]);
        let (device, pool) = (DeviceId(id(7)), PoolId(id(1)));
        apply_ok(&mut state, Command::SetDevice { device, pool, path: "x".to_owned(), is_missing: false });
        let replicas = Some(BTreeSet::from([ReplicaId(id(11))]));
        apply_ok(&mut state, Command::DrainDevice { device, replicas });
        assert_eq!(reconcile(&mut state, &[2]), [1], "node 1 is the only candidate for volume 2");
        assert_eq!(reconcile(&mut state, &[]), [2], "only the volume on the draining device moves");
    }

    #[test]
    fn volume_waits_for_missing_device_with_last_replica() {
        let mut state = cluster(1);
        assert_eq!(reconcile(&mut state, &[2]), [1]);
        let (device, pool) = (DeviceId(id(7)), PoolId(id(1)));
        let set_device = |is_missing| Command::SetDevice { device, pool, path: "x".to_owned(), is_missing };
        let demote = |state: &mut State| {
            let (volume, epoch) = (VolumeId(id(1)), state.volumes[&VolumeId(id(1))].primary_epoch);
            let moves = vec![PrimaryChange {
                volume,
                epoch,
                primary: None,
                cause: PrimaryChangeCause::DeviceMissing,
            }];
            apply_ok(state, Command::ChangePrimaries { moves });
        };
        demote(&mut state);
        assert_eq!(reconcile(&mut state, &[2]), [1], "no device is recorded as missing");
        apply_ok(&mut state, set_device(true));
        apply_ok(&mut state, Command::SetNodeDown { node: NodeId(id(2)), is_down: true });
        demote(&mut state);
        assert_eq!(reconcile(&mut state, &[2]), [0; 0]);
        assert_eq!(reconcile(&mut state.clone(), &[]), [2], "a node with another replica can take over");
        apply_ok(&mut state, set_device(false));
        assert_eq!(reconcile(&mut state, &[2]), [1]);
    }

    #[test]
    fn switchover_requires_established_host_path() {
        let mut state = cluster(1);
        assert_eq!(reconcile(&mut state, &[]), [1]);
        // Add a third replica one minute after the others.
        let segment = SegmentId { volume: VolumeId(id(1)), index: 0 };
        let new = Placement { replica: ReplicaId(id(13)), pool: PoolId(id(3)) };
        let command = Command::PlaceReplica { segment, epoch: 1, new, old: None };
        apply(&mut state, &Entry { now_ms: 60_000, request: None, command }).expect("place replica");
        let (replica, joins) = (new.replica, Some(Instance(id(3))));
        let change =
            InSyncChange { segment, epoch: 2, primary_epoch: 1, replica, joins, is_incomplete: false };
        let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
        apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: vec![change] });
        for node in [1, 2] {
            apply_ok(
                &mut state,
                Command::SetScheduling { node: NodeId(id(node)), scheduling: SchedulingState::Draining },
            );
        }
        assert_eq!(reconcile_at(&mut state.clone(), 61_000, &[]), [0; 0], "hosts may have no path yet");
        assert_eq!(
            reconcile_at(&mut state.clone(), 61_000, &[1]),
            [2],
            "failover prefers an established path"
        );
        assert_eq!(
            reconcile_at(&mut state.clone(), 61_000, &[1, 2]),
            [3],
            "failover uses a new path as a last resort"
        );
        assert_eq!(reconcile_at(&mut state, 70_000, &[]), [3]);
    }

    #[test]
    fn restarted_node_is_promoted_only_as_last_resort() {
        let mut state = cluster(1);
        assert_eq!(reconcile(&mut state, &[]), [1]);
        start(&mut state, 1, 11);
        assert_eq!(reconcile(&mut state, &[]), [2]);
        // Leave node 2 as the only in-sync replica.
        let segment = SegmentId { volume: VolumeId(id(1)), index: 0 };
        let primary_epoch = state.volumes[&VolumeId(id(1))].primary_epoch;
        let replica = ReplicaId(id(11));
        let change =
            InSyncChange { segment, epoch: 1, primary_epoch, replica, joins: None, is_incomplete: false };
        let primary = Primary { node: NodeId(id(2)), instance: Instance(id(2)) };
        apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: vec![change] });
        start(&mut state, 2, 12);
        assert_eq!(reconcile(&mut state, &[2]), [0; 0], "the replica on node 1 is stale");
        assert_eq!(reconcile(&mut state, &[]), [2]);
    }

    #[test]
    fn backoff_does_not_apply_to_new_instance() {
        let mut state = cluster(1);
        let volume = VolumeId(id(1));
        let backoffs = [1, 2].map(|item| Primary { node: NodeId(id(item)), instance: Instance(id(item)) });
        let backoffs = Backoffs::from([(volume, (backoffs.into(), true))]);
        let planned = |state: &State| {
            plan_primaries((state, 0), |_| true, &backoffs)
                .iter()
                .map(|item| item.primary)
                .collect::<Vec<_>>()
        };
        assert_eq!(planned(&state), [], "both instances are in backoff");
        start(&mut state, 2, 12);
        let segment = SegmentId { volume, index: 0 };
        let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
        apply_ok(
            &mut state,
            Command::ChangePrimaries {
                moves: vec![PrimaryChange {
                    volume,
                    epoch: 0,
                    primary: Some(primary),
                    cause: PrimaryChangeCause::Requested,
                }],
            },
        );
        let change = |epoch, joins| InSyncChange {
            segment,
            epoch,
            primary_epoch: 1,
            replica: ReplicaId(id(12)),
            joins,
            is_incomplete: false,
        };
        apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: vec![change(1, None)] });
        apply_ok(
            &mut state,
            Command::ChangeInSyncSets { primary, changes: vec![change(2, Some(Instance(id(12))))] },
        );
        let moves =
            vec![PrimaryChange { volume, epoch: 1, primary: None, cause: PrimaryChangeCause::Failed }];
        apply_ok(&mut state, Command::ChangePrimaries { moves });
        let new = Primary { node: NodeId(id(2)), instance: Instance(id(12)) };
        assert_eq!(planned(&state), [Some(new)]);
    }

    #[test]
    fn shutdown_never_removes_last_live_in_sync_replica() {
        let mut state = cluster(1);
        let (volume, node) = (VolumeId(id(1)), NodeId(id(2)));
        let leaves = in_sync_removals(&state, volume, node, |_| true);
        assert_eq!(leaves.iter().map(|item| (item.epoch, item.joins)).collect::<Vec<_>>(), [(1, None)]);
        let primary = Primary { node, instance: Instance(id(2)) };
        apply_ok(
            &mut state,
            Command::ChangePrimaries {
                moves: vec![PrimaryChange {
                    volume,
                    epoch: 0,
                    primary: Some(primary),
                    cause: PrimaryChangeCause::Requested,
                }],
            },
        );
        assert_eq!(
            in_sync_removals(&state, volume, node, |other| other == node),
            [],
            "the other node is unreachable"
        );
        let leaves = in_sync_removals(&state, volume, node, |_| true);
        apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: leaves });
        assert_eq!(in_sync_removals(&state, volume, NodeId(id(1)), |_| true), []);
    }
}
