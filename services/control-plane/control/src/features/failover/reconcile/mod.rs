//! Failover and switchover: the leader assigns each volume a live primary that its hosts can reach (PROTOCOL R1, R5;
//! CONTROL C1, C18).
//!
//! A node counts as down once the failure detector times out. Leases need no handling here: replicas refuse the new
//! primary's fence until the old primary's lease has expired (R13).

pub(super) mod candidates;
pub(super) mod link_quality;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::Bug;

use super::Candidates;
use crate::command::ITEMS_MAX;
use crate::ids::{IdGenerator, NodeId, SegmentId, VolumeId};
use crate::nodes::NodeCommand;
use crate::rebuild::Classifier;
use crate::reconcile::{Plan, Reconciler, backoff};
use crate::replicas::{self, InSyncChange, PrimaryChange, ReplicaCommand};
use crate::state::{PrimaryChangeCause, State};
use crate::volumes::{Primary, Volume};
use crate::{ClusterView, Command};

/// Time after the last attempt at which the backoff resets.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);

/// Maximum number of switchovers per scan, since each volume takes time to open. Stalled hosts are exempt.
const SWITCHOVERS_MAX: usize = 32;

/// Recent promotion attempts for one volume.
#[derive(Debug, Default)]
struct Attempts {
    /// The instance that was promoted last, unless it has resigned.
    promoted: Option<(Primary, PrimaryChangeCause)>,
    /// The instances that resigned, with the time and the cause of their promotion.
    failed: BTreeMap<Primary, (Duration, PrimaryChangeCause)>,
    count: u32,
    last: Duration,
}

fn is_failover(cause: PrimaryChangeCause) -> bool {
    matches!(cause, PrimaryChangeCause::Unassigned | PrimaryChangeCause::NodeDown)
}

impl Attempts {
    /// Picks the best instance that has not failed, since it may reach replicas that the others could not. If all have
    /// failed, they take turns with a backoff.
    ///
    /// A switchover ignores failed failovers. They usually fail on every node, for a reason that has since ended.
    fn pick(
        &self,
        candidates: impl Iterator<Item = Primary>,
        cause: PrimaryChangeCause,
        elapsed: Duration,
    ) -> Option<Primary> {
        let is_due = elapsed >= self.last + backoff(Failover::INTERVAL, self.count);
        candidates
            .min_by_key(|primary| self.failed_at(primary, cause))
            .filter(|primary| is_due || self.failed_at(primary, cause).is_none())
    }

    /// Returns when the promotion of `primary` last failed. A failed failover does not count against a switchover.
    fn failed_at(&self, primary: &Primary, cause: PrimaryChangeCause) -> Option<Duration> {
        let &(at, earlier) = self.failed.get(primary)?;
        (is_failover(cause) || !is_failover(earlier)).then_some(at)
    }
}

/// Why a volume has no primary.
pub(crate) const NO_CANDIDATE: &str = "no node can serve the volume";

/// The reconciler for node liveness and primaries.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    attempts: BTreeMap<VolumeId, Attempts>,
}

impl Reconciler for Failover {
    const TASK: &str = "failover";
    const INTERVAL: Duration = Duration::from_millis(200);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, _: &mut IdGenerator) -> Plan {
        self.attempts.retain(|_, attempts| elapsed < attempts.last + BACKOFF_RESET_AFTER);
        for (id, attempts) in &mut self.attempts {
            if view.state.volumes.get(id).is_some_and(|volume| volume.primary.is_none())
                && let Some((primary, cause)) = attempts.promoted.take()
            {
                attempts.failed.insert(primary, (attempts.last, cause));
            }
        }
        let (mut moves, mut plan) = self.plan_primaries(view, elapsed, |_| true);
        // Record liveness first, so that a new primary does not wait for nodes that are down.
        let changed = view.state.nodes.iter().filter(|(id, node)| node.is_down == view.is_live(**id));
        plan.commands.extend(
            changed
                .map(|(id, node)| Command::Node(NodeCommand::SetDown { node: *id, is_down: !node.is_down })),
        );
        moves.truncate(ITEMS_MAX);
        for change in &moves {
            let attempts = self.attempts.entry(change.volume).or_default();
            attempts.promoted = change.primary.map(|primary| (primary, change.cause));
            attempts.failed.retain(|primary, _| Some(*primary) != change.primary);
            attempts.count = attempts.count.saturating_add(1);
            attempts.last = elapsed;
        }
        if !moves.is_empty() {
            tracing::info!(volumes = moves.len(), "assigning new primaries");
            plan.commands.push(Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
        }
        plan
    }
}

