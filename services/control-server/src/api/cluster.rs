//! Members: who there is, who joins, who leaves.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::apply::Refusal;
use ashlar_control::backup::Backup;
use ashlar_control::ids::{DiskId, MemberId, NodeId};
use ashlar_control::member::{MemberChange, NotChanged, Role, Standing};
use ashlar_control::state::{Authority, ControlMember, State, Volume};
use ashlar_control::{Command, Entry, Level};
use ashlar_proto::BACKUP_BYTES_MAX;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::cluster_service_server::ClusterService;
use ashlar_proto::v1::local_cluster_service_server::LocalClusterService;
use ashlar_proto::v1::{
    AddMemberRequest, AddMemberResponse, BackupClusterRequest, BackupClusterResponse, CheckMembersRequest,
    CheckMembersResponse, Cluster, CreateClusterRequest, CreateClusterResponse, CreateJoinTokenRequest,
    CreateJoinTokenResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse, GetClusterRequest,
    GetClusterResponse, JoinClusterRequest, JoinClusterResponse, Member, MemberRole, RemoveMemberRequest,
    RemoveMemberResponse, RestoreClusterRequest, RestoreClusterResponse,
};
use prost_types::Timestamp;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use super::Api;
use crate::clock::now_ms;
use crate::dial::endpoint;
use crate::leader::{LEADER_MAX, Leader, no_leader, refusal};
use crate::plane::PlaneError;
use crate::seat::{AskError, Owned, Seat};
use crate::trust::{self, fingerprint};

/// How long the leader may take to say how members are, before this one says what it knows itself.
const STATUS_MAX: Duration = Duration::from_secs(1);

/// How long a token to join with can be used, if nobody says.
const TOKEN_S: i64 = 3600;

/// Bytes of a backup that are sent at a time.
const PIECE_BYTES: usize = 1 << 20;

/// Longest such time: a week.
const TOKEN_S_MAX: i64 = 7 * 24 * 3600;

#[tonic::async_trait]
impl ClusterService for Api {
    type BackupClusterStream = Pin<Box<dyn Stream<Item = Result<BackupClusterResponse, Status>> + Send>>;

    async fn check_members(
        &self,
        request: Request<CheckMembersRequest>,
    ) -> Result<Response<CheckMembersResponse>, Status> {
        self.admit(request.metadata()).await?;
        let members = self.plane.greet_members().await?;
        Ok(Response::new(CheckMembersResponse { members }))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        self.admit(request.metadata()).await?;
        let level = self.plane.finalize_upgrade().await?;
        Ok(Response::new(FinalizeUpgradeResponse { level: level.0 }))
    }

    async fn backup_cluster(
        &self,
        request: Request<BackupClusterRequest>,
    ) -> Result<Response<Self::BackupClusterStream>, Status> {
        self.admit(request.metadata()).await?;
        let backup = self.plane.back_up().await?;
        let pieces: Vec<_> = backup.chunks(PIECE_BYTES).map(<[u8]>::to_vec).collect();
        let pieces = pieces.into_iter().map(|data| Ok(BackupClusterResponse { data }));
        Ok(Response::new(Box::pin(tokio_stream::iter(pieces))))
    }

