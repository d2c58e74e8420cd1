//! `AttachmentService` handlers (CONTROL C60).

use std::time::{Duration, Instant};

use ashlar_control::hosts::{HostAttachment, HostCommand, KeySet, NewAttachment, Sharing, is_attachment};
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_control::{Command, pki};
use ashlar_nvme::holder::BootRole;
use ashlar_nvme::{HostId, Nqn};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::attachment_service_server::AttachmentService;
use ashlar_proto::v1::{
    self, AttachVolumeRequest, AttachVolumeResponse, Attachment, AttachmentHolder, DetachVolumeRequest,
    DetachVolumeResponse, GetAttachmentRequest, GetAttachmentResponse, Volume, VolumeOrigin, VolumeSpec,
};
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::{
    check_adopted, check_all_reported, find_volume, resolve_in, resource_id, volume_not_found,
};
use ashlar_workflows::scope::{Scope, bare_name};
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::revocation::{revoke_and_fence, wait_for_all_revocations};
use super::service::{DEFAULT_KEY_TYPES, generate_keys, host_in, keys_to_proto};
use crate::authorization::host_scope::HostCredential;
use crate::context::Api;
use crate::context::stale_reads::Patience;
use crate::features::credential_lifetime::renew_if_due;
use crate::features::volumes::requests::find;
use crate::features::volumes::status::add_live_status;
use crate::features::volumes::usage::add_usage_within;

/// `GetAttachment` starts no measurement of a volume's usage later than this.
const USAGE_WAIT_MAX: Duration = Duration::from_secs(12);

/// How long one measurement waits for a node. With [`USAGE_WAIT_MAX`], less than the default timeout of a client.
const USAGE_NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between measurements, for example while the volume is being opened.
const USAGE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Repeats `measure` until it has the volume's usage or `limit` has passed, and returns the last result.
async fn wait_for_usage<F: Future<Output = Result<Attachment, Status>>>(
    limit: Duration,
    retry_delay: Duration,
    mut measure: impl FnMut() -> F,
) -> Result<Attachment, Status> {
    let started = Instant::now();
    loop {
        let attachment = measure().await?;
        let is_measured = attachment.volume.as_ref().is_some_and(|volume| volume.used_bytes.is_some());
        if is_measured || started.elapsed() >= limit {
            return Ok(attachment);
        }
        tokio::time::sleep(retry_delay).await;
    }
}

/// Checks the NQN with which a host identifies itself.
pub(crate) fn check_own_nqn(host_nqn: &str) -> Result<(), Status> {
    Nqn::parse(host_nqn).map_err(|error| Reason::InvalidField.status(format!("host_nqn: {error}")))?;
    if is_attachment(host_nqn) {
        return Err(Reason::InvalidField.status("host_nqn: expected the host's own NQN, not an attachment's"));
    }
    Ok(())
}

/// The host and the volume that a request names.
struct Subject<'a> {
    /// `None` for an administrator.
    credential: Option<&'a HostCredential>,
    scope: &'a Scope,
    host_nqn: &'a str,
    /// A name or an ID.
    volume: &'a str,
}

/// An attachment that a volume lists, as allowed or as being revoked.
struct Listed {
    volume: VolumeId,
    attachment: HostAttachment,
    is_revoked: bool,
}

impl<'a> Subject<'a> {
    fn new<T>(
        scope: &'a Scope,
        request: &'a Request<T>,
        name: &'a str,
        host_nqn: &'a str,
    ) -> Result<Self, Status> {
        check_own_nqn(host_nqn)?;
        Ok(Self {
            credential: request.extensions().get(),
            scope,
            host_nqn,
            volume: resource_id("volumes", name)?,
        })
    }

    /// Returns the volume if the caller may see it.
    fn find_volume(&self, state: &State) -> Option<VolumeId> {
        match self.credential {
            Some(credential) => credential.find_volume(state, self.scope, self.volume).ok(),
            None => resolve_in(state, self.scope, self.volume).ok(),
        }
    }

