//! Generates CAs and signs node certificates.

use std::time::{Duration, SystemTime};

use ashlar_control::State;
use ashlar_control::credentials::Secret;
use ashlar_control::ids::MemberId;
use ashlar_control::pki::CaGeneration;
use ashlar_proto::SERVER_NAME;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, date_time_ymd,
};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::ServerName;
use uuid::Uuid;

use super::crypto::fingerprint;
use super::error::PkiError;

/// Validity of node certificates, which only API clients check.
const VALIDITY: Duration = Duration::from_hours(30 * 24);

/// 2020-01-01 as Unix time: the start of every certificate's validity, and the time at which members verify each other.
pub(super) const NOT_BEFORE: Duration = Duration::from_secs(1_577_836_800);

/// Number of earlier CAs that cross-sign the current one, and thus of rotations that a client or a stopped node can
/// miss. Each adds about 900 bytes to a handshake.
pub(super) const EARLIER_CAS_MAX: usize = 16;

/// Maximum number of a node's own names in its certificate.
const NAMES_MAX: usize = 32;

/// Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.
pub(super) fn host_of(address: &str) -> String {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']).to_owned()
}

/// Returns the names that a member's certificate must cover: its addresses, and its node's name and portal addresses.
pub(super) fn member_names(state: &State, member: MemberId) -> Vec<String> {
    let addresses = state.members.get(&member).into_iter().flat_map(|member| member.addresses());
    let mut names = Vec::from_iter(addresses.map(|address| host_of(address)));
    names.dedup();
    if let Some((_, node)) = state.node_of_member(member) {
        let hosts = node.addresses.iter().map(|address| host_of(address));
        for name in [node.name.clone()].into_iter().chain(hosts) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
    names
}

/// The public key of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    /// Parses an uncompressed ECDSA P-256 point (SEC 1, section 2.3.3). Returns `None` for another format.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        (bytes.len() == 65 && bytes.first() == Some(&4)).then(|| Self(bytes.to_vec()))
    }

    /// Returns the public part of a PKCS #8 key in PEM format.
    pub(crate) fn of(private_key: &Secret) -> Result<Self, PkiError> {
        Ok(Self(KeyPair::from_pem(&private_key.0)?.public_key_raw().to_vec()))
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.0.clone()
    }

    /// Returns the hash of the key's SubjectPublicKeyInfo, under which it is registered.
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.subject_public_key_info())
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Generates a private key, as PKCS #8 in PEM format.
pub(super) fn generate_key() -> Result<Secret, PkiError> {
    Ok(Secret(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem()))
}

/// A CA with its private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CaKey {
    pub(super) generation: CaGeneration,
    /// The common name, from which the certificate's parameters follow, so that signing needs no X.509 parser.
    name: String,
    /// The self-signed certificate in PEM format.
    pub(super) certificate: String,
    pub(super) key: Secret,
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    // Valid for 100 years, so that the CA never expires unnoticed.
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2120, 1, 1);
    params
}

impl CaKey {
    /// Generates a CA that has no generation yet.
    pub(super) fn generate() -> Result<Self, PkiError> {
        let name = format!("Ashlar CA {}", Uuid::new_v4());
        let key = generate_key()?;
        let certificate = ca_params(&name).self_signed(&KeyPair::from_pem(&key.0)?)?.pem();
        Ok(Self { generation: CaGeneration::NONE, name, certificate, key })
    }

    pub(super) fn with_generation(self, generation: CaGeneration) -> Self {
        Self { generation, ..self }
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, PkiError> {
        Ok(Issuer::new(ca_params(&self.name), KeyPair::from_pem(&self.key.0)?))
    }

    /// Signs a certificate for a node's key and names, and returns its chain in PEM format: the certificate, this CA,
    /// and for each earlier CA in `others` a cross-certificate of this one (RFC 4210, section 4.4) and its own
    /// certificate.
    pub(super) fn sign(
        &self,
        node: &PublicKey,
        names: &[String],
        others: &[Self],
        now: SystemTime,
    ) -> Result<String, PkiError> {
        // Clients reject a certificate with a malformed name, and node names need not be DNS names.
        let names = names.iter().map(String::as_str).filter(|name| ServerName::try_from(*name).is_ok());
        let names = [SERVER_NAME].into_iter().chain(names.take(NAMES_MAX)).map(str::to_owned);
        let mut params = CertificateParams::new(Vec::from_iter(names))?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let not_before = SystemTime::UNIX_EPOCH + NOT_BEFORE;
        params.not_before = not_before.into();
        params.not_after = (now.max(not_before) + VALIDITY).into();
        let mut chain = params.signed_by(node, &self.issuer()?)?.pem() + &self.certificate;
        let own_key = PublicKey::of(&self.key)?;
        // A signature by a later CA would keep this one valid after its retirement.
        for earlier in others.iter().filter(|other| other.generation < self.generation) {
            chain += &ca_params(&self.name).signed_by(&own_key, &earlier.issuer()?)?.pem();
            chain += &earlier.certificate;
        }
        Ok(chain)
    }
}
