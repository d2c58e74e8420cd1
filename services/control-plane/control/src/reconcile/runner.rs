//! Runs one reconciler: schedules its passes, proposes its commands, backs off and reports persistent failures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::FailureKey;
use crate::ids::{IdGenerator, NodeId, VolumeId};
use crate::raft::{Completion, Member, Storage, Ticket};
use crate::revision::{ReportsRevision, StateRevision};
use crate::state::State;
use crate::{ClusterView, Command, Entry, Outcome};

/// Maximum delay between attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// How long a failure must persist before it is logged and recorded.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Maximum number of failures recorded or cleared per pass.
const REPORTS_MAX: usize = 64;

/// Returns `interval`, doubled for each failed attempt.
pub(crate) fn backoff(interval: Duration, failures: u32) -> Duration {
    interval.saturating_mul(2_u32.saturating_pow(failures)).min(BACKOFF_MAX)
}

/// Tracks how long each key has been continuously present.
#[derive(Debug)]
pub(crate) struct Timers<K>(BTreeMap<K, Duration>);

impl<K: Ord + Copy> Timers<K> {
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records the keys that are present at `now`, and returns those that have been for at least `after`.
    pub(crate) fn update(
        &mut self,
        present: impl IntoIterator<Item = K>,
        now: Duration,
        after: Duration,
    ) -> BTreeSet<K> {
        self.0 = present.into_iter().map(|key| (key, self.0.get(&key).copied().unwrap_or(now))).collect();
        self.0.iter().filter(|(_, since)| now.saturating_sub(**since) >= after).map(|(key, _)| *key).collect()
    }
}

/// The result of one reconciliation pass.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Commands to propose, in order.
    pub(crate) commands: Vec<Command>,
    /// Volumes that cannot be reconciled, with the reason.
    pub(crate) blocked: BTreeMap<VolumeId, String>,
    /// Whether elapsed time or a node summary alone can change the plan.
    pub(crate) is_waiting: bool,
}

/// Plans the next steps toward one aspect of the desired state.
pub(crate) trait Reconciler {
    /// The name under which failures are reported.
    const TASK: &str;

    /// Time between passes.
    const INTERVAL: Duration;

    /// Plans one pass. `elapsed` is the time since this member became the leader.
    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator) -> Plan;

    /// Returns the key under which a lasting failure is recorded. `None` stands for failed proposals.
    fn failure_key(volume: Option<VolumeId>) -> FailureKey {
        FailureKey { volume, node: None, task: Self::TASK.to_owned() }
    }

    /// Returns whether it is on record that `volume` cannot be reconciled.
    fn is_blocked(state: &State, volume: VolumeId) -> bool {
        state.failures.contains_key(&Self::failure_key(Some(volume)))
    }
}

/// The outcome of the latest pass.
#[derive(Debug, PartialEq, Eq)]
enum PassOutcome {
    /// There was nothing to do at these revisions of the state and the reports.
    Idle { state_revision: StateRevision, reports_revision: ReportsRevision },
    /// No command has completed.
    Waiting,
    /// At least one command was applied.
    Progress,
    /// Every completed command failed, the last one with this error.
    Failed(String),
}

/// A reconciler and its schedule.
#[derive(Debug)]
pub(crate) struct Runner<R> {
    reconciler: R,
    last_pass: Duration,
    /// The nodes that were live in the last pass.
    live_nodes: BTreeSet<NodeId>,
    outcome: PassOutcome,
    /// Number of consecutive failed passes.
    failed_passes: u32,
    /// Proposals in flight. The member times them out.
    pending: BTreeSet<Ticket>,
    /// The age of each failure, by volume. `None` stands for failed proposals.
    failing: Timers<Option<VolumeId>>,
}

impl<R: Reconciler> Runner<R> {
    pub(crate) fn new(reconciler: R) -> Self {
        Self {
            reconciler,
            last_pass: Duration::ZERO,
            live_nodes: BTreeSet::new(),
            outcome: PassOutcome::Waiting,
            failed_passes: 0,
            pending: BTreeSet::new(),
            failing: Timers::new(),
        }
    }

