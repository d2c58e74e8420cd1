//! What versions members run, and what time they have.

use std::time::Duration;

use ashlar_control::Level;
use ashlar_control::ids::MemberId;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{GreetRequest, GreetResponse};
use ashlar_proto::v1::MemberCheck;
use prost_types::Timestamp;
use tokio::task::JoinSet;
use tonic::Status;

use crate::clock::own_ms;
use crate::leader::refusal;
use crate::plane::ControlPlane;

/// How long a member may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// What this member says.
pub(super) fn greeting() -> GreetResponse {
    let now = Timestamp::from(std::time::SystemTime::now());
    let version = env!("CARGO_PKG_VERSION").to_owned();
    GreetResponse { version, time: Some(now), level: Level::NEWEST.0, ..GreetResponse::default() }
}

fn millis(time: &Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanos) / 1_000_000)
}

impl ControlPlane {
    /// All members that answer, this one too.
    ///
    /// # Errors
    /// The node is in no cluster.
    pub(crate) async fn greet_members(&self) -> Result<Vec<MemberCheck>, Status> {
        let seat = self.member()?;
        let known = seat.look(|member| {
            let members = member.state().members.iter();
            let members = members.map(|(id, member)| (*id, member.address.clone()));
            (member.identity().id, members.collect::<Vec<(MemberId, String)>>())
        });
        let (own, members) = known.await.map_err(refusal)?;
        let mut asked = JoinSet::new();
        for (id, address) in members {
            let request = self.passed_on(GreetRequest {});
            let channel = self.channel(&address).filter(|_| id != own);
            asked.spawn(async move {
                let begin_ms = own_ms();
                let answer = match channel {
                    None => greeting(),
                    Some(channel) => {
                        let mut client = MemberServiceClient::new(channel);
                        let answer = tokio::time::timeout(ANSWER_MAX, client.greet(request)).await;
                        answer.ok()?.ok()?.into_inner()
                    }
                };
                // It was asked and answered in between.
                let middle_ms = i64::try_from(begin_ms.midpoint(own_ms())).ok()?;
                let clock_ahead_ms = millis(&answer.time?).saturating_sub(middle_ms);
                Some(MemberCheck { id: id.0, version: answer.version, clock_ahead_ms, level: answer.level })
            });
        }
        let mut members: Vec<MemberCheck> = asked.join_all().await.into_iter().flatten().collect();
        members.sort_by_key(|member| member.id);
        Ok(members)
    }
}
