//! Cluster API handlers: status, membership, backup and restore.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::cluster::{
    self, ClusterCommand, ControlMember, JoinRequest, MembershipError, RemovalStep, voter_limit,
};
use ashlar_control::health::Condition;
use ashlar_control::ids::{DiskId, MemberId, NodeId, VolumeId};
use ashlar_control::nodes::NodeCommand;
use ashlar_control::raft::{MemberChange, MemberChangeError, RaftStatus};
use ashlar_control::recovery::{self, Backup};
use ashlar_control::volumes::adoption_condition;
use ashlar_control::{ClusterView, Command, Entry, FeatureLevel, pki};
use ashlar_control_server::clock::now_ms;
use ashlar_control_server::dialer::endpoint;
use ashlar_control_server::leader::{Delivery, LEADER_WAIT_MAX, Leader, no_leader, raft_error_status};
use ashlar_control_server::metrics::tolerated_failures;
use ashlar_control_server::pki::{PublicKey, fingerprint};
use ashlar_control_server::raft_driver::{LocalMember, RaftError, RaftHandle};
use ashlar_control_server::{ControlPlaneError, JoinOptions};
use ashlar_proto::BACKUP_BYTES_MAX;
use ashlar_proto::CLUSTER_ADDRESSES_MAX;
use ashlar_proto::reason::Reason;
use ashlar_proto::rpc::{ResponseStream, Streaming};
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::cluster_service_server::ClusterService;
use ashlar_proto::v1::local_cluster_service_server::LocalClusterService;
use ashlar_proto::v1::{
    AddMemberRequest, AddMemberResponse, BackupClusterRequest, BackupClusterResponse, CheckJoinRequest,
    CheckJoinResponse, CheckMembersRequest, CheckMembersResponse, Cluster, CreateClusterRequest,
    CreateClusterResponse, CreateJoinTokenRequest, CreateJoinTokenResponse, FinalizeUpgradeRequest,
    FinalizeUpgradeResponse, GetClusterRequest, GetClusterResponse, GetHealthRequest, GetHealthResponse,
    JoinClusterRequest, JoinClusterResponse, Member, MemberRole, RecoverClusterRequest,
    RecoverClusterResponse, RemoveMemberRequest, RemoveMemberResponse, RestoreClusterRequest,
    RestoreClusterResponse, RotateCaRequest, RotateCaResponse, SetAddressesRequest, SetAddressesResponse,
};
use ashlar_telemetry::grpc::run_to_completion;
use ashlar_workflows::scope::Scope;
use prost_types::Timestamp;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::stored_clusters::{check_no_stored_replicas, load_roster};
use crate::authorization::issuer;
use crate::context::Api;
use crate::features::health::evaluate_health;
use crate::features::nodes::addresses::{
    AddressSource, NodeAddresses, open_portals, replace_addresses, with_addresses,
};

/// Timeout for fetching the status from the leader before falling back to the local view.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Default lifetime of a join token.
const TOKEN_TTL_S: i64 = 3600;

/// Chunk size for streaming a backup.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum lifetime of a join token: one week.
const TOKEN_TTL_S_MAX: i64 = 7 * 24 * 3600;

/// Removes what concerns the volumes of other projects. A limited caller needs the rest to refresh its credential file.
fn visible_part(scope: &Scope, mut cluster: Cluster) -> Cluster {
    if scope.limit().is_some() {
        cluster.pending_volumes = 0;
        cluster.pending_volume_problems.clear();
    }
    cluster
}

