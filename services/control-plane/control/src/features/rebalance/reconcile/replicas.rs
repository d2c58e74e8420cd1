//! The reconciler that plans, starts and cancels replica moves.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::Bug;

use super::constraints::{Constraints, LocalReplicas, eligible_pools, headroom, is_filling, is_healthy};
use super::locality::lacking_volumes;
use super::planner;
use crate::command::ITEMS_MAX;
use crate::ids::{IdGenerator, PoolId, ReplicaId, VolumeId};
use crate::placement::{Eligibility, Location, Purpose};
use crate::rebalance::queries::moves;
use crate::rebalance::{Localities, MoveCause, MoveStage, MoveStatus, RebalanceCommand, ReplicaMove};
use crate::rebuild::{ClassifiedSegment, Classifier, Dependents, has_source, removal_step};
use crate::reconcile::{Plan, Reconciler};
use crate::replicas::ReplicaCommand;
use crate::revision::StateRevision;
use crate::snapshots::FamilySize;
use crate::state::State;
use crate::volumes::Placement;
use crate::{ClusterView, Command};

/// How the failure to spread a volume over the nodes begins.
pub const SINGLE_NODE: &str = "all replicas are on node";

/// A byte count for each pool that takes part.
type PoolBytes = BTreeMap<PoolId, u64>;

/// The reason that no replica is moving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    /// An operator has paused rebalancing.
    #[error("rebalancing is paused; run `ashlar rebalance resume`")]
    Paused,
    /// Other copies have priority.
    #[error("waiting for resyncs, rebuilds and drains; see `ashlar replica list --degraded`")]
    Recovery,
}

/// The progress of a rebalance. Sizes are provisioned bytes; unwritten space is not copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Number of replicas that have yet to move.
    pub replicas: usize,
    /// Total size of those replicas.
    pub remaining_bytes: u64,
    /// Size of all replicas in the rebalance, moved or not.
    pub total_bytes: u64,
    /// Average rate since the rebalance started or resumed. 0 until a move has completed.
    pub bytes_per_s: u64,
    /// The reason that nothing is moving, if any.
    pub blocked: Option<Blocker>,
}

/// Returns the progress of the current rebalance, if there is one.
pub fn progress(view: ClusterView<'_>) -> Option<Progress> {
    let state = view.state;
    let done = view.state.rebalance_progress;
    let remaining_bytes =
        moves::pending_moves(state).map(|status| status.bytes).reduce(u64::saturating_add)?;
    let is_idle = moves::pending_moves(state).all(|status| status.stage == MoveStage::Planned);
    let blocked = if state.rebalance.is_paused {
        Some(Blocker::Paused)
    } else if is_idle
        && Observation::new(view, &eligible_pools(&Eligibility::new(view, Purpose::OptionalMove))).free_slots
            == 0
    {
        Some(Blocker::Recovery)
    } else {
        None
    };
    let elapsed_s = view.now_ms.saturating_sub(done.resumed_at_ms) / 1000;
    Some(Progress {
        replicas: moves::pending_moves(state).count(),
        remaining_bytes,
        total_bytes: remaining_bytes + done.moved_bytes,
        bytes_per_s: done.moved_bytes.saturating_sub(done.resumed_at_bytes) / elapsed_s.max(1),
        blocked,
    })
}

/// The effect of the replica changes that are in progress.
struct Observation {
    /// The bytes that will be provisioned once surplus replicas have been removed and freed.
    loads: PoolBytes,
    /// The rebuild reconciler is about to place replicas, which changes the loads.
    has_pending_rebuild: bool,
    /// Number of moves that may start. Resyncs and rebuilds use up slots too.
    free_slots: usize,
}

impl Observation {
    fn new(view: ClusterView<'_>, pools: &PoolBytes) -> Self {
        let state = view.state;
        let classifier = Classifier::new(view);
        let mut loads = PoolBytes::new();
        for &id in pools.keys() {
            if let Some(pool) = state.pools.get(&id) {
                loads.insert(id, pool.provisioned_bytes.saturating_sub(moves::unfreed_bytes(state, id)));
            }
        }

        let mut capacity = classifier.capacity();
        let mut has_pending_rebuild = false;
        for segment in classifier.all_unsettled() {
            let ClassifiedSegment { id, volume, all, keep, evict, .. } = &segment;
            if segment.needs_replica() {
                if !has_pending_rebuild && has_source(view, all) {
                    has_pending_rebuild = matches!(segment.reserve(view, &mut capacity), Ok(Some(_)));
                }
                continue;
            }
            let surplus = evict.iter().chain(keep.iter().skip(segment.desired()));
            for (_, replica) in surplus {
                if let Some(load) = loads.get_mut(&replica.pool) {
                    *load = load.saturating_sub(volume.segment_space(id.index.into()));
                }
            }
        }

        let slots = if has_pending_rebuild { 0 } else { state.rebalance.concurrency as usize };
        Self { loads, has_pending_rebuild, free_slots: slots.saturating_sub(running_copies(view, pools)) }
    }

