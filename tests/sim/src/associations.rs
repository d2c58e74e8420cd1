//! Hosts that hold connections, and their associations with one node (CONTROL C17, C18).
//!
//! They behave like Linux with the recommended connect options. A node's connections are updated whenever its agent
//! asks for them, so a suspended node accepts none.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{ConnectedHosts, Export};
use ashlar_control::ids::VolumeId;
use ashlar_io::Instant;

/// Time after which the target ends an association without traffic (NVME N7).
const KEEP_ALIVE_EXPIRY: Duration = Duration::from_millis(2_200);

/// A connection that the agent has seen this often cannot have raced with the removal of its export.
const ESTABLISHED_AFTER_POLLS: u32 = 5;

/// A host that uses every volume.
#[derive(Default)]
pub(crate) struct Host {
    pub(crate) nqn: String,
    /// Whether the host connects to nodes that are advertised after it has attached a volume.
    pub(crate) has_discovery: Cell<bool>,
    /// The machines to which the link is down.
    pub(crate) blocked: RefCell<BTreeSet<usize>>,
    /// The machines to which the host keeps reconnecting.
    controllers: RefCell<BTreeMap<VolumeId, BTreeSet<usize>>>,
}

impl Host {
    pub(crate) fn new(nqn: String) -> Self {
        Self { nqn, ..Self::default() }
    }

    pub(crate) fn reaches(&self, volume: VolumeId, machine: usize) -> bool {
        !self.blocked.borrow().contains(&machine)
            && self.controllers.borrow().get(&volume).is_some_and(|machines| machines.contains(&machine))
    }
}

struct Association {
    last_traffic: Instant,
    /// The number of polls that have seen it.
    polls: u32,
}

/// The associations on one machine, by volume and host NQN.
pub(crate) struct Associations {
    machine: usize,
    open: BTreeMap<(VolumeId, String), Association>,
}

impl Associations {
    pub(crate) fn new(machine: usize) -> Self {
        Self { machine, open: BTreeMap::new() }
    }

    /// Lets hosts connect, expires silent ones and returns the rest. `advertised` returns the machines that discovery
    /// lists for a volume.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        hosts: &[Rc<Host>],
        exports: &BTreeMap<VolumeId, Export>,
        advertised: impl Fn(VolumeId) -> Vec<usize>,
    ) -> ConnectedHosts {
        for host in hosts {
            for (&id, export) in exports {
                let learns_paths = match host.controllers.borrow().get(&id) {
                    // The host attaches the volume now.
                    None => true,
                    Some(machines) => host.has_discovery.get() && !machines.contains(&self.machine),
                };
                if learns_paths {
                    host.controllers.borrow_mut().entry(id).or_default().extend(advertised(id));
                }
                // A simulated volume allows either all hosts or none.
                if export.admission.hosts.is_empty() {
                    self.open.remove(&(id, host.nqn.clone()));
                } else if host.reaches(id, self.machine) {
                    let new = Association { last_traffic: now, polls: 0 };
                    let association = self.open.entry((id, host.nqn.clone())).or_insert(new);
                    association.last_traffic = now;
                    association.polls += 1;
                }
            }
        }
        self.open.retain(|_, association| now.since(association.last_traffic) < KEEP_ALIVE_EXPIRY);
        let mut connected = BTreeMap::<_, BTreeSet<_>>::new();
        for (id, host) in self.open.keys() {
            connected.entry(*id).or_default().insert(host.clone());
        }
        connected.into()
    }

    /// Ends the associations of a volume. Its hosts reconnect at the next poll.
    pub(crate) fn disconnect(&mut self, volume: VolumeId) {
        self.open.retain(|(id, _), _| *id != volume);
    }

    /// Ends the associations of a removed export. Returns the hosts that have thereby lost an established path.
    pub(crate) fn close(&mut self, volume: VolumeId) -> Vec<String> {
        let closed = self.open.extract_if(.., |(id, _), _| *id == volume);
        let established = closed.filter(|(_, association)| association.polls >= ESTABLISHED_AFTER_POLLS);
        established.map(|((_, host), _)| host).collect()
    }
}
