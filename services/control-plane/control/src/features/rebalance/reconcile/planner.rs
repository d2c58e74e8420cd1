//! Chooses the moves of a rebalance, by local search on a model of the pools.
//!
//! Each step reassigns one replica from the fullest pool that has a useful step to the emptiest pool that can take it.
//! A step is useful if it lowers the sum of `provisioned² / capacity` over all pools. The search therefore ends, and no
//! sequence of completed plans returns to an earlier placement.
//!
//! Only the difference between the first and the last assignment is carried out. A step that redirects or undoes an
//! earlier one copies no further data, and is preferred. This corrects greedy choices that failure domains have turned
//! into a dead end. Each move is valid whether or not the others have run, so they can run in any order.
//!
//! Redundancy comes before utilization: while a replica that shares its node can move to another, the plan has only
//! such moves.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_io::{Bug, Bugs};

use super::constraints::{Constraints, LocalReplicas, headroom, is_healthy};
use crate::ids::{PoolId, ReplicaId, SegmentId, VolumeId};
use crate::placement::{Eligibility, Location};
use crate::rebalance::queries::moves;
use crate::rebalance::{MoveCause, ReplicaMove};
use crate::rebuild::Dependents;
use crate::snapshots::FamilySize;
use crate::state::is_injected;
use crate::{ClusterView, replicas};

/// Number of valid replicas from which a step chooses.
const CHOICES_MAX: usize = 64;

/// Number of replicas and pools examined per plan, which bounds the time spent on the Raft thread.
const WORK_MAX: u64 = 2_000_000;

/// One percentage point of utilization, which is measured in parts per billion.
const POINT: u64 = 10_000_000;

struct PoolModel<'a> {
    location: &'a Location<'a>,
    provisioned_bytes: u64,
    /// Bytes that can still arrive, without relying on any departure.
    headroom_bytes: u64,
    /// The movable replicas, with those that have arrived last.
    replicas: Vec<usize>,
}

impl PoolModel<'_> {
    fn share(&self, bytes: u64) -> u64 {
        let capacity = u128::from(self.location.pool.capacity_bytes.max(1));
        // The limit keeps sums of shares from overflowing.
        (u128::from(bytes) * u128::from(100 * POINT) / capacity).min(1 << 56) as u64
    }

    fn utilization(&self) -> u64 {
        self.share(self.provisioned_bytes)
    }
}

struct ReplicaModel<'a> {
    id: ReplicaId,
    segment: SegmentId,
    bytes: u64,
    family: FamilySize,
    constraints: Constraints<'a>,
    is_on_primary: bool,
    /// All replicas of the segment.
    siblings: Range<usize>,
    /// The pool that holds the replica.
    origin: usize,
    /// The pool that will hold it.
    pool: usize,
}

/// Reassigns `replica` to the pool `to`, and cancels the move of the sibling `returning`.
#[derive(Clone, Copy)]
struct Step {
    replica: usize,
    to: usize,
    returning: Option<usize>,
}

struct Planner<'a> {
    pools: Vec<PoolModel<'a>>,
    replicas: Vec<ReplicaModel<'a>>,
    moves: usize,
    moves_max: usize,
    work: Cell<u64>,
    bugs: Bugs,
}

/// The result of [`plan`].
pub(super) struct PlannedMoves {
    pub(super) moves: Vec<(ReplicaId, ReplicaMove)>,
    /// The volumes that have a segment on a single node although there are others, with that segment's pool.
    pub(super) confined: BTreeMap<VolumeId, PoolId>,
}

/// Plans up to `moves_max` moves among the pools in `loads`, which holds the bytes that each will have provisioned once
/// the changes in progress have completed.
pub(super) fn plan(
    view: ClusterView<'_>,
    eligibility: &Eligibility<'_>,
    loads: &BTreeMap<PoolId, u64>,
    moves_max: usize,
) -> PlannedMoves {
    let mut planner = Planner::new(view, eligibility, loads, moves_max);
    let confined = planner.separate_nodes();
    if planner.moves > 0 {
        return PlannedMoves { moves: planner.into_moves(MoveCause::SharedNode), confined };
    }
    let mut classes = BTreeMap::<&str, Vec<usize>>::new();
    for (index, Location { id, pool, .. }) in planner.pools.iter().map(|pool| pool.location).enumerate() {
        if loads.contains_key(id) {
            classes.entry(&pool.class).or_default().push(index);
        }
    }
    // Balancing to half the threshold keeps small changes from starting the next rebalance.
    let threshold = u64::from(view.state.rebalance.threshold_percent) * POINT;
    let is_running = moves::is_evening_out_pools(view.state);
    for pools in classes.values_mut() {
        if is_running || planner.sweep(pools, threshold) {
            while planner.sweep(pools, threshold / 2) {}
        }
    }
    PlannedMoves { moves: planner.into_moves(MoveCause::Utilization), confined }
}

