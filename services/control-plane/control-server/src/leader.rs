//! Proposals, reads and leader forwarding. A request is forwarded at most one hop and waits for an election if there is
//! no leader (CONTROL C9).

use std::error::Error as _;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::cluster::ClusterCommand;
use ashlar_control::ids::MemberId;
use ashlar_control::raft::{Envelope, Identity, MemberChangeError, encode_proposal};
use ashlar_control::recovery::Revision;
use ashlar_control::report::Reports;
use ashlar_control::revision::StateRevision;
use ashlar_control::state::{Outcome, Rejection, State, request_id};
use ashlar_control::{Command, Entry, FeatureLevel};
use ashlar_proto::control::v1::ProposeRequest;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_telemetry::SpanKind;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use uuid::Uuid;

use crate::clock::now_ms;
use crate::peers::ADDRESS_HEADER;
use crate::plane::{ControlPlane, MemberUnavailable};
use crate::raft_driver::{LocalMember, RaftError, RaftHandle};

/// The gRPC metadata key that identifies the calling member (CONTROL C13).
pub const MEMBER_HEADER: &str = "ashlar-member";

/// How long a request waits for a leader. With a quorum, an election normally completes within 2 s.
pub const LEADER_WAIT_MAX: Duration = Duration::from_secs(8);

/// Delay before retrying a request to the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Interval at which an unchanged state is read again, in case the member was too busy to answer.
const STATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How a request has reached this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// From a client or from this node. It may be forwarded to the leader.
    Direct,
    /// From another member. It is not forwarded again, and that member retries it.
    Forwarded,
}

/// A handle to the local or remote leader.
pub enum Leader {
    /// This member is the leader.
    Local(Arc<RaftHandle>),
    /// Another member, and a channel to it.
    Remote(MemberId, Channel),
}

enum LeaderLocation {
    Local(Arc<RaftHandle>),
    Remote { id: MemberId, address: String },
}

fn invalid_leader_address(address: &str) -> Status {
    no_leader(format!("address of the leader is invalid: {address}"))
}

fn clone_state(member: &LocalMember) -> State {
    member.state().clone()
}

/// A call in progress on the leader.
pub type LeaderCall<T> = Pin<Box<dyn Future<Output = Result<T, Status>> + Send>>;

/// Builds a retryable `NoLeader` status.
pub fn no_leader(reason: impl Into<String>) -> Status {
    Reason::NoLeader.status(reason)
}

/// Returns whether an error is due to a leader change or a transport failure. Only transport errors have a source.
fn is_transient(status: &Status) -> bool {
    status.code() == Code::Unavailable || status.source().is_some()
}

/// Converts a Raft driver error to a gRPC status.
pub fn raft_error_status(error: RaftError) -> Status {
    let text = error.to_string();
    match error {
        RaftError::NotLeader { .. } | RaftError::Busy(_) | RaftError::OutcomeUnknown => no_leader(text),
        RaftError::Stopped => Reason::NotReady.status(text),
        RaftError::MemberChange(MemberChangeError::WouldLoseQuorum { .. }) => Reason::QuorumLost.status(text),
        RaftError::MemberChange(_) | RaftError::TooLarge(_) => Reason::InvalidField.status(text),
    }
}

/// Builds a request that carries the member's identity.
pub(crate) fn peer_request<T>(member: Option<Identity>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(Identity { cluster, id, disk, .. }) = member
        && let Ok(name) = format!("{cluster}/{id}/{disk}").parse()
    {
        request.metadata_mut().insert(MEMBER_HEADER, name);
    }
    request
}

/// Proposes an entry on the local leader and waits until it is applied.
pub async fn commit(raft: &RaftHandle, entry: Entry) -> Result<Result<Outcome, Rejection>, Status> {
    let work = async { raft.propose(entry).await.map_err(raft_error_status) };
    let error = |result: &Result<_, Status>| result.as_ref().err().map(|status| status.message().to_owned());
    ashlar_telemetry::in_span("raft: commit and apply", SpanKind::Internal, work, error).await
}