    async fn get_cluster(
        &self,
        request: Request<GetClusterRequest>,
    ) -> Result<Response<GetClusterResponse>, Status> {
        let is_passed_on = self.admit(request.metadata()).await?;
        let seat = self.plane.member()?;
        let asked = seat.look(|member| member.identity().id.0).await.map_err(refusal)?;
        // Only the leader knows how the others are.
        if !is_passed_on && let Ok(Leader::There(_, channel)) = self.plane.leader(Instant::now(), false).await
        {
            let mut leader = ClusterServiceClient::new(channel);
            let answer = leader.get_cluster(self.plane.passed_on(GetClusterRequest {}));
            if let Ok(Ok(answer)) = tokio::time::timeout(STATUS_MAX, answer).await {
                let cluster = answer.into_inner().cluster.map(|cluster| Cluster { asked, ..cluster });
                return Ok(Response::new(GetClusterResponse { cluster }));
            }
        }
        let mut cluster = Cluster { asked, ..seat.look(cluster).await.map_err(refusal)? };
        if cluster.leader_id == 0 {
            self.ask_silent(&mut cluster).await?;
        }
        Ok(Response::new(GetClusterResponse { cluster: Some(cluster) }))
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        self.admit(request.metadata()).await?;
        let seconds = request.get_ref().ttl.map_or(TOKEN_S, |ttl| ttl.seconds);
        if !(1..=TOKEN_S_MAX).contains(&seconds) {
            let text = format!("ttl: {seconds} s is not allowed; allowed are 1 to {TOKEN_S_MAX} s");
            return Err(Reason::InvalidField.status(text));
        }
        let secret = trust::new_secret(&self.plane.authority().await?);
        let secret = secret.map_err(|error| Status::internal(error.to_string()))?;
        let until_ms = now_ms().saturating_add(seconds.unsigned_abs() * 1000);
        self.change(Command::AddToken { hash: fingerprint(secret.as_bytes()), until_ms }).await?;
        Ok(Response::new(CreateJoinTokenResponse {
            token: format!("{}/{secret}", self.plane.address()),
            expire_time: Some(Timestamp {
                seconds: i64::try_from(until_ms / 1000).unwrap_or(i64::MAX),
                nanos: 0,
            }),
        }))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<AddMemberResponse>, Status> {
        let is_secured = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>().is_some();
        // The secret is what lets it in.
        let is_passed_on = self.plane.is_passed_on(request.metadata()).await;
        let request = request.into_inner();
        let disk =
            Uuid::parse_str(&request.disk).map_err(|_| Reason::InvalidField.status("disk: it is no UUID"))?;
        if endpoint(&request.address).is_err() || !request.address.contains(':') {
            return Err(
                Reason::InvalidField.status(format!("address: {:?} is not HOST:PORT", request.address))
            );
        }
        let disk = DiskId(disk);
        if !is_passed_on {
            let hash = fingerprint(request.secret.as_bytes());
            // Strangers must not be able to fill the log.
            let (known, now_ms) = (hash.clone(), now_ms());
            let lets_in = move |state: &State| {
                let now_ms = now_ms.max(state.now_ms);
                let token = state.tokens.get(&known).filter(|token| token.until_ms > now_ms);
                token.is_some_and(|token| token.disk.is_none_or(|one| one == disk))
            };
            if !self.plane.read(lets_in).await? {
                return Err(Reason::BadToken.status(Refusal::BadToken.to_string()));
            }
            self.change(Command::UseToken { hash, disk }).await?;
            self.check_name(&request.node_name, &request.node_uid).await?;
            self.plane.check_newcomer(request.level).await?;
        }
        let answer = self.plane.at_leader(is_passed_on, |leader| {
            let (address, request) = (request.address.clone(), self.plane.passed_on(request.clone()));
            Box::pin(async move {
                match leader {
                    Leader::Here(seat) => take_in(&seat, ControlMember { disk, address }).await,
                    Leader::There(_, channel) => {
                        Ok(ClusterServiceClient::new(channel).add_member(request).await?.into_inner())
                    }
                }
            })
        });
        let mut answer = answer.await?;
        if is_secured && !is_passed_on {
            let Authority { certificate, key } = self.plane.authority().await?;
            (answer.authority, answer.authority_key) = (certificate, key.0);
        }
        Ok(Response::new(answer))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let is_passed_on = self.admit(request.metadata()).await?;
        let id = MemberId(request.get_ref().member_id);
        let seat = self.plane.member()?;
        let node = seat.look(move |member| member.state().node_with(id).map(|(node, _)| node));
        let node = node.await.map_err(refusal)?.filter(|_| !is_passed_on);
        if let Some(node) = node {
            self.check_copies(node).await?;
        }
        let answer = self.plane.at_leader(is_passed_on, |leader| {
            let request = self.plane.passed_on(RemoveMemberRequest { member_id: id.0 });
            Box::pin(async move {
                match leader {
                    Leader::Here(seat) => {
                        let answer = remove(&seat, id).await?;
                        forget_node(&seat, id).await;
                        Ok(answer)
                    }
                    Leader::There(_, channel) => {
                        Ok(ClusterServiceClient::new(channel).remove_member(request).await?.into_inner())
                    }
                }
            })
        });
        Ok(Response::new(answer.await?))
    }
}

impl Api {
    /// While nobody leads, members that do not vote say nothing, and others seldom. People decide by this who is lost,
    /// so each has to be asked.
    async fn ask_silent(&self, cluster: &mut Cluster) -> Result<(), Status> {
        let answering = self.plane.greet_members().await?;
        for member in &mut cluster.members {
            member.silent = !answering.iter().any(|one| one.id == member.id);
        }
        Ok(())
    }

    /// A node that is heard does not go while it has copies: hosts would find paths to it that lead nowhere.
    async fn check_copies(&self, node: NodeId) -> Result<(), Status> {
        if !self.plane.living().await?.contains(&node) {
            return Ok(());
        }
        let held = self.plane.read(move |state| {
            let is_there = |volume: &&Volume| {
                let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
                replicas.any(|one| one.in_sync.is_some() && state.node_of(one.pool) == Some(node))
            };
            let there = state.volumes.values().filter(is_there).map(|volume| volume.name.clone());
            (state.node_name(node), Vec::from_iter(there))
        });
        let (name, volumes) = held.await?;
        let Some(first) = volumes.first() else { return Ok(()) };
        let others = match volumes.len() - 1 {
            0 => String::new(),
            others => format!(" and {others} more"),
        };
        let text = format!(
            "node {name} has a copy of volume {first}{others}: `ashlar node drain {name}` first; or stop the node, if what \
             only it has may be lost"
        );
        Err(Reason::NodeInUse.status(text))
    }

