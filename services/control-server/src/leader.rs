//! What only the leader can do is passed on to it, once. Who asks while there is none waits for the next (CONTROL C9).

use std::error::Error as _;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::apply::{Outcome, Refusal};
use ashlar_control::command::Request as Asked;
use ashlar_control::ids::MemberId;
use ashlar_control::member::{Identity, NotChanged};
use ashlar_control::state::{Moment, State};
use ashlar_control::{Command, Entry};
use ashlar_proto::cause;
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
use crate::plane::{ControlPlane, NoMember};
use crate::seat::{AskError, Seat};

/// Says that a request comes from a member, and from which. Where nodes take part that show no certificate, it is what
/// keeps strangers out (CONTROL C13).
pub const MEMBER: &str = "ashlar-member";

/// How long a request waits for a leader. The next one is there within 2 s, if a quorum is.
pub(crate) const LEADER_MAX: Duration = Duration::from_secs(8);

/// Pause before a leader is asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// Where the leader is.
pub(crate) enum Leader {
    Here(Arc<Seat>),
    There(MemberId, Channel),
}

/// What is done there.
pub(crate) type Work<T> = Pin<Box<dyn Future<Output = Result<T, Status>> + Send>>;

/// A refusal after which the same can be asked again.
pub(crate) fn no_leader(why: impl Into<String>) -> Status {
    Reason::NoLeader.status(why)
}

/// The leader has changed or is about to, or the connection to it broke: whoever is at its other end gives no source.
fn is_passing(status: &Status) -> bool {
    status.code() == Code::Unavailable || status.source().is_some()
}

/// Says no in terms of the API.
pub(crate) fn refusal(error: AskError) -> Status {
    let text = error.to_string();
    match error {
        AskError::NotLeader { .. } | AskError::Busy(_) | AskError::Unknown => no_leader(text),
        AskError::Ended => Reason::NotReady.status(text),
        AskError::NotChanged(NotChanged::Quorum { .. }) => Reason::QuorumLost.status(text),
        AskError::NotChanged(_) => Reason::InvalidField.status(text),
    }
}

/// A request as a member passes it on.
pub(crate) fn passed_on<T>(member: Option<Identity>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    ashlar_proto::trace::inject(request.metadata_mut());
    let name = |Identity { cluster, id, disk, .. }: Identity| format!("{cluster}/{id}/{disk}").parse().ok();
    if let Some(name) = member.and_then(name) {
        request.metadata_mut().insert(MEMBER, name);
    }
    request
}

/// Has the members agree on a command, and applies it.
pub(crate) async fn agree(seat: &Seat, entry: Entry) -> Result<Result<Outcome, Refusal>, Status> {
    let work = async { seat.propose(entry).await.map_err(refusal) };
    let error = |agreed: &Result<_, Status>| agreed.as_ref().err().map(|status| status.message().to_owned());
    ashlar_telemetry::in_span("raft: agree and apply", SpanKind::Internal, work, error).await
}

impl ControlPlane {
    /// A request as members pass it on.
    pub fn passed_on<T>(&self, message: T) -> Request<T> {
        passed_on(self.identity(), message)
    }

    /// A member of this cluster has passed it on.
    pub async fn is_passed_on(&self, metadata: &MetadataMap) -> bool {
        let named = metadata.get(MEMBER).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let (Some(named), Ok(seat)) = (named, self.seat()) else { return false };
        let is_member = seat.look(move |member| {
            let cluster = member.identity().cluster;
            let mut members = member.state().members.iter();
            members.any(|(id, known)| format!("{cluster}/{id}/{}", known.disk) == named)
        });
        is_member.await.unwrap_or(false)
    }

    /// Waits for a leader.
    pub(crate) async fn leader(&self, until: Instant, is_passed_on: bool) -> Result<Leader, Status> {
        let seat = self.member()?;
        let leader = seat.leader(until).await.map_err(refusal)?;
        let leader = leader.ok_or_else(|| {
            no_leader(
                "the control plane has no leader: `ashlar cluster status` shows which members are missing",
            )
        })?;
        let known = seat.look(move |member| {
            let address = member.state().members.get(&leader).map(|member| member.address.clone());
            (member.identity().id, address)
        });
        let (own, address) = known.await.map_err(refusal)?;
        if own == leader {
            return Ok(Leader::Here(seat));
        }
        if is_passed_on {
            return Err(no_leader("the leader of the control plane has just changed"));
        }
        let address = address
            .ok_or_else(|| no_leader(format!("member {leader} leads, and its address is not known")))?;
        let channel = self.channels.to(&address).map_err(|error| no_leader(cause(&error)))?;
        Ok(Leader::There(leader, channel))
    }

