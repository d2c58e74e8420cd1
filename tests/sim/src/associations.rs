//! Hosts that hold connections, and their associations with one node (CONTROL C17, C18).
//!
//! They behave like Linux with the recommended connect options. A node's connections are updated whenever its agent
//! asks for them, so a suspended node accepts none.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{ConnectedHosts, Export, RefusedBoot};
use ashlar_control::ids::VolumeId;
use ashlar_io::Instant;
use ashlar_io::sync::Notify;
use ashlar_nvme::HostId;
use ashlar_nvme::holder::Boot;
use ashlar_sim::network::Network;

/// Time after which the target ends an association without traffic (NVME N7).
const KEEP_ALIVE_EXPIRY: Duration = Duration::from_millis(2_200);

/// A connection that the agent has seen this often cannot have raced with the removal of its export.
const ESTABLISHED_AFTER_POLLS: u32 = 5;

/// The address of all hosts that have a machine of their own.
const SEPARATE_HOST_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 2, 0, 1));

/// Returns the address of a machine's portal, from which its workloads also connect.
pub(crate) fn portal_ip(machine: usize) -> IpAddr {
    [10, 1, 0, machine as u8 + 1].into()
}

/// Whether a host still runs. One that has ended never returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum HostState {
    #[default]
    Running,
    /// It has closed its connections.
    Stopped,
    /// It has lost power, so only the keep-alive timeout ends its associations.
    Dead,
}

/// A pod or a virtual machine on a storage node, whose power and network it shares.
pub(crate) struct Workload {
    /// The only volume that it uses.
    pub(crate) volume: VolumeId,
    pub(crate) machine: usize,
    pub(crate) network: Network,
}

#[derive(Default)]
pub(crate) struct Host {
    /// A workload may keep its NQN when it moves, so several hosts can have the same one.
    pub(crate) nqn: String,
    /// Its Host Identifier, if it uses an exclusive attachment.
    pub(crate) boot: Option<HostId>,
    /// Its source address, if that is not the usual one.
    pub(crate) address: Option<IpAddr>,
    /// `None` for a separate machine that uses every volume.
    pub(crate) workload: Option<Workload>,
    pub(crate) state: Cell<HostState>,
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

    /// Returns one boot of a host that has an exclusive attachment.
    pub(crate) fn with_boot(nqn: String, boot: HostId) -> Self {
        Self { nqn, boot: Some(boot), has_discovery: Cell::new(true), ..Self::default() }
    }

    /// Returns a copy of a running host, which has another address.
    pub(crate) fn copy_with_ram(&self, address: IpAddr) -> Self {
        let nqn = self.nqn.clone();
        Self {
            nqn,
            boot: self.boot,
            address: Some(address),
            has_discovery: Cell::new(true),
            ..Self::default()
        }
    }

    pub(crate) fn source(&self) -> IpAddr {
        self.address.unwrap_or_else(|| self.machine().map_or(SEPARATE_HOST_IP, portal_ip))
    }

    /// Returns a host that connects to new paths, as the CSI plugin and `ashlar volume attach` make it do.
    pub(crate) fn for_workload(nqn: String, workload: Workload) -> Self {
        Self { nqn, workload: Some(workload), has_discovery: Cell::new(true), ..Self::default() }
    }

    /// Returns the storage node's machine on which the host runs, or has run.
    pub(crate) fn machine(&self) -> Option<usize> {
        self.workload.as_ref().map(|workload| workload.machine)
    }

    /// Returns the host's boot if an export admits only another one, or only another address.
    pub(crate) fn refused_boot(&self, export: &Export) -> Option<Boot> {
        let id = self.boot?;
        let holder = export.admission.holders.get(&self.nqn)?;
        let is_holder =
            holder.as_ref().is_some_and(|holder| holder.boot.id == id && holder.admits(self.source()));
        (!is_holder).then_some(Boot { id, address: self.source() })
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.get() == HostState::Running
    }

    pub(crate) fn uses(&self, volume: VolumeId) -> bool {
        self.is_running() && self.workload.as_ref().is_none_or(|workload| workload.volume == volume)
    }