#[tonic::async_trait]
impl ClusterService for Api {
    async fn check_members(
        &self,
        request: Request<CheckMembersRequest>,
    ) -> Result<Response<CheckMembersResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let members = self.plane.probe_members().await?;
        Ok(Response::new(CheckMembersResponse { members }))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let level = self.plane.finalize_upgrade().await?;
        Ok(Response::new(FinalizeUpgradeResponse { feature_level: level.0 }))
    }

    async fn rotate_ca(
        &self,
        request: Request<RotateCaRequest>,
    ) -> Result<Response<RotateCaResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let previous = self.plane.request_ca_rotation().await?;
        Ok(Response::new(RotateCaResponse { previous_generation: previous.0 }))
    }

    async fn backup_cluster(
        &self,
        request: Request<BackupClusterRequest>,
    ) -> Result<Response<ResponseStream<BackupClusterResponse>>, Status> {
        self.check_caller(request.metadata()).await?;
        let backup = self.plane.back_up().await?;
        let chunks: Vec<_> = backup.chunks(CHUNK_BYTES).map(<[u8]>::to_vec).collect();
        let chunks = chunks.into_iter().map(|data| Ok(BackupClusterResponse { data }));
        Ok(Response::new(Box::pin(tokio_stream::iter(chunks))))
    }

    async fn get_cluster(
        &self,
        request: Request<GetClusterRequest>,
    ) -> Result<Response<GetClusterResponse>, Status> {
        let delivery = self.check_caller(request.metadata()).await?;
        let raft = self.plane.member()?;
        let contacted_id =
            raft.read_local(|member| member.identity().id.0).await.map_err(raft_error_status)?;
        // Only the leader knows each member's lag and reachability.
        if delivery == Delivery::Direct
            && let Ok(Leader::Remote(_, channel)) = self.plane.leader(Instant::now(), Delivery::Direct).await
        {
            let mut leader = ClusterServiceClient::new(channel);
            let response = leader.get_cluster(self.plane.peer_request(GetClusterRequest {}));
            if let Ok(Ok(response)) = tokio::time::timeout(STATUS_TIMEOUT, response).await {
                let cluster =
                    response.into_inner().cluster.map(|cluster| Cluster { contacted_id, ..cluster });
                let cluster = cluster.map(|cluster| visible_part(&self.scope, cluster));
                return Ok(Response::new(GetClusterResponse { cluster }));
            }
        }
        let mut cluster =
            Cluster { contacted_id, ..raft.read_local(cluster_status).await.map_err(raft_error_status)? };
        if cluster.leader_id == 0 {
            probe_reachability(self, &mut cluster).await?;
        }
        // A new member has no state until the leader reaches it, which a firewall may prevent.
        if cluster.members.is_empty() {
            cluster.members.push(Member {
                id: contacted_id,
                address: self.plane.address(),
                role: MemberRole::Learner.into(),
                ..Member::default()
            });
        }
        Ok(Response::new(GetClusterResponse { cluster: Some(visible_part(&self.scope, cluster)) }))
    }

    async fn get_health(
        &self,
        request: Request<GetHealthRequest>,
    ) -> Result<Response<GetHealthResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        match self.plane.member() {
            Err(status) if self.plane.is_unjoined() => Err(status),
            _ => Ok(Response::new(GetHealthResponse { health: Some(evaluate_health(self).await) })),
        }
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let seconds = request.get_ref().ttl.map_or(TOKEN_TTL_S, |ttl| ttl.seconds);
        if !(1..=TOKEN_TTL_S_MAX).contains(&seconds) {
            let text = format!("ttl: must be between 1 and {TOKEN_TTL_S_MAX} s, got {seconds} s");
            return Err(Reason::InvalidField.status(text));
        }
        let secret = self.plane.generate_join_secret().await?;
        let wanted_ms = now_ms().saturating_add(seconds.unsigned_abs() * 1000);
        // A token gives full access, so it must end with the access of its creator.
        let creator = issuer(&request);
        let expires_at_ms = wanted_ms.min(creator.as_ref().map_or(u64::MAX, |creator| creator.expires_at_ms));
        let is_upgraded = self.plane.read(|state| state.feature_level >= FeatureLevel::V0_7).await?;
        self.commit(Command::Cluster(ClusterCommand::AddToken {
            hash: fingerprint(secret.as_bytes()),
            expires_at_ms,
            creator: if is_upgraded { creator.map(|creator| creator.name) } else { None },
        }))
        .await?;
        Ok(Response::new(CreateJoinTokenResponse {
            token: format!("{}/{secret}", self.plane.addresses().join(",")),
            expire_time: Some(Timestamp {
                seconds: i64::try_from(expires_at_ms / 1000).unwrap_or(i64::MAX),
                nanos: 0,
            }),
        }))
    }

    async fn check_join(
        &self,
        request: Request<CheckJoinRequest>,
    ) -> Result<Response<CheckJoinResponse>, Status> {
        let CheckJoinRequest { member, portals, list_peers } = request.into_inner();
        let member = member.unwrap_or_default();
        check_addresses(&member)?;
        // This authorizes the caller, before it can have this node connect anywhere.
        plan_join(self, &member).await?;
        self.plane.check_path_to(&member, &portals).await?;
        let peers = if list_peers { self.plane.reachable_peers().await? } else { Vec::new() };
        let portals = open_portals(self).iter().map(SocketAddr::to_string).collect();
        let feature_level = self.plane.read_local(|state| state.feature_level.0).await?;
        Ok(Response::new(CheckJoinResponse { portals, peers, feature_level }))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<AddMemberResponse>, Status> {
        // The caller is authorized by its join secret, unless a member forwarded the request.
        let delivery = if self.plane.is_from_member(request.metadata()).await {
            Delivery::Forwarded
        } else {
            Delivery::Direct
        };
        let request = request.into_inner();
        let disk = parse_disk(&request)?;
        check_addresses(&request)?;
        let key = PublicKey::parse(&request.public_key);
        if delivery == Delivery::Direct {
            self.commit(plan_join(self, &request).await?).await?;
        }
        let response = self.plane.call_leader(delivery, |leader| {
            let member = ControlMember {
                disk,
                address: request.address.clone(),
                fallback_addresses: request.fallback_addresses.clone(),
            };
            let request = self.plane.peer_request(request.clone());
            Box::pin(async move {
                match leader {
                    Leader::Local(raft) => add_learner(&raft, member).await,
                    Leader::Remote(_, channel) => {
                        Ok(ClusterServiceClient::new(channel).add_member(request).await?.into_inner())
                    }
                }
            })
        });
        let mut response = response.await?;
        if delivery == Delivery::Direct {
            self.plane.enroll(disk, &request.address, key.as_ref(), &mut response).await?;
        }
        Ok(Response::new(response))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let delivery = self.check_caller(request.metadata()).await?;
        let id = MemberId(request.get_ref().member_id);
        let raft = self.plane.member()?;
        let node = raft.read_local(move |member| member.state().node_of_member(id).map(|(node, _)| node));
        let node = node.await.map_err(raft_error_status)?;
        if delivery == Delivery::Direct
            && let Some(node) = node
        {
            let live_nodes = self.plane.live_nodes().await?;
            let reports = self.plane.reports().await;
            let checked = self.plane.read(move |state| {
                let view =
                    ClusterView { state, live_nodes: &live_nodes, reports: &reports, now_ms: now_ms() };
                cluster::check_removal(view, node)
            });
            checked.await?.map_err(membership_status)?;
        }
        let response = self.plane.call_leader(delivery, |leader| {
            let request = self.plane.peer_request(RemoveMemberRequest { member_id: id.0 });
            Box::pin(async move {
                match leader {
                    Leader::Local(raft) => remove(&raft, id).await.map(|()| RemoveMemberResponse {}),
                    Leader::Remote(_, channel) => {
                        Ok(ClusterServiceClient::new(channel).remove_member(request).await?.into_inner())
                    }
                }
            })
        });
        Ok(Response::new(response.await?))
    }
}

