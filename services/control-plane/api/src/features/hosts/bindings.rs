//! Binds the attachments of the CSI plugin to the addresses of their workers (CONTROL C71).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ashlar_control::Command;
use ashlar_control::hosts::{self, HostBinding, HostCommand, KeySet, Keys};
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, BindHostRequest};
use ashlar_workflows as workflows;
use tonic::Status;

use super::service::{DEFAULT_KEY_TYPES, generate_keys, requested_keys};
use crate::context::Api;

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
    volume.grants.bindings().map(|(nqn, binding)| binding_to_proto(state, nqn, binding)).collect()
}

fn binding_to_proto(state: &State, nqn: &str, binding: &HostBinding) -> v1::HostBinding {
    v1::HostBinding {
        host_nqn: nqn.to_owned(),
        addresses: match binding {
            HostBinding::Addresses(addresses) => addresses.iter().map(IpAddr::to_string).collect(),
            HostBinding::Unbound | HostBinding::AnyAddress => Vec::new(),
        },
        any_address: *binding == HostBinding::AnyAddress,
        keys_lost: hosts::find_host(state, nqn).is_some_and(|host| host.keys == Keys::Lost),
    }
}

/// Binds an attachment of `volume`. Plugins repeat this while a volume is down, so it commits only a change.
pub(crate) async fn bind_attachment(
    api: &Api,
    volume: VolumeId,
    request: BindHostRequest,
    caller: Option<SocketAddr>,
) -> Result<(), Status> {
    let binding = requested_binding(&request, caller)?;
    let mut keys: KeySet = requested_keys(request.keys, &[])?;
    if keys.is_empty() && request.generate_keys {
        keys = generate_keys(DEFAULT_KEY_TYPES)?;
    }
    let host = request.host_nqn;
    let state = api.plane.read(State::clone).await?;
    let current = state.volumes.get(&volume).and_then(|volume| volume.grants.get(&host)?.binding.as_ref());
    if keys.is_empty() && current == Some(&binding) {
        return Ok(());
    }
    workflows::submit(api, Command::Host(HostCommand::Bind { volume, host, binding, keys })).await
}
