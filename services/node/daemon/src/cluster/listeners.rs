//! Owns the node's cluster sockets and portals, and moves them to other addresses at runtime.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_agent::Agent;
use ashlar_api::{AddressRequest, NodeAddresses};
use ashlar_control::report::AddressReport;
use ashlar_control_server::{ControlPlane, listener};
use ashlar_data_path::volume_opener::VolumeOpener;
use ashlar_target::Target;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::environment::NodeEnvironment;
use super::local_addresses::{AdvertisedAddresses, report_missing};
use super::portal_plan::{PlannedPortal, plan_portals};
use super::{ClusterError, assigned_addresses};
use crate::config::Config;
use crate::state_directory::DirectoryError;

/// A listening socket for cluster traffic.
#[derive(Clone)]
struct ClusterSocket {
    /// The address in the configuration, whose port may be 0.
    configured: SocketAddr,
    bound: SocketAddr,
    listener: Arc<TcpListener>,
}

#[derive(Clone, Copy)]
struct OpenPortal {
    planned: PlannedPortal,
    bound: SocketAddr,
}

/// The addresses that a node listens on.
pub(crate) struct Listeners {
    /// The configuration without the assigned addresses.
    config: Config,
    assigned: Vec<IpAddr>,
    target: Target<VolumeOpener>,
    sockets: Vec<ClusterSocket>,
    /// Passes `sockets` to the task that accepts connections.
    accepting: watch::Sender<Vec<Arc<TcpListener>>>,
    portals: Vec<OpenPortal>,
    report: Arc<Mutex<AddressReport>>,
    /// The task that reports the addresses which no interface has.
    missing_watcher: JoinHandle<()>,
}

/// Returns a socket for each cluster address of `config`, taking it from `existing` if possible.
fn bind_sockets(config: &Config, existing: &[ClusterSocket]) -> Result<Vec<ClusterSocket>, ClusterError> {
    let bind = |configured: SocketAddr| -> io::Result<ClusterSocket> {
        if let Some(socket) = existing.iter().find(|socket| socket.configured == configured) {
            return Ok(socket.clone());
        }
        let listener = listener::bind(configured)?;
        Ok(ClusterSocket { configured, bound: listener.local_addr()?, listener: Arc::new(listener) })
    };
    let addresses = config.cluster.listen.iter().copied();
    addresses.map(|address| bind(address).map_err(|error| ClusterError::Listen(address, error))).collect()
}

fn shared_listeners(sockets: &[ClusterSocket]) -> Vec<Arc<TcpListener>> {
    sockets.iter().map(|socket| Arc::clone(&socket.listener)).collect()
}

/// Stores the addresses without blocking the agent's thread on the disk.
async fn save_addresses(config: &Config, assigned: &[IpAddr]) -> Result<(), ClusterError> {
    let directory = config.state_directory.clone();
    let assigned = assigned.to_vec();
    match tokio::task::spawn_blocking(move || assigned_addresses::save(&directory, &assigned)).await {
        Ok(saved) => Ok(saved?),
        Err(error) => {
            let path = config.state_directory.clone();
            Err(DirectoryError::System { operation: "write to", path, source: error.into() }.into())
        }
    }
}

impl Listeners {
    /// Binds the cluster addresses. The state directory must be locked.
    pub(super) fn bind(
        config: &Config,
        target: Target<VolumeOpener>,
        report: Arc<Mutex<AddressReport>>,
    ) -> Result<Self, ClusterError> {
        let assigned = assigned_addresses::load(&config.state_directory)?;
        let effective = config.with_addresses(&assigned);
        let sockets = bind_sockets(&effective, &[])?;
        Ok(Self {
            config: config.clone(),
            assigned,
            target,
            accepting: watch::Sender::new(shared_listeners(&sockets)),
            sockets,
            portals: Vec::new(),
            missing_watcher: report_missing(&effective, Arc::clone(&report)),
            report,
        })
    }

    /// Returns the cluster sockets, now and after each change.
    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<Arc<TcpListener>>> {
        self.accepting.subscribe()
    }