/// Checks a node's request to join, and returns the command that redeems its token.
async fn plan_join(api: &Api, request: &AddMemberRequest) -> Result<Command, Status> {
    let disk = parse_disk(request)?;
    let join = JoinRequest {
        token_hash: fingerprint(request.secret.as_bytes()),
        disk,
        node: Uuid::parse_str(&request.node_uid).ok().map(NodeId),
        name: request.node_name.clone(),
        address: request.address.clone(),
    };
    let key = PublicKey::parse(&request.public_key).as_ref().map(PublicKey::fingerprint).unwrap_or_default();
    let planned = api.plane.read(move |state| {
        let command = cluster::plan_join(state, join, now_ms())?;
        cluster::check_join_key(state, disk, &key).map(|()| command)
    });
    let command = planned.await?.map_err(membership_status)?;
    api.plane.check_joining_node(request.feature_level).await?;
    Ok(command)
}

/// Probes each member directly. Without a leader there are no heartbeats, and operators need accurate reachability
/// to decide on recovery.
async fn probe_reachability(api: &Api, cluster: &mut Cluster) -> Result<(), Status> {
    let responders = api.plane.probe_members().await?;
    for member in &mut cluster.members {
        member.unreachable = !responders.iter().any(|item| item.id == member.id);
    }
    Ok(())
}

