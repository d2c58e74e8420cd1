//! Records gray failures that persist, and clears them once they have ended (CONTROL C19).
//!
//! Time is counted in the rounds of the affected node, so a missing or repeated report is no evidence either way.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::Bug;

use super::diagnosis::{Diagnosis, Verdict};
use crate::gray_failure::{Faults, GrayFailureCommand, Impairment, queries};
use crate::ids::{DeviceId, IdGenerator, NodeId};
use crate::raft::{Member, Storage};
use crate::reconcile::{Plan, Reconciler};
use crate::{ClusterView, Command};

/// The score at which a failure is recorded. A slow round adds two and any other subtracts one, so this takes 10 s, or
/// longer if the failure is intermittent. Blocked links take only two rounds.
const SCORE_MAX: u32 = 10;

/// Normal rounds after which a failure is cleared: 30 s. After a relapse, the node's probation must end too.
const RECOVERY_ROUNDS: u32 = 15;

/// Number of normal rounds that one slow round cancels.
const RELAPSE_ROUNDS: u32 = 5;

/// Time between attempts to transfer the leadership, each of which can block proposals for a second.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

/// The recent verdicts on one node or device.
#[derive(Debug, Default)]
struct History {
    /// Evidence for a cause that is not on record.
    score: u32,
    /// Rounds toward the recovery from the cause on record, up to [`RECOVERY_ROUNDS`].
    good_rounds: u32,
}

impl History {
    /// Adds the verdict of a round, and returns the cause that should be on record. `faults` are the node's.
    fn update<Cause: Copy + Eq>(
        &mut self,
        recorded: Option<Cause>,
        verdict: Verdict<Cause>,
        faults: Faults,
    ) -> Option<Cause> {
        self.good_rounds = match verdict {
            // Another cause is no relapse. It replaces the recorded one if it persists.
            Verdict::Slow(cause) | Verdict::Blocked(cause)
                if recorded.is_some_and(|recorded| recorded != cause) =>
            {
                self.good_rounds
            }
            Verdict::Slow(_) | Verdict::Blocked(_) => self.good_rounds.saturating_sub(RELAPSE_ROUNDS),
            Verdict::Unknown => self.good_rounds,
            Verdict::Normal => (self.good_rounds + 1).min(RECOVERY_ROUNDS),
        };
        match verdict {
            Verdict::Slow(cause) | Verdict::Blocked(cause) if recorded != Some(cause) => {
                self.score += if matches!(verdict, Verdict::Blocked(_)) { SCORE_MAX / 2 } else { 2 };
                if self.score >= SCORE_MAX {
                    self.score = 0;
                    self.good_rounds = 0;
                    return Some(cause);
                }
            }
            _ => self.score = self.score.saturating_sub(1),
        }
        if self.good_rounds == RECOVERY_ROUNDS && !faults.has_relapsed() { None } else { recorded }
    }
}

/// The reconciler for impaired nodes and slow devices.
#[derive(Debug, Default)]
pub(crate) struct Impairments {
    /// The last round that was counted for each node, and the node's history.
    nodes: BTreeMap<NodeId, (u64, History)>,
    devices: BTreeMap<DeviceId, History>,
}

impl Reconciler for Impairments {
    const TASK: &str = "gray failure detection";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, _: Duration, _: &mut IdGenerator) -> Plan {
        let state = view.state;
        let diagnosis = Diagnosis::new(view);
        let mut commands = Vec::new();
        self.nodes.retain(|id, _| state.nodes.contains_key(id));
        self.devices.retain(|id, _| state.devices.contains_key(id));
        let mut advanced = BTreeMap::new();
        for (&node, &measured) in &diagnosis.nodes {
            let (round, history) = self.nodes.entry(node).or_default();
            if *round == measured.round {
                continue;
            }
            *round = measured.round;
            advanced.insert(node, measured);
            let recorded = queries::impairment_of(state, node);
            let compared = recorded.filter(|cause| *cause != Impairment::StateDisk);
            let faults = queries::faults_of(state, node);
            let mut impairment = history.update(compared, diagnosis.node(node, measured), faults);
            // A state disk error is certain, so it needs neither a comparison nor a delay.
            if impairment.is_none() && measured.state_disk_error.is_some() {
                impairment = Some(Impairment::StateDisk);
            }
            if impairment != recorded {
                tracing::info!(
                    node = state.node_name(node),
                    ?impairment,
                    ?measured,
                    "node impairment changed"
                );
                commands.push(Command::GrayFailure(GrayFailureCommand::SetImpairment { node, impairment }));
            }
        }
        for (&device, known) in &state.devices {
            let Some((node, measured)) =
                state.node_of(known.pool).and_then(|node| advanced.get_key_value(&node))
            else {
                continue;
            };
            let history = self.devices.entry(device).or_default();
            let verdict = diagnosis.device(device, measured);
            let faults = queries::faults_of(state, *node);
            let is_slow = history.update(known.is_slow.then_some(()), verdict, faults).is_some();
            if is_slow != known.is_slow && (is_slow || !state.has_bug(Bug::KeepRecoveredDeviceSlow)) {
                tracing::info!(%device, is_slow, probe = ?measured.devices.get(&device), "device speed changed");
                commands.push(Command::GrayFailure(GrayFailureCommand::SetDeviceSlow { device, is_slow }));
            }
        }
        Plan { commands, is_waiting: true, ..Plan::default() }
    }
}

/// Transfers the leadership away from a node that is impaired or in maintenance. `elapsed` is the time as leader, in
/// whole ticks.
pub(crate) fn relieve_leader<S: Storage>(member: &mut Member<S>, elapsed: Duration) {
    if elapsed.as_millis().is_multiple_of(TRANSFER_INTERVAL.as_millis())
        && !member.state().has_bug(Bug::KeepImpairedLeader)
        && let Some(next) = member.transfer_candidate()
        && member.leader_rank(next) < member.leader_rank(member.identity().id)
        // A member that exits during the transfer of the only vote would take the quorum with it.
        && member.state().node_of_member(next).is_none_or(|(_, node)| !node.is_stopping)
    {
        tracing::info!(to = %next, "transferring leadership away from this node, which is impaired or in maintenance");
        member.transfer_leadership(next);
    }
}

#[cfg(test)]
mod tests;