    pub(crate) fn reconciler(&self) -> &R {
        &self.reconciler
    }

    /// Runs a pass if one is due. A change in node liveness overrides the interval and the backoff.
    pub(crate) fn tick<S: Storage>(
        &mut self,
        member: &mut Member<S>,
        live_nodes: &BTreeSet<NodeId>,
        now_ms: u64,
        elapsed: Duration,
        ids: &mut IdGenerator,
    ) {
        let state = member.state();
        let idle = PassOutcome::Idle {
            state_revision: state.revision,
            reports_revision: member.reports().revision(),
        };
        let (failed_passes, error) = match &self.outcome {
            PassOutcome::Failed(error) => (self.failed_passes.saturating_add(1), Some(error)),
            _ => (0, None),
        };
        let is_due = self.outcome != idle && elapsed >= self.last_pass + backoff(R::INTERVAL, failed_passes);
        if !self.pending.is_empty() || (!is_due && self.live_nodes == *live_nodes) {
            return;
        }
        let view = ClusterView { state, live_nodes, reports: member.reports(), now_ms };
        let plan = self.reconciler.plan(view, elapsed, ids);
        let blocked = plan.blocked.into_iter().map(|(volume, reason)| (Some(volume), reason));
        let mut failures: BTreeMap<_, _> = blocked.collect();
        if let Some(error) = error {
            failures.insert(None, error.clone());
        }
        let reports = self.plan_reports(state, &failures, elapsed);
        let is_idle =
            !plan.is_waiting && plan.commands.is_empty() && failures.is_empty() && reports.is_empty();
        self.outcome = if is_idle { idle } else { PassOutcome::Waiting };
        self.last_pass = elapsed;
        self.failed_passes = failed_passes;
        self.live_nodes.clone_from(live_nodes);
        let mut propose = |command| member.propose(&Entry { now_ms, request: None, command });
        for command in plan.commands {
            match propose(command) {
                Ok(ticket) => {
                    self.pending.insert(ticket);
                }
                Err(error) => self.outcome = PassOutcome::Failed(error.to_string()),
            }
        }
        // A report that is not applied is planned again in the next pass.
        for report in reports {
            drop(propose(report));
        }
    }

    /// Returns the commands that make the recorded failures match the persistent ones among `failures`.
    fn plan_reports(
        &mut self,
        state: &State,
        failures: &BTreeMap<Option<VolumeId>, String>,
        elapsed: Duration,
    ) -> Vec<Command> {
        let persistent = self.failing.update(failures.keys().copied(), elapsed, REPORT_AFTER);
        let recorded = state.failures.keys().filter(|key| key.node.is_none() && key.task == R::TASK);
        let resolved = recorded.filter(|key| !failures.contains_key(&key.volume));
        let cleared = resolved.map(|key| Command::SetFailure { key: key.clone(), message: None });
        let mut commands: Vec<_> = cleared.take(REPORTS_MAX).collect();
        for (&volume, error) in failures {
            if commands.len() >= REPORTS_MAX {
                break;
            }
            let key = R::failure_key(volume);
            if persistent.contains(&volume) && state.failures.get(&key) != Some(error) {
                let volume = volume.and_then(|id| state.volumes.get(&id)).map(|volume| &volume.name);
                tracing::warn!(task = R::TASK, volume, error, "reconciliation keeps failing");
                commands.push(Command::SetFailure { key, message: Some(error.clone()) });
            }
        }
        commands
    }

    pub(crate) fn on_completion(&mut self, ticket: Ticket, completion: &Completion) {
        if !self.pending.remove(&ticket) || self.outcome == PassOutcome::Progress {
            return;
        }
        let error = match completion {
            Completion::Applied(Ok(Outcome::Items(items))) if items.iter().all(Result::is_err) => {
                items.iter().find_map(|item| item.as_ref().err()).map(ToString::to_string)
            }
            Completion::Applied(result) => result.as_ref().err().map(ToString::to_string),
            _ => Some("proposal was not committed".to_owned()),
        };
        self.outcome = error.map_or(PassOutcome::Progress, PassOutcome::Failed);
    }
}
