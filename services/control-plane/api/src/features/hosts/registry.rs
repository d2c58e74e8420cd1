//! Registers, looks up and deletes the hosts that run a CSI node plugin. Each project has its own node IDs.

use ashlar_control::hosts::{self, HostChange, HostCommand};
use ashlar_control::projects::{self, QualifiedName};
use ashlar_control::{Command, State};
use ashlar_control_server::clock::now_ms;
use ashlar_proto::names::{LABEL_VALUE_BYTES_MAX, check_label};
use ashlar_proto::reason::Reason;
use ashlar_workflows as workflows;
use tonic::Status;

use crate::context::Api;

/// Registers a host. Plugins call this often, so it commits only if the registration is missing or old.
pub(crate) async fn renew_host(api: &Api, name: String) -> Result<(), Status> {
    check_label(&name, LABEL_VALUE_BYTES_MAX)
        .map_err(|reason| Reason::InvalidField.status(format!("host: {reason}")))?;
    let node = QualifiedName::new(api.scope.home(), &name);
    if !hosts::needs_registration(&api.plane.read_local(State::clone).await?, node, now_ms()) {
        return Ok(());
    }
    workflows::submit(api, Command::Host(HostCommand::Register { name: node.to_string() })).await
}

pub(crate) async fn check_host_is_registered(api: &Api, name: String) -> Result<(), Status> {
    let state = api.plane.read(State::clone).await?;
    let mut projects = projects::all_projects(&state).into_keys().filter(|project| api.scope.lists(project));
    if projects.any(|project| hosts::knows_csi_node(&state, QualifiedName::new(project, &name))) {
        return Ok(());
    }
    Err(Reason::NoSuchResource.status(format!(
        "host {name} is not registered; check that the CSI node plugin runs there and can reach the cluster"
    )))
}

/// Deletes the registration of a CSI node ID. A node plugin that is running registers again within a minute.
pub(super) async fn delete_registration(api: &Api, name: &str) -> Result<(), Status> {
    let state = api.plane.read(State::clone).await?;
    let projects = projects::all_projects(&state).into_keys().filter(|project| api.scope.lists(project));
    let nodes = projects.map(|project| QualifiedName::new(project, name));
    let registered = Vec::from_iter(nodes.filter(|node| hosts::csi_node_renewed_ms(&state, *node).is_some()));
    let nqn = match registered.as_slice() {
        [node] => node.to_string(),
        [] => {
            let text = format!("host {name:?} not found; expected an NQN or a registered CSI node ID");
            return Err(Reason::NoSuchResource.status(text));
        }
        _ => {
            let text = format!("several projects have CSI node {name}; select one with --project");
            return Err(Reason::InvalidField.status(text));
        }
    };
    workflows::submit(api, Command::Host(HostCommand::Change { nqn, change: HostChange::Delete })).await
}