    /// Returns the host's attachment. Without one, the result is the same for all volumes, so a host learns nothing
    /// about those of others, and can clean up after a volume was deleted or taken from its credential.
    fn find_attachment(&self, state: &State) -> Result<Option<Listed>, Status> {
        if let Some(credential) = self.credential {
            credential.check_host(state, self.host_nqn)?;
        }
        let Some(id) = self.find_volume(state).or_else(|| find_volume(state, self.scope, self.volume)) else {
            return Ok(None);
        };
        let Some(volume) = state.known_volume(id) else { return Ok(None) };
        let listed = volume.grants.all_hosts();
        let mut attachments = listed.filter_map(|nqn| HostAttachment::parse(nqn));
        let Some(attachment) = attachments.find(|attachment| attachment.belongs_to(self.host_nqn)) else {
            return Ok(None);
        };
        if let Some(credential) = self.credential {
            credential.find_volume(state, self.scope, self.volume)?;
        }
        let is_revoked = !volume.grants.lists(&attachment.to_string());
        Ok(Some(Listed { volume: id, attachment, is_revoked }))
    }

    /// Fails while the recovery of the control plane could still find an attachment.
    fn check_absence_is_final(&self, state: &State) -> Result<(), Status> {
        match self.find_volume(state) {
            Some(id) => check_adopted(state, id).map(drop),
            None => check_all_reported(state, &format!("volume {}", self.volume)),
        }
    }

    fn not_attached(&self) -> Status {
        Reason::NoSuchResource.status(format!("volume {} is not attached to this host", self.volume))
    }
}

/// Keeps the fields that the attachment `nqn` needs. A list of what to remove would disclose every field added later.
fn visible_part(volume: Volume, nqn: &str) -> Volume {
    let own = |nqns: Vec<String>| Vec::from_iter(nqns.into_iter().filter(|listed| listed == nqn));
    let VolumeSpec { block_size, required_security, .. } = *volume.spec();
    let spec = VolumeSpec { block_size, required_security, ..VolumeSpec::default() };
    Volume {
        name: volume.name,
        uid: volume.uid,
        display_name: volume.display_name,
        project: volume.project,
        size_bytes: volume.size_bytes,
        spec: Some(spec),
        health: volume.health,
        subsystem_nqn: volume.subsystem_nqn,
        addresses: volume.addresses,
        read_only: volume.read_only,
        filesystem: volume.filesystem,
        formatting: volume.formatting,
        origin: volume.origin.map(|_| VolumeOrigin::default()),
        host_nqns: own(volume.host_nqns),
        read_only_host_nqns: own(volume.read_only_host_nqns),
        keyed_host_nqns: own(volume.keyed_host_nqns),
        connected_host_nqns: own(volume.connected_host_nqns),
        ..Volume::default()
    }
}

fn parse_boot(text: &str) -> Result<Option<HostId>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    let id =
        Uuid::try_parse(text).map_err(|_| Reason::InvalidField.status("boot_host_id: expected a UUID"))?;
    Ok(Some(id.into()))
}

/// Omits the holder's identifier, with which a copy of the host could pose as the holder.
fn describe_holder(state: &State, listed: &Listed, caller: Option<HostId>) -> Option<AttachmentHolder> {
    let grant = state.known_volume(listed.volume)?.grants.get(&listed.attachment.to_string())?;
    let holder = grant.holder.as_ref()?;
    let caller_role = match caller.map(|id| holder.role_of(id)) {
        None => v1::BootRole::Unspecified,
        Some(BootRole::Holder) => v1::BootRole::Holder,
        Some(BootRole::Successor) => v1::BootRole::Successor,
        Some(BootRole::Fenced) => v1::BootRole::Fenced,
        Some(BootRole::OtherMachine) => v1::BootRole::OtherMachine,
    };
    Some(AttachmentHolder {
        host_name: listed.attachment.name.clone(),
        address: holder.boot.address.to_string(),
        caller_role: caller_role.into(),
    })
}