impl<'a> Planner<'a> {
    fn new(
        view: ClusterView<'a>,
        eligibility: &'a Eligibility<'a>,
        loads: &BTreeMap<PoolId, u64>,
        moves_max: usize,
    ) -> Self {
        let state = view.state;
        let headroom = headroom(view);
        let mut pools: Vec<_> = eligibility
            .locations()
            .iter()
            .map(|location| PoolModel {
                location,
                provisioned_bytes: loads.get(&location.id).copied().unwrap_or(0),
                headroom_bytes: headroom.get(&location.id).copied().unwrap_or(0),
                replicas: Vec::new(),
            })
            .collect();
        let mut replicas = Vec::new();
        let dependents = Dependents::new(state);
        let local = LocalReplicas::new(view);
        for (&volume_id, volume) in &state.volumes {
            for (index, segment) in (0..).zip(&volume.segments) {
                let segment_id = SegmentId { volume: volume_id, index };
                let siblings = replicas.len()..replicas.len() + segment.replicas.len();
                let models = segment.replicas.iter().map(|(&id, replica)| {
                    let origin = pools.binary_search_by_key(&replica.pool, |pool| pool.location.id).ok()?;
                    Some(ReplicaModel {
                        id,
                        segment: segment_id,
                        bytes: volume.segment_space(index.into())
                            + dependents.bytes_in(segment_id, replica.pool),
                        family: dependents.family_in(segment_id, volume, replica.pool),
                        constraints: Constraints::new(
                            state,
                            eligibility,
                            &local,
                            volume_id,
                            volume,
                            segment,
                            replica.pool,
                        )?,
                        is_on_primary: replicas::is_on_primary(state, volume, replica),
                        siblings: siblings.clone(),
                        origin,
                        pool: origin,
                    })
                });
                // Clones move only with their ancestors (CONTROL C34).
                let mut family = dependents.of(segment_id).iter().copied().chain([(volume, segment)]);
                if segment.parent().is_none() && family.all(|(volume, item)| is_healthy(view, volume, item)) {
                    replicas.extend(models.collect::<Option<Vec<_>>>().unwrap_or_default());
                }
            }
        }
        for (index, replica) in replicas.iter().enumerate() {
            pools[replica.pool].replicas.push(index);
        }
        Self { pools, replicas, moves: 0, moves_max, work: Cell::new(0), bugs: state.bugs }
    }

    fn into_moves(self, cause: MoveCause) -> Vec<(ReplicaId, ReplicaMove)> {
        let mut moves = Vec::new();
        for replica in self.replicas.iter().filter(|replica| replica.pool != replica.origin) {
            let to = self.pools[replica.pool].location.id;
            moves.push((replica.id, ReplicaMove { segment: replica.segment, to, cause }));
        }
        moves
    }

    /// Reassigns each replica that shares its node to the emptiest pool on a node without one. Returns
    /// [`PlannedMoves::confined`].
    fn separate_nodes(&mut self) -> BTreeMap<VolumeId, PoolId> {
        let mut confined = BTreeMap::new();
        for index in 0..self.replicas.len() {
            if self.moves >= self.moves_max || self.work.get() >= WORK_MAX {
                break;
            }
            let replica = &self.replicas[index];
            let from = self.pools[replica.origin].location;
            if !replica.constraints.should_leave_node() || from.is_closed() {
                continue;
            }
            self.work.update(|work| work + self.pools.len() as u64);
            let node_of = |pool: usize| self.pools[pool].location.pool.node;
            let used =
                BTreeSet::from_iter(self.siblings(index).map(|other| node_of(self.replicas[other].pool)));
            let mut elsewhere = (0..self.pools.len())
                .filter(|to| !self.pools[*to].location.is_closed() && !used.contains(&node_of(*to)))
                .peekable();
            let is_confined = used.len() == 1 && elsewhere.peek().is_some();
            let allowed = elsewhere.filter(|to| self.step(index, *to).is_some());
            let utilization_with =
                |to: &usize| self.pools[*to].utilization() + self.pools[*to].share(replica.bytes);
            if let Some(to) = allowed.min_by_key(utilization_with) {
                self.assign(index, to);
            } else if is_confined {
                confined.insert(replica.segment.volume, from.id);
            }
        }
        confined
    }

