//! Parameters, validation and errors of target configuration changes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_auth::SecurityPolicy;
use ashlar_backend::{BackendError, BackendInfo};
use ashlar_nvme::ids::{Nguid, Nqn, Nsid};
use ashlar_reactor::Error as ReactorError;
use uuid::Uuid;

use crate::backend::OpenBackend;
use crate::inventory::{AnaState, HostAccess, Inventory, LbaSize, Namespace, Subsystem};
use crate::limits::NAMESPACES_MAX;

/// Longest serial number and model number, in ASCII characters (NVMe Base 2.0 §5.17.2.1).
const SERIAL_MAX: usize = 20;
const MODEL_MAX: usize = 40;

/// Parameters for adding a subsystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewSubsystem {
    pub nqn: Nqn,
    /// Serial number, at most 20 printable ASCII characters.
    pub serial: String,
    /// Model number, at most 40 printable ASCII characters.
    pub model: String,
    /// See [`Subsystem::project`].
    pub project: String,
    /// Hosts allowed to connect.
    pub hosts: HostAccess,
    /// Keys, and the mechanisms that hosts must use.
    pub security: Arc<SecurityPolicy>,
}

/// Parameters for adding a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewNamespace {
    /// Namespace ID, from 1 to [`NAMESPACES_MAX`].
    pub nsid: Nsid,
    /// Non-nil UUID: identical on all paths and unique within the target.
    pub uuid: Uuid,
    /// Non-zero NGUID: identical on all paths and unique within the target.
    pub nguid: Nguid,
    /// Logical block size.
    pub lba: LbaSize,
    /// Size in logical blocks, or `None` to use the whole backend.
    pub blocks: Option<u64>,
    /// Initial ANA state on this target.
    pub ana_state: AnaState,
}

