//! Gives the workflows access to the control plane, the primaries and the clock.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_agent::{ChangeQuery, ChangedRanges};
use ashlar_cipher::{Entropy, Keyring, SystemEntropy};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::report::Reports;
use ashlar_control::revision::StateRevision;
use ashlar_control::state::State;
use ashlar_control::{Command, Outcome, Rejection};
use ashlar_io::Instant;
use ashlar_proto::control::v1::{ListLayerChangesRequest, ListLayerChangesResponse};
use ashlar_proto::reason::Reason;
use ashlar_workflows::Client;
use ashlar_workflows::confirmation::review;
use ashlar_workflows::scope::Scope;
use tonic::Status;
use uuid::Uuid;

use super::Api;
use crate::features::snapshots::layers::primary_client;

impl Api {
    /// Returns the context for a request that has a `confirmation` field.
    pub(crate) fn with_confirmation(&self, confirmation: String) -> Self {
        Self { confirmation: Some(confirmation), ..self.clone() }
    }
}

impl Client for Api {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    async fn read(&self) -> Result<State, Status> {
        self.plane.read(State::clone).await
    }

    async fn wait_for_change(&self, revision: StateRevision) {
        if let Ok(mut revisions) = self.plane.revisions() {
            drop(revisions.wait_for(|current| *current > revision).await);
        }
    }

    async fn propose(&self, command: Command) -> Result<Result<Outcome, Rejection>, Status> {
        if let Some(confirmation) = &self.confirmation
            && let Err(rejection) = review(self, &command, confirmation).await?
        {
            return Ok(Err(rejection));
        }
        self.plane.propose_for_project(self.scope.limit(), command).await
    }

    async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, Status> {
        self.plane.live_nodes().await
    }

    async fn reports(&self) -> Reports {
        self.plane.reports().await
    }

    async fn layer_changes(
        &self,
        state: &State,
        volume: VolumeId,
        query: ChangeQuery,
    ) -> Result<ChangedRanges, Status> {
        let failed = |cause: &str| {
            let name = state.volume_name(volume);
            Reason::NotReady
                .status(format!("failed to list the changes of volume {name}: {cause}; try again"))
        };
        let mut client =
            primary_client(self, state, volume).ok_or_else(|| failed("it has no reachable primary"))?;
        let request = self.plane.peer_request(ListLayerChangesRequest {
            volume: volume.to_string(),
            after_layer: query.from.map(|layer| layer.0),
            last_layer: query.to.0,
            start_offset: query.window.start,
            end_offset: query.window.end,
        });
        let response = client.list_layer_changes(request).await.map_err(|status| failed(status.message()))?;
        let ListLayerChangesResponse { ranges, end_offset: end } = response.into_inner();
        let ranges = ranges.iter().map(|range| range.offset..range.offset.saturating_add(range.length));
        Ok(ChangedRanges { ranges: ranges.collect(), end })
    }

    fn now_ms(&self) -> u64 {
        ashlar_control_server::clock::now_ms()
    }

    fn now(&self) -> Instant {
        ashlar_reactor::clock::read()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn new_id(&self) -> Uuid {
        Uuid::new_v4()
    }

    fn entropy(&self) -> &dyn Entropy {
        &SystemEntropy
    }

    fn keyring(&self) -> Keyring {
        self.agent.keyring()
    }
}
