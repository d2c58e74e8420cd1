//! `MemberService`: Raft messages, forwarded proposals, probes and requests for certificates from other members.

use ashlar_control::Entry;
use ashlar_control::raft::Envelope;
use ashlar_control_server::leader::raft_error_status;
use ashlar_control_server::pki::{Peer, PeerError};
use ashlar_control_server::wire;
use ashlar_proto::control::v1::member_service_server::MemberService;
use ashlar_proto::control::v1::{
    CheckLeaderRequest, CheckLeaderResponse, DeliverRequest, DeliverResponse, ExchangeAddressesRequest,
    ExchangeAddressesResponse, FetchCaKeysRequest, FetchCaKeysResponse, FetchStateRequest,
    FetchStateResponse, IssueCertificateRequest, IssueCertificateResponse, ProbeRequest, ProbeResponse,
    ProposeRequest, ProposeResponse,
};
use ashlar_proto::reason::Reason;
use ashlar_proto::rpc::{ResponseStream, Streaming};
use tonic::{Request, Response, Status};

use crate::context::Api;

/// The error returned to members of another incarnation. It does not stop them, or a mistaken recovery would shut down
/// a healthy control plane.
const OLD_INCARNATION_MESSAGE: &str = "the control plane was recovered without this node; rejoin with \
    `ashlar cluster join TOKEN --leave-current`";

#[tonic::async_trait]
impl MemberService for Api {
    async fn deliver(
        &self,
        request: Request<Streaming<DeliverRequest>>,
    ) -> Result<Response<DeliverResponse>, Status> {
        let (metadata, extensions, mut messages) = request.into_parts();
        let peer = extensions.get::<Peer>().ok_or(PeerError::Untrusted)?;
        let mut is_checked = false;
        while let Some(message) = messages.message().await? {
            let bytes = prost::Message::encoded_len(&message);
            let Some(envelope) = wire::decode(message) else {
                return Err(Reason::InvalidField.status("Raft message has a missing or malformed field"));
            };
            let raft = self.plane.member()?;
            self.plane.check_raft_sender(peer, envelope.disk).await?;
            if !is_checked {
                let Envelope { cluster, incarnation, from, .. } = envelope;
                let checked = raft.read_local(move |member| {
                    let state = member.state();
                    let local = member.identity();
                    // Member IDs from another cluster or incarnation are not comparable.
                    if cluster != local.cluster || incarnation != local.incarnation {
                        return Err(Reason::OtherCluster.status(OLD_INCARNATION_MESSAGE));
                    }
                    if from <= state.last_member && !state.members.contains_key(&from) {
                        return Err(Reason::MemberRemoved.status(format!("node number {from} was removed")));
                    }
                    Ok(())
                });
                checked.await.map_err(raft_error_status)??;
                self.plane.accept_stream(&metadata, &envelope)?;
                is_checked = true;
            }
            raft.receive(envelope, bytes).await;
        }
        Ok(Response::new(DeliverResponse {}))
    }

    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        Ok(Response::new(self.plane.probe_response(request.get_ref())))
    }

    async fn exchange_addresses(
        &self,
        request: Request<ExchangeAddressesRequest>,
    ) -> Result<Response<ExchangeAddressesResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        self.plane.exchange_addresses(request.into_inner()).await.map(Response::new)
    }

    async fn fetch_state(
        &self,
        request: Request<FetchStateRequest>,
    ) -> Result<Response<ResponseStream<FetchStateResponse>>, Status> {
        self.check_caller(request.metadata()).await?;
        let chunks = self.plane.copy_state().await?;
        Ok(Response::new(Box::pin(tokio_stream::iter(chunks.into_iter().map(Ok)))))
    }

    async fn issue_certificate(
        &self,
        request: Request<IssueCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let certificate_chain = self.plane.issue_certificate(request.into_inner()).await?;
        Ok(Response::new(IssueCertificateResponse { certificate_chain }))
    }

    async fn fetch_ca_keys(
        &self,
        request: Request<FetchCaKeysRequest>,
    ) -> Result<Response<FetchCaKeysResponse>, Status> {
        let peer = request.extensions().get::<Peer>().ok_or(PeerError::Untrusted)?;
        Ok(Response::new(FetchCaKeysResponse { keys: self.plane.release_ca_keys(peer).await? }))
    }

    async fn check_leader(
        &self,
        _: Request<CheckLeaderRequest>,
    ) -> Result<Response<CheckLeaderResponse>, Status> {
        let leader =
            self.plane.member()?.leader(tokio::time::Instant::now()).await.map_err(raft_error_status)?;
        Ok(Response::new(CheckLeaderResponse { has_leader: leader.is_some() }))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let entry = Entry::decode(&request.get_ref().entry).map_err(|error| {
            Reason::InvalidField.status(format!("{error}; the nodes run different versions"))
        })?;
        let result = self.plane.propose_for_peer(request.metadata(), entry).await?;
        let result = serde_json::to_vec(&result).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ProposeResponse { result }))
    }
}
