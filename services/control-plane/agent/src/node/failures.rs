//! Tracks failing reconciliations. Each is logged when its error changes and retried with exponential backoff. One that
//! keeps failing is reported to the control plane, which records an event and shows it in the resource's status.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::reconcile::{FailureKey, VOLUME_TASK};
use ashlar_control::state::State;

use crate::environment::{ControlError, Environment, VersionedState};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;

/// Delay before the first retry, and between retries while the control plane is unavailable.
const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// Maximum delay between retries.
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Number of consecutive failures after which a task is reported.
const REPORT_AFTER: u32 = 3;

/// A reconciliation that can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Registration,
    RollbackCheck,
    VolumeRecords,
    HostPaths,
    Volume(VolumeId),
    History(VolumeId),
    Snapshot(VolumeId),
    Reclamation(VolumeId),
    Flatten(VolumeId),
    Revert(VolumeId),
    LostBlocks(VolumeId),
    Scrub(VolumeId),
    Removal(VolumeId),
    Devices,
    DeviceGrowth,
    ShardMoves,
    SharedSpace,
    GarbageCollection,
    StateBackup,
    Keys,
}

impl Task {
    fn action(self) -> &'static str {
        match self {
            Task::Registration => "register node",
            Task::RollbackCheck => "check for a restore from an image",
            Task::VolumeRecords => "synchronize volume records",
            Task::HostPaths => "report host paths",
            Task::Volume(_) => VOLUME_TASK,
            Task::History(_) => "persist snapshot list",
            Task::Snapshot(_) => "take snapshot",
            Task::Reclamation(_) => "reclaim snapshot space",
            Task::Flatten(_) => "flatten volume",
            Task::Revert(_) => "revert volume",
            Task::LostBlocks(_) => "verify or accept lost blocks",
            Task::Scrub(_) => "scrub volume",
            Task::Removal(_) => "verify replicas before removing one",
            Task::Devices => "drain or rebuild device",
            Task::DeviceGrowth => "grow device",
            Task::ShardMoves => "move shards",
            Task::SharedSpace => "limit the space of thin volumes and snapshots",
            Task::GarbageCollection => "free obsolete replicas",
            Task::StateBackup => "back up node state",
            Task::Keys => "rotate the master key",
        }
    }

    fn volume(self) -> Option<VolumeId> {
        match self {
            Task::Volume(id)
            | Task::History(id)
            | Task::Snapshot(id)
            | Task::Reclamation(id)
            | Task::Flatten(id)
            | Task::Revert(id)
            | Task::LostBlocks(id)
            | Task::Scrub(id)
            | Task::Removal(id) => Some(id),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
struct Failure {
    /// The last error that was logged.
    logged: String,
    /// The last error other than a control plane outage, and the number of such errors.
    message: String,
    count: u32,
    /// Another health condition explains that error, and has the remedy.
    is_explained: bool,
}

/// The tasks whose last attempt failed.
#[derive(Debug, Default)]
struct Failures(BTreeMap<Task, Failure>);

impl Failures {
    /// Records a failed attempt and returns the delay before the next.
    fn record(&mut self, task: Task, error: &AgentError) -> Duration {
        if matches!(error, AgentError::Stopped | AgentError::Control(ControlError::NotInCluster)) {
            return BACKOFF_MIN;
        }
        let failure = self.0.entry(task).or_default();
        let message = error.to_string();
        if failure.logged != message {
            let volume = task.volume().map(tracing::field::display);
            tracing::warn!(volume, error = message, "failed to {}", task.action());
            failure.logged.clone_from(&message);
        }
        // An outage is not this task's fault, and could be reported only after it is over.
        if matches!(error, AgentError::Control(_)) {
            return BACKOFF_MIN;
        }
        failure.message = message;
        failure.is_explained = matches!(error, AgentError::ReadOnlyDestination(_));
        failure.count = failure.count.saturating_add(1);
        BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(failure.count - 1)).min(BACKOFF_MAX)
    }

    /// Records a successful attempt.
    fn clear(&mut self, task: Task) {
        self.0.remove(&task);
    }

    /// Returns the commands that bring the failures of `node` in `state` up to date.
    fn plan_reports(&self, state: &State, node: NodeId) -> Vec<Command> {
        let reported = state.failures.keys().filter(|key| key.node == Some(node));
        let mut desired: BTreeMap<_, _> = reported.map(|key| (key.clone(), None)).collect();
        let persistent = self.0.iter().filter(|(_, failure)| failure.count >= REPORT_AFTER);
        for (task, failure) in persistent.filter(|(_, failure)| !failure.is_explained) {
            let key = FailureKey { volume: task.volume(), node: Some(node), task: task.action().to_owned() };
            desired.insert(key, Some(failure.message.clone()));
        }
        desired.retain(|key, message| {
            state.failures.get(key) != message.as_ref()
                && key.volume.is_none_or(|id| state.volumes.contains_key(&id))
        });
        desired.into_iter().map(|(key, message)| Command::SetFailure { key, message }).collect()
    }
}

/// The failures of all tasks of the agent.
#[derive(Debug, Default)]
pub(crate) struct FailureLog(RefCell<Failures>);

impl FailureLog {
    /// Records the result of a reconciliation. Returns the backoff if it failed.
    pub(crate) fn record(&self, task: Task, result: Result<(), AgentError>) -> Option<Duration> {
        match result {
            Ok(()) => {
                self.clear(task);
                None
            }
            Err(error) => Some(self.0.borrow_mut().record(task, &error)),
        }
    }

    /// Forgets the failures of a task that has succeeded or is no longer needed.
    pub(crate) fn clear(&self, task: Task) {
        self.0.borrow_mut().clear(task);
    }

    /// Brings the control plane's record of this node's failures up to date. Best effort.
    pub(crate) async fn report<E: Environment>(&self, node: &LocalNode<E>) {
        let Ok(VersionedState { state, .. }) = node.env().read_local().await else { return };
        if !state.nodes.contains_key(&node.id()) {
            return;
        }
        let reports = self.0.borrow().plan_reports(&state, node.id());
        for report in reports {
            // The failures are already in the log, and the next round repeats the report.
            if node.env().propose(report).await.is_err() {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const NODE: NodeId = NodeId(Uuid::nil());

    #[test]
    fn backoff_doubles_up_to_limit_and_resets_on_success() {
        let mut failures = Failures::default();
        let delays: Vec<_> =
            (0..100).map(|_| failures.record(Task::Devices, &AgentError::Superseded)).collect();
        assert_eq!(delays[..3], [BACKOFF_MIN, BACKOFF_MIN * 2, BACKOFF_MIN * 4]);
        assert_eq!(delays[99], BACKOFF_MAX);
        failures.clear(Task::Devices);
        assert_eq!(failures.record(Task::Devices, &AgentError::Superseded), BACKOFF_MIN);
    }

    #[test]
    fn persistent_failure_is_reported_once_and_then_cleared() {
        let mut failures = Failures::default();
        let mut state = State::new(Uuid::nil());
        for _ in 0..REPORT_AFTER {
            assert_eq!(failures.plan_reports(&state, NODE), []);
            failures.record(Task::Devices, &AgentError::Superseded);
            failures.record(Task::Registration, &ControlError::Unavailable("no quorum".to_owned()).into());
        }
        let reports = failures.plan_reports(&state, NODE);
        let [Command::SetFailure { key, message: Some(message) }] = &reports[..] else {
            panic!("{reports:?}")
        };
        state.failures.insert(key.clone(), message.clone());
        assert_eq!(failures.plan_reports(&state, NODE), []);
        failures.clear(Task::Devices);
        assert_eq!(
            failures.plan_reports(&state, NODE),
            [Command::SetFailure { key: key.clone(), message: None }]
        );
    }
}
