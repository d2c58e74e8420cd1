//! The replica reconciler (design §7, CONTROL C11).
//!
//! It replaces lost and evicted replicas and applies replica count changes. The volume's primary copies the data. A
//! replica is removed only after its replacement is in sync, and the primary has verified what remains (PROTOCOL R41).
//! Removed replicas stay provisioned until their node frees them (R10).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::Bug;

use super::classifier::ExpiredOutages;
use super::outage_ages::{OutageAges, OutageTimers};
use super::slots::{Need, Slots, has_source, rebuilds_max};
use super::surplus::{cancel_requests, describe_kept, removal_step};
use super::{ClassifiedSegment, Classifier, PlacementError, RebuildOutlook, RebuildStart, mass_failure};
use crate::failover::Candidates;
use crate::ids::{IdGenerator, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::rebalance::{self, MoveStage};
use crate::reconcile::{Plan, Reconciler};
use crate::replicas::{self, RemovalRef, ReplicaCommand};
use crate::snapshots::FlattenSlots;
use crate::state::State;
use crate::trash::{self, PurgeCause, Relief};
use crate::volumes::{Placement, Replica, Volume};
use crate::{ClusterView, Command, gray_failure, nodes, snapshots};

/// Maximum number of replicas that a primary is given to write to (docs/design/replication.md).
const ACTIVE_REPLICAS_MAX: usize = 4;

/// Maximum number of removals per pass, so that other proposals are not delayed.
const REMOVALS_MAX: usize = 64;

/// Maximum number of further commands per pass for unwritten segments, whose rebuilds copy nothing (PROTOCOL R21).
const UNWRITTEN_CHANGES_MAX: usize = 256;

/// The rebuild delay and the outages that it applies to.
#[derive(Debug)]
pub(crate) struct Rebuild {
    /// `None` disables automatic rebuilds.
    delay: Option<Duration>,
    /// The nodes that are down or unstable, so that one which returns only briefly does not restart its delay.
    failing_nodes: OutageTimers<NodeId>,
    unusable_pools: OutageTimers<PoolId>,
    /// As of the last pass.
    outlook: RebuildOutlook,
}

impl Rebuild {
    pub(crate) fn new(delay: Option<Duration>) -> Self {
        Self {
            delay,
            failing_nodes: OutageTimers::new(),
            unusable_pools: OutageTimers::new(),
            outlook: RebuildOutlook::default(),
        }
    }

    pub(crate) fn outlook(&self) -> &RebuildOutlook {
        &self.outlook
    }

    /// Returns when the delay ends for each pool with an outage that has not expired. A drain does not wait for it.
    fn pending(&self, view: ClusterView<'_>, expired: &ExpiredOutages) -> BTreeMap<PoolId, RebuildStart> {
        let state = view.state;
        let mut pending = BTreeMap::new();
        for (&id, pool) in &state.pools {
            if pool.provisioned_bytes == 0
                || state.is_draining(pool.node)
                || expired.pools.contains(&id)
                || expired.nodes.contains(&pool.node)
            {
                continue;
            }
            let node_age = if view.is_live(pool.node) { None } else { self.failing_nodes.age(pool.node) };
            if let Some(age) = node_age.max(self.unusable_pools.age(id)) {
                pending.insert(id, RebuildStart::after(self.delay.map(|delay| delay.saturating_sub(age))));
            }
        }
        pending
    }
}

impl Reconciler for Rebuild {
    const TASK: &str = "rebuild";
    const INTERVAL: Duration = Duration::from_secs(2);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator) -> Plan {
        let down = view.down_nodes();
        let undersized = nodes::undersized_pools(view.state);
        let unusable = &(&undersized | &gray_failure::slow_pools(view.state)) | &view.read_only_pools();
        let mut failing = down.clone();
        let unstable = view.state.nodes.iter().filter(|(_, node)| node.stability.faults.is_unstable());
        failing.extend(unstable.map(|(id, _)| *id));
        let has_outage = !failing.is_empty() || !unusable.is_empty();
        // A pool without devices has nothing that could return, so the delay does not apply.
        let mut empty = undersized;
        empty.retain(|pool| view.state.devices.values().all(|device| device.pool != *pool));
        let delay = self.delay.unwrap_or(Duration::MAX);
        let given_up =
            BTreeSet::from_iter(down.iter().copied().filter(|node| nodes::is_given_up(view.state, *node)));
        let committed = &view.state.outage_ages;
        let overdue = self.failing_nodes.update(failing, &committed.nodes, elapsed, delay);
        let expired = ExpiredOutages {
            nodes: &(&overdue & &down) | &given_up,
            pools: &self.unusable_pools.update(unusable, &committed.pools, elapsed, delay) | &empty,
            allows_early: self.delay.is_some(),
        };
        self.outlook.pending = self.pending(view, &expired);
        let ReplicaPlan { mut plan, withheld_bytes, starved } = plan_replicas(view, expired.clone(), ids);
        if !starved.is_empty() {
            plan_purge(view, &expired, &mut plan);
        }
        for command in &plan.commands {
            log(view.state, command);
        }
        plan.commands = merge(view, plan.commands);
        let ages = OutageAges {
            nodes: self.failing_nodes.to_commit(self.delay),
            pools: self.unusable_pools.to_commit(self.delay),
        };
        if ages != *committed {
            plan.commands.push(Command::SetOutageAges { ages });
        }
        self.outlook.withheld_bytes = withheld_bytes;
        Plan { is_waiting: plan.is_waiting || has_outage, ..plan }
    }
}