    /// Returns the bound cluster addresses, in configuration order.
    pub(crate) fn cluster_addresses(&self) -> Vec<SocketAddr> {
        self.sockets.iter().map(|socket| socket.bound).collect()
    }

    /// Returns the bound portal addresses, in configuration order.
    pub(crate) fn portal_addresses(&self) -> Vec<SocketAddr> {
        self.portals.iter().map(|portal| portal.bound).collect()
    }

    /// Returns the portal addresses to register with the cluster.
    pub(super) fn registered_portals(&self) -> Vec<SocketAddr> {
        let registered = |OpenPortal { planned, bound }: &OpenPortal| {
            Some(SocketAddr::new(planned.registered_ip?, planned.portal.advertise.unwrap_or(*bound).port()))
        };
        self.portals.iter().filter_map(registered).collect()
    }

    /// Starts serving hosts.
    pub(crate) async fn open_portals(&mut self) -> Result<(), ClusterError> {
        self.portals = self.add_portals(&self.config.with_addresses(&self.assigned)).await?;
        Ok(())
    }

    /// Returns the portals of `config`, after opening those that are not open yet.
    async fn add_portals(&self, config: &Config) -> Result<Vec<OpenPortal>, ClusterError> {
        // Several portals can have the same address with port 0, so each open one matches only once.
        let mut unmatched = self.portals.clone();
        let mut portals = Vec::new();
        for planned in plan_portals(config) {
            let listen = planned.portal.listen;
            let bound = match unmatched.iter().position(|open| open.planned.portal.listen == listen) {
                Some(index) => unmatched.remove(index).bound,
                None => ashlar_data_path::serve_hosts(&self.target, planned.portal).await?,
            };
            portals.push(OpenPortal { planned, bound });
        }
        Ok(portals)
    }

    /// Opens and stores `assigned`, and then closes the previous addresses. A failure changes nothing.
    async fn assign(&mut self, assigned: Vec<IpAddr>) -> Result<(), ClusterError> {
        let config = self.config.with_addresses(&assigned);
        let sockets = bind_sockets(&config, &self.sockets)?;
        let portals = self.add_portals(&config).await;
        let portals = match portals {
            Ok(portals) => save_addresses(&config, &assigned).await.map(|()| portals),
            failed => failed,
        };
        let result = portals.map(|portals| {
            tracing::info!(addresses = ?assigned, "listen addresses changed");
            self.assigned = assigned;
            self.portals = portals;
            self.accepting.send_replace(shared_listeners(&sockets));
            self.sockets = sockets;
            self.missing_watcher.abort();
            self.missing_watcher = report_missing(&config, Arc::clone(&self.report));
        });
        // After a failure, this closes the new portals instead.
        let port_ids = self.portals.iter().map(|open| (open.bound, open.planned.portal.port_id));
        self.target.retain_portals(port_ids.collect()).await?;
        result
    }

    /// Has the node's current addresses registered with its cluster.
    fn advertise(&self, plane: &ControlPlane, agent: &Agent<NodeEnvironment>) {
        if !self.config.has_explicit_cluster_address {
            let advertised = AdvertisedAddresses::new(&self.config.cluster, &self.cluster_addresses());
            plane.set_address(advertised.first());
            plane.set_fallback_addresses(advertised.fallbacks());
        }
        agent.set_portals(self.registered_portals().iter().map(SocketAddr::to_string).collect());
    }

    /// Answers the requests of the management API. The portals must be open, and the registration started.
    pub(super) async fn serve(
        mut self,
        mut requests: mpsc::Receiver<AddressRequest>,
        plane: Arc<ControlPlane>,
        agent: Rc<Agent<NodeEnvironment>>,
    ) {
        while let Some(AddressRequest { assign, reply }) = requests.recv().await {
            let mut result = Ok(());
            if let Some(assigned) = assign {
                result = self.assign(assigned).await.map_err(|error| error.to_string());
                self.advertise(&plane, &agent);
            }
            let addresses = NodeAddresses {
                assigned: self.assigned.clone(),
                is_configured: self.config.has_explicit_cluster_address,
                portals: self.registered_portals(),
            };
            // The caller is gone only if the node is stopping.
            let _ = reply.send(result.map(|()| addresses));
        }
    }
}
