//! Reconciliations that keep failing, as shown in the status of volumes and nodes.

use serde::{Deserialize, Serialize};

use super::State;
use crate::ids::{NodeId, VolumeId};

/// The name of the task in which a node opens and maintains a volume.
pub const VOLUME_TASK: &str = "reconcile volume";

/// Identifies a failing reconciliation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailureKey {
    /// The affected volume, if the task concerns only one.
    pub volume: Option<VolumeId>,
    /// The node whose agent runs the task, or `None` for the leader's reconcilers.
    pub node: Option<NodeId>,
    /// A short name for the task, such as `rebuild`.
    pub task: String,
}

impl State {
    /// Describes the failing reconciliations of a volume.
    pub fn volume_failures(
        &self,
        volume: VolumeId,
        is_relevant: impl Fn(&FailureKey) -> bool,
    ) -> Vec<String> {
        let describe = |(key, message): (&FailureKey, &String)| match key.node {
            Some(node) => format!("{} on node {}: {message}", key.task, self.node_name(node)),
            None => format!("{}: {message}", key.task),
        };
        self.failures_of(Some(volume)).filter(|(key, _)| is_relevant(key)).map(describe).collect()
    }

    /// Describes the failing reconciliations of a node that concern no particular volume.
    pub fn node_failures(&self, node: NodeId) -> Vec<String> {
        let failures = self.failures_of(None).filter(|(key, _)| key.node == Some(node));
        failures.map(|(key, message)| format!("{}: {message}", key.task)).collect()
    }

    /// Returns whether nodes keep failing to open a volume. Meaningful only while the volume is not open.
    pub(crate) fn is_takeover_failing(&self, volume: VolumeId) -> bool {
        self.failures_of(Some(volume)).any(|(key, _)| key.task == VOLUME_TASK)
    }

    pub(crate) fn failures_of(
        &self,
        volume: Option<VolumeId>,
    ) -> impl Iterator<Item = (&FailureKey, &String)> {
        let first = FailureKey { volume, node: None, task: String::new() };
        self.failures.range(first..).take_while(move |(key, _)| key.volume == volume)
    }
}