/// Adds the purge that lets as many volumes be rebuilt as the trash can (CONTROL C64).
fn plan_purge(view: ClusterView<'_>, expired: &ExpiredOutages, plan: &mut Plan) {
    let undersized = nodes::undersized_pools(view.state);
    let shortage = |view: ClusterView<'_>| -> u64 {
        // A pool that has lost a device rebuilds its replicas by itself if the other devices suffice.
        let relieved =
            &(&undersized - &nodes::undersized_pools(view.state)) - &gray_failure::slow_pools(view.state);
        let expired = ExpiredOutages { pools: &expired.pools - &relieved, ..expired.clone() };
        let starved = plan_replicas(view, expired, &mut IdGenerator::new(0)).starved;
        let in_use =
            starved.iter().filter(|id| trash::trashed_volume(view.state, **id).is_none()).count() as u64;
        // To purge a volume for the sake of a drain is of no use while others are stuck too.
        if in_use > 0 { in_use + u64::from(u32::MAX) } else { starved.len() as u64 }
    };
    let relief = trash::relief(view, PurgeCause::BlockedRebuild, None, shortage);
    if relief == Relief::Impossible {
        return;
    }
    // The trash must not take the space that is being freed for other volumes.
    plan.commands.retain(|command| match command {
        Command::Replica(ReplicaCommand::Place { segment, .. }) => {
            !view.state.volumes.get(&segment.volume).is_some_and(Volume::is_trashed)
        }
        _ => true,
    });
    if let Relief::Purge(command) = relief {
        plan.commands.push(*command);
    }
}

/// Puts the requests for removals into one command, and likewise those for the unwritten segments of each volume.
/// Every command copies and stores the record of the whole volume, so one per segment would take quadratic time
/// (PROTOCOL R39).
fn merge(view: ClusterView<'_>, commands: Vec<Command>) -> Vec<Command> {
    let mut merged = Vec::new();
    let mut requests = Vec::new();
    let mut by_volume = BTreeMap::<VolumeId, Vec<Command>>::new();
    for command in commands {
        match command {
            Command::Replica(ReplicaCommand::RequestRemovals { removals }) => requests.extend(removals),
            Command::Replica(ReplicaCommand::Place { segment, .. })
            | Command::Replica(ReplicaCommand::Remove { segment, .. })
                if is_unwritten(view, segment) =>
            {
                by_volume.entry(segment.volume).or_default().push(command);
            }
            _ => merged.push(command),
        }
    }
    if !requests.is_empty() {
        merged.push(Command::Replica(ReplicaCommand::RequestRemovals { removals: requests }));
    }
    merged.extend(by_volume.into_values().map(|commands| Command::Batch { commands }));
    merged
}