impl Failover {
    /// Plans failovers for volumes without a live primary, and switchovers for volumes that have a better
    /// one. The returned plan has no commands yet.
    fn plan_primaries(
        &self,
        view: ClusterView<'_>,
        elapsed: Duration,
        is_selected: impl Fn(&Volume) -> bool,
    ) -> (Vec<PrimaryChange>, Plan) {
        let state = view.state;
        let classifier = Classifier::new(view);
        let mut load = replicas::primary_counts(state);
        let mut moves = Vec::new();
        let mut plan = Plan::default();
        let mut switchovers = 0;
        // A volume that was rolled back waits for an operator (PROTOCOL R33).
        let is_eligible = |volume: &Volume| is_selected(volume) && !volume.integrity.is_stopped();
        for (&id, volume) in state.volumes.iter().filter(|(_, volume)| is_eligible(volume)) {
            let candidates = Candidates::new(&classifier, id, volume);
            let (cause, mut nodes) = match volume.primary {
                None => (PrimaryChangeCause::Unassigned, candidates.failover_targets()),
                Some(primary) if !is_serving(view, primary) => {
                    (PrimaryChangeCause::NodeDown, candidates.failover_targets())
                }
                Some(_) => match candidates.switchover() {
                    Some(switchover) => switchover,
                    None => continue,
                },
            };
            plan.is_waiting = true;
            let is_limited = !is_failover(cause) && cause != PrimaryChangeCause::HostPath;
            if is_limited && switchovers >= SWITCHOVERS_MAX {
                continue;
            }
            if is_failover(cause) && nodes.is_empty() {
                let nodes = replicas::describe_required_nodes(state, volume);
                plan.blocked.insert(id, format!("{NO_CANDIDATE}; its latest data is on {nodes}"));
            }
            candidates.sort(&mut nodes, &load);
            let mut instances = nodes.into_iter().filter_map(|node| instance_on(state, node));
            let primary = match self.attempts.get(&id) {
                None => instances.next(),
                Some(attempts) => attempts.pick(instances, cause, elapsed),
            };
            if let Some(Primary { node, .. }) = primary {
                *load.entry(node).or_default() += 1;
                if is_limited {
                    switchovers += 1;
                }
                moves.push(PrimaryChange { volume: id, epoch: volume.primary_epoch, primary, cause });
            }
        }
        (moves, plan)
    }
}

fn instance_on(state: &State, node: NodeId) -> Option<Primary> {
    Some(Primary { node, instance: state.nodes.get(&node)?.instance })
}

/// Whether the process that was promoted is still running.
fn is_serving(view: ClusterView<'_>, primary: Primary) -> bool {
    let state = view.state;
    view.is_live(primary.node)
        && (instance_on(state, primary.node) == Some(primary) || state.has_bug(Bug::KeepRestartedPrimary))
}

/// Plans the switchover of every volume of a primary that is shutting down. Propose the commands in order; a rejection
/// means that a concurrent change superseded the command.
///
/// The node's replicas of the `durable` volumes first leave every in-sync set that keeps a live replica, so that the
/// new primaries do not wait for them. Any other replica may hold the only copy of a cached write (PROTOCOL R13).
pub fn plan_shutdown(view: ClusterView<'_>, primary: Primary, durable: &BTreeSet<VolumeId>) -> Vec<Command> {
    let live_nodes = &view.live_nodes.iter().copied().filter(|node| *node != primary.node).collect();
    let view = ClusterView { live_nodes, ..view };
    let (mut moves, _) =
        Failover::default().plan_primaries(view, Duration::ZERO, |volume| volume.primary == Some(primary));
    let mut removals = Vec::new();
    for change in &mut moves {
        change.cause = PrimaryChangeCause::Shutdown;
        if durable.contains(&change.volume) {
            removals
                .extend(in_sync_removals(view.state, change.volume, primary.node, |node| view.is_live(node)));
        }
    }
    let removals = removals.chunks(ITEMS_MAX).map(|changes| {
        Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: changes.to_vec() })
    });
    removals
        .chain(
            moves
                .chunks(ITEMS_MAX)
                .map(|moves| Command::Replica(ReplicaCommand::ChangePrimaries { moves: moves.to_vec() })),
        )
        .collect()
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
        for (epoch, (replica, _)) in segment.membership_epoch.onward().zip(local) {
            changes.push(InSyncChange {
                segment: segment_id,
                epoch,
                primary_epoch,
                replica: *replica,
                joins: None,
                is_incomplete: false,
            });
        }
    }
    changes
}

#[cfg(test)]
pub(crate) mod tests;
