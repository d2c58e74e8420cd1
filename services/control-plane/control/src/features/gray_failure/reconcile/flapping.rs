//! Ends the hold of a flapping node once it is stable, and later forgets its dropouts (CONTROL C54).

use std::time::Duration;

use crate::gray_failure::{Dropouts, GrayFailureCommand, PastDropouts};
use crate::ids::{IdGenerator, NodeId};
use crate::reconcile::{Plan, Reconciler, Timers};
use crate::{ClusterView, Command};

/// The time without a dropout after which a node that is not held starts afresh.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// A period in which a node is stable. Any dropout, and the start and end of a hold, begin another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StablePeriod {
    node: NodeId,
    count: u32,
    is_held: bool,
}

/// The reconciler for the nodes that have dropouts on record. A new leader starts its timers again.
#[derive(Debug)]
pub(crate) struct Flapping {
    stable: Timers<StablePeriod>,
}

impl Flapping {
    pub(crate) fn new() -> Self {
        Self { stable: Timers::new() }
    }
}

impl Reconciler for Flapping {
    const TASK: &str = "flap damping";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, _: &mut IdGenerator) -> Plan {
        let mut periods = Vec::new();
        let mut commands = Vec::new();
        for (&id, node) in &view.state.nodes {
            let dropouts = node.dropouts;
            if dropouts == Dropouts::default() || !view.is_live(id) {
                continue;
            }
            let period = StablePeriod { node: id, count: dropouts.count, is_held: dropouts.is_held };
            periods.push(period);
            let stable_for = self.stable.age(period, elapsed).unwrap_or_default();
            if dropouts.is_held && stable_for >= dropouts.hold_time() {
                tracing::info!(node = node.name, "ending the hold of a node that has stopped flapping");
                commands.push(Command::GrayFailure(GrayFailureCommand::ReleaseNode {
                    node: id,
                    dropouts: PastDropouts::Keep,
                }));
            } else if !dropouts.is_held && stable_for >= FORGET_AFTER {
                commands.push(Command::GrayFailure(GrayFailureCommand::ReleaseNode {
                    node: id,
                    dropouts: PastDropouts::Forget,
                }));
            }
        }
        let is_waiting = !periods.is_empty();
        self.stable.update(periods, elapsed, Duration::MAX);
        Plan { commands, is_waiting, ..Plan::default() }
    }
}

#[cfg(test)]
mod tests;
