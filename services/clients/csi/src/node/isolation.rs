//! Keeps pods from using the attachments of their neighbors (CONTROL C71).
//!
//! A pod can learn an attachment's NQN, and as root also its keys. The cluster therefore admits the attachment only
//! from this worker's addresses, and a firewall keeps pods from being masqueraded to them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ashlar_attach::firewall::Firewall;
use ashlar_attach::host::{Controller, Host};
use ashlar_attach::paths;
use ashlar_proto::v1::{BindHostRequest, HostBinding, Volume};
use tonic::Status;
use uuid::Uuid;

use super::{Cluster, Node};
use crate::attachment::Attachment;

/// Maximum number of addresses in a `BindHost` request.
const ADDRESSES_MAX: usize = 15;

/// One of the independent measures that isolate pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Measure {
    /// Bind attachments to this host's addresses
    Addresses,
    /// Use DH-HMAC-CHAP if the kernel supports it, even for volumes that do not require it
    Authentication,
    /// Reject forwarded traffic to the ports of portals
    Firewall,
    /// Let only root read the attributes of NVMe-oF controllers
    Sysfs,
}

/// The measures that a node plugin takes. The default is all of them.
#[derive(Debug, Default)]
pub(crate) struct Isolation {
    disabled: BTreeSet<Measure>,
    firewall: Firewall,
}

impl Isolation {
    pub(crate) fn without(disabled: impl IntoIterator<Item = Measure>) -> Self {
        Self { disabled: disabled.into_iter().collect(), firewall: Firewall::default() }
    }

    fn uses(&self, measure: Measure) -> bool {
        !self.disabled.contains(&measure)
    }
}

fn binding_of<'a>(volume: &'a Volume, host_nqn: &str) -> Option<&'a HostBinding> {
    volume.host_bindings.iter().find(|binding| binding.host_nqn == host_nqn)
}

impl<M: Host, C: Cluster> Node<M, C> {
    fn hide_controllers(&self) -> Result<(), Status> {
        if !self.isolation.uses(Measure::Sysfs) {
            return Ok(());
        }
        paths::hide_controllers(&self.host)
    }

    /// Closes the ports of `portals`, and those of earlier calls, to pods.
    pub(super) async fn close_ports(&self, portals: &BTreeSet<SocketAddr>) -> Result<(), Status> {
        if !self.isolation.uses(Measure::Firewall) {
            return Ok(());
        }
        let ports = portals.iter().map(SocketAddr::port).collect();
        self.isolation.firewall.close(&self.host, ports).await.map_err(|status| {
            Status::failed_precondition(format!(
                "failed to keep the pods of node {} from reaching portals: {}; enable nftables on the node, or \
                 accept the risk with the chart value node.isolation.firewall=false (--without-isolation firewall)",
                self.name,
                status.message()
            ))
        })
    }

    /// Applies the measures on this host again, in case another program has undone them.
    pub(super) async fn protect_host(&self, portals: &BTreeSet<SocketAddr>) -> Result<(), Status> {
        let hidden = self.hide_controllers();
        self.close_ports(portals).await.and(hidden)
    }

    /// Prepares the host and the cluster for connecting an attachment. Returns the volume with the attachment's keys.
    pub(super) async fn isolate(
        &self,
        id: Uuid,
        attachment: &Attachment,
        volume: Volume,
    ) -> Result<Volume, Status> {
        let host_nqn = attachment.host_nqn();
        let controllers = paths::of_attachment(&self.host, id, &host_nqn)?;
        // The host comes first, because the binding opens the attachment to its addresses.
        self.hide_controllers()?;
        if let Err(status) = self.close_ports(&paths::addresses(&volume)).await {
            let has_keys = volume.keyed_host_nqns.contains(&host_nqn);
            let authenticates = has_keys || self.wants_new_keys(&volume, &host_nqn, &controllers)?;
            if !authenticates || !self.isolation.uses(Measure::Sysfs) {
                return Err(status);
            }
            tracing::warn!(%id, "only its keys protect the volume, and root can read them: {}", status.message());
        }
        self.bind(&volume, &host_nqn, &controllers).await?;
        self.cluster.attached_volume(id, &host_nqn).await
    }

    /// New keys would permanently close an attachment's connections, so only one without any gets them.
    fn wants_new_keys(
        &self,
        volume: &Volume,
        host_nqn: &str,
        controllers: &[Controller],
    ) -> Result<bool, Status> {
        let is_wanted = if volume.keyed_host_nqns.iter().any(|keyed| keyed == host_nqn) {
            binding_of(volume, host_nqn).is_some_and(|binding| binding.keys_lost)
        } else {
            self.isolation.uses(Measure::Authentication) || volume.spec().required_security.is_some()
        };
        Ok(is_wanted && controllers.is_empty() && paths::can_authenticate(&self.host)?)
    }

    /// Brings the attachment's binding up to date. `controllers` are its own. The caller holds the volume's lock.
    pub(super) async fn bind(
        &self,
        volume: &Volume,
        host_nqn: &str,
        controllers: &[Controller],
    ) -> Result<(), Status> {
        let binding = binding_of(volume, host_nqn).cloned().unwrap_or_default();
        let mut request = BindHostRequest {
            name: format!("volumes/{}", volume.uid),
            host_nqn: host_nqn.to_owned(),
            any_address: !self.isolation.uses(Measure::Addresses),
            generate_keys: self.wants_new_keys(volume, host_nqn, controllers)?,
            ..BindHostRequest::default()
        };
        if binding.keys_lost {
            request.keys =
                controllers.iter().find_map(|controller| self.host.controller_keys(&controller.name));
        }
        let mut is_outdated = binding.claimable
            || request.any_address != binding.any_address
            || request.generate_keys
            || request.keys.is_some();
        if !request.any_address {
            let bound: BTreeSet<IpAddr> =
                binding.addresses.iter().filter_map(|text| text.parse().ok()).collect();
            let portals = paths::addresses(volume).into_iter();
            let routed: BTreeSet<IpAddr> =
                portals.filter_map(|portal| self.host.source_address(portal)).collect();
            is_outdated |= bound.is_empty() || !routed.is_subset(&bound);
            // Connections may still use an address that the routes no longer prefer.
            let kept = bound.difference(&routed).filter(|address| self.host.has_address(**address));
            request.addresses =
                routed.iter().chain(kept).take(ADDRESSES_MAX).map(IpAddr::to_string).collect();
        }
        if is_outdated {
            return self.cluster.bind(request).await;
        }
        // Only the cluster can tell whether the address of a NAT gateway has changed.
        if !request.any_address
            && !controllers.iter().any(|controller| controller.is_live)
            && let Err(status) = self.cluster.bind(request).await
        {
            tracing::debug!(volume = volume.uid, error = status.message(), "failed to confirm the binding");
        }
        Ok(())
    }
}
