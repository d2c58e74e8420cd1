//! Plans the moves that give a volume a replica on the node of its only host, and explains why it has none
//! (CONTROL C73).
//!
//! The moves are derived from the state in every pass, so they end as soon as their reason does. A volume gets moves
//! only if all its missing segments fit: a part of them would fill the node and leave most I/O remote.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ashlar_io::Bug;

use super::constraints::{eligible_pools, headroom, is_filling, is_healthy};
use crate::command::ITEMS_MAX;
use crate::failover::{Connectivity, STANDBY_DELAY_MS};
use crate::ids::{NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::placement::{
    Eligibility, Location, Purpose, Refusals, ReplicaRequest, Requirements, SpreadGroups, Verdict,
};
use crate::rebalance::queries::locality;
use crate::rebalance::{Home, Locality, MoveCause, MoveStatus, ReplicaMove};
use crate::rebuild::Dependents;
use crate::snapshots::{FamilySize, room_before_crowding};
use crate::state::State;
use crate::volumes::{Segment, Volume};
use crate::{ClusterView, gray_failure, replicas};

/// Maximum number of planned moves, which leaves half of the plan to rebalancing. Further ones follow as these end.
const MOVES_MAX: usize = ITEMS_MAX / 2;

/// The share of a pool's provisioning limit that moves leave free, for its volumes to grow and take snapshots.
const RESERVE_PERCENT: u64 = 10;

/// The bytes that can still move into each pool that takes part.
type Room = BTreeMap<PoolId, u64>;

/// Whether the I/O of a volume's hosts crosses the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalityStatus {
    /// No host is connected.
    NoHost,
    /// The only host, the primary and an in-sync replica of every segment are on one node.
    Local,
    /// I/O will become local without any action.
    Pending(LocalityWait),
    /// The volume should follow its host, but cannot.
    Blocked(LocalityObstacle),
    /// The volume is not meant to follow a host.
    Remote(RemoteCause),
}

/// What has yet to happen before I/O is local.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalityWait {
    /// The host has to connect to its own node.
    Path,
    /// The locality delay has to pass.
    Delay { remaining_s: u64 },
    /// This many segments have no in-sync replica on the node yet.
    Copies { segments: usize },
    /// The primary has to move.
    Switchover,
}

/// Why a volume cannot follow its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalityObstacle {
    /// The node is down, being drained, in maintenance, impaired or on probation.
    NodeUnavailable,
    /// The node cannot decrypt the volume.
    KeyMissing,
    /// The host has not connected to its own node.
    NoPath,
    /// The volume is a clone, which only a flatten could move.
    SharesSource,
    /// Clones would have to follow the volume, and be flattened if they could not.
    HasClones,
    /// The volume is strictly local to another node.
    Pinned,
    /// The node has more volumes of the same spread group than the current one.
    SpreadGroup,
    /// Rebalancing is paused.
    Paused,
    /// No pool of the node can replace one of the current ones.
    NoEligiblePool(Refusals),
}

/// Why a volume follows no host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteCause {
    SeveralHosts,
    /// The host's connections do not come from one storage node.
    Elsewhere,
    /// The volume has [`Locality::Off`].
    Disabled,
    /// An operator has chosen another primary.
    Requested,
}

impl fmt::Display for LocalityWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path => f.write_str("waiting for the host to connect to its own node"),
            Self::Delay { remaining_s } => write!(f, "a replica starts to move there in {remaining_s} s"),
            Self::Copies { segments } => write!(f, "segments to copy there: {segments}"),
            Self::Switchover => f.write_str("waiting for the primary to move there"),
        }
    }
}

impl fmt::Display for LocalityObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NodeUnavailable => {
                "that node is down, being drained, in maintenance, impaired or on probation; see `ashlar node list`"
            }
            Self::KeyMissing => "that node lacks the volume's master key; see `ashlar key list`",
            Self::NoPath => "the host has no path to its own node; connect one with `ashlar volume connect`",
            Self::SharesSource => "a clone stays in the pools of its source until `ashlar volume flatten`",
            Self::HasClones => {
                "clones, possibly in the trash, share its data; flatten them with `ashlar volume flatten` or purge them"
            }
            Self::Pinned => "the volume is pinned to another node; see `ashlar volume set --unpin`",
            Self::SpreadGroup => {
                "that node has another volume with the same spread-group label, and its failure would lose both"
            }
            Self::Paused => "rebalancing is paused; run `ashlar rebalance resume`",
            Self::NoEligiblePool(refusals) => {
                return write!(f, "no pool of that node can take a replica{refusals}; see `ashlar pool list`");
            }
        })
    }
}

