//! The keyring, `keyring.json` in the control directory: the only place where a member stores private keys.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use ashlar_control::State;
use ashlar_control::credentials::Secret;
use ashlar_control::ids::DiskId;
use ashlar_control::pki::{CaGeneration, Holdings};
use ashlar_control::revision::StateRevision;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::authority::{CaKey, EARLIER_CAS_MAX, generate_key};
use super::error::PkiError;
use super::trust::Trust;

const FILE: &str = "keyring.json";

/// Age at which a node certificate is renewed. It stays valid much longer, in case no holder of the CA key is up.
const RENEW_AFTER: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeCertificate {
    pub(super) generation: CaGeneration,
    /// When it was received, by the local clock.
    pub(super) received: SystemTime,
    /// See [`CaKey::sign`].
    pub(super) chain: String,
    /// The names for which it was requested.
    pub(super) names: Vec<String>,
}

/// The keys and certificates of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keyring {
    pub(super) cluster: Uuid,
    pub(super) disk: DiskId,
    /// The member's own key, which lasts as long as its membership.
    pub(super) node_key: Secret,
    pub(super) certificate: Option<NodeCertificate>,
    /// Whom to trust before the member has started, or if it has failed.
    pub(super) trust: Trust,
    /// The revision of the state from which `trust` was taken.
    pub(super) trust_revision: StateRevision,
    /// The CA keys, oldest first. Retired ones only cross-sign their successors.
    pub(super) ca_keys: Vec<CaKey>,
    /// A CA that this member has proposed, and has not seen committed.
    pub(super) candidate: Option<CaKey>,
}

/// Reads a JSON file, or returns `None` if it does not exist.
fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, PkiError> {
    let contents = match fs::read(path) {
        // The parser's message could quote a key.
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|_| io::Error::from(ErrorKind::InvalidData)),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error),
    };
    contents.map_err(|source| PkiError::File { operation: "read", path: path.to_owned(), source })
}

/// Replaces a JSON file atomically and durably. Only the owner can read it.
fn write(path: &Path, contents: &impl Serialize) -> Result<(), PkiError> {
    let write = || -> io::Result<()> {
        let new = path.with_added_extension("new");
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec(contents)?)?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        if let Some(directory) = path.parent() {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    };
    write().map_err(|source| PkiError::File { operation: "write", path: path.to_owned(), source })
}

/// Returns the key with which a node joins as `disk`. It is kept in `path`, so that a retry presents the same one.
pub(crate) fn join_key(path: &Path, disk: DiskId) -> Result<Secret, PkiError> {
    if let Ok(Some((owner, key))) = read::<(DiskId, Secret)>(path)
        && owner == disk
    {
        return Ok(key);
    }
    let key = generate_key()?;
    write(path, &(disk, &key))?;
    Ok(key)
}

impl Keyring {
    /// Creates a keyring that has only the node's key.
    pub(crate) fn new(cluster: Uuid, disk: DiskId, node_key: Secret) -> Self {
        Self {
            cluster,
            disk,
            node_key,
            certificate: None,
            trust: Trust::default(),
            trust_revision: StateRevision::ZERO,
            ca_keys: Vec::new(),
            candidate: None,
        }
    }

    /// Creates a keyring with a new node key.
    pub(crate) fn generate(cluster: Uuid, disk: DiskId) -> Result<Self, PkiError> {
        Ok(Self::new(cluster, disk, generate_key()?))
    }

    /// Reads the keyring in a control directory, if there is one.
    pub(crate) fn load(directory: &Path) -> Result<Option<Self>, PkiError> {
        read(&directory.join(FILE))
    }

    pub(crate) fn save(&self, directory: &Path) -> Result<(), PkiError> {
        write(&directory.join(FILE), self)
    }

    /// Reads a member's keyring. Creates it for a cluster's first member.
    pub(super) fn open(directory: &Path, cluster: Uuid, disk: DiskId) -> Result<Self, PkiError> {
        if let Some(keyring) = Self::load(directory)?
            && keyring.cluster == cluster
            && keyring.disk == disk
        {
            return Ok(keyring);
        }
        let keyring = Self::generate(cluster, disk)?;
        keyring.save(directory)?;
        Ok(keyring)
    }

    /// Copies the CA keys from the keyring in `directory` if that belongs to the same cluster.
    pub(crate) fn inherit_ca_keys(&mut self, directory: &Path) {
        if let Ok(Some(previous)) = Self::load(directory)
            && previous.cluster == self.cluster
        {
            self.add_ca_keys(previous.ca_keys);
        }
    }

    /// Sets the first certificate, and the CAs to trust until the state arrives.
    pub(crate) fn enroll(&mut self, ca_bundle: &str, generation: CaGeneration, chain: String) {
        self.trust = Trust::from_bundle(ca_bundle);
        self.set_certificate(generation, chain, Vec::new());
    }

    pub(super) fn set_certificate(&mut self, generation: CaGeneration, chain: String, names: Vec<String>) {
        self.certificate = Some(NodeCertificate { generation, received: SystemTime::now(), chain, names });
    }

    pub(super) fn add_ca_keys(&mut self, keys: impl IntoIterator<Item = CaKey>) {
        for key in keys {
            if self.ca_key(&key.certificate).is_none() {
                self.ca_keys.push(key);
            }
        }
        self.ca_keys.sort_by_key(|key| key.generation);
        self.ca_keys.drain(..self.ca_keys.len().saturating_sub(EARLIER_CAS_MAX + 1));
    }

    /// Returns the key of the CA with this certificate.
    pub(super) fn ca_key(&self, certificate: &str) -> Option<&CaKey> {
        self.ca_keys.iter().find(|key| key.certificate == certificate)
    }

    /// Copies the trusted CAs and keys from the state, and adopts the candidate CA if it has been committed.
    pub(super) fn follow(&mut self, state: &State) {
        let trust = Trust::from_state(state);
        // After a crash, the member replays states that are older than the keyring.
        if trust != self.trust && state.revision >= self.trust_revision {
            self.trust = trust;
            self.trust_revision = state.revision;
        }
        for (generation, ca) in &state.certificate_authorities {
            let committed = self.candidate.take_if(|candidate| candidate.certificate == ca.certificate);
            self.add_ca_keys(committed.map(|key| key.with_generation(*generation)));
        }
    }

    pub(super) fn holdings(&self, state: &State) -> Holdings {
        let held =
            state.certificate_authorities.iter().rfind(|(_, ca)| self.ca_key(&ca.certificate).is_some());
        Holdings {
            certificate: self
                .certificate
                .as_ref()
                .map(|certificate| certificate.generation)
                .unwrap_or_default(),
            ca_key: held.map(|(generation, _)| *generation).unwrap_or_default(),
        }
    }

    /// Returns whether the certificate is old or for other names, or the clock has since jumped backward.
    pub(super) fn is_renewal_due(&self, names: &[String], now: SystemTime) -> bool {
        let Some(certificate) = &self.certificate else { return true };
        let Ok(age) = now.duration_since(certificate.received) else { return true };
        certificate.names != names || age >= RENEW_AFTER
    }
}