/// Error changing the target's configuration. A change that fails validation has no effect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// A subsystem with this NQN already exists.
    #[error("subsystem {0} already exists")]
    SubsystemExists(Nqn),
    /// No subsystem has this NQN.
    #[error("subsystem {0} not found")]
    NoSubsystem(Nqn),
    /// The NQN is the well-known discovery NQN.
    #[error("subsystem NQN {0} is reserved for discovery")]
    ReservedName(Nqn),
    /// The serial or model number is invalid.
    #[error("the {field} of subsystem {subsystem} must be 1 to {max_len} printable ASCII characters")]
    InvalidText {
        /// Name of the invalid field.
        field: &'static str,
        subsystem: Nqn,
        /// Maximum length in characters.
        max_len: usize,
    },
    /// The namespace ID is in use.
    #[error("namespace {nsid} already exists in subsystem {subsystem}")]
    NamespaceExists { subsystem: Nqn, nsid: Nsid },
    /// The namespace does not exist.
    #[error("namespace {nsid} not found in subsystem {subsystem}")]
    NoNamespace { subsystem: Nqn, nsid: Nsid },
    /// The namespace ID is out of range.
    #[error("namespace ID {0} must be between 1 and {NAMESPACES_MAX}")]
    BadNsid(Nsid),
    /// Another namespace has the same UUID or NGUID, so hosts would treat the two as one.
    #[error("{field} {value} is already used by namespace {nsid} of subsystem {subsystem}")]
    IdentityTaken {
        /// UUID or NGUID.
        field: &'static str,
        value: Uuid,
        /// Subsystem of the existing namespace.
        subsystem: Nqn,
        /// ID of the existing namespace.
        nsid: Nsid,
    },
    /// A nil UUID or zero NGUID.
    #[error("namespace {nsid} requires a non-zero {field}")]
    NoIdentity {
        /// UUID or NGUID.
        field: &'static str,
        nsid: Nsid,
    },
    /// The size is zero or exceeds the backend.
    #[error(
        "invalid size for namespace {nsid}: {blocks} blocks of {lba} bytes must be non-zero and fit in \
         the {backend}-byte backend"
    )]
    BadSize {
        nsid: Nsid,
        /// Requested number of blocks.
        blocks: u64,
        /// Block size in bytes.
        lba: u32,
        /// Backend size in bytes.
        backend: u64,
    },
    /// The block size is smaller than the backend's minimum I/O size.
    #[error("invalid block size {lba} for namespace {nsid}: the backend requires at least {access} bytes")]
    BadBlockSize {
        nsid: Nsid,
        /// Requested block size in bytes.
        lba: u32,
        /// Minimum I/O size of the backend in bytes.
        access: u32,
    },
    /// The backend could not be opened.
    #[error("failed to open the backend of namespace {nsid}: {source}")]
    Open {
        nsid: Nsid,
        #[source]
        source: BackendError,
    },
    /// The portal's address could not be bound.
    #[error("failed to listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    /// A portal with this address already exists.
    #[error("portal {0} already exists")]
    PortalExists(SocketAddr),
    /// The key exchange threads could not be created.
    #[error("failed to start the key exchange threads: {0}")]
    Workers(#[source] std::io::Error),
    /// A core could not be reached.
    #[error("failed to reach a data core: {0}")]
    Core(#[from] ReactorError),
    /// The target has been stopped.
    #[error("the target has been stopped")]
    Stopped,
}

fn check_text(field: &'static str, text: &str, max_len: usize, subsystem: &Nqn) -> Result<(), ChangeError> {
    let printable = text.bytes().all(|byte| (0x20..0x7F).contains(&byte));
    if text.is_empty() || text.len() > max_len || !printable {
        return Err(ChangeError::InvalidText { field, subsystem: subsystem.clone(), max_len });
    }
    Ok(())
}

impl NewSubsystem {
    /// Validates the parameters and builds the subsystem.
    pub(super) fn check(self, inventory: &Inventory) -> Result<Subsystem, ChangeError> {
        if self.nqn.is_discovery() {
            return Err(ChangeError::ReservedName(self.nqn));
        }
        if inventory.subsystems.contains_key(&self.nqn) {
            return Err(ChangeError::SubsystemExists(self.nqn));
        }
        check_text("serial number", &self.serial, SERIAL_MAX, &self.nqn)?;
        check_text("model number", &self.model, MODEL_MAX, &self.nqn)?;
        let NewSubsystem { nqn, serial, model, project, hosts, security } = self;
        Ok(Subsystem { nqn, serial, model, project, hosts, security, namespaces: BTreeMap::new() })
    }
}

/// Validates a namespace size against its backend and returns it in blocks.
pub(super) fn check_size(
    nsid: Nsid,
    lba: LbaSize,
    blocks: Option<u64>,
    backend: &BackendInfo,
) -> Result<u64, ChangeError> {
    let max_blocks = backend.bytes >> lba.shift();
    let blocks = blocks.unwrap_or(max_blocks);
    if blocks == 0 || blocks > max_blocks {
        return Err(ChangeError::BadSize { nsid, blocks, lba: lba.bytes(), backend: backend.bytes });
    }
    Ok(blocks)
}

impl NewNamespace {
    /// Validates the parameters against the `existing` namespaces and builds the namespace.
    pub(super) fn check<'a>(
        &self,
        subsystem: &Nqn,
        opener: &impl OpenBackend,
        existing: impl Iterator<Item = (&'a Nqn, &'a Arc<Namespace>)>,
    ) -> Result<Namespace, ChangeError> {
        let nsid = self.nsid;
        let backend = opener.info();
        if nsid.0 == 0 || nsid.0 > NAMESPACES_MAX {
            return Err(ChangeError::BadNsid(nsid));
        }
        if self.uuid.is_nil() {
            return Err(ChangeError::NoIdentity { field: "UUID", nsid });
        }
        if self.nguid == Nguid::default() {
            return Err(ChangeError::NoIdentity { field: "NGUID", nsid });
        }
        for (owner, other) in existing {
            if owner == subsystem && other.nsid == nsid {
                return Err(ChangeError::NamespaceExists { subsystem: owner.clone(), nsid });
            }
            let identity = if other.uuid == self.uuid {
                Some(("UUID", self.uuid))
            } else if other.nguid == self.nguid {
                Some(("NGUID", Uuid::from_bytes(self.nguid.0)))
            } else {
                None
            };
            if let Some((field, value)) = identity {
                return Err(ChangeError::IdentityTaken {
                    field,
                    value,
                    subsystem: owner.clone(),
                    nsid: other.nsid,
                });
            }
        }
        if self.lba.bytes() < backend.access_bytes {
            return Err(ChangeError::BadBlockSize {
                nsid,
                lba: self.lba.bytes(),
                access: backend.access_bytes,
            });
        }
        let blocks = check_size(nsid, self.lba, self.blocks, &backend)?;
        Ok(Namespace {
            nsid,
            uuid: self.uuid,
            nguid: self.nguid,
            name: opener.name().map(str::to_owned),
            lba: self.lba,
            blocks,
            backend,
            // Each namespace has its own ANA group, whose ID is the NSID.
            ana_group: nsid.0,
            ana_state: self.ana_state,
            supports_reservations: false,
        })
    }
}
