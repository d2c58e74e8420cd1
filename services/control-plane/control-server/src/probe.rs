//! Probes members for their version, feature level and clock offset.

use std::time::Duration;

use ashlar_control::FeatureLevel;
use ashlar_control::ids::MemberId;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{ProbeRequest, ProbeResponse};
use ashlar_proto::v1::MemberCheck;
use prost_types::Timestamp;
use tokio::task::JoinSet;
use tonic::Status;

use crate::clock::system_time_ms;
use crate::leader::raft_error_status;
use crate::plane::ControlPlane;

/// Timeout for one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Builds a probe response with this process's version and clock.
fn probe_response() -> ProbeResponse {
    let now = Timestamp::from(std::time::SystemTime::now());
    let version = env!("CARGO_PKG_VERSION").to_owned();
    ProbeResponse {
        version,
        time: Some(now),
        feature_level: FeatureLevel::NEWEST.0,
        ..ProbeResponse::default()
    }
}

fn millis(time: &Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanos) / 1_000_000)
}

impl ControlPlane {
    /// Answers another member's probe.
    pub fn probe_response(&self, request: &ProbeRequest) -> ProbeResponse {
        let disk = self.identity().map(|identity| identity.disk.0.as_bytes().to_vec());
        let process = self.process.as_bytes().to_vec();
        let trust = if request.omit_keys { Default::default() } else { self.pki.trust_report() };
        ProbeResponse {
            disk: disk.unwrap_or_default(),
            process,
            member_keys: trust.member_keys.into_iter().collect(),
            removed_keys: trust.removed_keys.into_iter().collect(),
            oldest_ca_generation: trust.oldest_ca.0,
            ..probe_response()
        }
    }

    /// Probes all members, including this one, and returns those that respond.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn probe_members(&self) -> Result<Vec<MemberCheck>, Status> {
        self.probe_some(usize::MAX).await
    }

    /// Like [`Self::probe_members`], but probes at most `count` members: the voters, then those with the lowest IDs.
    pub(crate) async fn probe_some(&self, count: usize) -> Result<Vec<MemberCheck>, Status> {
        let raft = self.member()?;
        let known = raft.read_local(move |member| {
            let voters = member.voters();
            let mut members = Vec::from_iter(&member.state().members);
            members.sort_by_key(|(id, _)| !voters.contains(id));
            let members = members.into_iter().take(count);
            let members = members.map(|(id, member)| (*id, member.address.clone()));
            (member.identity().id, members.collect::<Vec<(MemberId, String)>>())
        });
        let (local, members) = known.await.map_err(raft_error_status)?;
        let mut probes = JoinSet::new();
        for (id, address) in members {
            let request = self.peer_request(ProbeRequest { omit_keys: true });
            let channel = if id == local { None } else { self.channel(&address) };
            probes.spawn(async move {
                let start_ms = system_time_ms();
                let response = match channel {
                    None => probe_response(),
                    Some(channel) => {
                        let mut client = MemberServiceClient::new(channel);
                        let response = tokio::time::timeout(PROBE_TIMEOUT, client.probe(request)).await;
                        response.ok()?.ok()?.into_inner()
                    }
                };
                // Assume that the peer read its clock halfway through the round trip.
                let midpoint_ms = i64::try_from(start_ms.midpoint(system_time_ms())).ok()?;
                let clock_offset_ms = millis(&response.time?).saturating_sub(midpoint_ms);
                Some(MemberCheck {
                    id: id.0,
                    version: response.version,
                    clock_offset_ms,
                    feature_level: response.feature_level,
                })
            });
        }
        let mut members: Vec<MemberCheck> = probes.join_all().await.into_iter().flatten().collect();
        members.sort_by_key(|member| member.id);
        Ok(members)
    }
}