async fn describe_attachment(api: &Api, state: &State, listed: &Listed) -> Result<Attachment, Status> {
    let nqn = listed.attachment.to_string();
    let mut volume =
        find(state, listed.volume).ok_or_else(|| volume_not_found(&listed.volume.to_string()))?;
    let read_only = volume.read_only || volume.read_only_host_nqns.contains(&nqn);
    let needs_keys = volume.keyed_host_nqns.contains(&nqn);
    let keys = host_in(state, &api.scope, &nqn).and_then(|host| host.keys.current()).map(keys_to_proto);
    add_live_status(api, std::slice::from_mut(&mut volume)).await;
    Ok(Attachment {
        host_id: listed.attachment.id.to_string(),
        keys_lost: needs_keys && keys.is_none(),
        keys,
        shared: Sharing::of(&nqn) == Sharing::Shared,
        read_only,
        connected: volume.connected_host_nqns.contains(&nqn),
        volume: Some(visible_part(volume, &nqn)),
        holder: describe_holder(state, listed, None),
        nqn,
    })
}

/// Like [`describe_attachment`], with the volume's usage if it can be measured now.
async fn measure_attachment(api: &Api, state: &State, listed: &Listed) -> Result<Attachment, Status> {
    let mut attachment = describe_attachment(api, state, listed).await?;
    add_usage_within(api, attachment.volume.as_mut_slice(), USAGE_NODE_TIMEOUT).await;
    Ok(attachment)
}

/// Waits until the hosts that have lost their access to a volume can no longer write to it.
async fn fence_former_hosts(api: &Api, volume: VolumeId) -> Result<(), Status> {
    wait_for_all_revocations(api, volume, false).await.map_err(|status| match Reason::from_status(&status) {
        // The original message has the NQN of another host.
        Some(reason @ Reason::HostRemains) => reason.status(
            "the volume's previous host may still have writes in flight; check that the volume is available, \
             and try again",
        ),
        _ => status,
    })
}

#[tonic::async_trait]
impl AttachmentService for Api {
    async fn attach_volume(
        &self,
        request: Request<AttachVolumeRequest>,
    ) -> Result<Response<AttachVolumeResponse>, Status> {
        let AttachVolumeRequest { name, host_nqn, host_name, shared, read_only, authenticate } =
            request.get_ref();
        let subject = Subject::new(&self.scope, &request, name, host_nqn)?;
        let state = self.plane.read(State::clone).await?;
        let id = match subject.credential {
            Some(credential) => {
                credential.check_host(&state, host_nqn)?;
                credential.find_volume(&state, &self.scope, subject.volume)?
            }
            None => resolve_in(&state, &self.scope, subject.volume)?,
        };
        let volume = check_adopted(&state, id)?;
        if volume.grants.allows_any_host() {
            let text =
                format!("volume {} allows any host, so other hosts cannot be kept from it", volume.name);
            return Err(Reason::AnyHostAllowed.status(text));
        }
        if volume.attachment_of(host_nqn).is_none() {
            fence_former_hosts(self, id).await?;
        }

        let credential = subject.credential.map(|credential| credential.0.clone());
        let sharing = if *shared { Sharing::Shared } else { Sharing::Exclusive };
        let label = credential.as_deref().map_or_else(|| host_name.clone(), bare_name);
        let new = HostAttachment::new(&label, host_nqn, sharing, Uuid::new_v4());
        let needs_keys = *authenticate || !volume.spec.required_security.is_empty();
        let attachment = NewAttachment {
            volume: id,
            host_nqn: host_nqn.clone(),
            nqn: new.to_string(),
            read_only: *read_only,
            keys: if needs_keys { generate_keys(DEFAULT_KEY_TYPES)? } else { KeySet::new() },
            credential,
        };
        workflows::submit(self, Command::Host(HostCommand::Attach { attachment })).await?;

        let state = self.plane.read(State::clone).await?;
        let attachment = state.visible_volume(id).and_then(|volume| volume.attachment_of(host_nqn));
        let attachment =
            attachment.ok_or_else(|| Reason::Changed.status("the attachment was revoked concurrently"))?;
        let already_existed = attachment != new;
        let listed = Listed { volume: id, attachment, is_revoked: false };
        let attachment = Some(describe_attachment(self, &state, &listed).await?);
        Ok(Response::new(AttachVolumeResponse { attachment, already_existed }))
    }