    /// Returns the loads after `moves`, which have not started.
    fn loads_after(&self, state: &State, moves: &[(ReplicaId, ReplicaMove)]) -> PoolBytes {
        let mut loads = self.loads.clone();
        let dependents = Dependents::new(state);
        for (id, ReplicaMove { segment, to, .. }) in moves {
            if let Some(replica) = state.replica(*segment, *id)
                && let Some(volume) = state.volumes.get(&segment.volume)
            {
                let bytes =
                    volume.segment_space(segment.index.into()) + dependents.bytes_in(*segment, replica.pool);
                loads.entry(*to).and_modify(|load| *load += bytes);
                loads.entry(replica.pool).and_modify(|load| *load = load.saturating_sub(bytes));
            }
        }
        loads
    }
}

/// Counts the resyncs and rebuilds in `pools`. Those that cannot progress do not count, because a full pool may need
/// the rebalance in order to resync.
fn running_copies(view: ClusterView<'_>, pools: &PoolBytes) -> usize {
    view.state
        .volumes
        .values()
        .filter(|volume| volume.primary.is_some_and(|primary| view.is_live(primary.node)))
        .flat_map(|volume| &volume.segments)
        .flat_map(|segment| segment.replicas.values())
        .filter(|replica| replica.in_sync.is_none() && pools.contains_key(&replica.pool))
        .filter(|replica| !is_filling(view, replica.pool))
        .count()
}

/// The moves of the recorded plan. Their sizes include the clones that follow them.
struct PendingMoves<'a> {
    /// The moves that have not started and are still possible.
    waiting: Vec<MoveStatus<'a>>,
    started: Vec<MoveStatus<'a>>,
    /// Clones have yet to follow a started move. Until then, the loads do not show where they will go.
    has_followers: bool,
}

impl<'a> PendingMoves<'a> {
    /// Moves for locality are planned afresh in every pass, so they are not checked here.
    fn new(view: ClusterView<'a>, eligibility: &Eligibility<'_>, headroom: &PoolBytes) -> Self {
        let state = view.state;
        let local = LocalReplicas::new(view);
        let dependents = Dependents::new(state);
        let mut pending = Self { waiting: Vec::new(), started: Vec::new(), has_followers: false };
        for mut status in moves::pending_moves(state) {
            let clone_bytes = dependents.bytes_in(status.plan.segment, status.from);
            status.bytes += clone_bytes;
            if status.stage == MoveStage::Planned {
                let family = dependents.family_in(status.plan.segment, status.volume, status.from);
                if status.plan.cause == MoveCause::Locality
                    || is_valid(view, eligibility, &status, family, &local, headroom)
                {
                    pending.waiting.push(status);
                }
            } else {
                pending.has_followers |= clone_bytes > 0;
                pending.started.push(status);
            }
        }
        pending
    }
}

/// The reconciler for the utilization of pools, and for the replicas that follow their hosts.
#[derive(Debug, Default)]
pub(crate) struct ReplicaBalancer {
    settle_time: Duration,
    /// The capacities in the last pass.
    pools: PoolBytes,
    /// When the pools last changed or a plan was last considered.
    last_change: Duration,
    /// The loads in which the current plan ends. `None` if it was made for other pools or by another leader.
    expected: Option<PoolBytes>,
    /// The revision at which a plan was last considered, or zero if one must be considered again.
    revision: StateRevision,
    /// The volumes that the last plan has had to leave on a single node, with the reason.
    confined: BTreeMap<VolumeId, String>,
}

impl ReplicaBalancer {
    pub(crate) fn new(settle_time: Duration) -> Self {
        Self { settle_time, ..Self::default() }
    }
}