/// Waits until this node leads its new cluster and returns the cluster status.
async fn wait_for_new_cluster(api: &Api) -> Result<Cluster, Status> {
    let raft = api.plane.member()?;
    // A sole member elects itself within two seconds.
    raft.leader(Instant::now() + LEADER_WAIT_MAX).await.map_err(raft_error_status)?;
    api.plane.wait_for_certificate().await?;
    raft.read_local(cluster_status).await.map_err(raft_error_status)
}

async fn add_learner(raft: &RaftHandle, member: ControlMember) -> Result<AddMemberResponse, Status> {
    let id = match raft.change(MemberChange::Add(vec![member])).await {
        Ok(new) => new.first().copied(),
        // This is a retry after a lost response.
        Err(RaftError::MemberChange(MemberChangeError::AlreadyExists(id))) => Some(id),
        Err(error) => return Err(raft_error_status(error)),
    };
    let id = id.ok_or_else(|| Status::internal("no ID was assigned to the new member"))?;
    let response = raft.read_local(move |member| {
        let Cluster { uid, incarnation, members, .. } = cluster_status(member);
        AddMemberResponse { cluster: uid, incarnation, member_id: id.0, members, ..Default::default() }
    });
    response.await.map_err(raft_error_status)
}

fn parse_disk(request: &AddMemberRequest) -> Result<DiskId, Status> {
    Uuid::parse_str(&request.disk).map(DiskId).map_err(|_| Reason::InvalidField.status("disk: invalid UUID"))
}

fn check_addresses(request: &AddMemberRequest) -> Result<(), Status> {
    if request.fallback_addresses.len() >= CLUSTER_ADDRESSES_MAX {
        let text = format!("fallback_addresses: a node has at most {CLUSTER_ADDRESSES_MAX} addresses in all");
        return Err(Reason::InvalidField.status(text));
    }
    for address in std::iter::once(&request.address).chain(&request.fallback_addresses) {
        if endpoint(address).is_err() || !address.contains(':') {
            return Err(Reason::InvalidField.status(format!("address: {address:?} is not HOST:PORT")));
        }
    }
    Ok(())
}

fn membership_status(error: MembershipError) -> Status {
    let reason = match error {
        MembershipError::InvalidToken => Reason::BadToken,
        MembershipError::Removed => Reason::MemberRemoved,
        MembershipError::NameTaken { .. } | MembershipError::Duplicate { .. } => Reason::NameTaken,
        MembershipError::HoldsReplicas { .. } | MembershipError::ServesVolume { .. } => Reason::NodeInUse,
        MembershipError::LastVoter => Reason::LastMember,
        MembershipError::NotFound(_) => Reason::NoSuchResource,
    };
    reason.status(error.to_string())
}

/// Removes a member and its node. This runs on the leader, because the caller may be the removed member.
async fn remove(raft: &RaftHandle, id: MemberId) -> Result<(), Status> {
    let node = loop {
        let step = raft.read_local(move |leader| cluster::next_removal_step(leader, id)).await;
        match step.map_err(raft_error_status)?.map_err(membership_status)? {
            Some(RemovalStep::TransferLeadership(next)) => {
                raft.transfer_leadership(next);
                // The retry reaches the new leader.
                return Err(no_leader("leadership transfer in progress"));
            }
            Some(RemovalStep::RemoveMember) => match raft.change(MemberChange::Remove([id].into())).await {
                Ok(_) | Err(RaftError::MemberChange(MemberChangeError::NotFound(_))) => {}
                Err(error) => return Err(raft_error_status(error)),
            },
            Some(RemovalStep::RemoveNode(node)) => break node,
            None => return Ok(()),
        }
    };
    let entry =
        Entry { now_ms: now_ms(), request: None, command: Command::Node(NodeCommand::Remove { node }) };
    match raft.propose(entry).await {
        Ok(Ok(_)) => {}
        Ok(Err(rejection)) => {
            tracing::info!(%node, %rejection, "removed member, but failed to remove its node")
        }
        // Repeating the request completes the removal.
        Err(error) => tracing::info!(%node, %error, "removed member, but failed to remove its node"),
    }
    Ok(())
}

