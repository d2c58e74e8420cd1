//! `ReplicaService`: requests from other nodes to open replicas, report status and paths, and confirm revocations.

use ashlar_agent::{AgentRequest, OpenScope, ReplicaId};
use ashlar_control::ids::VolumeId;
use ashlar_control::volumes::subsystem;
use ashlar_io::{PrimaryEpoch, SegmentIndex};
use ashlar_nvme::ids::Nqn;
use ashlar_proto::control::v1::replica_service_server::ReplicaService;
use ashlar_proto::control::v1::{
    CallAgentRequest, CallAgentResponse, ConfirmRevokedRequest, ConfirmRevokedResponse,
    DescribeConnectionsRequest, DescribeConnectionsResponse, DescribeLoadRequest, DescribeLoadResponse,
    DescribeRequest, DescribeResponse, MeasureReplicasRequest, MeasureReplicasResponse, OpenReplicasRequest,
    OpenReplicasResponse, ReplicaShards, ReportHostPathsRequest, ReportHostPathsResponse,
};
use ashlar_proto::reason::Reason;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use crate::context::Api;
use crate::convert::{call_status, to_status, volume_id};
use crate::features::hosts::connections::local_connections;
use crate::features::volumes::status::report_volumes;

/// Returns why a revoked host might still write to the volume, or `None` if it cannot.
async fn revocation_pending_reason(
    api: &Api,
    volume: VolumeId,
    epoch: PrimaryEpoch,
    host: &Nqn,
) -> Option<&'static str> {
    if api.agent.open_epoch(volume).await != Some(epoch) {
        return Some("the primary has not opened the volume yet");
    }
    let target = &api.target;
    let Ok(exported) = Nqn::parse(&subsystem(volume)) else {
        return Some("the volume has an invalid NQN");
    };
    let inventory = target.inventory();
    if inventory.subsystems.get(&exported).is_none_or(|exported| exported.hosts.allows(host)) {
        return Some("the primary has not applied the revocation yet");
    }
    let has_host = target.has_host(&exported, host).await.unwrap_or(true);
    has_host.then_some("the primary is still draining the host's commands")
}

#[tonic::async_trait]
impl ReplicaService for Api {
    async fn open_replicas(
        &self,
        request: Request<OpenReplicasRequest>,
    ) -> Result<Response<OpenReplicasResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let volume = volume_id(&request.get_ref().volume)?;
        let listed = &request.get_ref().replicas;
        let replicas = listed
            .iter()
            .map(|(id, segment)| Uuid::parse_str(id).map(|id| (ReplicaId(id), SegmentIndex(*segment))));
        let replicas = replicas.collect::<Result<_, _>>();
        let replicas =
            replicas.map_err(|_| Reason::InvalidField.status("invalid replicas: expected UUIDs"))?;
        let segments = &request.get_ref().segments;
        let scope = if !listed.is_empty() {
            OpenScope::Listed(replicas)
        } else if segments.is_empty() {
            OpenScope::Assigned
        } else {
            OpenScope::Segments(segments.iter().copied().map(SegmentIndex).collect())
        };
        let opened = self.agent.open_replicas(volume, scope).await;
        let opened = opened.map_err(|error| Reason::NotReady.status(error.to_string()))?;
        let replicas = opened.shards.into_iter().map(|((segment, replica), cores)| ReplicaShards {
            segment: segment.0,
            replica: replica.to_string(),
            cores: cores.into_iter().map(|core| core.map_or(-1, |core| core.0.into())).collect(),
        });
        Ok(Response::new(OpenReplicasResponse {
            replicas: replicas.collect(),
            unwritten_replicas: opened.unwritten.iter().map(ToString::to_string).collect(),
            instance: self.agent.local().instance.0.to_string(),
            node: self.agent.local().node.0.to_string(),
        }))
    }

    async fn call_agent(
        &self,
        request: Request<CallAgentRequest>,
    ) -> Result<Response<CallAgentResponse>, Status> {
        let call: AgentRequest = serde_json::from_slice(&request.get_ref().request)
            .map_err(|error| Reason::InvalidField.status(format!("invalid request: {error}")))?;
        // An image of a cluster of one node knows none of those that could reveal it, so their certificate suffices.
        if !(call.is_about_marks() && self.plane.is_only_member().await) {
            self.check_caller(request.metadata()).await?;
        }
        let result = self.agent.serve_agent(call).await.map_err(|error| call_status(&error))?;
        let result = result.as_ref().map(serde_json::to_vec).transpose();
        let result = result.map_err(|error| Status::internal(error.to_string()))?.unwrap_or_default();
        Ok(Response::new(CallAgentResponse { result }))
    }

    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<DescribeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        Ok(Response::new(DescribeResponse {
            volumes: report_volumes(self, request.into_inner().volumes).await?,
        }))
    }

    async fn measure_replicas(
        &self,
        request: Request<MeasureReplicasRequest>,
    ) -> Result<Response<MeasureReplicasResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let volumes: Result<Vec<_>, Status> =
            request.get_ref().volumes.iter().map(|id| volume_id(id)).collect();
        let bytes = self.agent.replica_usage(volumes?).await;
        let bytes = bytes.map_err(|error| to_status(&error))?.into_iter();
        let allocated_bytes = bytes.map(|(replica, bytes)| (replica.to_string(), bytes)).collect();
        Ok(Response::new(MeasureReplicasResponse { allocated_bytes }))
    }

    async fn describe_load(
        &self,
        request: Request<DescribeLoadRequest>,
    ) -> Result<Response<DescribeLoadResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let period = request.into_inner().period;
        let period = period.ok_or_else(|| Reason::InvalidField.status("period is required"))?;
        Ok(Response::new(self.sampler.describe(period).await?))
    }

    async fn describe_connections(
        &self,
        request: Request<DescribeConnectionsRequest>,
    ) -> Result<Response<DescribeConnectionsResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        Ok(Response::new(DescribeConnectionsResponse { connections: local_connections(self).await? }))
    }

    async fn confirm_revoked(
        &self,
        request: Request<ConfirmRevokedRequest>,
    ) -> Result<Response<ConfirmRevokedResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let ConfirmRevokedRequest { volume, primary_epoch, host_nqn } = request.get_ref();
        let volume = volume_id(volume)?;
        let host = Nqn::parse(host_nqn).map_err(|_| Reason::InvalidField.status("invalid host_nqn"))?;
        if let Some(reason) =
            revocation_pending_reason(self, volume, PrimaryEpoch(*primary_epoch), &host).await
        {
            return Err(Reason::HostRemains.status(reason));
        }
        // Otherwise a recovery from the devices could admit the host again (CONTROL C13).
        self.agent.back_up_record(volume).await.map_err(|error| to_status(&error))?;
        Ok(Response::new(ConfirmRevokedResponse {}))
    }

    async fn report_host_paths(
        &self,
        request: Request<ReportHostPathsRequest>,
    ) -> Result<Response<ReportHostPathsResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        self.agent.report_host_paths().await.map_err(|error| to_status(&error))?;
        Ok(Response::new(ReportHostPathsResponse {}))
    }
}
