//! Decides whether a TLS peer is a member (CONTROL C26, C28).
//!
//! A registered key decides by itself: it is accepted if its member exists and refused if the member was removed,
//! whatever CA has signed it. Any other key needs a certificate from a trusted CA. That covers the members that this
//! node has not heard of yet. Validity periods are ignored, so that neither a wrong clock nor a long downtime locks a
//! member out.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::State;
use ashlar_control::ids::DiskId;
use ashlar_control::pki::{self, CaGeneration};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;

use super::authority::NOT_BEFORE;
use super::crypto::{fingerprint, provider};

/// The reason that a peer is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The key belongs to a removed member.
    #[error("the node was removed from the cluster")]
    Removed,
    /// The key is not registered, and no trusted CA has signed it.
    #[error(
        "the certificate is from another cluster or a retired CA; if the control plane was recovered without \
         that node, rejoin it with `ashlar cluster join TOKEN --leave-current`"
    )]
    Untrusted,
    /// The peer names a member that has another key.
    #[error("the certificate does not belong to the member that the caller names")]
    WrongMember,
    /// Another member reports a change that revokes the peer, and this member has not applied it.
    #[error(
        "another member reports that the node is no longer a member; it is refused until the refusing member has \
         caught up with the leader"
    )]
    Disputed,
}

/// What a TLS handshake has proved about the other side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Fingerprint of its public key.
    key: String,
    /// Fingerprint of the newest CA that was trusted at the time and verified its certificate.
    issuer: Option<String>,
}

impl Peer {
    pub(super) fn key(&self) -> &str {
        &self.key
    }
}

/// Whom a member claims to trust. Keys are given by their fingerprints.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrustReport {
    pub(crate) member_keys: BTreeSet<String>,
    pub(crate) removed_keys: BTreeSet<String>,
    pub(crate) oldest_ca: CaGeneration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct KeyOwner {
    disk: DiskId,
    is_removed: bool,
}

/// The part of the state that authenticates members.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Trust {
    /// The certificates of the trusted CAs in PEM format, oldest first.
    authorities: Vec<String>,
    /// The registered keys by fingerprint.
    keys: BTreeMap<String, KeyOwner>,
    /// The generation of the first of `authorities`, if known.
    oldest_ca: CaGeneration,
}

/// Returns whether `ca` has signed the first certificate of `chain`, directly or through a cross-certificate.
pub(super) fn is_signed_by(chain: &[CertificateDer<'_>], ca: CertificateDer<'_>) -> bool {
    let Some((leaf, others)) = chain.split_first() else { return false };
    let mut roots = RootCertStore::empty();
    let now = UnixTime::since_unix_epoch(NOT_BEFORE);
    let algorithms = provider().signature_verification_algorithms.all;
    if roots.add(ca).is_err() {
        return false;
    }
    let Ok(leaf) = ParsedCertificate::try_from(leaf) else { return false };
    verify_server_cert_signed_by_trust_anchor(&leaf, &roots, others, now, algorithms).is_ok()
}

impl Trust {
    pub(super) fn from_state(state: &State) -> Self {
        let keys = state.member_keys.iter().map(|(disk, key)| {
            let is_removed = pki::member_of_disk(state, *disk).is_none();
            (key.fingerprint.clone(), KeyOwner { disk: *disk, is_removed })
        });
        let authorities = state.certificate_authorities.values().map(|ca| ca.certificate.clone());
        let oldest_ca = state.certificate_authorities.keys().next().copied().unwrap_or_default();
        Self { authorities: authorities.collect(), keys: keys.collect(), oldest_ca }
    }

    /// Trusts the CAs in a PEM bundle, and knows no keys.
    pub(super) fn from_bundle(bundle: &str) -> Self {
        let certificates = bundle.split_inclusive("-----END CERTIFICATE-----\n").map(str::to_owned);
        Self { authorities: certificates.collect(), ..Self::default() }
    }

    /// Returns the disk ID of the current member that has registered this key.
    pub(super) fn member_disk(&self, key: &str) -> Option<DiskId> {
        self.keys.get(key).filter(|owner| !owner.is_removed).map(|owner| owner.disk)
    }

    /// Returns the number of current members that have registered a key.
    pub(super) fn member_count(&self) -> usize {
        self.keys.values().filter(|owner| !owner.is_removed).count()
    }

    pub(super) fn report(&self) -> TrustReport {
        let keys = |is_removed: bool| {
            let matching = self.keys.iter().filter(|(_, owner)| owner.is_removed == is_removed);
            matching.map(|(key, _)| key.clone()).collect()
        };
        TrustReport { member_keys: keys(false), removed_keys: keys(true), oldest_ca: self.oldest_ca }
    }

    /// Returns whether `report` shows a removal or a retired CA that this node has not applied.
    pub(super) fn is_behind(&self, report: &TrustReport) -> bool {
        let is_applied = |key: &String| self.keys.get(key).is_some_and(|owner| owner.is_removed);
        report.oldest_ca > self.oldest_ca || !report.removed_keys.iter().all(is_applied)
    }

    /// Identifies the owner of a certificate chain. Returns `None` if the chain is malformed.
    pub(super) fn identify(&self, chain: &[CertificateDer<'_>]) -> Option<Peer> {
        let signed = |pem: &&String| {
            CertificateDer::from_pem_slice(pem.as_bytes()).is_ok_and(|ca| is_signed_by(chain, ca))
        };
        let issuer = self.authorities.iter().rfind(signed).map(|pem| fingerprint(pem.as_bytes()));
        Some(Peer { key: key_fingerprint(chain)?, issuer })
    }

    /// Identifies and checks the owner of a chain, verifying signatures only if its key is not registered.
    pub(super) fn authenticate(&self, chain: &[CertificateDer<'_>]) -> Result<Peer, PeerError> {
        let peer = match key_fingerprint(chain) {
            Some(key) if self.keys.contains_key(&key) => Peer { key, issuer: None },
            _ => self.identify(chain).ok_or(PeerError::Untrusted)?,
        };
        self.check(&peer)?;
        Ok(peer)
    }

    /// Checks that a peer is still trusted, and returns its disk ID if its key is registered.
    pub(super) fn check(&self, peer: &Peer) -> Result<Option<DiskId>, PeerError> {
        let is_issuer = |pem: &String| peer.issuer == Some(fingerprint(pem.as_bytes()));
        match self.keys.get(&peer.key) {
            Some(KeyOwner { is_removed: true, .. }) => Err(PeerError::Removed),
            Some(KeyOwner { disk, .. }) => Ok(Some(*disk)),
            None if self.authorities.iter().any(is_issuer) => Ok(None),
            None => Err(PeerError::Untrusted),
        }
    }

    /// Checks that a peer is still trusted and may act as the member with this disk ID. Not even a holder of the CA key
    /// can act as a member whose key is registered.
    pub(super) fn check_claim(&self, peer: &Peer, claimed: DiskId) -> Result<(), PeerError> {
        let is_valid = match self.check(peer)? {
            Some(disk) => disk == claimed,
            None => self.keys.values().all(|owner| owner.disk != claimed),
        };
        if is_valid { Ok(()) } else { Err(PeerError::WrongMember) }
    }
}

fn key_fingerprint(chain: &[CertificateDer<'_>]) -> Option<String> {
    let leaf = ParsedCertificate::try_from(chain.first()?).ok()?;
    Some(fingerprint(&leaf.subject_public_key_info()))
}