fn log(state: &State, command: &Command) {
    match command {
        Command::Replica(ReplicaCommand::Remove { segment, replica, .. }) => {
            tracing::info!(%segment, %replica, "removing surplus replica");
        }
        Command::Replica(ReplicaCommand::RequestRemovals { removals }) => {
            for RemovalRef { segment, replica, .. } in removals {
                tracing::info!(%segment, %replica, "requesting removal of surplus replica");
            }
        }
        Command::Replica(ReplicaCommand::Place { segment, new: Placement { replica, pool }, .. }) => {
            tracing::info!(%segment, %replica, pool = state.pool_name(*pool), "placing new replica");
        }
        _ => {}
    }
}

/// The commands that unwritten segments may still add to a pass, beyond the ordinary limits.
struct UnwrittenBudget {
    remaining: usize,
}

impl UnwrittenBudget {
    /// Uses up one command if `segment` is unwritten and one is left. Returns whether it did.
    fn spend_on(&mut self, view: ClusterView<'_>, segment: &ClassifiedSegment<'_>) -> bool {
        if self.remaining == 0 || !is_unwritten(view, segment.id) {
            return false;
        }
        self.remaining -= 1;
        true
    }
}

/// The result of one pass.
struct ReplicaPlan {
    plan: Plan,
    /// See [`RebuildOutlook::withheld_bytes`].
    withheld_bytes: u64,
    /// See [`Unplaced::starved`].
    starved: BTreeSet<VolumeId>,
}

/// The segments for which a pass has placed no replica.
#[derive(Default)]
struct Unplaced {
    /// The clones that cannot follow their parents.
    stranded: BTreeSet<VolumeId>,
    withheld_bytes: u64,
    /// The volumes that have found no pool, and are worth a purge. One in the trash is only if it holds up a drain.
    starved: BTreeSet<VolumeId>,
}

/// Plans at most one command per segment, because each changes the membership epoch.
fn plan_replicas(view: ClusterView<'_>, expired: ExpiredOutages, ids: &mut IdGenerator) -> ReplicaPlan {
    let mut classifier = Classifier::new(view);
    classifier.expired = expired;
    let mut plan = Plan::default();
    let mut budget = UnwrittenBudget { remaining: UNWRITTEN_CHANGES_MAX };
    let incomplete = plan_removals(&classifier, &mut budget, &mut plan);
    if incomplete.is_empty() || view.state.has_bug(Bug::SkipRebuild) {
        return ReplicaPlan { plan, withheld_bytes: 0, starved: BTreeSet::new() };
    }
    let Unplaced { stranded, withheld_bytes, starved } =
        plan_placements(&classifier, incomplete, &mut budget, ids, &mut plan);
    plan_flattens(view, stranded, &mut plan);
    ReplicaPlan { plan, withheld_bytes, starved }
}

