//! The discovery log: the subsystems and portals available to one host (NVMe Base 2.0 §5.16.1.23, NVME N13).

use std::net::{IpAddr, SocketAddr};

use ashlar_auth::{Requirement, SecurityPolicy};
use ashlar_nvme::Wire;
use ashlar_nvme::identify::ascii_field;
use ashlar_nvme::ids::{Cntlid, Nqn};
use ashlar_nvme::log::discovery::{
    AddressFamily, DiscoveryEntry, DiscoveryHeader, SecureChannel, SubsystemType, TREQ_DISABLE_SQ_FLOW,
    TcpSecurity, TransportType, eflags,
};
use ashlar_nvme::wire::{U16, U64};

use crate::inventory::{HostAccess, Inventory, Portal};
use crate::limits;

/// The discovery entries visible to one host, with their generation counter.
#[derive(Debug)]
pub(super) struct DiscoveryView {
    pub(super) entries: Vec<DiscoveryEntry>,
    /// GENCTR: the inventory revision at which the entries last changed, so it also increases across reconnects.
    pub(super) generation: u64,
}

impl DiscoveryView {
    /// Replaces the entries and returns whether they changed.
    pub(super) fn replace(&mut self, entries: Vec<DiscoveryEntry>, revision: u64) -> bool {
        let changed = entries != self.entries;
        if changed {
            self.generation = revision.max(self.generation.wrapping_add(1));
            self.entries = entries;
        }
        changed
    }

    /// Encodes the complete log page.
    pub(super) fn log(&self) -> Vec<u8> {
        let mut header = DiscoveryHeader::zeroed();
        header.genctr = U64::new(self.generation);
        header.numrec = U64::new(self.entries.len() as u64);
        let mut log = Vec::with_capacity(DiscoveryHeader::SIZE + self.entries.len() * DiscoveryEntry::SIZE);
        log.extend_from_slice(header.bytes());
        for entry in &self.entries {
            log.extend_from_slice(entry.bytes());
        }
        log
    }
}

/// Returns the address to advertise for a portal: the configured address, else the listen address, else (for a
/// wildcard) the local address of this host's connection. Returns `None` if there is no usable non-wildcard address.
fn advertised_address(portal: &Portal, local: SocketAddr) -> Option<SocketAddr> {
    let usable = |address: &SocketAddr| !address.ip().is_unspecified() && address.port() != 0;
    portal.advertise.filter(usable).or_else(|| {
        let listen_ip = portal.listen.ip();
        let ip = if listen_ip.is_unspecified() { local.ip() } else { listen_ip }.to_canonical();
        // A wildcard listener accepts only its own address family.
        let same_family = portal.listen.is_ipv4() == ip.is_ipv4();
        Some(SocketAddr::new(ip, portal.listen.port())).filter(usable).filter(|_| same_family)
    })
}

/// Returns whether `portal` accepted the connection with this local address.
fn accepts(portal: &Portal, local: SocketAddr) -> bool {
    let ip = portal.listen.ip();
    portal.listen.port() == local.port()
        && (ip.is_unspecified() || ip.to_canonical() == local.ip().to_canonical())
}

fn entry(
    subtype: SubsystemType,
    nqn: &Nqn,
    address: SocketAddr,
    port_id: u16,
    tls: Requirement,
) -> DiscoveryEntry {
    let mut entry = DiscoveryEntry::zeroed();
    entry.trtype = TransportType::Tcp.code();
    entry.adrfam = match address.ip() {
        IpAddr::V4(_) => AddressFamily::Ipv4.code(),
        IpAddr::V6(_) => AddressFamily::Ipv6.code(),
    };
    entry.subtype = subtype.code();
    let (secure_channel, security) = match tls {
        Requirement::Required => (SecureChannel::Required, TcpSecurity::Tls13),
        // This host has no key. With "not required", nvme-cli would request TLS from the kernel anyway (NVME N13).
        Requirement::Optional => (SecureChannel::NotSpecified, TcpSecurity::None),
    };
    entry.treq = secure_channel.code() | TREQ_DISABLE_SQ_FLOW;
    entry.portid = U16::new(port_id);
    entry.cntlid = U16::new(Cntlid::DYNAMIC.0);
    entry.asqsz = U16::new(limits::ADMIN_QUEUE_ENTRIES_MAX);
    if subtype == SubsystemType::CurrentDiscovery {
        // Persistent connections are supported, and all portals return the same information.
        entry.eflags = U16::new(eflags::EPCSD | eflags::DUPRETINFO);
    }
    entry.trsvcid = ascii_field(&address.port().to_string());
    entry.subnqn = nqn.to_field();
    entry.traddr = ascii_field(&address.ip().to_string());
    if let Some(sectype) = entry.tsas.first_mut() {
        *sectype = security.code();
    }
    entry
}

/// Returns the discovery entries for `host` connected at `local`: the discovery subsystem on that portal, and each
/// accessible subsystem on each local or remote portal.
pub fn entries(inventory: &Inventory, host: &Nqn, local: SocketAddr) -> Vec<DiscoveryEntry> {
    let port = |portal: &Portal| {
        let port_id = portal.port_id.saturating_add(inventory.port_id_base);
        advertised_address(portal, local).map(|address| (address, port_id, portal.tls))
    };
    let tls = |policy: &SecurityPolicy, portal| {
        if policy.requires_tls(host) { Requirement::Required } else { portal }
    };
    let current_portal = inventory.portals.iter().find(|portal| accepts(portal, local));
    let discovery_entry = current_portal.and_then(port).map(|(address, port_id, portal)| {
        let tls = tls(&inventory.discovery_security, portal);
        entry(SubsystemType::CurrentDiscovery, &Nqn::discovery(), address, port_id, tls)
    });
    let portals: Vec<_> =
        inventory.portals.iter().filter(|portal| !portal.discovery_only).filter_map(port).collect();
    let allowed = inventory.subsystems.values().filter(|subsystem| subsystem.hosts.allows(host));
    let subsystems = allowed.flat_map(|subsystem| {
        portals.iter().map(move |&(address, port_id, portal)| {
            entry(SubsystemType::Nvm, &subsystem.nqn, address, port_id, tls(&subsystem.security, portal))
        })
    });
    let remote = inventory.remote_subsystems.iter().filter(|(_, subsystem)| subsystem.hosts.allows(host));
    let remote = remote.flat_map(|(nqn, subsystem)| {
        // In a cluster, a host has the same keys for discovery and for every volume that lists it.
        let tls = match subsystem.hosts {
            HostAccess::Listed(_) => tls(&inventory.discovery_security, subsystem.tls),
            HostAccess::Any(_) => subsystem.tls,
        };
        let portals = subsystem.portals.iter();
        portals.map(move |&(address, port_id)| entry(SubsystemType::Nvm, nqn, address, port_id, tls))
    });
    discovery_entry.into_iter().chain(subsystems).chain(remote).collect()
}
