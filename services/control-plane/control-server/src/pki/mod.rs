//! The cluster PKI: a member's keys and certificate, and the authentication of its peers (CONTROL C26, C28).
//!
//! [`ashlar_control::pki`] decides what to do; this module holds the keys and does it.
//!
//! | module | contents |
//! |---|---|
//! | `authority` | generating CAs and signing certificates |
//! | `crypto`, `error` | the TLS provider and fingerprints; errors |
//! | `trust` | which peers are members |
//! | `keyring` | the file with the private keys |
//! | `tls` | TLS configurations |
//! | `connections` | closing the connections of removed members |
//! | `removals`, `removal_probes` | learning of removals that this member has missed |
//! | `issuance` | requests for certificates and CA keys, and their handlers |
//! | `maintenance` | the tasks that follow the state and carry out rotations |

mod authority;
mod connections;
mod crypto;
mod error;
mod issuance;
mod keyring;
pub(crate) mod maintenance;
mod removal_probes;
mod removals;
mod tls;
mod trust;

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_control::ids::DiskId;
use ashlar_control::raft::Identity;
use parking_lot::{Mutex, RwLock};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

use self::connections::Connections;
use self::removals::{Removals, Reports};
use self::tls::TlsConfigs;
use self::trust::TrustReport;

pub use self::authority::PublicKey;
pub(crate) use self::connections::Closing;
pub use self::connections::PeerGuard;
pub use self::crypto::fingerprint;
pub use self::error::PkiError;
pub(crate) use self::issuance::state_and_voters;
pub(crate) use self::keyring::{Keyring, join_key};
pub(crate) use self::tls::{ALPN_FORWARDED, ALPN_LINK, ALPN_MEMBER, anonymous_config, join_config};
pub use self::trust::{Peer, PeerError};
use crate::runtimes::WorkClass;

/// Returns the CA fingerprint in a join secret, or `None` if it is missing or was cut off.
pub(crate) fn ca_fingerprint_in(secret: &str) -> Option<&str> {
    let (_, fingerprint) = secret.split_once('.')?;
    blake3::Hash::from_hex(fingerprint).is_ok().then_some(fingerprint)
}

/// A keyring and the TLS configurations made from it.
struct Active {
    keyring: Keyring,
    /// `None` until the node has a certificate.
    configs: Option<TlsConfigs>,
}

impl Active {
    fn new(keyring: Keyring) -> Result<Arc<Self>, PkiError> {
        Ok(Arc::new(Self { configs: TlsConfigs::new(&keyring)?, keyring }))
    }
}

/// A member's keyring in use.
pub(crate) struct Pki {
    directory: PathBuf,
    /// Serializes changes. Handshakes do not take it, so they never wait for the disk.
    writing: Mutex<()>,
    active: RwLock<Option<Arc<Active>>>,
    connections: Connections,
    removals: Removals,
}