impl Reconciler for ReplicaBalancer {
    const TASK: &str = "rebalance";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator) -> Plan {
        let state = view.state;
        let eligibility = Eligibility::new(view, Purpose::OptionalMove);
        let pools = eligible_pools(&eligibility);
        if self.pools != pools {
            *self = Self { pools, last_change: elapsed, ..Self::new(self.settle_time) };
        }
        let has_news = self.revision != state.revision;
        let is_due = has_news && elapsed >= self.last_change + self.settle_time;
        let is_active = !state.replica_moves.is_empty() || lacking_volumes(view).next().is_some();
        self.confined.retain(|id, _| state.volumes.contains_key(id));
        let mut plan =
            Plan { blocked: self.confined.clone(), is_waiting: has_news || is_active, ..Plan::default() };
        if !is_due && !is_active {
            return plan;
        }

        let localities = Localities::new(view);
        let local_moves = localities.plan();
        if !is_due && state.replica_moves.is_empty() && local_moves.is_empty() {
            return plan;
        }

        let is_paused = state.rebalance.is_paused && !state.has_bug(Bug::IgnoreRebalancePause);
        let observed = Observation::new(view, &self.pools);
        let headroom = headroom(view);
        let mut pending = PendingMoves::new(view, &eligibility, &headroom);
        let classifier = LazyCell::new(|| Classifier::new(view));
        for status in &pending.started {
            let to = status.plan.to;
            let must_stop = is_paused
                || !self.pools.contains_key(&to)
                || is_filling(view, to)
                || localities.opposes(status);
            if must_stop && let Some(command) = cancel(&classifier, status) {
                plan.commands.push(command);
            }
        }

        let limit = ITEMS_MAX.saturating_sub(pending.started.len());
        let waiting = pending.waiting.iter().filter(|status| status.plan.cause != MoveCause::Locality);
        let mut moves = merge(&local_moves, waiting.map(plan_entry), limit);
        if is_due && !observed.has_pending_rebuild && !pending.has_followers {
            self.last_change = elapsed;
            self.revision = state.revision;
            if !moves::is_evening_out_pools(state)
                || self.expected != Some(observed.loads_after(state, &moves))
            {
                let loads = observed.loads_after(state, &local_moves);
                let planned =
                    planner::plan(view, &eligibility, &loads, limit.saturating_sub(local_moves.len()));
                moves = merge(&local_moves, planned.moves.into_iter(), limit);
                let confined = planned.confined.into_iter();
                self.confined = confined
                    .filter_map(|(id, pool)| Some((id, describe_confinement(state, id, pool)?)))
                    .collect();
                self.expected = Some(observed.loads_after(state, &moves));
            }
        }
        moves.extend(pending.started.iter().map(plan_entry));

        if !is_recorded(state, &moves) {
            tracing::info!(replicas = moves.len(), "updating rebalance plan");
            // Plan again if the command is lost.
            self.revision = StateRevision::ZERO;
            plan.commands.push(Command::Rebalance(RebalanceCommand::SetMoves { moves }));
        } else if !is_paused {
            if self.expected.is_none() {
                pending.waiting.retain(|status| status.plan.cause == MoveCause::Locality);
            }
            for status in select(view, pending, headroom, observed.free_slots) {
                plan.commands.push(start(state, &status, ids));
            }
        }
        plan
    }
}

/// Explains why all replicas of a segment stay on the node of `pool`. A volume in the trash is not worth a warning.
fn describe_confinement(state: &State, id: VolumeId, pool: PoolId) -> Option<String> {
    let name = &state.volumes.get(&id).filter(|volume| !volume.is_hidden())?.name;
    let pool = state.pools.get(&pool)?;
    let node = state.node_name(pool.node);
    let cache = if pool.is_volatile { "" } else { " without a volatile write cache" };
    Some(format!(
        "{SINGLE_NODE} {node}: no other node has room in a pool of class {}{cache}; add a device, or accept that with \
         `ashlar volume set {name} --pin {node}`",
        pool.class
    ))
}

/// Returns up to `limit` moves: those for locality, and then those of `others` that concern other segments.
fn merge(
    local_moves: &[(ReplicaId, ReplicaMove)],
    others: impl Iterator<Item = (ReplicaId, ReplicaMove)>,
    limit: usize,
) -> Vec<(ReplicaId, ReplicaMove)> {
    let segments = BTreeSet::from_iter(local_moves.iter().map(|(_, plan)| plan.segment));
    let others = others.filter(|(_, plan)| !segments.contains(&plan.segment));
    local_moves.iter().copied().chain(others).take(limit).collect()
}

fn plan_entry(status: &MoveStatus<'_>) -> (ReplicaId, ReplicaMove) {
    (status.replica, status.plan)
}

