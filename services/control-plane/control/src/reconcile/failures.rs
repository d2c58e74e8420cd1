//! The failing reconciliations of a volume or a node.

use super::{FailureKey, VOLUME_TASK};
use crate::ids::{NodeId, VolumeId};
use crate::state::State;

impl State {
    /// Describes the failing reconciliations of a volume.
    pub fn volume_failures(
        &self,
        volume: VolumeId,
        is_relevant: impl Fn(&FailureKey) -> bool,
    ) -> Vec<String> {
        self.failures_of(Some(volume))
            .filter(|(key, _)| is_relevant(key))
            .map(|(key, message)| self.describe_failure(key, message))
            .collect()
    }

    fn describe_failure(&self, key: &FailureKey, message: &str) -> String {
        match key.node {
            Some(node) => format!("{} on node {}: {message}", key.task, self.node_name(node)),
            None => format!("{}: {message}", key.task),
        }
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
