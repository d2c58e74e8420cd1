//! The controllers of each host, counted and grouped on the accepting core.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ashlar_auth::Credentials;
use ashlar_nvme::{HostId, Nqn};

use crate::controller::{ControllerKind, ControllerShared};
use crate::limits::{CONTROLLERS_PER_SUBSYSTEM, DISCOVERY_CONTROLLERS_PER_PEER, Limits};
use crate::target::host_paths::HostPaths;

/// The account against which a controller is counted. Anyone can claim a host's NQN for discovery, which must not use
/// up the controllers of the real host (NVME N20).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum HostSlot {
    Host {
        nqn: Nqn,
        is_anonymous: bool,
    },
    /// Discovery without credentials, from this address.
    Discovery(IpAddr),
}

impl HostSlot {
    /// The result is constant for a queue, because an anonymous queue cannot authenticate later.
    pub(crate) fn new(kind: ControllerKind, host: &Nqn, peer: SocketAddr, credentials: &Credentials) -> Self {
        match (kind, credentials.is_anonymous()) {
            (ControllerKind::Discovery, true) => Self::Discovery(peer.ip()),
            (_, is_anonymous) => Self::Host { nqn: host.clone(), is_anonymous },
        }
    }
}

#[derive(Default)]
pub(crate) struct HostTable {
    /// The Host Identifier of each controller, by subsystem. A controller counts until its commands have finished.
    controllers: RefCell<HashMap<HostSlot, HashMap<Nqn, Vec<HostId>>>>,
    /// Number of anonymous discovery controllers from all addresses.
    discovery_total: Cell<usize>,
    /// The controllers that have had I/O queues, by host and subsystem.
    paths: RefCell<HashMap<(Nqn, Nqn), HostPaths>>,
}

impl HostTable {
    /// Counts a new controller, or returns false if that would exceed a limit.
    pub(crate) fn acquire_slot(&self, slot: &HostSlot, subsystem: &Nqn, id: HostId, limits: &Limits) -> bool {
        let mut controllers = self.controllers.borrow_mut();
        let subsystems = controllers.get(slot);
        let count: usize = subsystems.map_or(0, |subsystems| subsystems.values().map(Vec::len).sum());
        let in_subsystem = subsystems.and_then(|subsystems| subsystems.get(subsystem)).map_or(0, Vec::len);
        match slot {
            HostSlot::Host { .. } => {
                if count >= limits.controllers_per_host || in_subsystem >= CONTROLLERS_PER_SUBSYSTEM {
                    return false;
                }
            }
            HostSlot::Discovery(_) => {
                // An address gets half of what the others leave.
                let free = limits.anonymous_connections().saturating_sub(self.discovery_total.get());
                if count >= DISCOVERY_CONTROLLERS_PER_PEER.min(free) {
                    return false;
                }
                self.discovery_total.update(|total| total + 1);
            }
        }
        controllers.entry(slot.clone()).or_default().entry(subsystem.clone()).or_default().push(id);
        true
    }

    /// Returns whether a host still has a controller with another identifier than `id`.
    pub(crate) fn has_other_boot(&self, host: &Nqn, subsystem: &Nqn, id: HostId) -> bool {
        let controllers = self.controllers.borrow();
        let slots = [false, true].map(|is_anonymous| HostSlot::Host { nqn: host.clone(), is_anonymous });
        let mut ids = slots.iter().filter_map(|slot| controllers.get(slot)?.get(subsystem)).flatten();
        ids.any(|other| *other != id)
    }

    pub(crate) fn release_slot(&self, slot: &HostSlot, subsystem: &Nqn, id: HostId) {
        let mut controllers = self.controllers.borrow_mut();
        let Some(subsystems) = controllers.get_mut(slot) else { return };
        let Some(ids) = subsystems.get_mut(subsystem) else { return };
        let Some(index) = ids.iter().position(|counted| *counted == id) else { return };
        ids.swap_remove(index);
        if ids.is_empty() {
            subsystems.remove(subsystem);
        }
        if subsystems.is_empty() {
            controllers.remove(slot);
        }
        if let HostSlot::Discovery(_) = slot {
            self.discovery_total.update(|total| total - 1);
        }
    }

    /// Calls `update` with the paths of a host to a subsystem.
    pub(crate) fn with_paths<T>(
        &self,
        host: &Nqn,
        subsystem: &Nqn,
        update: impl FnOnce(&mut HostPaths) -> T,
    ) -> T {
        let key = (host.clone(), subsystem.clone());
        let mut all = self.paths.borrow_mut();
        let mut paths = all.remove(&key).unwrap_or_default();
        let result = update(&mut paths);
        if !paths.is_empty() {
            all.insert(key, paths);
        }
        result
    }

    pub(super) fn remove_path(&self, controller: &Arc<ControllerShared>) {
        self.with_paths(&controller.host_nqn, &controller.subsystem, |paths| paths.remove(controller));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: HostId = HostId([1; 16]);

    #[test]
    fn host_leaves_controller_ids_to_the_other_hosts_of_a_subsystem() {
        let [host, other_host, subsystem, other_subsystem] = ["a", "b", "c", "d"]
            .map(|name| Nqn::parse(&format!("nqn.2014-08.org.example:{name}")).expect("parse NQN"));
        let [host, other_host] = [host, other_host].map(|nqn| HostSlot::Host { nqn, is_anonymous: true });
        let table = HostTable::default();
        let acquire = |slot, subsystem| table.acquire_slot(slot, subsystem, ID, &Limits::default());
        for _ in 0..CONTROLLERS_PER_SUBSYSTEM {
            assert!(acquire(&host, &subsystem));
        }
        assert!(!acquire(&host, &subsystem));
        assert!(acquire(&other_host, &subsystem));
        assert!(acquire(&host, &other_subsystem));
        table.release_slot(&host, &subsystem, ID);
        assert!(acquire(&host, &subsystem));
    }

    #[test]
    fn addresses_with_idle_discovery_controllers_leave_some_to_others() {
        let limits = Limits { connections: 16 * 800, ..Limits::default() };
        let table = HostTable::default();
        let mut counts = [0; 5];
        for (last_byte, count) in (0..).zip(&mut counts) {
            let address = HostSlot::Discovery([10, 0, 0, last_byte].into());
            while table.acquire_slot(&address, &Nqn::discovery(), ID, &limits) {
                *count += 1;
            }
        }
        assert_eq!(counts, [256, 256, 144, 72, 36]);
    }
}
