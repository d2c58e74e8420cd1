//! The keys that a subsystem accepts, and what it requires of hosts.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_nvme::Nqn;

use crate::keys::{DhchapKey, TlsKey};

/// The DH-HMAC-CHAP secrets of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhchapKeys {
    /// Authenticates the host (`nvme connect --dhchap-secret`).
    pub host: DhchapKey,
    /// Authenticates the controller, if the host asks for that (`--dhchap-ctrl-secret`).
    pub controller: Option<DhchapKey>,
}

/// The keys of one host. Each list holds the current key first; during a rotation, the previous key follows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostKeys {
    /// If not empty, the host must authenticate on every queue.
    pub dhchap: Vec<DhchapKeys>,
    /// If not empty, the host must use TLS on every queue.
    pub tls: Vec<TlsKey>,
}

/// Whether hosts may connect without a security mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Requirement {
    /// Only hosts that have a key for the mechanism must use it.
    #[default]
    Optional,
    /// Every host must use the mechanism.
    Required,
}

/// The security settings of one subsystem. The default has no keys and requires nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SecurityPolicy {
    /// In-band authentication with DH-HMAC-CHAP.
    pub authentication: Requirement,
    /// TLS 1.3, with a configured key or by secure concatenation.
    pub tls: Requirement,
    /// Keys by host NQN. A key does not grant access; the host must also be allowed to connect.
    pub hosts: BTreeMap<Nqn, Arc<HostKeys>>,
}
