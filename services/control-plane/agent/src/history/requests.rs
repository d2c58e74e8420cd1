//! Calls between the agents of a cluster.

use ashlar_control::ids::NodeId;
use ashlar_control::state::State;

use super::Session;
use crate::agent::Agent;
use crate::agent_request::{AgentRequest, CallError, Operation};
use crate::environment::Environment;
use crate::error::AgentError;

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
        let history = async |volume, incarnation, revision| {
            let current = self.timeout(limit, self.wait_for_history(volume, incarnation, revision)).await;
            current.ok_or(AgentError::TimedOut(limit))?
        };
        match operation {
            Operation::PersistHistory { volume, incarnation, revision } => {
                self.persist_history(&history(volume, incarnation, revision).await?, volume).await
            }
            Operation::StoreKey { volume, incarnation } => {
                self.store_key(&history(volume, incarnation, 0).await?, volume).await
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
    pub(crate) async fn call(
        &self,
        state: &State,
        node: NodeId,
        operation: Operation,
    ) -> Result<(), AgentError> {
        let limit = operation.timeout();
        let request = AgentRequest { node, operation };
        if node == self.local.node {
            return self.serve_agent(request).await;
        }
        let failed = |cause| AgentError::Remote { node: state.node_name(node), cause };
        let address =
            state.address(node).ok_or_else(|| failed(CallError::unreachable("it has no address")))?;
        let response = self.timeout(limit, self.env.call_agent(&address, request)).await;
        response.unwrap_or_else(|| Err(CallError::unreachable(AgentError::TimedOut(limit)))).map_err(failed)
    }
}
