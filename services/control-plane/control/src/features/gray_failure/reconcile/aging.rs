//! Commits the passage of time to the records of faults, and recognizes a loss of the quorum (CONTROL C54).

use std::time::Duration;

use crate::gray_failure::{Faults, GrayFailureCommand};
use crate::ids::IdGenerator;
use crate::nodes::Node;
use crate::raft::{Member, Role, Storage};
use crate::reconcile::{Plan, Reconciler};
use crate::{ClusterView, Command, Entry};

/// Seconds between commits while a node is on probation. A change of leader prolongs a probation by at most this.
pub(crate) const AGING_STEP_S: u32 = 5;

/// Seconds between commits while only the counts decay, which takes hours.
const DECAY_STEP_S: u32 = 600;

/// Ticks without a leader that show that a member's first election has failed: the minimum election timeout.
const LEADERLESS_TICKS_MAX: u32 = 10;

/// The reconciler for the nodes that have faults on record. It proposes nothing while there are none.
#[derive(Debug, Default)]
pub(crate) struct Aging {
    /// The time as leader up to which the records have been aged, or `None` while none needs it.
    aged_until: Option<Duration>,
}

/// Returns after how many seconds a node's record is due to be aged, if at all.
fn step_s(node: &Node) -> Option<u32> {
    let record = &node.stability;
    if record.provisional.is_some() || record.excused_at_ms.is_some() {
        Some(AGING_STEP_S)
    } else if node.is_down {
        None
    } else if record.outage.is_some() || record.faults.is_on_probation() {
        Some(AGING_STEP_S)
    } else {
        (record.faults != Faults::default()).then_some(DECAY_STEP_S)
    }
}

impl Reconciler for Aging {
    const TASK: &str = "aging of faults";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, _: &mut IdGenerator) -> Plan {
        let Some(step_s) = view.state.nodes.values().filter_map(step_s).min() else {
            self.aged_until = None;
            return Plan::default();
        };
        let mut plan = Plan { is_waiting: true, ..Plan::default() };
        let aged_until = self.aged_until.get_or_insert(elapsed);
        let seconds = u32::try_from(elapsed.saturating_sub(*aged_until).as_secs()).unwrap_or(u32::MAX);
        if seconds >= step_s {
            *aged_until = elapsed;
            plan.commands.push(Command::GrayFailure(GrayFailureCommand::AgeFaults { seconds }));
        }
        plan
    }
}

/// Notices that most voters were out of reach. That leaves no evidence in the log, where it would look as if only the
/// last node to return had failed.
#[derive(Debug, Default)]
pub(crate) struct QuorumWatch {
    /// Ticks for which this member has neither followed a leader nor led a quorum.
    leaderless_ticks: u32,
}

impl QuorumWatch {
    /// Call it on every tick of any member, before the leader records nodes as down.
    pub(crate) fn tick<S: Storage>(&mut self, member: &mut Member<S>, now_ms: u64) {
        let status = member.status();
        if status.role != Role::Leader {
            self.leaderless_ticks =
                if status.leader.is_some() { 0 } else { self.leaderless_ticks.saturating_add(1) };
        } else if !member.reaches_quorum() {
            self.leaderless_ticks = LEADERLESS_TICKS_MAX;
        } else if std::mem::take(&mut self.leaderless_ticks) >= LEADERLESS_TICKS_MAX {
            let command = Command::GrayFailure(GrayFailureCommand::ExcuseOutage {});
            // If this is lost, one fault too many may be counted, which only delays optional moves.
            drop(member.propose(&Entry { now_ms, request: None, command }));
        }
    }
}

#[cfg(test)]
mod tests;
