//! Waits for host revocation to take effect.
//!
//! Revocation is complete only when the host has no writes in flight. Otherwise a late write could change the volume
//! under the next host (PROTOCOL R9, R12).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::hosts::{HostAttachment, HostCommand, UNLISTED_HOST};
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_proto::control::v1::ConfirmRevokedRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_workflows as workflows;
use tonic::Status;

use crate::context::Api;
use crate::features::volumes::requests::describe_volume;

/// Timeout for confirming a revocation; the caller can retry. Longer than a takeover and shorter than the CLI's request
/// timeout.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(8);

/// A host NQN that is on no allow list. Once the primary confirms that it rejects this host, it has applied the removal
/// of `allow_any_host`.
const PROBE_HOST_NQN: &str = "nqn.2026-01.io.ashlar:stranger";

/// Delay between confirmation attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the NQNs under which `host`, which is an NQN or the name in an attachment, has or had access to a volume.
pub(crate) fn grants_of(state: &State, id: VolumeId, host: &str) -> Vec<String> {
    let Some(volume) = state.volumes.get(&id) else { return Vec::new() };
    let is_of_host = |nqn: &&String| match HostAttachment::parse(nqn) {
        Some(attachment) if attachment.name == host || attachment.belongs_to(host) => true,
        _ => *nqn == host,
    };
    volume.grants.all_hosts().filter(is_of_host).cloned().collect()
}

/// Revokes the access of hosts, and waits until they are fenced.
pub(crate) async fn revoke_and_fence(api: &Api, volume: VolumeId, hosts: Vec<String>) -> Result<(), Status> {
    let api = api.clone();
    // Continue if the client disconnects, because nothing else would complete the revocation.
    let revoked = ashlar_telemetry::grpc::run_to_completion(async move {
        for host in &hosts {
            workflows::submit(&api, Command::Host(HostCommand::Revoke { volume, host: host.clone() }))
                .await?;
        }
        for host in hosts {
            complete_revocation(&api, volume, host).await?;
        }
        Ok::<(), Status>(())
    });
    revoked.await?
}

/// Waits until a revoked host is fenced, and records that.
async fn complete_revocation(api: &Api, volume: VolumeId, host: String) -> Result<(), Status> {
    wait_for_revocation(api, volume, &host).await?;
    workflows::submit(api, Command::Host(HostCommand::CompleteRevocation { volume, host })).await
}

/// Waits until the volume's primary confirms that `host` is disconnected and has no writes in flight.
pub(super) async fn wait_for_revocation(api: &Api, volume: VolumeId, host: &str) -> Result<(), Status> {
    let mut reason = "the primary has not responded".to_owned();
    let confirmed = async {
        while let Some(pending_reason) = pending_reason(api, volume, host).await? {
            reason = pending_reason;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    };
    let result = tokio::time::timeout(REVOCATION_TIMEOUT, confirmed).await;
    result.unwrap_or_else(|_| {
        Err(Reason::HostRemains.status(format!(
            "access for host {host} is revoked, but its writes may still be in flight: {reason}. Retry the request"
        )))
    })
}

/// Waits for the revocation of all hosts that are no longer allowed. `allowed_any_host` is the setting before the
/// update.
pub(crate) async fn wait_for_all_revocations(
    api: &Api,
    id: VolumeId,
    allowed_any_host: bool,
) -> Result<(), Status> {
    if allowed_any_host {
        wait_for_revocation(api, id, PROBE_HOST_NQN).await?;
    }
    // This must also wait for the hosts that the caller may not see.
    let volume = describe_volume(&api.unlimited(), id).await?;
    for host in &volume.revoking_host_nqns {
        complete_revocation(api, id, host.clone()).await?;
    }
    let is_revoked = |host: &&String| !volume.host_nqns.contains(host);
    for host in volume.connected_host_nqns.iter().filter(is_revoked) {
        let revoked = wait_for_revocation(api, id, host).await;
        revoked.map_err(|status| match Reason::from_status(&status) {
            Some(reason @ Reason::HostRemains) if api.scope.limit().is_some() => {
                reason.status(status.message().replace(host, UNLISTED_HOST))
            }
            _ => status,
        })?;
    }
    Ok(())
}

/// Returns why a revocation is not yet confirmed, or `None` if it is.
async fn pending_reason(api: &Api, volume: VolumeId, host: &str) -> Result<Option<String>, Status> {
    let plane = &api.plane;
    let primary = plane.read(move |state| {
        let record = state.volumes.get(&volume).filter(|record| !record.is_hidden())?;
        let address = record.primary.and_then(|primary| state.address(primary.node));
        Some((record.primary_epoch, address))
    });
    // Late writes to a deleted volume are harmless.
    let Some((primary_epoch, address)) = primary.await? else { return Ok(None) };
    let Some(channel) = address.and_then(|address| plane.channel(&address)) else {
        return Ok(Some("the volume has no primary".to_owned()));
    };
    let request = ConfirmRevokedRequest {
        volume: volume.to_string(),
        primary_epoch: primary_epoch.0,
        host_nqn: host.to_owned(),
    };
    let result = ReplicaServiceClient::new(channel).confirm_revoked(plane.peer_request(request)).await;
    Ok(result.err().map(|status| status.message().to_owned()))
}
