//! The reconciler that evens out the number of primaries per node.
//!
//! A primary moves only to a node with at least two fewer, so the moves come to an end. [`Candidates`] decides which
//! nodes are acceptable, so that no host loses its path and no other policy moves the primary back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::constraints::is_healthy;
use crate::command::{PrimaryChange, PrimaryChangeCause};
use crate::ids::{IdGenerator, NodeId, VolumeId};
use crate::reconcile::candidates::Candidates;
use crate::reconcile::classifier::Classifier;
use crate::reconcile::runner::{Plan, Reconciler};
use crate::state::{Primary, SchedulingState};
use crate::{ClusterView, Command};

/// Maximum number of switchovers per pass. Each pauses a volume's I/O briefly, and none is urgent.
const SWITCHOVERS_MAX: usize = 8;

/// Time before a volume is moved to the same process again, which may have failed to serve it.
const RETRY_AFTER: Duration = Duration::from_secs(3600);

/// The reconciler for the number of primaries per node.
#[derive(Debug, Default)]
pub(crate) struct PrimaryBalancer {
    /// The live, uncordoned nodes in the last pass.
    nodes: BTreeMap<NodeId, Primary>,
    /// When those last changed or restarted.
    last_change: Duration,
    attempts: BTreeMap<(VolumeId, Primary), Duration>,
}

impl Reconciler for PrimaryBalancer {
    const TASK: &str = "rebalance primaries";
    const INTERVAL: Duration = Duration::from_secs(3);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, _: &mut IdGenerator) -> Plan {
        let state = view.state;
        let ready = state
            .nodes
            .iter()
            .filter(|(id, node)| view.is_live(**id) && node.scheduling == SchedulingState::Ready);
        let nodes = ready.map(|(&node, known)| (node, Primary { node, instance: known.instance })).collect();
        if self.nodes != nodes {
            (self.nodes, self.last_change) = (nodes, elapsed);
        }
        self.attempts.retain(|_, at| elapsed < *at + RETRY_AFTER);
        // Replica moves cause switchovers of their own, so they finish first.
        if state.rebalance.is_paused || !state.replica_moves.is_empty() {
            return Plan::default();
        }
        let mut load: BTreeMap<NodeId, u32> = self.nodes.keys().map(|node| (*node, 0)).collect();
        for primary in state.volumes.values().filter_map(|volume| volume.primary) {
            load.entry(primary.node).and_modify(|count| *count += 1);
        }
        let is_uneven = load.values().max().zip(load.values().min()).is_some_and(|(max, min)| max - min >= 2);
        let mut plan = Plan { is_waiting: is_uneven, ..Plan::default() };
        if is_uneven && elapsed >= self.last_change + Duration::from_secs(state.rebalance.delay_s.into()) {
            let moves = self.plan_moves(view, load);
            self.attempts
                .extend(moves.iter().filter_map(|change| Some(((change.volume, change.primary?), elapsed))));
            if !moves.is_empty() {
                tracing::info!(volumes = moves.len(), "rebalancing primaries");
                plan.commands.push(Command::ChangePrimaries { moves });
            }
        }
        plan
    }
}

impl PrimaryBalancer {
    /// Plans switchovers, each time between the two nodes whose loads differ most.
    fn plan_moves(&self, view: ClusterView<'_>, mut load: BTreeMap<NodeId, u32>) -> Vec<PrimaryChange> {
        let (state, classifier) = (view.state, Classifier::new(view));
        let gain = |load: &BTreeMap<NodeId, u32>, from, to| {
            load.get(&from)?.checked_sub(*load.get(&to)?).filter(|difference| *difference >= 2)
        };
        let mut options = Vec::new();
        for (&id, volume) in &state.volumes {
            let Some(Primary { node: from, .. }) = volume.primary else { continue };
            let nodes = volume.pools().into_iter().filter_map(|pool| state.node_of(pool));
            let lighter: BTreeSet<_> = nodes.filter(|to| gain(&load, from, *to).is_some()).collect();
            if lighter.is_empty() || !volume.segments.iter().all(|segment| is_healthy(view, volume, segment))
            {
                continue;
            }
            let targets = Candidates::new(&classifier, id, volume).rebalance_targets();
            let targets =
                targets.iter().filter(|to| lighter.contains(to)).filter_map(|to| self.nodes.get(to));
            let untried = targets.filter(|to| !self.attempts.contains_key(&(id, **to)));
            options.extend(untried.map(|to| (id, volume.primary_epoch, from, *to)));
        }
        let next = || {
            let useful = options
                .iter()
                .filter_map(|option @ (_, _, from, to)| Some((gain(&load, *from, to.node)?, *option)));
            let (_, (volume, epoch, from, to)) = useful.max()?;
            options.retain(|(other, ..)| *other != volume);
            *load.get_mut(&from)? -= 1;
            *load.get_mut(&to.node)? += 1;
            Some(PrimaryChange { volume, epoch, primary: Some(to), cause: PrimaryChangeCause::Rebalance })
        };
        std::iter::from_fn(next).take(SWITCHOVERS_MAX).collect()
    }
}
