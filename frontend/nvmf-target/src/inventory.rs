//! Immutable description of the exported subsystems and portals, shared by all cores and replaced as a whole.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ashlar_auth::dhchap::Algorithms;
use ashlar_auth::{Credentials, Requirement, SecurityPolicy};
use ashlar_backend::BackendInfo;
use ashlar_nvme::Status;
use ashlar_nvme::ids::{Nguid, Nqn, Nsid};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use uuid::Uuid;

/// Size of a logical block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LbaSize {
    /// 512 bytes.
    B512,
    /// 4096 bytes.
    B4096,
}

impl LbaSize {
    /// Returns the base-2 logarithm of the size in bytes.
    pub const fn shift(self) -> u32 {
        match self {
            LbaSize::B512 => 9,
            LbaSize::B4096 => 12,
        }
    }

    pub const fn bytes(self) -> u32 {
        1 << self.shift()
    }
}

/// Asymmetric Namespace Access (ANA) state of a namespace on this target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum AnaState {
    /// This target serves the namespace.
    #[default]
    Optimized,
    /// This target does not serve the namespace; hosts must use another path.
    Inaccessible,
    /// The state is changing.
    Transition,
}

impl AnaState {
    /// Fails with the status for a command that needs the namespace, unless this target serves it.
    #[inline]
    pub(crate) fn check(self) -> Result<(), Status> {
        match self {
            AnaState::Optimized => Ok(()),
            AnaState::Inaccessible => Err(Status::ANA_INACCESSIBLE),
            AnaState::Transition => Err(Status::ANA_TRANSITION),
        }
    }
}

/// A namespace as hosts see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace {
    /// Namespace ID within the subsystem.
    pub nsid: Nsid,
    /// Namespace UUID: identical on all paths and unique within the target.
    pub uuid: Uuid,
    /// Namespace GUID: identical on all paths.
    pub nguid: Nguid,
    /// Name of the backend, if it has one.
    pub name: Option<String>,
    /// Logical block size.
    pub lba: LbaSize,
    /// Size in logical blocks.
    pub blocks: u64,
    pub backend: BackendInfo,
    /// ANA group: one per namespace, from 1.
    pub ana_group: u32,
    /// State of the ANA group on this target.
    pub ana_state: AnaState,
    /// Whether hosts can use reservations; see [`crate::Target::enable_reservations`].
    pub supports_reservations: bool,
}

/// What a host may do with the namespaces of a subsystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// All commands.
    ReadWrite,
    /// The namespaces are write protected for this host (NVME N6).
    ReadOnly,
}

/// The hosts allowed to connect to a subsystem. The default denies all hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAccess {
    /// Only the listed host NQNs.
    Listed(BTreeMap<Nqn, Permission>),
    /// Any host: only by explicit configuration (`allow_any_host`).
    Any(Permission),
}

impl HostAccess {
    /// Lets any host read and write.
    pub fn any_read_write() -> Self {
        Self::Any(Permission::ReadWrite)
    }

    /// Returns whether `host` may connect.
    pub fn allows(&self, host: &Nqn) -> bool {
        self.permission(host).is_some()
    }

    /// Returns the permission of `host`, or `None` if it may not connect.
    pub fn permission(&self, host: &Nqn) -> Option<Permission> {
        match self {
            HostAccess::Listed(hosts) => hosts.get(host).copied(),
            HostAccess::Any(permission) => Some(*permission),
        }
    }
}

impl Default for HostAccess {
    fn default() -> Self {
        HostAccess::Listed(BTreeMap::new())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subsystem {
    pub nqn: Nqn,
    /// Serial number, at most 20 ASCII characters.
    pub serial: String,
    /// Model number, at most 40 ASCII characters.
    pub model: String,
    /// The subsystems of a project have one share of the connections (NVME N27).
    pub project: String,
    /// Hosts allowed to connect.
    pub hosts: HostAccess,
    /// Keys, and the mechanisms that hosts must use.
    pub security: Arc<SecurityPolicy>,
    pub namespaces: BTreeMap<Nsid, Arc<Namespace>>,
}

/// An address that the target listens on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Portal {
    /// Listen address; may be a wildcard.
    pub listen: SocketAddr,
    /// Address to report in the discovery log instead of the one the host connected to (NVME N13).
    pub advertise: Option<SocketAddr>,
    /// PORTID in discovery entries, relative to [`Inventory::port_id_base`].
    pub port_id: u16,
    /// Only discovery is served here (the well-known port 8009).
    pub discovery_only: bool,
    /// Whether every connection must use TLS, including those for discovery (NVME N23).
    pub tls: Requirement,
}

/// A subsystem exported by other targets, which this target also lists in its discovery log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteSubsystem {
    /// Hosts allowed to connect.
    pub hosts: HostAccess,
    /// Address and PORTID of each remote portal.
    pub portals: Vec<(SocketAddr, u16)>,
    /// Whether the subsystem requires TLS of every host.
    pub tls: Requirement,
}

