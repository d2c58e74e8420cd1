//! The reconciler that evens out the number of primaries per node.
//!
//! A primary moves only to a node with at least two fewer, so the moves come to an end. [`Candidates`] decides which
//! nodes are acceptable, so that no host loses its path and no other policy moves the primary back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::PrimaryEpoch;

use super::constraints::is_healthy;
use crate::failover::Candidates;
use crate::ids::{IdGenerator, NodeId, VolumeId};
use crate::rebalance::{Blocker, SETTLE_TIME};
use crate::rebuild::Classifier;
use crate::reconcile::{Plan, Reconciler};
use crate::replicas::{self, PrimaryChange, ReplicaCommand};
use crate::state::{EventKind, PrimaryChangeCause};
use crate::volumes::Primary;
use crate::{ClusterView, Command};

/// Maximum number of switchovers per pass. Each pauses a volume's I/O briefly, and none is urgent.
const SWITCHOVERS_MAX: usize = 8;

/// Time before a volume is moved to the same process again, which may have failed to serve it.
const RETRY_AFTER: Duration = Duration::from_secs(3600);

/// The reconciler for the number of primaries per node.
#[derive(Debug, Default)]
pub(crate) struct PrimaryBalancer {
    settle_time: Duration,
    /// The live, uncordoned nodes in the last pass.
    nodes: BTreeMap<NodeId, Primary>,
    /// When those last changed or restarted.
    last_change: Duration,
    attempts: BTreeMap<(VolumeId, Primary), Duration>,
}

impl PrimaryBalancer {
    pub(crate) fn new(settle_time: Duration) -> Self {
        Self { settle_time, ..Self::default() }
    }
}

impl Reconciler for PrimaryBalancer {
    const TASK: &str = "rebalance primaries";
    const INTERVAL: Duration = Duration::from_secs(3);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, _: &mut IdGenerator) -> Plan {
        let state = view.state;
        let nodes = ready_nodes(view);
        if self.nodes != nodes {
            self.nodes = nodes;
            self.last_change = elapsed;
        }
        self.attempts.retain(|_, at| elapsed < *at + RETRY_AFTER);
        // Replica moves cause switchovers of their own, so they finish first.
        if state.rebalance.is_paused || !state.replica_moves.is_empty() {
            return Plan::default();
        }
        let Some(load) = uneven_load(view, &self.nodes) else { return Plan::default() };
        let mut plan = Plan { is_waiting: true, ..Plan::default() };
        if elapsed >= self.last_change + self.settle_time {
            let was_tried = |volume, to| self.attempts.contains_key(&(volume, to));
            let moves = Vec::from_iter(plan_moves(view, &self.nodes, load, was_tried).take(SWITCHOVERS_MAX));
            for change in &moves {
                if let Some(primary) = change.primary {
                    self.attempts.insert((change.volume, primary), elapsed);
                }
            }
            if !moves.is_empty() {
                tracing::info!(volumes = moves.len(), "rebalancing primaries");
                plan.commands.push(Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
            }
        }
        plan
    }
}

/// The remaining work of rebalancing primaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrimaryProgress {
    /// Number of primaries that have yet to move.
    pub switchovers: usize,
    /// Estimated time until they have moved, including the rest of the delay, or the reason that none moves.
    pub remaining: Result<Duration, Blocker>,
}

/// Returns the progress of rebalancing primaries, if any can move. Only the leader has the reconciler's timers, so they
/// are estimated from the event log.
pub fn primary_progress(view: ClusterView<'_>) -> Option<PrimaryProgress> {
    let state = view.state;
    if !state.replica_moves.is_empty() {
        return None;
    }
    let nodes = ready_nodes(view);
    let load = uneven_load(view, &nodes)?;
    let mut delay = Duration::ZERO;
    let mut tried = BTreeSet::new();
    for event in state.events.values() {
        let age = Duration::from_millis(view.now_ms.saturating_sub(event.timestamp_ms));
        match &event.kind {
            EventKind::Node { .. } => {
                delay = SETTLE_TIME.saturating_sub(age);
            }
            EventKind::Primary { volume, to: Some(to), cause: PrimaryChangeCause::Rebalance, .. }
                if age < RETRY_AFTER =>
            {
                tried.insert((volume.id, volume.name.clone(), to.clone()));
            }
            _ => {}
        }
    }
    // Only the leader knows its attempts, so this takes them from the events.
    let switchovers = plan_moves(view, &nodes, load, |volume, to: Primary| {
        tried.contains(&(volume, state.volume_name(volume), state.node_name(to.node)))
    })
    .count();
    let passes = u32::try_from(switchovers.div_ceil(SWITCHOVERS_MAX)).unwrap_or(u32::MAX);
    let remaining = if state.rebalance.is_paused {
        Err(Blocker::Paused)
    } else {
        Ok(delay + PrimaryBalancer::INTERVAL * passes)
    };
    (switchovers > 0).then_some(PrimaryProgress { switchovers, remaining })
}