impl ControlPlane {
    /// Builds a request to a peer, carrying this member's identity and the trace context.
    pub fn peer_request<T>(&self, message: T) -> Request<T> {
        peer_request(self.identity(), message)
    }

    /// Returns whether the request metadata names a current member of this cluster.
    pub async fn is_from_member(&self, metadata: &MetadataMap) -> bool {
        let claimed = metadata.get(MEMBER_HEADER).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let (Some(claimed), Ok(raft)) = (claimed, self.raft()) else { return false };
        let is_member = raft.read_local(move |member| {
            let cluster = member.identity().cluster;
            let mut members = member.state().members.iter();
            members.any(|(id, known)| format!("{cluster}/{id}/{}", known.disk) == claimed)
        });
        is_member.await.unwrap_or(false)
    }

    /// Returns whether this node knows no other member.
    pub async fn is_only_member(&self) -> bool {
        let Ok(raft) = self.raft() else { return false };
        raft.read_local(|member| member.state().members.len() == 1).await.unwrap_or(false)
    }

    /// Accepts a Raft stream by its first message, and records the address that its sender names.
    ///
    /// # Errors
    /// Fails if the stream is meant for another member, which makes the sender try its fallback address.
    pub fn accept_stream(&self, metadata: &MetadataMap, first: &Envelope) -> Result<(), Status> {
        if self.identity().is_some_and(|local| local.id != first.to) {
            return Err(Reason::NoSuchResource.status(format!("this node is not member {}", first.to)));
        }
        let Some(address) = metadata.get(ADDRESS_HEADER).and_then(|value| value.to_str().ok()) else {
            return Ok(());
        };
        self.member()?.address_book.lock().add_hint(first.from, address.to_owned());
        Ok(())
    }

    /// Waits for a leader.
    pub async fn leader(&self, deadline: Instant, delivery: Delivery) -> Result<Leader, Status> {
        match self.locate_leader(deadline, delivery).await? {
            LeaderLocation::Local(raft) => Ok(Leader::Local(raft)),
            LeaderLocation::Remote { id, address } => {
                let channel = self.channel(&address).ok_or_else(|| invalid_leader_address(&address))?;
                Ok(Leader::Remote(id, channel))
            }
        }
    }

    async fn locate_leader(&self, deadline: Instant, delivery: Delivery) -> Result<LeaderLocation, Status> {
        let raft = self.member()?;
        let leader = raft.leader(deadline).await.map_err(raft_error_status)?;
        let leader = leader.ok_or_else(|| {
            no_leader(
                "the control plane has no leader; run `ashlar cluster status` to see which nodes are unreachable",
            )
        })?;
        let known = raft.read_local(move |member| {
            let address = member.state().members.get(&leader).map(|member| member.address.clone());
            (member.identity().id, address)
        });
        let (local, address) = known.await.map_err(raft_error_status)?;
        if local == leader {
            return Ok(LeaderLocation::Local(raft));
        }
        if delivery == Delivery::Forwarded {
            return Err(no_leader("the control plane leader has changed; try again"));
        }
        let address = address
            .ok_or_else(|| no_leader(format!("address of the leader (node number {leader}) is unknown")))?;
        Ok(LeaderLocation::Remote { id: leader, address })
    }

    /// Runs an idempotent call on the leader, retrying across leader changes.
    pub async fn call_leader<T>(
        &self,
        delivery: Delivery,
        work: impl Fn(Leader) -> LeaderCall<T> + Send + Sync,
    ) -> Result<T, Status> {
        let deadline = Instant::now() + LEADER_WAIT_MAX;
        loop {
            let outcome = match self.locate_leader(deadline, delivery).await {
                Ok(LeaderLocation::Remote { id: leader, address }) => {
                    // A leader with a stalled disk keeps the connection open but never responds.
                    let raft = self.member()?;
                    let call = self.call_peer(&address, |channel| work(Leader::Remote(leader, channel)));
                    tokio::select! {
                        outcome = call => outcome.unwrap_or_else(|| Err(invalid_leader_address(&address))),
                        () = raft.wait_for_leader_change(leader) => {
                            Err(no_leader(format!("node number {leader} is no longer the leader")))
                        }
                    }
                }
                Ok(LeaderLocation::Local(raft)) => work(Leader::Local(raft)).await,
                Err(status) => Err(status),
            };
            match outcome {
                Err(status)
                    if is_transient(&status) && delivery == Delivery::Direct && Instant::now() < deadline =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                // Add context to bare transport errors.
                Err(status) if is_transient(&status) && Reason::from_status(&status).is_none() => {
                    return Err(no_leader(format!(
                        "failed to reach the control plane leader: {}",
                        status.message()
                    )));
                }
                outcome => return outcome,
            }
        }
    }