    async fn get_attachment(
        &self,
        request: Request<GetAttachmentRequest>,
    ) -> Result<Response<GetAttachmentResponse>, Status> {
        let GetAttachmentRequest { name, host_nqn, include_usage, boot_host_id } = request.get_ref();
        let caller = parse_boot(boot_host_id)?;
        let subject = Subject::new(&self.scope, &request, name, host_nqn)?;
        let mut quorum_error = None;
        // Hosts must be able to connect without a quorum, because I/O does not need one.
        let read = self.read_or_stale(Patience::Election, self.plane.read(State::clone), |error| {
            quorum_error = Some(error);
            self.plane.read_local(State::clone)
        });
        let state = read.await?;
        if quorum_error.is_none()
            && let Some(HostCredential(name)) = subject.credential
        {
            renew_if_due(self, &state, name).await;
        }
        let Some(listed) = subject.find_attachment(&state)?.filter(|listed| !listed.is_revoked) else {
            if let Some(error) = quorum_error {
                return Err(error);
            }
            subject.check_absence_is_final(&state)?;
            return Err(subject.not_attached());
        };
        let attachment = if *include_usage {
            // The host is about to decide whether the volume is blank, so an answer is worth a wait.
            wait_for_usage(USAGE_WAIT_MAX, USAGE_RETRY_DELAY, || measure_attachment(self, &state, &listed))
                .await?
        } else {
            describe_attachment(self, &state, &listed).await?
        };
        Ok(Response::new(GetAttachmentResponse {
            attachment: Some(Attachment { holder: describe_holder(&state, &listed, caller), ..attachment }),
            stale: quorum_error.is_some(),
            api_addresses: state.members.values().flat_map(|member| member.addresses().cloned()).collect(),
            ca_certificate: pki::ca_bundle(&state),
        }))
    }

    async fn detach_volume(
        &self,
        request: Request<DetachVolumeRequest>,
    ) -> Result<Response<DetachVolumeResponse>, Status> {
        let DetachVolumeRequest { name, host_nqn } = request.get_ref();
        let subject = Subject::new(&self.scope, &request, name, host_nqn)?;
        let state = self.plane.read(State::clone).await?;
        match subject.find_attachment(&state)? {
            Some(Listed { volume, attachment, .. }) => {
                check_adopted(&state, volume)?;
                revoke_and_fence(self, volume, vec![attachment.to_string()]).await?;
            }
            None => subject.check_absence_is_final(&state)?,
        }
        Ok(Response::new(DetachVolumeResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// Waits for the usage, given the result of each measurement. Panics unless exactly these are taken.
    async fn wait(limit: Duration, results: Vec<Result<Option<u64>, Status>>) -> Result<Option<u64>, Status> {
        let mut results = results.into_iter();
        let measure = || {
            let result = results.next().expect("no further measurement");
            ready(result.map(|used_bytes| Attachment {
                volume: Some(Volume { used_bytes, ..Default::default() }),
                ..Default::default()
            }))
        };
        let outcome = wait_for_usage(limit, Duration::ZERO, measure).await;
        assert_eq!(results.len(), 0, "the wait ended early");
        Ok(outcome?.volume.expect("attachment has a volume").used_bytes)
    }

    #[tokio::test]
    async fn wait_for_usage_ends_with_a_measurement_an_error_or_the_limit() {
        let blank = wait(Duration::MAX, vec![Ok(None), Ok(None), Ok(Some(0))]).await;
        assert_eq!(blank.expect("volume is measured"), Some(0));
        let unknown = wait(Duration::ZERO, vec![Ok(None)]).await;
        assert_eq!(unknown.expect("unknown usage is not an error"), None);
        let failed = wait(Duration::MAX, vec![Ok(None), Err(Status::not_found("gone"))]).await;
        assert_eq!(failed.expect_err("error is returned").message(), "gone");
    }
}