/// Maximum number of pending volumes that the cluster status explains. The health conditions cover all.
const PROBLEMS_MAX: usize = 10;

/// Builds the cluster status from a member's local view.
fn cluster_status(member: &LocalMember) -> Cluster {
    let identity = member.identity();
    let state = member.state();
    let voters = member.voters();
    let RaftStatus { leader, term, .. } = member.status();
    let followers = member.followers();
    let to_proto = |(id, known): (&MemberId, &ControlMember)| Member {
        id: id.0,
        address: known.address.clone(),
        fallback_addresses: known.fallback_addresses.clone(),
        role: if voters.contains(id) { MemberRole::Voter } else { MemberRole::Learner }.into(),
        lag_entries: followers.get(id).map(|follower| follower.lag_entries),
        unreachable: followers.get(id).is_some_and(|follower| !follower.is_reachable),
        diverged: followers.get(id).is_some_and(|follower| follower.diverged),
        ca_key_holder: pki::current_ca(state).is_some_and(|(_, ca)| ca.holders.contains(&known.disk)),
        node: state.node_of_member(*id).map_or_else(String::new, |(_, node)| node.name.clone()),
    };
    let describe_problem = |id: &VolumeId| {
        let Condition { cause, remedy, .. } = adoption_condition(state, *id)?;
        Some(format!("volume {}: {cause}; {remedy}", state.volume_name(*id)))
    };
    Cluster {
        uid: identity.cluster.to_string(),
        incarnation: identity.incarnation,
        leader_id: leader.map_or(0, |leader| leader.0),
        term,
        revision: state.revision.0,
        tolerated_failures: tolerated_failures(member),
        voter_limit: voter_limit(member.state(), member.identity().id, &member.voters()) as u32,
        members: state.members.iter().map(to_proto).collect(),
        responder_id: identity.id.0,
        pending_nodes: recovery::pending_nodes(state).into_iter().collect(),
        pending_volumes: state.adoptions.len() as u64,
        pending_volume_problems: state
            .adoptions
            .keys()
            .take(PROBLEMS_MAX)
            .filter_map(describe_problem)
            .collect(),
        feature_level: state.feature_level.0,
        max_feature_level: FeatureLevel::NEWEST.0,
        contacted_id: 0,
        ca_certificate: pki::ca_bundle(state),
        ca_generation: pki::current_ca(state).map_or(0, |(newest, _)| newest.0),
    }
}

#[tonic::async_trait]
impl LocalClusterService for Api {
    async fn create_cluster(
        &self,
        request: Request<CreateClusterRequest>,
    ) -> Result<Response<CreateClusterResponse>, Status> {
        let CreateClusterRequest { force, addresses } = request.into_inner();
        let is_unjoined = self.plane.is_unjoined();
        if is_unjoined && !force {
            check_no_stored_replicas(self).await?;
        }
        let api = self.clone();
        let create = async move {
            // A member's addresses must not change even briefly, since its request is going to fail.
            let source = if is_unjoined && !addresses.is_empty() {
                AddressSource::Named(&addresses)
            } else {
                AddressSource::Unchanged
            };
            let plane = Arc::clone(&api.plane);
            let bootstrap =
                |_: NodeAddresses| async move { plane.bootstrap().await.map_err(lifecycle_status) };
            with_addresses(&api, source, bootstrap).await
        };
        run_to_completion(create).await??;
        Ok(Response::new(CreateClusterResponse { cluster: Some(wait_for_new_cluster(self).await?) }))
    }

