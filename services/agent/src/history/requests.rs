//! Calls between the agents of a cluster.

use std::time::Duration;

use ashlar_control::ids::{NodeId, SnapshotId, VolumeId};
use ashlar_control::state::State;
use serde::{Deserialize, Serialize};

use super::Session;
use super::cut::{CutStep, PREPARE_TIMEOUT};
use crate::agent::Agent;
use crate::environment::Environment;
use crate::error::AgentError;

/// Timeout of the operations that wait for at most a few device writes.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for verifying an extent, which is throttled and reads every delta.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);

/// A request from one agent to another. The [`Environment`] transports it without interpreting it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentRequest {
    /// The recipient. Another node may have taken over its address (CONTROL C7).
    node: NodeId,
    operation: Operation,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Operation {
    /// Allow layers, and persist a record with at least this revision of the history.
    PersistHistory { volume: VolumeId, incarnation: u64, revision: u64 },
    /// Perform a step of the cut on these volumes, whose primary the recipient is.
    Cut { snapshot: SnapshotId, volumes: Vec<VolumeId>, step: CutStep },
    /// Verify and repair an extent of a volume whose primary the recipient is.
    Verify { volume: VolumeId, segment: u32, extent: u32 },
}

impl Operation {
    fn timeout(&self) -> Duration {
        match self {
            Self::Cut { step: CutStep::Prepare, .. } => PREPARE_TIMEOUT,
            Self::PersistHistory { .. } | Self::Cut { .. } => SHORT_TIMEOUT,
            Self::Verify { .. } => VERIFY_TIMEOUT,
        }
    }
}

impl<E: Environment> Agent<E> {
    /// Executes a request that another agent has passed to [`Environment::call_agent`].
    ///
    /// # Errors
    /// Fails if the request is for another node, or if the operation fails or times out.
    pub async fn serve_agent(
        &self,
        AgentRequest { node, operation }: AgentRequest,
    ) -> Result<(), AgentError> {
        if node != self.local.node {
            return Err(AgentError::WrongRecipient(node));
        }
        let limit = operation.timeout();
        match operation {
            Operation::PersistHistory { volume, incarnation, revision } => {
                let current = self.timeout(limit, self.wait_for_history(volume, incarnation, revision)).await;
                self.persist_history(&current.ok_or(AgentError::TimedOut(limit))??, volume).await
            }
            Operation::Cut { snapshot, volumes, step } => {
                let done = self.timeout(limit, self.perform_cut_step(snapshot, &volumes, step)).await;
                done.ok_or(AgentError::TimedOut(limit))?
            }
            Operation::Verify { volume, segment, extent } => {
                Session::find(self, volume)?.verify(segment, extent).await
            }
        }
    }

    /// Performs an operation on any node, including this one.
    pub(super) async fn call(
        &self,
        state: &State,
        node: NodeId,
        operation: Operation,
    ) -> Result<(), AgentError> {
        let (limit, request) = (operation.timeout(), AgentRequest { node, operation });
        if node == self.local.node {
            return self.serve_agent(request).await;
        }
        let failed = |cause| AgentError::Remote { node: state.node_name(node), cause };
        let address = state.address(node).ok_or_else(|| failed("it has no address".to_owned()))?;
        let response = self.timeout(limit, self.env.call_agent(&address, request)).await;
        response.unwrap_or_else(|| Err(AgentError::TimedOut(limit).to_string())).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        let id = "\"00000000-0000-0000-0000-000000000001\"";
        for operation in [
            r#"{"persist_history":{"volume":ID,"incarnation":2,"revision":3}}"#,
            r#"{"cut":{"snapshot":ID,"volumes":[ID],"step":"hold"}}"#,
            r#"{"verify":{"volume":ID,"segment":2,"extent":3}}"#,
        ] {
            let text = format!(r#"{{"node":ID,"operation":{operation}}}"#).replace("ID", id);
            let request: AgentRequest = serde_json::from_str(&text).expect("decode request");
            assert_eq!(serde_json::to_string(&request).expect("encode request"), text);
        }
    }
}