    /// Commits a command through the leader and returns its result. Internal retries never repeat its effect.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster or there is no leader.
    pub async fn propose(&self, command: Command) -> Result<Result<Outcome, Rejection>, Status> {
        self.propose_for_project(None, command).await
    }

    /// Like [`Self::propose`], for a caller that may be limited to `project`.
    ///
    /// # Errors
    /// Also fails if the command is too large, without sending it to the leader.
    pub async fn propose_for_project(
        &self,
        project: Option<&str>,
        command: Command,
    ) -> Result<Result<Outcome, Rejection>, Status> {
        let needed = command.feature_level();
        if needed > FeatureLevel::OLDEST && needed > self.read(|state| state.feature_level).await? {
            let remedy = "this needs the upgrade to be finished; run `ashlar cluster finalize-upgrade`";
            return Err(Reason::NotUpgraded.status(remedy));
        }
        let request = (!command.is_idempotent()).then(|| request_id(project, Uuid::new_v4()));
        let entry = Entry { now_ms: now_ms(), request, command };
        let encoded = encode_proposal(&entry).map_err(|error| raft_error_status(error.into()))?;
        self.call_leader(Delivery::Direct, |leader| {
            let entry = entry.clone();
            let request = self.peer_request(ProposeRequest { entry: encoded.clone() });
            Box::pin(async move {
                let codec_error = |error: serde_json::Error| Status::internal(error.to_string());
                match leader {
                    Leader::Local(raft) => commit(&raft, entry).await,
                    Leader::Remote(_, channel) => {
                        let response = MemberServiceClient::new(channel).propose(request).await?;
                        serde_json::from_slice(&response.get_ref().result).map_err(codec_error)
                    }
                }
            })
        })
        .await
    }

    /// Commits an entry that a peer has sent to this member.
    ///
    /// A follower relays only the sender's own address change. If the leader has moved as well, the two have no other
    /// way to find each other (CONTROL C7).
    ///
    /// # Errors
    /// Fails if this member is not the leader and does not relay the entry.
    pub async fn propose_for_peer(
        &self,
        metadata: &MetadataMap,
        entry: Entry,
    ) -> Result<Result<Outcome, Rejection>, Status> {
        let sender = metadata.get(MEMBER_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let raft = self.member()?;
        if let Command::Cluster(ClusterCommand::SetAddress { member, disk, .. }) = &entry.command
            && sender.ends_with(&format!("/{member}/{disk}"))
            && raft.read_local(|local| local.status().leader.is_some()).await.map_err(raft_error_status)?
        {
            return self.propose(entry.command).await;
        }
        commit(&raft, entry).await
    }

    /// Performs a linearizable read of the state. `query` runs in the calling task, on a snapshot.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster or there is no quorum.
    pub async fn read<T>(&self, query: impl FnOnce(&State) -> T) -> Result<T, Status> {
        let state = self.member()?.read(clone_state).await.map_err(raft_error_status)?;
        Ok(query(&state))
    }

    /// Runs `call`, but gives up once the member has known no leader for `patience`. The time before the call counts,
    /// so that a lasting loss of quorum delays only the first calls.
    pub async fn unless_leaderless<F: Future>(&self, patience: Duration, call: F) -> Option<F::Output> {
        let Ok(raft) = self.raft() else { return Some(call.await) };
        tokio::select! {
            biased;
            output = call => Some(output),
            () = raft.wait_until_leaderless(patience) => None,
        }
    }

    /// Reads the local state, which may be stale. `query` runs in the calling task, on a snapshot.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn read_local<T>(&self, query: impl FnOnce(&State) -> T) -> Result<T, Status> {
        let state = self.member()?.read_local(clone_state).await.map_err(raft_error_status)?;
        Ok(query(&state))
    }