impl fmt::Display for RemoteCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SeveralHosts => "several hosts are connected",
            Self::Elsewhere => "the host does not connect from the address of a storage node",
            Self::Disabled => "locality is off",
            Self::Requested => {
                "`ashlar volume move` has chosen the primary; undo that with `ashlar volume set --locality follow`"
            }
        })
    }
}

/// Evaluates the locality of volumes in one view of the cluster.
pub struct Localities<'a> {
    view: ClusterView<'a>,
    dependents: Dependents<'a>,
    groups: SpreadGroups<'a>,
    eligibility: Eligibility<'a>,
    room: Room,
}

impl<'a> Localities<'a> {
    pub fn new(view: ClusterView<'a>) -> Self {
        let state = view.state;
        let headroom = headroom(view);
        let uncrowded = room_before_crowding(state);
        let mut room = Room::new();
        let eligibility = Eligibility::new(view, Purpose::OptionalMove);
        for id in eligible_pools(&eligibility).into_keys() {
            let Some(pool) = state.pools.get(&id) else { continue };
            let unreserved = pool.free_bytes().saturating_sub(pool.capacity_bytes / 100 * RESERVE_PERCENT);
            let limits = [headroom.get(&id), uncrowded.get(&id)];
            room.insert(id, limits.into_iter().flatten().copied().fold(unreserved, u64::min));
        }
        Self { view, dependents: Dependents::new(state), groups: SpreadGroups::new(state), eligibility, room }
    }

    /// Returns whether a volume's I/O is local, and if not, why.
    pub fn status(&self, id: VolumeId, volume: &'a Volume) -> LocalityStatus {
        let view = self.view;
        let Some(home) = locality::home_of(view.state, id) else {
            return match Connectivity::new(view, id, volume).connected_hosts() {
                0 => LocalityStatus::NoHost,
                1 => LocalityStatus::Remote(RemoteCause::Elsewhere),
                _ => LocalityStatus::Remote(RemoteCause::SeveralHosts),
            };
        };
        let segments =
            volume.segments.iter().filter(|segment| !is_in_sync_on(view.state, segment, home.node)).count();
        let is_primary = volume.primary.is_some_and(|primary| primary.node == home.node);
        if segments == 0 && is_primary && view.is_live(home.node) {
            return LocalityStatus::Local;
        }
        let remaining_ms = match self.remaining_delay_ms(id, volume, home) {
            Ok(remaining_ms) => remaining_ms,
            Err(status) => return status,
        };
        if segments == 0 {
            return LocalityStatus::Pending(LocalityWait::Switchover);
        }
        match self.place(id, volume, home.node, &mut self.room.clone()) {
            Err(obstacle) => LocalityStatus::Blocked(obstacle),
            Ok(moves) if !moves.is_empty() && remaining_ms > 0 => {
                LocalityStatus::Pending(LocalityWait::Delay { remaining_s: remaining_ms.div_ceil(1000) })
            }
            Ok(_) => LocalityStatus::Pending(LocalityWait::Copies { segments }),
        }
    }

    /// Returns the moves that are due and have not started.
    pub(super) fn plan(&self) -> Vec<(ReplicaId, ReplicaMove)> {
        let state = self.view.state;
        let recorded = state.replica_moves.values().filter(|plan| plan.cause == MoveCause::Locality);
        let under_way = BTreeSet::from_iter(recorded.map(|plan| plan.segment.volume));
        let mut volumes = Vec::from_iter(lacking_volumes(self.view));
        // A volume that has begun to move keeps the capacity that it needs to finish.
        volumes.sort_by_key(|(id, _)| !under_way.contains(id));
        let mut room = self.room.clone();
        let mut planned = Vec::new();
        for (id, volume) in volumes {
            if planned.len() >= MOVES_MAX {
                break;
            }
            let Some(node) = self.settled_node(id, volume) else { continue };
            let mut remaining = room.clone();
            let Ok(moves) = self.place(id, volume, node, &mut remaining) else { continue };
            room = remaining;
            planned.extend(moves.into_iter().filter(|(_, plan)| {
                state.segment(plan.segment).is_some_and(|segment| is_healthy(self.view, volume, segment))
            }));
        }
        planned.truncate(MOVES_MAX);
        planned
    }

