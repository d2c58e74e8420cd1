//! The discovery log: the subsystems and portals available to one host (NVMe Base 2.0 §5.16.1.23, NVME N13).

use std::net::{IpAddr, SocketAddr};

use ashlar_auth::{Requirement, SecurityPolicy};
use ashlar_nvme::Wire;
use ashlar_nvme::identify::ascii_field;
use ashlar_nvme::ids::{Cntlid, Nqn};
use ashlar_nvme::log::discovery::{
    AddressFamily, DiscoveryEntry, DiscoveryHeader, SecureChannel, SubsystemType, TREQ_DISABLE_SQ_FLOW,
    eflags,
};
use ashlar_nvme::wire::{U16, U64};

use super::binding::Binding;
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
    if let Some(configured) = portal.advertise.filter(usable) {
        return Some(configured);
    }
    let listen_ip = portal.listen.ip();
    let ip = if listen_ip.is_unspecified() { local.ip() } else { listen_ip };
    let ip = ip.to_canonical();
    // A wildcard listener accepts only its own address family.
    if portal.listen.is_ipv4() != ip.is_ipv4() {
        return None;
    }
    let address = SocketAddr::new(ip, portal.listen.port());
    usable(&address).then_some(address)
}

/// Returns whether `portal` accepted the connection with this local address.
fn accepts(portal: &Portal, local: SocketAddr) -> bool {
    let ip = portal.listen.ip();
    portal.listen.port() == local.port()
        && (ip.is_unspecified() || ip.to_canonical() == local.ip().to_canonical())
}

fn entry(
    binding: Binding,
    subtype: SubsystemType,
    nqn: &Nqn,
    address: SocketAddr,
    port_id: u16,
    tls: Requirement,
) -> DiscoveryEntry {
    let mut entry = DiscoveryEntry::zeroed();
    entry.trtype = binding.trtype.code();
    entry.adrfam = match address.ip() {
        IpAddr::V4(_) => AddressFamily::Ipv4.code(),
        IpAddr::V6(_) => AddressFamily::Ipv6.code(),
    };
    entry.subtype = subtype.code();
    let secure_channel = match tls {
        Requirement::Required => SecureChannel::Required,
        // This host has no key. With "not required", nvme-cli would request TLS from the kernel anyway (NVME N13).
        Requirement::Optional => SecureChannel::NotSpecified,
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
    entry.tsas = (binding.address_subtype)(tls);
    entry
}

/// Returns the discovery entries for `host` connected at `local`: the discovery subsystem on that portal, and each
/// accessible subsystem on each local or remote portal.
pub fn entries(
    inventory: &Inventory,
    host: &Nqn,
    binding: Binding,
    local: SocketAddr,
) -> Vec<DiscoveryEntry> {
    let port_id = |portal: &Portal| portal.port_id.saturating_add(inventory.port_id_base);
    let tls = |policy: &SecurityPolicy, otherwise| {
        if policy.requires_tls(host) { Requirement::Required } else { otherwise }
    };
    let mut entries = Vec::new();
    if let Some(portal) = inventory.portals.iter().find(|portal| accepts(portal, local))
        && let Some(address) = advertised_address(portal, local)
    {
        let tls = tls(&inventory.discovery_security, portal.tls);
        let subtype = SubsystemType::CurrentDiscovery;
        entries.push(entry(binding, subtype, &Nqn::discovery(), address, port_id(portal), tls));
    }
    for subsystem in inventory.subsystems.values().filter(|subsystem| subsystem.hosts.allows(host)) {
        for portal in inventory.portals.iter().filter(|portal| !portal.discovery_only) {
            let Some(address) = advertised_address(portal, local) else { continue };
            // A host on another machine would connect to itself.
            if address.ip().is_loopback() && !local.ip().is_loopback() {
                continue;
            }
            let tls = tls(&subsystem.security, portal.tls);
            entries.push(entry(binding, SubsystemType::Nvm, &subsystem.nqn, address, port_id(portal), tls));
        }
    }
    for (nqn, subsystem) in inventory.remote_subsystems.iter() {
        if !subsystem.hosts.allows(host) {
            continue;
        }
        // In a cluster, a host has the same keys for discovery and for every volume that lists it.
        let tls = match subsystem.hosts {
            HostAccess::Listed(_) => tls(&inventory.discovery_security, subsystem.tls),
            HostAccess::Any(_) => subsystem.tls,
        };
        for &(address, port_id) in &subsystem.portals {
            entries.push(entry(binding, SubsystemType::Nvm, nqn, address, port_id, tls));
        }
    }
    entries
}
