//! The keyring, `keyring.json` and its copy: the only place where a member stores private keys.

use std::io::{self, ErrorKind};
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
use crate::identity_files;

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

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    // The parser's message could quote a key.
    serde_json::from_slice(bytes).map_err(|_| ErrorKind::InvalidData.into())
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PkiError {
    let path = path.to_owned();
    move |source| PkiError::File { operation, path, source }
}

/// Returns the key with which a node joins as `disk`. It is kept in `path`, so that a retry presents the same one.
pub(crate) fn join_key(path: &Path, disk: DiskId) -> Result<Secret, PkiError> {
    if let Ok(Some((owner, key))) = identity_files::read_file(path, decode::<(DiskId, Secret)>)
        && owner == disk
    {
        return Ok(key);
    }
    let key = generate_key()?;
    let write = || identity_files::write_file(path, &serde_json::to_vec(&(disk, &key))?);
    write().map_err(failed("write", path))?;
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
        identity_files::read(directory, FILE, decode, |keyring: &Self| keyring.disk)
            .map_err(failed("read", &directory.join(FILE)))
    }

    pub(crate) fn save(&self, directory: &Path) -> Result<(), PkiError> {
        let write = || identity_files::write(directory, FILE, &serde_json::to_vec(self)?);
        write().map_err(failed("write", &directory.join(FILE)))
    }

    /// Reads a member's keyring, and restores a damaged copy of it. Creates it for a cluster's first member.
    pub(super) fn open(directory: &Path, cluster: Uuid, disk: DiskId) -> Result<Self, PkiError> {
        let keyring = match Self::load(directory)? {
            Some(keyring) if keyring.cluster == cluster && keyring.disk == disk => keyring,
            _ => Self::generate(cluster, disk)?,
        };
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
