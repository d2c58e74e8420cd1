//! The state of the accepting core that outlives a single connection.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use ashlar_reactor::Notify;
use ashlar_reactor::numa::NumaNode;

use crate::transport::generated_keys::GeneratedKeys;
use crate::transport::log_limiter::LogLimiter;

/// Active listeners, and per-peer counts of connections that have not completed Connect.
#[derive(Default)]
pub(crate) struct Acceptors {
    /// The signal that stops the listener on each address.
    portals: RefCell<BTreeMap<SocketAddr, Rc<Notify>>>,
    /// NUMA nodes of the local addresses, as of the last time a portal was added.
    nic_nodes: RefCell<BTreeMap<IpAddr, NumaNode>>,
    unbound: RefCell<HashMap<IpAddr, usize>>,
    unbound_total: Cell<usize>,
    pub(super) generated_keys: RefCell<GeneratedKeys>,
    /// Rate-limits log messages about failed accepts.
    pub(super) failure_log: LogLimiter,
    /// Rate-limits log messages about rejected connections and Connect commands.
    pub(super) rejection_log: LogLimiter,
}

impl Acceptors {
    /// Returns the NUMA node of the network interface that has the address `local`.
    pub(super) fn nic_node(&self, local: SocketAddr) -> Option<NumaNode> {
        self.nic_nodes.borrow().get(&local.ip()).copied()
    }

    pub(super) fn set_nic_nodes(&self, nic_nodes: BTreeMap<IpAddr, NumaNode>) {
        self.nic_nodes.replace(nic_nodes);
    }

    /// Counts a connection until it has completed Connect.
    pub(super) fn add_unbound(&self, peer: IpAddr) {
        *self.unbound.borrow_mut().entry(peer).or_default() += 1;
        self.unbound_total.update(|total| total + 1);
    }

    pub(super) fn remove_unbound(&self, peer: IpAddr) {
        self.unbound_total.update(|total| total - 1);
        let mut peers = self.unbound.borrow_mut();
        if let Some(count) = peers.get_mut(&peer) {
            *count -= 1;
            if *count == 0 {
                peers.remove(&peer);
            }
        }
    }

    pub(super) fn unbound_from(&self, peer: IpAddr) -> usize {
        self.unbound.borrow().get(&peer).copied().unwrap_or(0)
    }

    pub(super) fn unbound_total(&self) -> usize {
        self.unbound_total.get()
    }

    /// Returns the signal on which the portal's listener must stop.
    pub(super) fn add_portal(&self, address: SocketAddr) -> Rc<Notify> {
        let stop = Rc::new(Notify::new());
        self.portals.borrow_mut().insert(address, Rc::clone(&stop));
        stop
    }

    /// Stops listening on the portals whose addresses are not in `kept`.
    pub(crate) fn retain(&self, kept: &[SocketAddr]) {
        for (_, stop) in self.portals.borrow_mut().extract_if(.., |address, _| !kept.contains(address)) {
            stop.notify_one();
        }
    }

    /// Stops listening on all portals.
    pub(crate) fn remove_all(&self) {
        self.retain(&[]);
    }
}
