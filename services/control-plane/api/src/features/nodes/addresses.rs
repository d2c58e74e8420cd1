//! Changes the addresses of this node for `cluster init`, `cluster join` and `cluster listen`.

use std::net::{IpAddr, SocketAddr};

use ashlar_control_server::token_addresses;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::SetAddressesResponse;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::address_selection::{route_source, select_named, select_routed};
use crate::context::Api;

/// The addresses of a running node.
#[derive(Debug, Clone)]
pub struct NodeAddresses {
    /// Those that a command has assigned, in order of preference.
    pub assigned: Vec<IpAddr>,
    /// Whether the configuration sets the cluster addresses, so that `assigned` does not affect them.
    pub is_configured: bool,
    /// The portals that the node registers with its cluster.
    pub portals: Vec<SocketAddr>,
}

/// A request to the task that owns the node's listeners.
#[derive(Debug)]
pub struct AddressRequest {
    /// The addresses to listen on and to store, or `None` to change nothing.
    pub assign: Option<Vec<IpAddr>>,
    /// Receives the resulting addresses, or the reason why they are unchanged.
    pub reply: oneshot::Sender<Result<NodeAddresses, String>>,
}

/// Where a node's new addresses come from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AddressSource<'a> {
    Unchanged,
    /// IP addresses and networks from the request.
    Named(&'a [String]),
    /// The routes to the member in this join token, unless the node already has an address.
    RouteTo(&'a str),
}

async fn call(
    listeners: &mpsc::Sender<AddressRequest>,
    assign: Option<Vec<IpAddr>>,
) -> Result<NodeAddresses, Status> {
    let (reply, response) = oneshot::channel();
    // A failure drops `reply`.
    let _ = listeners.send(AddressRequest { assign, reply }).await;
    let result = response.await.map_err(|_| Reason::NotReady.status("the node is stopping"))?;
    result.map_err(|cause| Reason::AddressUnusable.status(cause))
}

/// Runs `work` with the addresses from `source`, and returns to the previous ones if it fails. The caller must not
/// be cancelled.
pub(crate) async fn with_addresses<T, F: Future<Output = Result<T, Status>>>(
    api: &Api,
    source: AddressSource<'_>,
    work: impl FnOnce(NodeAddresses) -> F,
) -> Result<T, Status> {
    let listeners = api.listeners.lock().await;
    let before = call(&listeners, None).await?;
    let selected = select_addresses(api, source, &before).await?;
    if selected == before.assigned {
        return work(before).await;
    }
    let after = call(&listeners, Some(selected)).await?;
    let result = work(after).await;
    if result.is_err()
        && let Err(status) = call(&listeners, Some(before.assigned)).await
    {
        tracing::error!(error = status.message(), "failed to return to the previous addresses");
    }
    result
}

async fn select_addresses(
    api: &Api,
    source: AddressSource<'_>,
    current: &NodeAddresses,
) -> Result<Vec<IpAddr>, Status> {
    match source {
        AddressSource::Named(requested) => {
            let selected = select_local(requested)?;
            if current.is_configured {
                check_configured(api, &selected)?;
            }
            Ok(selected)
        }
        AddressSource::RouteTo(token) if !current.is_configured && current.assigned.is_empty() => {
            // Without any route, the join itself reports that the member is unreachable.
            let mut sources = Vec::new();
            for address in token_addresses(token) {
                sources.extend(route_source(address).await);
            }
            select_routed(&sources).map_err(|error| Reason::AddressUnusable.status(error.to_string()))
        }
        AddressSource::RouteTo(_) | AddressSource::Unchanged => Ok(current.assigned.clone()),
    }
}

/// Refuses addresses that the configuration would silently override. Its own are accepted, and get a portal.
fn check_configured(api: &Api, selected: &[IpAddr]) -> Result<(), Status> {
    let configured = api.plane.addresses();
    let ips = configured.iter().filter_map(|address| Some(address.parse::<SocketAddr>().ok()?.ip()));
    let ips = Vec::from_iter(ips);
    let agrees = match selected {
        [] => ips.iter().any(IpAddr::is_loopback),
        _ => selected.iter().all(|ip| ips.contains(ip)),
    };
    if agrees {
        return Ok(());
    }
    Err(Reason::AddressUnusable.status(format!(
        "this node's configuration sets the cluster address {}, which takes precedence; change or remove \
         `listen` and `advertise` under [cluster], and restart ashlard",
        configured.join(" and ")
    )))
}

/// Implements `SetAddresses`.
pub(crate) async fn replace_addresses(
    api: &Api,
    requested: &[String],
) -> Result<SetAddressesResponse, Status> {
    if select_local(requested)?.is_empty()
        && api.plane.read_local(|state| state.members.len() > 1).await.unwrap_or(false)
    {
        return Err(Reason::AddressUnusable
            .status("the other nodes could not connect to a loopback address; name another address"));
    }
    let describe = |addresses: NodeAddresses| {
        let portals = addresses.portals.iter().map(SocketAddr::to_string).collect();
        std::future::ready(Ok(SetAddressesResponse { cluster_addresses: api.plane.addresses(), portals }))
    };
    with_addresses(api, AddressSource::Named(requested), describe).await
}

/// Returns the portals on which hosts can reach volumes now. They may be wildcards.
pub(crate) fn open_portals(api: &Api) -> Vec<SocketAddr> {
    let inventory = api.target.inventory();
    let portals = inventory.portals.iter().filter(|portal| !portal.discovery_only);
    portals.map(|portal| portal.advertise.unwrap_or(portal.listen)).collect()
}

fn select_local(requested: &[String]) -> Result<Vec<IpAddr>, Status> {
    let local = Vec::from_iter(ashlar_reactor::interface_addresses().into_iter().map(|(_, ip)| ip));
    select_named(requested, &local)
        .map_err(|error| Reason::InvalidField.status(format!("addresses: {error}")))
}