    /// Has the leader do something that can be done twice; again if it changes meanwhile.
    pub(crate) async fn at_leader<T>(
        &self,
        is_passed_on: bool,
        work: impl Fn(Leader) -> Work<T> + Send + Sync,
    ) -> Result<T, Status> {
        let until = Instant::now() + LEADER_MAX;
        loop {
            let outcome = match self.leader(until, is_passed_on).await {
                Ok(Leader::There(leader, channel)) => {
                    // One whose disk hangs keeps the connection, and answers nothing.
                    let seat = self.member()?;
                    tokio::select! {
                        outcome = work(Leader::There(leader, channel)) => outcome,
                        () = seat.is_led_no_more(leader) => Err(no_leader(format!("member {leader} leads no more"))),
                    }
                }
                Ok(here) => work(here).await,
                Err(status) => Err(status),
            };
            match outcome {
                Err(status) if is_passing(&status) && !is_passed_on && Instant::now() < until => {
                    tokio::time::sleep(PAUSE).await;
                }
                // The connection's own words say only that.
                Err(status) if is_passing(&status) && Reason::of(&status).is_none() => {
                    return Err(no_leader(format!(
                        "the control plane's leader is not reached: {}",
                        status.message()
                    )));
                }
                outcome => return outcome,
            }
        }
    }

    /// Has a command agreed on and applied, exactly once. Says what came of it.
    ///
    /// # Errors
    /// The node is in no cluster, or nobody leads it.
    pub async fn propose(&self, command: Command) -> Result<Result<Outcome, Refusal>, Status> {
        self.check_level(&command).await?;
        let caller = self.member()?.look(|member| member.identity().id).await.map_err(refusal)?;
        let id = Uuid::new_v4().to_string();
        let asked = Asked { caller: format!("member {caller}"), method: "Propose".to_owned(), id, body: 0 };
        let request = (!command.is_repeatable()).then_some(asked);
        let entry = Entry { now_ms: now_ms(), request, command };
        self.at_leader(false, |leader| {
            let entry = entry.clone();
            let request = entry.encode().map(|entry| self.passed_on(ProposeRequest { entry }));
            Box::pin(async move {
                let unreadable = |error: serde_json::Error| Status::internal(error.to_string());
                match leader {
                    Leader::Here(seat) => agree(&seat, entry).await,
                    Leader::There(_, channel) => {
                        let answer =
                            MemberServiceClient::new(channel).propose(request.map_err(unreadable)?).await?;
                        serde_json::from_slice(&answer.get_ref().answer).map_err(unreadable)
                    }
                }
            })
        })
        .await
    }

    /// Looks at a state that has everything that was ever answered.
    ///
    /// # Errors
    /// The node is in no cluster, or no quorum answers.
    pub async fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.member()?.read(|member| look(member.state())).await.map_err(refusal)
    }

    /// Looks at the state as it is here, which may be a moment old.
    ///
    /// # Errors
    /// The node is in no cluster.
    pub async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.member()?.look(|member| look(member.state())).await.map_err(refusal)
    }

    /// Follows the revision of the state as it is here.
    pub(crate) fn revisions(&self) -> Result<watch::Receiver<u64>, Status> {
        Ok(self.member()?.revisions())
    }

    /// The state as it is here, and of when, unless that was seen. Copies share what is the same, so the member's
    /// thread is not held up. A member that has yet to get the state knows of nothing, and that means nothing
    /// (CONTROL C12).
    pub async fn newer(&self, seen: Option<Moment>) -> Option<(Moment, State)> {
        let member = self.identity()?;
        let at = |revision| Moment { incarnation: member.incarnation, revision };
        let revision = *self.revisions().ok()?.borrow();
        if seen == Some(at(revision)) {
            return None;
        }
        let state = self.look(State::clone).await.ok()?;
        state.members.contains_key(&member.id).then(|| (at(state.revision), state))
    }

    /// A connection to another node.
    pub fn channel(&self, address: &str) -> Option<Channel> {
        self.channels.to(address).ok()
    }

    /// The member, or why there is none.
    pub(crate) fn member(&self) -> Result<Arc<Seat>, Status> {
        self.seat().map_err(|none| {
            let reason = match none {
                NoMember::Outside | NoMember::Failed(_) => Reason::NotInCluster,
                NoMember::Stopping => Reason::NotReady,
            };
            reason.status(none.to_string())
        })
    }
}