/// Adds the removals of surplus replicas to `plan`. Returns the segments whose next step is a new replica instead.
fn plan_removals<'a>(
    classifier: &Classifier<'a>,
    budget: &mut UnwrittenBudget,
    plan: &mut Plan,
) -> Vec<ClassifiedSegment<'a>> {
    let view = classifier.view;
    let state = view.state;
    let mut incomplete = Vec::new();
    let mut switchovers = BTreeMap::new();
    let mut with_surplus = BTreeSet::new();
    for segment in classifier.all_unsettled() {
        plan.is_waiting = true;
        if segment.needs_replica() && !has_source(view, segment.all) {
            continue;
        }
        // At the replica limit, one replica must be removed before the next is added.
        let can_grow =
            segment.needs_replica() && segment.keep.len() + segment.evict.len() < ACTIVE_REPLICAS_MAX;
        let surplus = segment.surplus();
        let has_lost_blocks = segment.volume.has_lost_blocks_in(segment.id.index);
        if can_grow && (has_lost_blocks || surplus.as_ref().is_none_or(Vec::is_empty)) {
            incomplete.push(segment);
            continue;
        }
        let can_switch_over = *switchovers.entry(segment.id.volume).or_insert_with(|| {
            let switchover = Candidates::new(classifier, segment.id.volume, segment.volume).switchover();
            switchover.is_some_and(|(_, nodes)| !nodes.is_empty())
        });
        // A switchover keeps I/O local. A primary that cannot move continues without its replica (CONTROL C18).
        let must_wait =
            |id| can_switch_over && replicas::is_needed_by_primary(state, segment.volume, segment.all, id);
        let may_have_lost_blocks =
            |id| has_lost_blocks && !replicas::is_gone(state, &segment.all.replicas[&id]);
        let pick = |is_excluded: &dyn Fn(ReplicaId) -> bool| match &surplus {
            Some(surplus) => surplus.iter().copied().find(|id| !is_excluded(*id)),
            None => removable_replica(state, &segment, is_excluded),
        };
        // Rebalancing cancels a copy with such a request, although its move is still planned.
        let canceled =
            segment.volume.unwanted_replica(segment.all).filter(|id| is_move_copy(state, &segment, *id));
        let Some(replica) = canceled
            .filter(|id| !may_have_lost_blocks(*id))
            .or_else(|| pick(&|id| must_wait(id) || may_have_lost_blocks(id)))
        else {
            if let Some(kept) = pick(&must_wait).filter(|id| holds_up_work(classifier, &segment, *id))
                && let Some(reason) = describe_kept(state, segment.id, kept)
            {
                plan.blocked.entry(segment.id.volume).or_insert(reason);
            }
            continue;
        };
        with_surplus.insert(segment.id);
        if let Some(command) = removal_step(state, segment.id, segment.all, replica)
            && (plan.commands.len() < REMOVALS_MAX || budget.spend_on(view, &segment))
        {
            plan.commands.push(command);
        }
    }
    plan.commands.extend(cancel_requests(state, |id| with_surplus.contains(&id)));
    incomplete
}

/// Returns whether a replica is the unfinished copy of a move.
fn is_move_copy(state: &State, segment: &ClassifiedSegment<'_>, copy: ReplicaId) -> bool {
    let mut moves = segment.all.replicas.keys().filter_map(|id| rebalance::move_status(state, *id));
    moves.any(|status| status.stage == MoveStage::Copying(copy))
}

/// Returns whether anything waits for the removal of a replica. An absent one that has been replaced just stays, and
/// the condition of the lost blocks asks for its return.
fn holds_up_work(classifier: &Classifier<'_>, segment: &ClassifiedSegment<'_>, id: ReplicaId) -> bool {
    let replica = &segment.all.replicas[&id];
    !classifier.is_lost(id, replica) || classifier.draining.contains(classifier.view.state, id, replica)
}

/// Adds new replicas to `plan`: repairs before other copies, the least redundant first, and those in the trash last.
fn plan_placements<'a>(
    classifier: &Classifier<'a>,
    mut incomplete: Vec<ClassifiedSegment<'a>>,
    budget: &mut UnwrittenBudget,
    ids: &mut IdGenerator,
    plan: &mut Plan,
) -> Unplaced {
    let view = classifier.view;
    let state = view.state;
    incomplete.sort_by_cached_key(|segment| {
        (
            segment.volume.is_trashed(),
            is_unwritten(view, segment.id),
            Need::of(segment),
            segment.all.in_sync().count(),
            segment.only_replaces_slow(),
            segment.id,
        )
    });
    let mut slots = Slots::new(classifier, &incomplete);
    let mut capacity = classifier.capacity();
    mass_failure::set_limits(view, &mut capacity);
    let mut unplaced = Unplaced::default();
    for segment in incomplete {
        capacity.enforces_limits = mass_failure::is_limited(view, &segment);
        let reserved = segment.reserve(view, &mut capacity);
        if !matches!(reserved, Ok(Some(_))) && segment.only_replaces_slow() {
            continue;
        }
        let is_draining =
            |(id, replica): (&ReplicaId, &Replica)| classifier.draining.contains(state, *id, replica);
        let is_worth_a_purge = !segment.volume.is_trashed() || segment.all.replicas.iter().any(is_draining);
        if reserved.as_ref().is_err_and(PlacementError::is_withheld) {
            if is_worth_a_purge {
                unplaced.starved.insert(segment.id.volume);
            }
            unplaced.withheld_bytes += segment.volume.segment_space(segment.id.index.into());
            continue;
        }
        let is_stranded = segment.all.parent().is_some_and(|parent| match reserved {
            Ok(Some(_)) => false,
            Ok(None) => Rebuild::is_blocked(state, parent),
            Err(_) => true,
        });
        if is_stranded && segment.reserve_flattened(state, &mut capacity).is_some() {
            unplaced.stranded.insert(segment.id.volume);
            continue;
        }
        match reserved {
            Ok(Some(pool)) if slots.admits(&segment, pool) || budget.spend_on(view, &segment) => {
                slots.take(&segment);
                let replica = ReplicaId(ids.generate());
                let epoch = segment.all.membership_epoch;
                let new = Placement { replica, pool };
                plan.commands.push(Command::Replica(ReplicaCommand::Place {
                    segment: segment.id,
                    epoch,
                    new,
                    old: None,
                }));
            }
            Ok(_) => {}
            Err(error) => {
                if is_worth_a_purge {
                    unplaced.starved.insert(segment.id.volume);
                }
                plan.blocked.entry(segment.id.volume).or_insert_with(|| error.to_string());
            }
        }
    }
    unplaced
}