    pub(crate) fn reaches(&self, volume: VolumeId, machine: usize) -> bool {
        let is_routable = |Workload { machine: own, network, .. }: &Workload| {
            *own == machine || (network.is_open(*own, machine) && network.is_open(machine, *own))
        };
        self.uses(volume)
            && self.workload.as_ref().is_none_or(is_routable)
            && !self.blocked.borrow().contains(&machine)
            && self.controllers.borrow().get(&volume).is_some_and(|machines| machines.contains(&machine))
    }
}

struct Association {
    last_traffic: Instant,
    /// The number of polls that have seen it.
    polls: u32,
}

/// The associations on one machine, by volume and index of the host.
pub(crate) struct Associations {
    machine: usize,
    open: BTreeMap<(VolumeId, usize), Association>,
    /// The latest refusal of each host that is not the holder of its attachment.
    refused: BTreeMap<(VolumeId, usize), RefusedBoot>,
    pub(crate) has_refused: Rc<Notify>,
}

impl Associations {
    pub(crate) fn new(machine: usize) -> Self {
        Self { machine, open: BTreeMap::new(), refused: BTreeMap::new(), has_refused: Rc::default() }
    }

    pub(crate) fn take_refused(&mut self) -> Vec<RefusedBoot> {
        std::mem::take(&mut self.refused).into_values().collect()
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
        for (index, host) in hosts.iter().enumerate() {
            for (&id, export) in exports.iter().filter(|(id, _)| host.uses(**id)) {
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
                    self.open.remove(&(id, index));
                } else if let Some(refusal) = self.refusal(hosts, index, id, export) {
                    self.open.remove(&(id, index));
                    if host.reaches(id, self.machine) {
                        self.refused.insert((id, index), refusal);
                        self.has_refused.notify_one();
                    }
                } else if host.reaches(id, self.machine) {
                    let new = Association { last_traffic: now, polls: 0 };
                    let association = self.open.entry((id, index)).or_insert(new);
                    association.last_traffic = now;
                    association.polls += 1;
                }
            }
        }
        self.open.retain(|(_, index), association| {
            hosts[*index].state.get() != HostState::Stopped
                && now.since(association.last_traffic) < KEEP_ALIVE_EXPIRY
        });
        let mut connected = BTreeMap::<_, BTreeMap<_, BTreeSet<_>>>::new();
        for (id, index) in self.open.keys() {
            let host = &hosts[*index];
            let sources = connected.entry(*id).or_default().entry(host.nqn.clone()).or_default();
            sources.insert(host.source());
        }
        connected.into()
    }

    /// Returns why the target refuses an attachment, if it does. A machine has one portal (CONTROL C89).
    fn refusal(
        &self,
        hosts: &[Rc<Host>],
        index: usize,
        volume: VolumeId,
        export: &Export,
    ) -> Option<RefusedBoot> {
        let host = &hosts[index];
        let id = host.boot?;
        let mut others = self.open.keys().filter(|(open, other)| *open == volume && *other != index);
        let occupant =
            others.find_map(|(_, other)| Some(&hosts[*other]).filter(|other| other.boot == host.boot));
        let boot =
            occupant.map(|_| Boot { id, address: host.source() }).or_else(|| host.refused_boot(export))?;
        let running = occupant.filter(|occupant| occupant.reaches(volume, self.machine));
        Some(RefusedBoot {
            volume,
            host: host.nqn.clone(),
            boot,
            original: running.map(|original| original.source()),
        })
    }

    /// Ends the associations of a volume. Its hosts reconnect at the next poll.
    pub(crate) fn disconnect(&mut self, volume: VolumeId) {
        self.open.retain(|(id, _), _| *id != volume);
    }

    /// Ends the associations of a removed export. Returns the index of each host that loses an established path.
    pub(crate) fn close(&mut self, volume: VolumeId) -> Vec<usize> {
        let closed = self.open.extract_if(.., |(id, _), _| *id == volume);
        let established = closed.filter(|(_, association)| association.polls >= ESTABLISHED_AFTER_POLLS);
        established.map(|((_, host), _)| host).collect()
    }
}