impl Pki {
    /// Creates the PKI of a control directory, without reading it.
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            writing: Mutex::default(),
            active: RwLock::default(),
            connections: Connections::default(),
            removals: Removals::default(),
        }
    }

    /// Creates a PKI that only makes connections with `keyring`.
    pub(crate) fn from_keyring(keyring: Keyring) -> Result<Self, PkiError> {
        Ok(Self { active: RwLock::new(Some(Active::new(keyring)?)), ..Self::new(Path::new("")) })
    }

    fn active(&self) -> Option<Arc<Active>> {
        self.active.read().clone()
    }

    /// Starts using the member's keyring. Blocks on the disk.
    pub(crate) fn open(&self, identity: Identity) -> Result<(), PkiError> {
        let Identity { cluster, disk, .. } = identity;
        let _writing = self.writing.lock();
        if self.active().is_none_or(|active| active.keyring.disk != disk) {
            let keyring = Keyring::open(&self.directory, cluster, disk)?;
            *self.active.write() = Some(Active::new(keyring)?);
        }
        Ok(())
    }

    /// Stops using the keyring when the node leaves its cluster. Established connections stay until the next cluster's
    /// state refuses them.
    pub(crate) fn close(&self) {
        let _writing = self.writing.lock();
        *self.active.write() = None;
    }

    /// Changes and saves the keyring of the member with this disk ID.
    ///
    /// A change of trust takes effect at once and even if it cannot be saved, since it may lock a node out. Keys and
    /// certificates are used only once they are durable, since the member then reports that it has them.
    async fn update(
        self: &Arc<Self>,
        disk: DiskId,
        change: impl FnOnce(&mut Keyring) + Send + 'static,
    ) -> Result<(), PkiError> {
        let pki = Arc::clone(self);
        let update = move || {
            let _writing = pki.writing.lock();
            let before = pki.active().filter(|active| active.keyring.disk == disk).ok_or(PkiError::Closed)?;
            let mut keyring = before.keyring.clone();
            change(&mut keyring);
            if keyring == before.keyring {
                return Ok(());
            }
            let after = Active::new(keyring)?;
            let Keyring { trust, trust_revision, .. } = &after.keyring;
            if *trust != before.keyring.trust {
                let interim = Keyring {
                    trust: trust.clone(),
                    trust_revision: *trust_revision,
                    ..before.keyring.clone()
                };
                *pki.active.write() = Some(Active::new(interim)?);
                pki.connections.close_untrusted(|peer| trust.check(peer).map(drop));
            }
            after.keyring.save(&pki.directory)?;
            *pki.active.write() = Some(after);
            Ok(())
        };
        tokio::task::spawn_blocking(update).await.unwrap_or(Err(PkiError::Closed))
    }

    fn config<T>(&self, select: impl FnOnce(&TlsConfigs) -> &Arc<T>) -> Option<Arc<T>> {
        self.active()?.configs.as_ref().map(select).cloned()
    }

    /// Returns the server configuration, or `None` until the node has a certificate.
    pub(crate) fn server(&self) -> Option<Arc<ServerConfig>> {
        self.config(|configs| &configs.server)
    }

    /// Returns the client configuration for member connections.
    pub(crate) fn client(&self, class: WorkClass) -> Option<Arc<ClientConfig>> {
        match class {
            WorkClass::Failover => self.config(|configs| &configs.client),
            WorkClass::Management => self.config(|configs| &configs.forwarded),
        }
    }

    /// Returns the client configuration for data links.
    pub(crate) fn link(&self) -> Option<Arc<ClientConfig>> {
        self.config(|configs| &configs.link)
    }

    /// Identifies the peer that has presented `chain`, without checking it.
    pub(crate) fn identify(&self, chain: Option<&[CertificateDer<'_>]>) -> Option<Peer> {
        self.active()?.keyring.trust.identify(chain?)
    }

    /// Accepts a connection whose peer has presented `chain`, and closes it when that peer is no longer trusted.
    ///
    /// # Errors
    /// Fails with `PermissionDenied` if the peer is not a member.
    pub(crate) fn admit(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
        socket: impl AsFd,
        closing: Closing,
    ) -> io::Result<PeerGuard> {
        let refusal = |error: PeerError| io::Error::new(io::ErrorKind::PermissionDenied, error);
        let peer = self.identify(chain).ok_or_else(|| refusal(PeerError::Untrusted))?;
        // Track before checking, so that a concurrent removal is seen either here or by `close_untrusted`.
        let guard = self.connections.track(peer.clone(), socket, closing)?;
        self.check(&peer).map_err(refusal)?;
        Ok(guard)
    }

    /// See [`crate::ControlPlane::any_connection_to`].
    pub(crate) fn any_connection_to(
        &self,
        address: SocketAddr,
        condition: impl Fn(BorrowedFd<'_>) -> bool,
    ) -> bool {
        self.connections.any_to(address, condition)
    }

    /// Returns whom this node trusts, according to its own state.
    pub(crate) fn trust_report(&self) -> TrustReport {
        self.active().map(|active| active.keyring.trust.report()).unwrap_or_default()
    }

    /// Waits for the round of probes that is in progress, if any. Call it only on the failover runtime.
    pub(crate) async fn wait_for_probes(&self) {
        drop(self.removals.round().lock().await);
    }

    /// Checks a peer against the keyring and the reports of other members.
    fn check(&self, peer: &Peer) -> Result<(), PeerError> {
        let active = self.active().ok_or(PeerError::Untrusted)?;
        active.keyring.trust.check(peer)?;
        self.removals.check(&active.keyring.trust, peer)
    }

    /// Stores the reports of a round, and closes the connections that they dispute.
    fn add_reports(&self, reports: Reports) {
        self.removals.add_reports(reports);
        self.connections.close_untrusted(|peer| self.check(peer));
    }
}

#[cfg(test)]
mod tests;