    /// Returns whether a move that has started must be discarded: its host has left, or it would take a replica away
    /// from a host that has come to stay.
    pub(super) fn opposes(&self, status: &MoveStatus<'_>) -> bool {
        let state = self.view.state;
        let segment = status.plan.segment;
        let settled = self.settled_node(segment.volume, status.volume);
        let is_local = |pool| settled.is_some() && state.node_of(pool) == settled;
        match status.plan.cause {
            MoveCause::Locality => !is_local(status.plan.to) || !self.dependents.of(segment).is_empty(),
            // Another replica stays on the node.
            MoveCause::SharedNode => false,
            MoveCause::Utilization => {
                is_local(status.from)
                    && !is_local(status.plan.to)
                    && !is_filling(self.view, status.from)
                    && !state.has_bug(Bug::RebalanceLocalReplica)
            }
        }
    }

    /// Returns the node that a volume follows, once the delay has passed.
    fn settled_node(&self, id: VolumeId, volume: &Volume) -> Option<NodeId> {
        let home = locality::home_of(self.view.state, id)?;
        (self.remaining_delay_ms(id, volume, home) == Ok(0)).then_some(home.node)
    }

    /// Returns the time until replicas may move to `home`, or the status of a volume whose primary could not use them.
    fn remaining_delay_ms(&self, id: VolumeId, volume: &Volume, home: Home) -> Result<u64, LocalityStatus> {
        let view = self.view;
        let state = view.state;
        let hosts = Connectivity::new(view, id, volume);
        if volume.spec.locality == Locality::Off {
            return Err(LocalityStatus::Remote(RemoteCause::Disabled));
        }
        if hosts.has_other_request(home.node) {
            return Err(LocalityStatus::Remote(RemoteCause::Requested));
        }
        if !view.is_live(home.node)
            || state.is_leaving(home.node)
            || gray_failure::is_impaired(state, home.node)
            || gray_failure::faults_of(state, home.node).is_on_probation()
        {
            return Err(LocalityStatus::Blocked(LocalityObstacle::NodeUnavailable));
        }
        if view.can_unlock(home.node, volume) == Some(false) {
            return Err(LocalityStatus::Blocked(LocalityObstacle::KeyMissing));
        }
        match hosts.time_at_home_ms() {
            Some(_) if state.has_bug(Bug::MoveWithoutDelay) => Ok(0),
            Some(age_ms) => Ok((u64::from(state.rebalance.locality_delay_s) * 1000).saturating_sub(age_ms)),
            None if view.now_ms.abs_diff(home.since_ms) < STANDBY_DELAY_MS => {
                Err(LocalityStatus::Pending(LocalityWait::Path))
            }
            None => Err(LocalityStatus::Blocked(LocalityObstacle::NoPath)),
        }
    }

    /// Chooses a move for every segment that has no replica on `node`, and takes their sizes from `room`.
    fn place(
        &self,
        id: VolumeId,
        volume: &'a Volume,
        node: NodeId,
        room: &mut Room,
    ) -> Result<Vec<(ReplicaId, ReplicaMove)>, LocalityObstacle> {
        let state = self.view.state;
        let locations = self.eligibility.locations().iter();
        let destinations = Vec::from_iter(locations.filter(|location| location.pool.node == node));
        let mut moves = Vec::new();
        for (index, segment) in (0..).zip(&volume.segments) {
            if has_replica_on(self.view, segment, node) {
                continue;
            }
            let segment_id = SegmentId { volume: id, index };
            if volume.pinned_node().is_some() {
                return Err(LocalityObstacle::Pinned);
            }
            let mut current = segment.replicas.values().filter_map(|replica| state.node_of(replica.pool));
            if !current.all(|from| self.groups.allows_move(id, volume, from, node)) {
                return Err(LocalityObstacle::SpreadGroup);
            }
            if segment.parent().is_some() {
                return Err(LocalityObstacle::SharesSource);
            }
            if !self.dependents.of(segment_id).is_empty() {
                return Err(LocalityObstacle::HasClones);
            }
            if state.rebalance.is_paused {
                return Err(LocalityObstacle::Paused);
            }
            let (replica, plan) = self.choose(segment_id, volume, segment, &destinations, room)?;
            room.entry(plan.to).and_modify(|bytes| *bytes -= volume.segment_space(index.into()));
            moves.push((replica, plan));
        }
        Ok(moves)
    }