    /// No other node is called so: two of one name could not be told apart, and the cluster would not know the second.
    async fn check_name(&self, name: &str, uid: &str) -> Result<(), Status> {
        let (wanted, uid) = (name.to_owned(), uid.to_owned());
        let taken = self.plane.read(move |state| {
            let (_, other) =
                state.nodes.iter().find(|(id, node)| node.name == wanted && id.to_string() != uid)?;
            Some(state.members.contains_key(&other.member).then_some(other.member))
        });
        let Some(runs_as) = taken.await? else { return Ok(()) };
        let remove =
            runs_as.map_or_else(|| format!("node remove {name}"), |id| format!("cluster remove {id}"));
        let text = format!(
            "another node of the cluster is called {name}: give this one a `name` of its own in the [cluster] of its \
             configuration, restart ashlard and join again; or, if it replaces that one, `ashlar {remove}` first"
        );
        Err(Reason::NameTaken.status(text))
    }

    /// The cluster that this node has founded, as soon as it leads it.
    async fn founded(&self) -> Result<Cluster, Status> {
        let seat = self.plane.member()?;
        // It elects itself within two seconds.
        seat.leader(Instant::now() + LEADER_MAX).await.map_err(refusal)?;
        self.plane.authority().await?;
        seat.look(cluster).await.map_err(refusal)
    }
}

/// Takes in a member.
async fn take_in(seat: &Seat, member: ControlMember) -> Result<AddMemberResponse, Status> {
    let id = match seat.change(MemberChange::Add(vec![member])).await {
        Ok(new) => new.first().copied(),
        // The answer to an earlier request was lost.
        Err(AskError::NotChanged(NotChanged::Exists(id))) => Some(id),
        Err(error) => return Err(refusal(error)),
    };
    let id = id.ok_or_else(|| Status::internal("the new member has no id"))?;
    let answer = seat.look(move |member| {
        let Cluster { uid, incarnation, members, .. } = cluster(member);
        AddMemberResponse { cluster: uid, incarnation, member_id: id.0, members, ..Default::default() }
    });
    answer.await.map_err(refusal)
}

/// The node of a member that was removed goes, too. The leader sees to that: whoever asked may be that member.
async fn forget_node(seat: &Seat, id: MemberId) {
    let node = seat.look(move |member| member.state().node_with(id).map(|(node, _)| node));
    let Ok(Some(node)) = node.await else { return };
    let entry = Entry { now_ms: now_ms(), request: None, command: Command::RemoveNode { node } };
    match seat.propose(entry).await {
        Ok(Ok(_)) => {}
        Ok(Err(refused)) => tracing::info!(%node, %refused, "the node of a removed member stays known"),
        // To ask again finishes it.
        Err(error) => tracing::info!(%node, %error, "the node of a removed member stays known"),
    }
}

async fn remove(seat: &Seat, id: MemberId) -> Result<RemoveMemberResponse, Status> {
    match seat.change(MemberChange::Remove([id].into())).await {
        Ok(_) => Ok(RemoveMemberResponse {}),
        Err(AskError::NotChanged(NotChanged::Leads(_))) => {
            // Another one has to lead first, and then removes it.
            let next = seat.next_leader().await.map_err(refusal)?;
            let next = next.ok_or_else(|| {
                Reason::LastMember.status("no other member votes and is reached: let others join first")
            })?;
            seat.hand_over(next);
            Err(no_leader("leadership is handed over"))
        }
        Err(AskError::NotChanged(NotChanged::Unknown(id))) => {
            let was_there =
                seat.look(move |member| id <= member.state().last_member).await.map_err(refusal)?;
            match was_there && id.0 > 0 {
                // An earlier request did it.
                true => Ok(RemoveMemberResponse {}),
                false => Err(Reason::NoSuchResource.status(format!("there is no member {id}"))),
            }
        }
        Err(error) => Err(refusal(error)),
    }
}

/// Voters that may still fail at the same time. Only the leader knows; the others say none.
pub(crate) fn tolerated(member: &Owned) -> u32 {
    let (voters, followers) = (member.voters(), member.followers());
    if member.standing().role != Role::Leader {
        return 0;
    }
    let is_reached = |id: &&MemberId| followers.get(id).is_none_or(|follower| follower.is_heard);
    let spare = voters.iter().filter(is_reached).count().saturating_sub(voters.len() / 2 + 1);
    u32::try_from(spare).unwrap_or(u32::MAX)
}

/// The cluster as a member sees it.
fn cluster(member: &Owned) -> Cluster {
    let (identity, state, voters) = (member.identity(), member.state(), member.voters());
    let (Standing { leader, term, .. }, followers) = (member.standing(), member.followers());
    let shown = |(id, known): (&MemberId, &ControlMember)| Member {
        id: id.0,
        address: known.address.clone(),
        role: if voters.contains(id) { MemberRole::Voter } else { MemberRole::Learner }.into(),
        missing_entries: followers.get(id).map(|follower| follower.missing_entries),
        silent: followers.get(id).is_some_and(|follower| !follower.is_heard),
        differs: followers.get(id).is_some_and(|follower| follower.differs),
        node: state.node_with(*id).map_or_else(String::new, |(_, node)| node.name.clone()),
    };
    Cluster {
        uid: identity.cluster.to_string(),
        incarnation: identity.incarnation,
        leader_id: leader.map_or(0, |leader| leader.0),
        term,
        revision: state.revision,
        tolerated_failures: tolerated(member),
        members: state.members.iter().map(shown).collect(),
        answered_by: identity.id.0,
        awaited_nodes: state.awaited().into_iter().collect(),
        undecided_volumes: state.adopting.len() as u64,
        level: state.level.0,
        newest_level: Level::NEWEST.0,
        asked: 0,
    }
}

#[tonic::async_trait]
impl LocalClusterService for Api {
    async fn create_cluster(
        &self,
        _: Request<CreateClusterRequest>,
    ) -> Result<Response<CreateClusterResponse>, Status> {
        let plane = Arc::clone(&self.plane);
        to_its_end(async move { plane.found().await }).await?;
        Ok(Response::new(CreateClusterResponse { cluster: Some(self.founded().await?) }))
    }