    /// Takes steps between pools that differ by more than `gap_min`, until each pool has failed to offer one. Returns
    /// whether it took any.
    fn sweep(&mut self, pools: &mut [usize], gap_min: u64) -> bool {
        let mut exhausted = BTreeSet::new();
        let mut has_moved = false;
        while self.moves < self.moves_max && self.work.get() < WORK_MAX {
            self.work.update(|work| work + pools.len() as u64);
            pools.sort_by_cached_key(|pool| self.pools[*pool].utilization());
            let Some(&from) = pools.iter().rfind(|pool| !exhausted.contains(*pool)) else { break };
            let mut emptier = pools
                .iter()
                .take_while(|to| self.pools[**to].utilization() + gap_min < self.pools[from].utilization());
            match emptier.find_map(|to| self.best_step(from, *to)) {
                Some(Step { replica, to, returning }) => {
                    if let Some(sibling) = returning {
                        self.assign(sibling, self.replicas[sibling].origin);
                    }
                    self.assign(replica, to);
                    has_moved = true;
                }
                None => {
                    exhausted.insert(from);
                }
            }
        }
        has_moved
    }

    fn best_step(&self, from: usize, to: usize) -> Option<Step> {
        let source = &self.pools[from];
        let destination = &self.pools[to];
        let gap = source.utilization() - destination.utilization();
        let choices = source.replicas.iter().rev().filter_map(|&index| {
            self.work.update(|work| work + 1);
            let replica = &self.replicas[index];
            // The sum of squares falls if the gap changes by less than twice its size. The margin rules out moves that
            // do little more than reverse it.
            let change = source.share(replica.bytes) + destination.share(replica.bytes);
            let overshoots = is_injected(self.bugs, Bug::OvershootRebalance) && self.moves == 0;
            if change + change / 8 >= 2 * gap && !overshoots {
                return None;
            }
            let step = self.step(index, to)?;
            let added_moves = i8::from(step.to != replica.origin)
                - i8::from(replica.pool != replica.origin)
                - i8::from(step.returning.is_some());
            // The destination takes only one replica of a segment, so leave that to fuller pools.
            let contention =
                self.siblings(index).map(|other| self.pools[self.replicas[other].pool].utilization()).max();
            // Large replicas need fewer moves, as long as they leave at least half of the gap.
            let size = (change.saturating_sub(gap / 2), Reverse(replica.bytes));
            Some(((added_moves, size, contention, replica.is_on_primary), step))
        });
        choices.take(CHOICES_MAX).min_by_key(|(rank, _)| *rank).map(|(_, step)| step)
    }

    fn siblings(&self, index: usize) -> impl Iterator<Item = usize> {
        self.replicas[index].siblings.clone().filter(move |other| *other != index)
    }

    /// Returns the step that transfers a replica's bytes to the pool `to`, if the constraints allow one.
    fn step(&self, index: usize, to: usize) -> Option<Step> {
        let replica = &self.replicas[index];
        // If a sibling is about to leave that pool, it stays instead, and this replica takes its destination.
        let returning = self.siblings(index).find(|other| self.replicas[*other].origin == to);
        let to = returning.map_or(to, |sibling| self.replicas[sibling].pool);
        let others = self.siblings(index).flat_map(|other| {
            let ReplicaModel { origin, pool, .. } = self.replicas[other];
            [origin, if returning == Some(other) { origin } else { pool }]
                .map(|pool| self.pools[pool].location)
        });
        // The sibling has already been given the space that this replica takes over.
        let free_bytes = if returning.is_some() { u64::MAX } else { self.pools[to].headroom_bytes };
        let is_allowed = to == replica.origin
            || replica.constraints.allow(
                replica.bytes,
                replica.family,
                self.pools[to].location,
                free_bytes,
                others,
            );
        is_allowed.then_some(Step { replica: index, to, returning })
    }

    fn assign(&mut self, index: usize, to: usize) {
        let ReplicaModel { bytes, origin, pool: from, .. } = self.replicas[index];
        let source = &mut self.pools[from];
        source.replicas.retain(|other| *other != index);
        source.provisioned_bytes = source.provisioned_bytes.saturating_sub(bytes);
        if from != origin {
            source.headroom_bytes += bytes;
            self.moves -= 1;
        }
        let destination = &mut self.pools[to];
        destination.replicas.push(index);
        destination.provisioned_bytes += bytes;
        if to != origin {
            destination.headroom_bytes -= bytes;
            self.moves += 1;
        }
        self.replicas[index].pool = to;
    }
}