    async fn restore_cluster(
        &self,
        request: Request<Streaming<RestoreClusterRequest>>,
    ) -> Result<Response<RestoreClusterResponse>, Status> {
        let mut chunks = request.into_inner();
        let mut bytes = Vec::new();
        let mut options = RecoverClusterRequest::default();
        while let Some(RestoreClusterRequest { data, leave_current, force_new_cluster }) =
            chunks.message().await?
        {
            options.leave_current |= leave_current;
            options.force_new_cluster |= force_new_cluster;
            bytes.extend(data);
            if bytes.len() > BACKUP_BYTES_MAX {
                return Err(Reason::InvalidField.status("data: backup exceeds the maximum size"));
            }
        }
        let backup = Backup::decode(&bytes);
        let backup = backup.map_err(|error| Reason::InvalidField.status(format!("data: {error}")))?;
        Ok(Response::new(RestoreClusterResponse { cluster: Some(restore(self, backup, options).await?) }))
    }

    async fn recover_cluster(
        &self,
        request: Request<RecoverClusterRequest>,
    ) -> Result<Response<RecoverClusterResponse>, Status> {
        let backup = load_roster(self, &request.get_ref().cluster_uid).await?;
        let cluster = restore(self, backup, request.into_inner()).await?;
        Ok(Response::new(RecoverClusterResponse { cluster: Some(cluster) }))
    }

    async fn join_cluster(
        &self,
        request: Request<JoinClusterRequest>,
    ) -> Result<Response<JoinClusterResponse>, Status> {
        let JoinClusterRequest { token, leave_current, addresses, skip_portal_check } = request.into_inner();
        let api = self.clone();
        let work = async move {
            let source = if !leave_current && !api.plane.is_unjoined() {
                // The request is going to fail.
                AddressSource::Unchanged
            } else if addresses.is_empty() {
                AddressSource::RouteTo(&token)
            } else {
                AddressSource::Named(&addresses)
            };
            let join = |_: NodeAddresses| async {
                let checked_portals = if skip_portal_check { None } else { Some(open_portals(&api)) };
                let options = JoinOptions { leave_current, checked_portals };
                api.plane.join(&token, &options).await.map_err(lifecycle_status)
            };
            let joined = with_addresses(&api, source, join).await;
            joined.inspect_err(|status| tracing::warn!(error = status.message(), "failed to join cluster"))
        };
        let id = run_to_completion(work).await??;
        Ok(Response::new(JoinClusterResponse { member_id: id.0 }))
    }

    async fn set_addresses(
        &self,
        request: Request<SetAddressesRequest>,
    ) -> Result<Response<SetAddressesResponse>, Status> {
        let addresses = request.into_inner().addresses;
        let api = self.clone();
        run_to_completion(async move { replace_addresses(&api, &addresses).await }).await?.map(Response::new)
    }
}

/// Starts a new control plane from `backup`, after checking that the old one is not still running.
async fn restore(api: &Api, backup: Backup, options: RecoverClusterRequest) -> Result<Cluster, Status> {
    let plane = Arc::clone(&api.plane);
    run_to_completion(async move {
        if !options.force_new_cluster {
            plane.check_backup_cluster_down(&backup).await?;
        }
        if options.leave_current {
            if !options.force_new_cluster {
                plane.check_current_cluster_down().await?;
            }
            plane.leave_current().await?;
        }
        plane.restore(backup).await
    })
    .await?
    .map_err(lifecycle_status)?;
    wait_for_new_cluster(api).await
}

/// Converts a failure to create, join or restore a cluster.
fn lifecycle_status(error: ControlPlaneError) -> Status {
    match error {
        ControlPlaneError::JoinCheck(_) => Reason::AddressUnusable.status(error.to_string()),
        ControlPlaneError::AlreadyInCluster(_) => Reason::AlreadyInCluster.status(error.to_string()),
        ControlPlaneError::InvalidToken => Reason::InvalidField.status(error.to_string()),
        ControlPlaneError::Unreachable { .. } => Reason::NotReady.status(error.to_string()),
        ControlPlaneError::Rejected { ref status, .. } => match Reason::from_status(status) {
            Some(reason) => reason.status(error.to_string()),
            None => Status::internal(error.to_string()),
        },
        ControlPlaneError::StillRunning(_) => Reason::ClusterLives.status(error.to_string()),
        ControlPlaneError::OrphanedDatabases(_) | ControlPlaneError::RecoveryInterrupted(_) => {
            Reason::NotReady.status(error.to_string())
        }
        other => Status::internal(other.to_string()),
    }
}
