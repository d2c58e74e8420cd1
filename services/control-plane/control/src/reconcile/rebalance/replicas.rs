//! The reconciler that plans, starts and cancels replica moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::Bug;

use super::constraints::{Constraints, Location, eligible_pools, headroom, is_filling, is_healthy};
use super::planner;
use crate::command::{ITEMS_MAX, Placement};
use crate::ids::{IdGenerator, PoolId, ReplicaId};
use crate::reconcile::classifier::{ClassifiedSegment, Classifier};
use crate::reconcile::dependents::Dependents;
use crate::reconcile::rebuild::has_source;
use crate::reconcile::runner::{Plan, Reconciler};
use crate::state::{MoveStage, MoveStatus, ReplicaMove, State};
use crate::{ClusterView, Command};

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
    let remaining_bytes = state.pending_moves().map(|status| status.bytes).reduce(u64::saturating_add)?;
    let is_idle = state.pending_moves().all(|status| status.stage == MoveStage::Planned);
    let blocked = if state.rebalance.is_paused {
        Some(Blocker::Paused)
    } else {
        (is_idle && Observation::new(view, &eligible_pools(view)).free_slots == 0)
            .then_some(Blocker::Recovery)
    };
    let elapsed_s = view.now_ms.saturating_sub(done.resumed_at_ms) / 1000;
    Some(Progress {
        replicas: state.pending_moves().count(),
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
        let load = |id: &PoolId| {
            Some((*id, state.pools.get(id)?.provisioned_bytes.saturating_sub(state.unfreed_bytes(*id))))
        };
        let mut loads: PoolBytes = pools.keys().filter_map(load).collect();
        let mut capacity = classifier.capacity();
        let mut has_pending_rebuild = false;
        for segment in classifier.all_unsettled() {
            let ClassifiedSegment { id, volume, all, keep, evict, .. } = &segment;
            if segment.needs_replica() {
                has_pending_rebuild = has_pending_rebuild
                    || (has_source(view, all) && matches!(segment.reserve(view, &mut capacity), Ok(Some(_))));
                continue;
            }
            for (_, replica) in evict.iter().chain(keep.iter().skip(segment.desired())) {
                if let Some(load) = loads.get_mut(&replica.pool) {
                    *load = load.saturating_sub(volume.segment_space(id.index.into()));
                }
            }
        }
        // Copies that cannot progress do not count. A full pool may need the rebalance in order to resync.
        let served = state
            .volumes
            .values()
            .filter(|volume| volume.primary.is_some_and(|primary| view.is_live(primary.node)));
        let copies = served
            .flat_map(|volume| &volume.segments)
            .flat_map(|segment| segment.replicas.values())
            .filter(|replica| replica.in_sync.is_none() && pools.contains_key(&replica.pool))
            .filter(|replica| !is_filling(view, replica.pool));
        let slots = if has_pending_rebuild { 0 } else { state.rebalance.concurrency as usize };
        Self { loads, has_pending_rebuild, free_slots: slots.saturating_sub(copies.count()) }
    }

    /// Returns the loads after `moves`, which have not started.
    fn loads_after(&self, state: &State, moves: &[(ReplicaId, ReplicaMove)]) -> PoolBytes {
        let mut loads = self.loads.clone();
        let dependents = Dependents::new(state);
        for (id, ReplicaMove { segment, to }) in moves {
            if let Some((replica, volume)) =
                state.replica(*segment, *id).zip(state.volumes.get(&segment.volume))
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

/// The reconciler for the utilization of pools.
#[derive(Debug, Default)]
pub(crate) struct ReplicaBalancer {
    /// The capacities in the last pass.
    pools: PoolBytes,
    /// When the pools last changed or a plan was last considered.
    last_change: Duration,
    /// The loads in which the current plan ends. `None` if it was made for other pools or by another leader.
    expected: Option<PoolBytes>,
    /// The revision at which a plan was last considered.
    revision: u64,
}

impl Reconciler for ReplicaBalancer {
    const TASK: &str = "rebalance";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator) -> Plan {
        let state = view.state;
        let pools = eligible_pools(view);
        if self.pools != pools {
            *self = Self { pools, last_change: elapsed, ..Self::default() };
        }
        // Physical usage limits moves into overcommitted pools, and changes without a new revision.
        let has_news = self.revision != state.revision
            || state.pools.values().any(|pool| pool.overcommit_percent.is_some());
        let is_due =
            has_news && elapsed >= self.last_change + Duration::from_secs(state.rebalance.delay_s.into());
        let is_running = !state.replica_moves.is_empty();
        let mut plan = Plan { is_waiting: has_news || is_running, ..Plan::default() };
        if !is_due && !is_running {
            return plan;
        }
        let is_paused = state.rebalance.is_paused && !state.has_bug(Bug::IgnoreRebalancePause);
        let observed = Observation::new(view, &self.pools);
        let headroom = headroom(view);
        let dependents = Dependents::new(state);
        let with_clones = state.pending_moves().map(|status| MoveStatus {
            bytes: status.bytes + dependents.bytes_in(status.plan.segment, status.from),
            ..status
        });
        let (mut waiting, started): (Vec<_>, Vec<_>) =
            with_clones.partition(|status| status.stage == MoveStage::Planned);
        // The loads do not show where clones will go until they have followed.
        let has_followers =
            started.iter().any(|status| dependents.bytes_in(status.plan.segment, status.from) > 0);
        let must_stop = |to| is_paused || !self.pools.contains_key(&to) || is_filling(view, to);
        plan.commands.extend(started.iter().filter(|status| must_stop(status.plan.to)).filter_map(cancel));

        let limits = state.device_limits();
        waiting.retain(|status| {
            let family = dependents.family_in(status.plan.segment, status.volume, status.from);
            family.fits_pool(&limits, status.plan.to) && self.is_valid(view, status, &headroom)
        });
        let entry = |status: &MoveStatus<'_>| (status.replica, status.plan);
        let mut moves: Vec<_> = waiting.iter().map(entry).collect();
        if is_due && !observed.has_pending_rebuild && !has_followers {
            self.last_change = elapsed;
            self.revision = state.revision;
            if !is_running || self.expected != Some(observed.loads_after(state, &moves)) {
                moves = planner::plan(view, &observed.loads, ITEMS_MAX.saturating_sub(started.len()));
                self.expected = Some(observed.loads_after(state, &moves));
            }
        }
        moves.extend(started.iter().map(entry));
        let is_recorded =
            |(replica, plan): &(ReplicaId, ReplicaMove)| state.replica_moves.get(replica) == Some(plan);
        if moves.len() != state.replica_moves.len() || !moves.iter().all(is_recorded) {
            tracing::info!(replicas = moves.len(), "updating rebalance plan");
            // Plan again if the command is lost.
            self.revision = 0;
            plan.commands.push(Command::SetReplicaMoves { moves });
        } else if !is_paused && self.expected.is_some() {
            waiting.retain(|status| is_healthy(view, status.volume, status.segment));
            plan.commands.extend(select(waiting, &started, headroom).take(observed.free_slots).map(|status| {
                let new = Placement { replica: ReplicaId(ids.generate()), pool: status.plan.to };
                let segment = status.plan.segment;
                let epoch = status.segment.membership_epoch;
                tracing::info!(%segment, replica = %status.replica, to = state.pool_name(new.pool), "moving replica");
                Command::PlaceReplica { segment, epoch, new, old: None }
            }));
        }
        plan
    }
}

impl ReplicaBalancer {
    /// Returns whether a move that has not started is still possible, now or after another move of its segment.
    fn is_valid(&self, view: ClusterView<'_>, status: &MoveStatus<'_>, headroom: &PoolBytes) -> bool {
        let state = view.state;
        let MoveStatus { from, plan, volume, segment, .. } = *status;
        let others = segment.replicas.values().filter(|replica| replica.pool != from);
        let others = others.filter_map(|replica| Location::new(state, replica.pool));
        let usable = segment
            .replicas
            .values()
            .filter(|replica| replica.in_sync.is_some() && view.is_pool_live(replica.pool));
        [from, plan.to].iter().all(|pool| self.pools.contains_key(pool))
            && volume.primary.is_some()
            && usable.count() >= volume.replica_count as usize
            && headroom.get(&plan.to).is_some_and(|headroom| *headroom >= status.bytes)
            && Constraints::new(state, plan.segment.volume, volume, segment, from)
                .zip(Location::new(state, plan.to))
                .is_some_and(|(constraints, to)| constraints.allow(to, others))
    }
}

/// Returns the command that discards an unfinished copy, unless the segment now needs it to regain its redundancy.
fn cancel(status: &MoveStatus<'_>) -> Option<Command> {
    let MoveStage::Copying(replica) = status.stage else { return None };
    let segment = status.plan.segment;
    let epoch = status.segment.membership_epoch;
    (status.segment.in_sync().count() >= status.volume.replica_count as usize)
        .then_some(Command::RemoveReplica { segment, epoch, replica })
}

/// Yields moves of distinct segments that fit their destinations, each time between the least busy pools.
fn select<'a>(
    mut waiting: Vec<MoveStatus<'a>>,
    started: &[MoveStatus<'_>],
    mut headroom: PoolBytes,
) -> impl Iterator<Item = MoveStatus<'a>> {
    let mut busy = BTreeMap::<PoolId, usize>::new();
    for pool in started.iter().flat_map(|status| [status.from, status.plan.to]) {
        *busy.entry(pool).or_default() += 1;
    }
    let mut segments = BTreeSet::new();
    std::iter::from_fn(move || {
        waiting.retain(|status| {
            !segments.contains(&status.plan.segment) && headroom.get(&status.plan.to) >= Some(&status.bytes)
        });
        let count = |pool| busy.get(&pool).copied().unwrap_or(0);
        let next = *waiting.iter().min_by_key(|status| count(status.from) + count(status.plan.to))?;
        for pool in [next.from, next.plan.to] {
            *busy.entry(pool).or_default() += 1;
        }
        *headroom.get_mut(&next.plan.to)? -= next.bytes;
        segments.insert(next.plan.segment);
        Some(next)
    })
}