    /// Chooses the replica that leaves and its destination. If one shares the destination's failure domain, no other is
    /// allowed to. Otherwise the primary keeps its replica, and the fullest pool is relieved.
    fn choose(
        &self,
        id: SegmentId,
        volume: &'a Volume,
        segment: &Segment,
        destinations: &[&Location<'a>],
        room: &Room,
    ) -> Result<(ReplicaId, ReplicaMove), LocalityObstacle> {
        let state = self.view.state;
        let mut choices = Vec::new();
        for (&replica_id, replica) in &segment.replicas {
            let Some(from) = self.eligibility.location(replica.pool) else { continue };
            for &to in destinations {
                let free_bytes = room.get(&to.id).copied().unwrap_or(0);
                if self.verdict(id, volume, segment, from, to, free_bytes).is_refused() {
                    continue;
                }
                let plan = ReplicaMove { segment: id, to: to.id, cause: MoveCause::Locality };
                // A move starts only once it is recorded, so the choice must not change with every allocation.
                let rank = (
                    state.replica_moves.get(&replica_id) != Some(&plan),
                    replicas::is_on_primary(state, volume, replica),
                    Reverse(from.pool.share_ppm(from.pool.provisioned_bytes)),
                    Reverse(free_bytes),
                );
                choices.push((rank, (replica_id, plan)));
            }
        }
        match choices.into_iter().min_by_key(|(rank, _)| *rank) {
            Some((_, choice)) => Ok(choice),
            None => {
                Err(LocalityObstacle::NoEligiblePool(self.explain(id, volume, segment, destinations, room)))
            }
        }
    }

    /// Judges one move. The host's node outranks the preferred topology, so rebalancing's constraints do not apply.
    fn verdict(
        &self,
        id: SegmentId,
        volume: &'a Volume,
        segment: &Segment,
        from: &Location<'a>,
        to: &Location<'a>,
        free_bytes: u64,
    ) -> Verdict {
        let family = self.dependents.family_in(id, volume, from.id);
        let request =
            ReplicaRequest::moving(volume, from.pool, volume.segment_space(id.index.into()), family);
        let others = segment.replicas.values().filter(|other| other.pool != from.id);
        let others = others.filter_map(|other| self.eligibility.location(other.pool));
        self.eligibility.verdict(&request, to, free_bytes, others)
    }

    /// Says why each destination is refused. Of the replicas that could move there, the one that passes the most checks
    /// tells what would have to change.
    fn explain(
        &self,
        id: SegmentId,
        volume: &'a Volume,
        segment: &Segment,
        destinations: &[&Location<'a>],
        room: &Room,
    ) -> Refusals {
        let verdicts = destinations.iter().filter_map(|&to| {
            let free_bytes = room.get(&to.id).copied().unwrap_or(0);
            let origins =
                segment.replicas.values().filter_map(|replica| self.eligibility.location(replica.pool));
            Some((to, origins.map(|from| self.verdict(id, volume, segment, from, to, free_bytes)).max()?))
        });
        let index = id.index.into();
        let request = ReplicaRequest {
            family: FamilySize::of([volume].into_iter(), index),
            ..ReplicaRequest::new(Requirements::of(volume), volume.segment_space(index))
        };
        self.eligibility.explain(&request, verdicts)
    }
}

fn is_in_sync_on(state: &State, segment: &Segment, node: NodeId) -> bool {
    segment
        .replicas
        .values()
        .any(|replica| replica.in_sync.is_some() && state.node_of(replica.pool) == Some(node))
}

fn has_replica_on(view: ClusterView<'_>, segment: &Segment, node: NodeId) -> bool {
    segment.replicas.values().any(|replica| view.state.node_of(replica.pool) == Some(node))
}

/// Returns the volumes that follow a node which has no replica of some segment.
pub(super) fn lacking_volumes(view: ClusterView<'_>) -> impl Iterator<Item = (VolumeId, &Volume)> {
    view.state.paths.keys().filter_map(move |&id| {
        let volume = view.state.volumes.get(&id)?;
        let node = locality::followed_node(view.state, id, volume)?;
        let is_complete = volume.segments.iter().all(|segment| has_replica_on(view, segment, node));
        (!is_complete).then_some((id, volume))
    })
}
