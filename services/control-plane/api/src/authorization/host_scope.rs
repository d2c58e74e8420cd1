//! Limits a host's credential to its NQN and its volumes (CONTROL C60).

use ashlar_control::credentials::HostScope;
use ashlar_control::hosts::HostAttachment;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_proto::reason::Reason;
use ashlar_proto::short_id;
use ashlar_proto::v1::RecordFormatRequest;
use ashlar_workflows::lookup::{find_volume, resource_id};
use ashlar_workflows::scope::Scope;
use tonic::{Request, Status};

use crate::context::Api;

/// The name of the caller's credential. A request has this extension if, and only if, the role is that of a host.
#[derive(Debug, Clone)]
pub(crate) struct HostCredential(pub(crate) String);

impl HostCredential {
    fn scope<'a>(&self, state: &'a State) -> Result<&'a HostScope, Status> {
        let scope = state.credentials.get(&self.0).and_then(|credential| credential.host.as_ref());
        scope.ok_or_else(|| Reason::BadCredential.status(format!("credential {} was deleted", self.0)))
    }

    /// Fails unless the credential was issued for `host_nqn`.
    pub(crate) fn check_host(&self, state: &State, host_nqn: &str) -> Result<(), Status> {
        if self.scope(state)?.nqn == host_nqn {
            return Ok(());
        }
        Err(Reason::NotAllowed.status(format!(
            "credential {} was issued for another host NQN; compare /etc/nvme/hostnqn with `ashlar credential list \
             -o json`, and create a credential for each host",
            self.0
        )))
    }

    /// Returns the ID of one of the credential's volumes. The error does not reveal whether another volume exists.
    pub(crate) fn find_volume(
        &self,
        state: &State,
        caller: &Scope,
        name_or_id: &str,
    ) -> Result<VolumeId, Status> {
        let mut own = self.scope(state)?.volumes.clone();
        own.retain(|id| state.visible_volume(*id).is_some() && caller.has_volume(state, *id));
        // A host need not know the projects of its volumes, unless two have the same name.
        let has_name =
            |id: &&VolumeId| state.known_volume(**id).is_some_and(|volume| volume.bare_name() == name_or_id);
        let exact = find_volume(state, caller, name_or_id).filter(|id| own.contains(id));
        let found = match (exact, &Vec::from_iter(own.iter().filter(has_name))[..]) {
            (Some(id), _) | (None, &[&id]) => Some(id),
            (None, _) => short_id::expand(name_or_id, own.iter().copied())?,
        };
        found.ok_or_else(|| {
            Reason::NotAllowed.status(format!(
                "credential {0} has no volume {name_or_id}; an administrator can add it with `ashlar credential \
                 set {0} --add-volume {name_or_id}`",
                self.0
            ))
        })
    }
}

/// Fails if the caller is a host, and names anything but its own writable attachment.
pub(crate) async fn check_host_may_format(
    api: &Api,
    request: &Request<RecordFormatRequest>,
) -> Result<(), Status> {
    let Some(credential) = request.extensions().get::<HostCredential>() else { return Ok(()) };
    let RecordFormatRequest { name, host_nqn, .. } = request.get_ref();
    let state = api.plane.read(State::clone).await?;
    let id = credential.find_volume(&state, &api.scope, resource_id("volumes", name)?)?;
    let own_nqn = &credential.scope(&state)?.nqn;
    let is_own = HostAttachment::parse(host_nqn).is_some_and(|attachment| attachment.belongs_to(own_nqn));
    let is_read_only = state.known_volume(id).is_some_and(|volume| volume.grants.is_read_only(host_nqn));
    if !is_own || is_read_only {
        return Err(Reason::NotAllowed.status("host_nqn: not a writable attachment of this host"));
    }
    Ok(())
}