/// Starts flattening the `stranded` clones, which are then rebuilt like any other volume.
fn plan_flattens(view: ClusterView<'_>, stranded: BTreeSet<VolumeId>, plan: &mut Plan) {
    let state = view.state;
    let volumes = stranded.into_iter().filter_map(|id| Some((id, state.volumes.get(&id)?)));
    let (running, waiting): (Vec<_>, Vec<_>) = volumes.partition(|(_, volume)| volume.is_flattening());
    let mut slots = FlattenSlots::new(rebuilds_max(view), running.into_iter().map(|(_, volume)| volume));
    let mut next = state.clone();
    for (id, volume) in waiting {
        if slots.admits(volume)
            && let Some(command) = snapshots::start_flatten(&mut next, id)
        {
            slots.take(volume);
            plan.commands.push(command);
        }
    }
}

/// Returns whether the primary reports a segment as unwritten.
fn is_unwritten(view: ClusterView<'_>, segment: SegmentId) -> bool {
    if let Some(primary) = view.state.volumes.get(&segment.volume).and_then(|volume| volume.primary)
        && let Some(node_report) = view.report(primary.node)
        && let Some(report) = node_report.volumes.get(&segment.volume)
    {
        let position = report.unwritten.partition_point(|range| range.end <= segment.index);
        return report.unwritten.get(position).is_some_and(|range| range.start <= segment.index);
    }
    false
}

/// Picks a replica to remove. Hosts keep their paths to its node (CONTROL C17).
fn removable_replica(
    state: &State,
    segment: &ClassifiedSegment<'_>,
    must_wait: impl Fn(ReplicaId) -> bool,
) -> Option<ReplicaId> {
    let usable = |replicas: &[(ReplicaId, Replica)]| {
        replicas.iter().filter(|(_, replica)| replica.in_sync.is_some()).count()
    };
    let pick = |replicas: &[(ReplicaId, Replica)], may_be_in_sync: bool| {
        let candidates =
            replicas.iter().rev().filter(|(_, replica)| may_be_in_sync || replica.in_sync.is_none());
        candidates.map(|(id, _)| *id).find(|id| !must_wait(*id))
    };
    let desired = segment.desired();
    let kept = usable(&segment.keep);
    if segment.needs_replica() {
        return pick(&segment.evict, kept + usable(&segment.evict) > desired);
    }
    let is_replaced = kept >= desired && !state.has_bug(Bug::KeepDrainedReplica);
    if is_replaced && let Some(replaced) = pick(&segment.lost, false).or_else(|| pick(&segment.evict, true)) {
        return Some(replaced);
    }
    if segment.keep.len() > desired { pick(&segment.keep, kept > desired) } else { None }
}

#[cfg(test)]
mod tests;