    /// Returns the latest report of each node, or none if the member is not running.
    pub async fn reports(&self) -> Reports {
        let Ok(raft) = self.raft() else { return Reports::default() };
        raft.read_local(|member| member.reports().clone()).await.unwrap_or_default()
    }

    /// Subscribes to the local state's revision.
    pub fn revisions(&self) -> Result<watch::Receiver<StateRevision>, Status> {
        Ok(self.member()?.revisions())
    }

    /// Returns a cheap clone of the local state and its revision, unless the revision equals `seen`.
    ///
    /// Also returns `None` until a new member has received the state, so that an empty state is never mistaken for
    /// deletions (CONTROL C12).
    async fn state_if_changed(&self, seen: Option<Revision>) -> Option<(Revision, State)> {
        let member = self.identity()?;
        let to_revision = |revision| Revision { incarnation: member.incarnation, revision };
        let revision = *self.revisions().ok()?.borrow();
        if seen == Some(to_revision(revision)) {
            return None;
        }
        let state = self.read_local(State::clone).await.ok()?;
        state.members.contains_key(&member.id).then(|| (to_revision(state.revision), state))
    }

    /// Waits for a state whose revision is not `seen`. Pauses for `delay` first and after each change, which batches
    /// the changes of a busy cluster.
    pub async fn next_state(&self, seen: Option<Revision>, delay: Duration) -> (Revision, State) {
        tokio::time::sleep(delay).await;
        loop {
            // Subscribe first, so that no change is missed. A member that stops or is replaced ends the wait too.
            let mut revisions = self.revisions().ok();
            if let Some(revisions) = &mut revisions {
                revisions.mark_unchanged();
            }
            if let Some(changed) = self.state_if_changed(seen).await {
                return changed;
            }
            let changed = async {
                if let Some(revisions) = &mut revisions {
                    let _ = revisions.changed().await;
                }
            };
            tokio::select! {
                () = changed => tokio::time::sleep(delay).await,
                () = crate::timers::tick(STATE_CHECK_INTERVAL) => {}
            }
        }
    }

    /// Returns a gRPC channel to the node whose first address is `address`.
    pub fn channel(&self, address: &str) -> Option<Channel> {
        self.channels.get(&self.routes.select(address)).ok()
    }

    /// Runs an idempotent call on [`Self::channel`], and starts it again whenever another address of the node is
    /// selected. Returns `None` if the address is invalid.
    pub async fn call_peer<F: Future>(
        &self,
        address: &str,
        call: impl Fn(Channel) -> F,
    ) -> Option<F::Output> {
        loop {
            let selected = self.routes.select(address);
            let channel = self.channels.get(&selected).ok()?;
            tokio::select! {
                output = call(channel) => return Some(output),
                () = self.routes.wait_for_switch(address, &selected) => {}
            }
        }
    }

    /// Returns the Raft handle, or a status that explains why there is no running member.
    pub fn member(&self) -> Result<Arc<RaftHandle>, Status> {
        self.raft().map_err(|error| {
            let reason = match error {
                MemberUnavailable::Unjoined | MemberUnavailable::Failed(_) => Reason::NotInCluster,
                MemberUnavailable::Stopping => Reason::NotReady,
            };
            reason.status(error.to_string())
        })
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::raft::ProposeError;

    use super::*;

    #[test]
    fn oversized_proposal_is_invalid_and_not_retried() {
        let command = Command::Cluster(ClusterCommand::AddToken {
            hash: "a".repeat(16 << 20),
            expires_at_ms: 0,
            creator: None,
        });
        let error = encode_proposal(&Entry { now_ms: 0, request: None, command }).map(drop);
        let status = raft_error_status(error.expect_err("the entry is too large").into());
        assert_eq!(Reason::from_status(&status), Some(Reason::InvalidField));
        assert!(!is_transient(&status));
        assert!(is_transient(&raft_error_status(ProposeError::Busy.into())));
    }
}
