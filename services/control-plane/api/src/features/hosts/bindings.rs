//! Binds the attachments of the CSI plugin to the addresses of their workers (CONTROL C71).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ashlar_control::credentials::CredentialRole;
use ashlar_control::hosts::{self, Grant, HostBinding, HostCommand, KeySet, Keys, WorkerClaim};
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_control::{Command, FeatureLevel};
use ashlar_control_server::pki::fingerprint;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, BindHostRequest};
use ashlar_workflows as workflows;
use tonic::{Request, Status};

use super::service::{DEFAULT_KEY_TYPES, generate_keys, requested_keys};
use crate::context::Api;
use crate::features::volumes::requests::find;
use crate::features::volumes::status::add_live_status;

/// The caller of a method that acts for the worker of an attachment. All workers share one credential, and NQNs appear
/// in Kubernetes objects, so each worker also has a key of its own.
pub(crate) struct Worker {
    /// The hash of its key, if it has sent one.
    key_hash: Option<String>,
    is_node_plugin: bool,
    address: Option<SocketAddr>,
}

impl Worker {
    pub(crate) fn of<T>(request: &Request<T>, key: &str) -> Self {
        Self {
            key_hash: (!key.is_empty()).then(|| fingerprint(key.as_bytes())),
            is_node_plugin: request.extensions().get() == Some(&CredentialRole::CsiNode),
            address: request.remote_addr(),
        }
    }

    fn may_use(&self, grant: &Grant) -> bool {
        let is_administrator = !self.is_node_plugin && self.key_hash.is_none();
        is_administrator || grant.worker.is_none() || grant.worker == self.key_hash
    }

    /// Fails if another worker has claimed the attachment `nqn`.
    pub(crate) fn check_claim(&self, state: &State, nqn: &str) -> Result<(), Status> {
        let mut grants = state.known_volumes().filter_map(|(_, volume)| volume.grants.get(nqn));
        if grants.all(|grant| self.may_use(grant)) { Ok(()) } else { Err(claimed_by_another()) }
    }

    /// Returns whether this may be the worker of `grant` after a reinstallation. One of its pods could also call from
    /// its address, but only while it runs, and so is connected.
    async fn is_reinstalled(
        &self,
        api: &Api,
        state: &State,
        volume: VolumeId,
        nqn: &str,
        grant: &Grant,
    ) -> bool {
        let is_at_bound_address = match (&grant.binding, self.address) {
            (Some(HostBinding::Addresses(bound)), Some(own)) => bound.contains(&own.ip().to_canonical()),
            _ => false,
        };
        if !is_at_bound_address || self.key_hash.is_none() {
            return false;
        }
        let Some(mut described) = find(state, volume) else {
            return false;
        };
        add_live_status(api, std::slice::from_mut(&mut described)).await;
        !described.connected_host_nqns.iter().any(|connected| connected == nqn)
    }
}

fn claimed_by_another() -> Status {
    Reason::NotAllowed.status(
        "another worker has claimed this attachment; if this one was reinstalled, stop the volume's pods until it is \
         detached, and start them again",
    )
}

/// Returns the binding that a request from `caller` asks for.
fn requested_binding(request: &BindHostRequest, caller: Option<SocketAddr>) -> Result<HostBinding, Status> {
    if request.any_address {
        return Ok(HostBinding::AnyAddress);
    }
    // Behind NAT, portals see the same address as the API, which the worker does not know.
    let mut addresses = BTreeSet::from_iter(caller.map(|caller| caller.ip().to_canonical()));
    for text in &request.addresses {
        let invalid = |_| Reason::InvalidField.status(format!("addresses: {text:?} is not an IP address"));
        addresses.insert(text.parse::<IpAddr>().map_err(invalid)?.to_canonical());
    }
    Ok(HostBinding::Addresses(addresses))
}

pub(crate) fn to_proto(state: &State, volume: &Volume) -> Vec<v1::HostBinding> {
    volume.grants.bindings().map(|(nqn, binding)| binding_to_proto(state, volume, nqn, binding)).collect()
}

fn binding_to_proto(state: &State, volume: &Volume, nqn: &str, binding: &HostBinding) -> v1::HostBinding {
    let is_claimed = volume.grants.get(nqn).is_some_and(|grant| grant.worker.is_some());
    v1::HostBinding {
        host_nqn: nqn.to_owned(),
        addresses: match binding {
            HostBinding::Addresses(addresses) => addresses.iter().map(IpAddr::to_string).collect(),
            HostBinding::Unbound | HostBinding::AnyAddress => Vec::new(),
        },
        any_address: *binding == HostBinding::AnyAddress,
        keys_lost: hosts::find_host(state, nqn).is_some_and(|host| host.keys == Keys::Lost),
        claimable: !is_claimed && state.feature_level >= FeatureLevel::V0_7,
    }
}

/// Binds an attachment of `volume`. Plugins repeat this while a volume is down, so it commits only a change.
pub(crate) async fn bind_attachment(
    api: &Api,
    volume: VolumeId,
    request: BindHostRequest,
    worker: Worker,
) -> Result<(), Status> {
    let binding = requested_binding(&request, worker.address)?;
    let mut keys: KeySet = requested_keys(request.keys, &[])?;
    if keys.is_empty() && request.generate_keys {
        keys = generate_keys(DEFAULT_KEY_TYPES)?;
    }
    let host = request.host_nqn;
    let state = api.plane.read(State::clone).await?;
    let grant =
        state.volumes.get(&volume).and_then(|volume| volume.grants.get(&host)).cloned().unwrap_or_default();
    if !worker.may_use(&grant) && !worker.is_reinstalled(api, &state, volume, &host, &grant).await {
        return Err(claimed_by_another());
    }
    let claimant = if state.feature_level >= FeatureLevel::V0_7 { worker.key_hash } else { None };
    let is_claim_current = claimant.is_none() || claimant == grant.worker;
    if keys.is_empty() && grant.binding.as_ref() == Some(&binding) && is_claim_current {
        return Ok(());
    }
    let claim = claimant.map(|worker| WorkerClaim { worker, previous: grant.worker });
    workflows::submit(api, Command::Host(HostCommand::Bind { volume, host, binding, keys, claim })).await
}