/// Returns whether `moves` is the plan in the state.
fn is_recorded(state: &State, moves: &[(ReplicaId, ReplicaMove)]) -> bool {
    moves.len() == state.replica_moves.len()
        && moves.iter().all(|(replica, plan)| state.replica_moves.get(replica) == Some(plan))
}

/// Returns whether a move that has not started is still possible, now or after another move of its segment.
fn is_valid(
    view: ClusterView<'_>,
    eligibility: &Eligibility<'_>,
    status: &MoveStatus<'_>,
    family: FamilySize,
    local: &LocalReplicas,
    headroom: &PoolBytes,
) -> bool {
    let state = view.state;
    let MoveStatus { from, plan, volume, segment, .. } = *status;
    if eligibility.location(from).is_none_or(Location::is_closed) || volume.primary.is_none() {
        return false;
    }
    let usable = segment
        .replicas
        .values()
        .filter(|replica| replica.in_sync.is_some() && view.is_pool_live(replica.pool));
    if usable.count() < volume.spec.replica_count as usize {
        return false;
    }
    let Some(constraints) =
        Constraints::new(state, eligibility, local, plan.segment.volume, volume, segment, from)
    else {
        return false;
    };
    let Some(to) = eligibility.location(plan.to) else { return false };
    let others = segment.replicas.values().filter(|replica| replica.pool != from);
    let others = others.filter_map(|replica| eligibility.location(replica.pool));
    let free_bytes = headroom.get(&plan.to).copied().unwrap_or(0);
    constraints.allow(status.bytes, family, to, free_bytes, others)
}

fn fits_destination(status: &MoveStatus<'_>, headroom: &PoolBytes) -> bool {
    headroom.get(&status.plan.to).is_some_and(|free_bytes| *free_bytes >= status.bytes)
}

/// Returns the command that adds a blank replica in the destination of a move.
fn start(state: &State, status: &MoveStatus<'_>, ids: &mut IdGenerator) -> Command {
    let new = Placement { replica: ReplicaId(ids.generate()), pool: status.plan.to };
    let segment = status.plan.segment;
    let epoch = status.segment.membership_epoch;
    tracing::info!(%segment, replica = %status.replica, to = state.pool_name(new.pool), "moving replica");
    Command::Replica(ReplicaCommand::Place { segment, epoch, new, old: None })
}

/// Returns the command that discards an unfinished copy, unless the segment needs it for redundancy or lost blocks. A
/// drain may also have chosen the destination of a planned move, so that its copy looks like that of the move.
fn cancel(classifier: &Classifier<'_>, status: &MoveStatus<'_>) -> Option<Command> {
    let MoveStage::Copying(replica) = status.stage else { return None };
    let id = status.plan.segment;
    let is_needed = status.segment.in_sync().count() < status.volume.spec.replica_count as usize
        || status.volume.has_lost_blocks_in(id.index)
        || classifier.would_replace(id, status.volume, status.segment, replica);
    if is_needed { None } else { removal_step(classifier.view.state, id, status.segment, replica) }
}

/// Chooses up to `slots` moves to start. They are of distinct healthy segments and fit their destinations. Those for
/// locality go first, and each is between the least busy pools.
fn select<'a>(
    view: ClusterView<'_>,
    pending: PendingMoves<'a>,
    mut headroom: PoolBytes,
    slots: usize,
) -> Vec<MoveStatus<'a>> {
    let PendingMoves { mut waiting, started, .. } = pending;
    waiting.retain(|status| is_healthy(view, status.volume, status.segment));
    let mut busy = BTreeMap::<PoolId, usize>::new();
    for pool in started.iter().flat_map(|status| [status.from, status.plan.to]) {
        *busy.entry(pool).or_default() += 1;
    }
    let mut segments = BTreeSet::new();
    let mut selected = Vec::new();
    while selected.len() < slots {
        waiting
            .retain(|status| !segments.contains(&status.plan.segment) && fits_destination(status, &headroom));
        let count = |pool: PoolId| busy.get(&pool).copied().unwrap_or(0);
        let least_busy = waiting.iter().min_by_key(|status| {
            (status.plan.cause != MoveCause::Locality, count(status.from) + count(status.plan.to))
        });
        let Some(&next) = least_busy else { break };
        for pool in [next.from, next.plan.to] {
            *busy.entry(pool).or_default() += 1;
        }
        headroom.entry(next.plan.to).and_modify(|free_bytes| *free_bytes -= next.bytes);
        segments.insert(next.plan.segment);
        selected.push(next);
    }
    selected
}