/// Returns the live, uncordoned nodes with their current processes.
fn ready_nodes(view: ClusterView<'_>) -> BTreeMap<NodeId, Primary> {
    let nodes = view.state.nodes.iter();
    let ready = nodes.filter(|(id, node)| view.is_live(**id) && node.is_schedulable());
    ready.map(|(&node, known)| (node, Primary { node, instance: known.instance })).collect()
}

/// Returns the number of primaries on each of `nodes`, unless no two differ by more than one.
fn uneven_load(view: ClusterView<'_>, nodes: &BTreeMap<NodeId, Primary>) -> Option<BTreeMap<NodeId, u32>> {
    let counts = replicas::primary_counts(view.state);
    let load = BTreeMap::from_iter(nodes.keys().map(|node| (*node, counts.get(node).copied().unwrap_or(0))));
    let spread = load.values().max()? - load.values().min()?;
    (spread >= 2).then_some(load)
}

/// Plans switchovers, each time between the two nodes whose loads differ most.
fn plan_moves(
    view: ClusterView<'_>,
    nodes: &BTreeMap<NodeId, Primary>,
    mut load: BTreeMap<NodeId, u32>,
    was_tried: impl Fn(VolumeId, Primary) -> bool,
) -> impl Iterator<Item = PrimaryChange> {
    let state = view.state;
    let classifier = Classifier::new(view);
    // Grouped by source and destination, so that the cost of a step does not depend on the number of volumes.
    let mut options = BTreeMap::<(NodeId, Primary), BTreeMap<VolumeId, PrimaryEpoch>>::new();
    for (&id, volume) in &state.volumes {
        let Some(Primary { node: from, .. }) = volume.primary else { continue };
        let replica_nodes = replicas::replica_nodes(state, volume).into_iter();
        let lighter: BTreeSet<_> = replica_nodes.filter(|to| gain(&load, from, *to).is_some()).collect();
        if lighter.is_empty() || !volume.segments.iter().all(|segment| is_healthy(view, volume, segment)) {
            continue;
        }
        let targets = Candidates::new(&classifier, id, volume).rebalance_targets();
        let targets = targets.iter().filter(|to| lighter.contains(to)).filter_map(|to| nodes.get(to));
        for to in targets.filter(|to| !was_tried(id, **to)) {
            options.entry((from, *to)).or_default().insert(id, volume.primary_epoch);
        }
    }
    std::iter::from_fn(move || {
        let useful = options.iter().filter_map(|(&(from, to), volumes)| {
            let (&volume, &epoch) = volumes.last_key_value()?;
            Some((gain(&load, from, to.node)?, volume, epoch, from, to))
        });
        let (_, volume, epoch, from, to) = useful.max()?;
        for volumes in options.values_mut() {
            volumes.remove(&volume);
        }
        *load.get_mut(&from)? -= 1;
        *load.get_mut(&to.node)? += 1;
        Some(PrimaryChange { volume, epoch, primary: Some(to), cause: PrimaryChangeCause::Rebalance })
    })
}

/// Returns how many more primaries `from` has than `to`, if moving one would make their numbers more even.
fn gain(load: &BTreeMap<NodeId, u32>, from: NodeId, to: NodeId) -> Option<u32> {
    load.get(&from)?.checked_sub(*load.get(&to)?).filter(|difference| *difference >= 2)
}