    async fn restore_cluster(
        &self,
        request: Request<Streaming<RestoreClusterRequest>>,
    ) -> Result<Response<RestoreClusterResponse>, Status> {
        let (mut pieces, mut bytes, mut leaves) = (request.into_inner(), Vec::new(), false);
        let mut checks = true;
        while let Some(RestoreClusterRequest { data, leave_former, despite_living }) =
            pieces.message().await?
        {
            leaves |= leave_former;
            checks &= !despite_living;
            bytes.extend(data);
            if bytes.len() > BACKUP_BYTES_MAX {
                return Err(Reason::InvalidField.status("data: no backup is that large"));
            }
        }
        let backup = Backup::decode(&bytes);
        let backup = backup.map_err(|error| Reason::InvalidField.status(format!("data: {error}")))?;
        let plane = Arc::clone(&self.plane);
        to_its_end(async move {
            if checks {
                plane.check_backup(&backup).await?;
            }
            if leaves {
                if checks {
                    plane.check_former().await?;
                }
                plane.leave_former().await?;
            }
            plane.restore(backup).await
        })
        .await?;
        Ok(Response::new(RestoreClusterResponse { cluster: Some(self.founded().await?) }))
    }

    async fn join_cluster(
        &self,
        request: Request<JoinClusterRequest>,
    ) -> Result<Response<JoinClusterResponse>, Status> {
        let plane = Arc::clone(&self.plane);
        let JoinClusterRequest { token, leave_former } = request.into_inner();
        let join = async move {
            let joined = plane.join(&token, leave_former).await;
            joined.inspect_err(|error| tracing::warn!(%error, "this node has not joined the cluster"))
        };
        let id = to_its_end(join).await?;
        Ok(Response::new(JoinClusterResponse { member_id: id.0 }))
    }
}

/// [`ashlar_telemetry::grpc::run_to_completion`], and says why it was refused.
async fn to_its_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, PlaneError>> + Send + 'static,
) -> Result<T, Status> {
    ashlar_telemetry::grpc::run_to_completion(work).await?.map_err(|error| match error {
        PlaneError::AlreadyInside(_) => Reason::AlreadyInCluster.status(error.to_string()),
        PlaneError::NoToken | PlaneError::OldToken => Reason::InvalidField.status(error.to_string()),
        PlaneError::NotReached { .. } => Reason::NotReady.status(error.to_string()),
        PlaneError::Refused { ref status, .. } => Reason::of(status)
            .map_or_else(|| Status::internal(error.to_string()), |reason| reason.status(error.to_string())),
        PlaneError::Lives(_) => Reason::ClusterLives.status(error.to_string()),
        PlaneError::Leftover(_) | PlaneError::CutShort(_) => Reason::NotReady.status(error.to_string()),
        other => Status::internal(other.to_string()),
    })
}
