//! Records gray failures that persist, and clears them after a hold-down time (CONTROL C19).
//!
//! Time is counted in the rounds of the affected node, so a missing or repeated report is no evidence either way.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::Bug;

use super::diagnosis::{Diagnosis, Verdict};
use crate::gray_failure::{GrayFailureCommand, Impairment, queries};
use crate::ids::{DeviceId, IdGenerator, NodeId};
use crate::raft::{Member, Storage};
use crate::reconcile::{Plan, Reconciler};
use crate::{ClusterView, Command};

/// The score at which a failure is recorded. A slow round adds two and any other subtracts one, so this takes 10 s, or
/// longer if the failure is intermittent. Blocked links take only two rounds.
const SCORE_MAX: u32 = 10;

/// Normal rounds after which the first, second and later failures are cleared: 30 s to 30 minutes. A failure that shows
/// only under host load would otherwise flap.
const HOLD_DOWN_ROUNDS: [u32; 5] = [15, 45, 150, 450, 900];

/// Number of normal rounds that one slow round cancels.
const RELAPSE_ROUNDS: u32 = 5;

/// Rounds without a failure after which earlier ones are forgotten: one hour.
const FORGET_ROUNDS: u32 = 1800;

/// Time between attempts to transfer the leadership, each of which can block proposals for a second.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

/// The recent verdicts on one node or device.
#[derive(Debug, Default)]
struct History {
    /// Evidence for a cause that is not on record.
    score: u32,
    /// Rounds toward the end of the hold-down time or, without a failure, toward [`FORGET_ROUNDS`].
    good_rounds: u32,
    recoveries: usize,
}

impl History {
    /// Adds the verdict of a round, and returns the cause that should be on record.
    fn update<Cause: Copy + Eq>(
        &mut self,
        recorded: Option<Cause>,
        verdict: Verdict<Cause>,
    ) -> Option<Cause> {
        self.good_rounds = match verdict {
            // Another cause is no relapse. It replaces the recorded one if it persists.
            Verdict::Slow(cause) | Verdict::Blocked(cause)
                if recorded.is_some_and(|recorded| recorded != cause) =>
            {
                self.good_rounds
            }
            Verdict::Slow(_) | Verdict::Blocked(_) => self.good_rounds.saturating_sub(RELAPSE_ROUNDS),
            Verdict::Unknown if recorded.is_some() => self.good_rounds,
            Verdict::Unknown | Verdict::Normal => self.good_rounds.saturating_add(1),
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
        if recorded.is_some() && self.good_rounds >= HOLD_DOWN_ROUNDS[self.recoveries] {
            self.recoveries = (self.recoveries + 1).min(HOLD_DOWN_ROUNDS.len() - 1);
            return None;
        }
        if self.good_rounds >= FORGET_ROUNDS {
            self.recoveries = 0;
        }
        recorded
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
            let mut impairment = history.update(compared, diagnosis.node(node, measured));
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
            let Some(measured) = state.node_of(known.pool).and_then(|node| advanced.get(&node)) else {
                continue;
            };
            let history = self.devices.entry(device).or_default();
            let is_slow =
                history.update(known.is_slow.then_some(()), diagnosis.device(device, measured)).is_some();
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