/// A snapshot of everything the target exports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Inventory {
    /// Subsystems by NQN. Successive inventories share unchanged entries.
    pub subsystems: OrdMap<Nqn, Arc<Subsystem>>,
    /// The security policy of the discovery subsystem.
    pub discovery_security: Arc<SecurityPolicy>,
    /// The hash functions and groups with which hosts may authenticate.
    pub dhchap_algorithms: Arc<Algorithms>,
    pub portals: Vec<Portal>,
    /// Subsystems exported by other targets.
    pub remote_subsystems: Arc<BTreeMap<Nqn, RemoteSubsystem>>,
    /// Offset added to each portal's PORTID to keep the IDs unique across the targets of a cluster.
    pub port_id_base: u16,
    /// More subsystems are still being loaded, so a Connect to an unknown one gets a retryable status.
    pub is_incomplete: bool,
    /// Incremented on every change.
    pub revision: u64,
}

impl Inventory {
    /// Returns the security policy of an NVM subsystem or of the discovery subsystem.
    pub fn security(&self, subsystem: &Nqn) -> Option<&Arc<SecurityPolicy>> {
        if subsystem.is_discovery() {
            return Some(&self.discovery_security);
        }
        self.subsystems.get(subsystem).map(|subsystem| &subsystem.security)
    }

    /// Returns whether `subsystem` exists and a connection of `host` from `peer` satisfies its security policy.
    pub(crate) fn accepts(
        &self,
        subsystem: &Nqn,
        host: &Nqn,
        peer: IpAddr,
        credentials: &Credentials,
    ) -> bool {
        self.security(subsystem).is_some_and(|policy| {
            policy.check(host, peer, credentials).is_ok() && policy.admits_source(host, peer)
        })
    }

    /// Returns the subsystems that were added, updated or removed (`None`) in `next`. Unchanged entries cost almost
    /// nothing, which matters because typically one of thousands changes at a time.
    pub(crate) fn changed<'a>(&'a self, next: &'a Inventory) -> Vec<(&'a Nqn, Option<&'a Arc<Subsystem>>)> {
        let changed = self.subsystems.diff(&next.subsystems).map(|item| match item {
            DiffItem::Add(nqn, current) | DiffItem::Update { new: (nqn, current), .. } => {
                (nqn, Some(current))
            }
            DiffItem::Remove(removed, _) => (removed, None),
        });
        changed.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_contains_only_changed_subsystems() {
        let name = |name: &str| Nqn::parse(&format!("nqn.2014-08.org.example:{name}")).expect("parse NQN");
        let new = |serial: &str| {
            Arc::new(Subsystem {
                nqn: name("x"),
                serial: serial.to_owned(),
                model: "m".to_owned(),
                project: String::new(),
                hosts: HostAccess::any_read_write(),
                security: Arc::default(),
                namespaces: BTreeMap::new(),
            })
        };
        let same = new("1");
        let other = new("2");
        let inventory = |subsystems: &[(&str, &Arc<Subsystem>)]| Inventory {
            subsystems: subsystems
                .iter()
                .map(|(suffix, subsystem)| (name(suffix), Arc::clone(subsystem)))
                .collect(),
            ..Inventory::default()
        };
        let old = inventory(&[("a", &same), ("b", &same), ("c", &same), ("e", &same)]);
        let next = inventory(&[("b", &same), ("c", &other), ("d", &same)]);
        let changed = old.changed(&next);
        let diff: Vec<_> =
            changed.iter().map(|(nqn, current)| (nqn.to_string().pop(), current.is_some())).collect();
        let entry = |name, exists| (Some(name), exists);
        assert_eq!(diff, [entry('a', false), entry('c', true), entry('d', true), entry('e', false)]);
    }
}
