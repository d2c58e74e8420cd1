//! The cluster PKI: the CA, node certificate rotation and TLS configurations.
//!
//! Every member holds the CA key and issues its own certificate daily. Node keys are never written to disk. Members
//! ignore each other's validity periods: checking them would not stop a holder of the CA key, but would lock out a
//! member with a wrong clock.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use ashlar_control::state::{CertificateAuthority, Secret};
use ashlar_proto::SERVER_NAME;
use parking_lot::{Mutex, MutexGuard};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject as _};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error as TlsError,
    RootCertStore, ServerConfig, SignatureScheme, version,
};
use uuid::Uuid;

use crate::plane::ControlPlane;

/// ALPN protocols (RFC 7301) for API clients, members and data links.
const ALPN_CLIENT: &[u8] = b"h2";
pub(crate) const ALPN_MEMBER: &[u8] = b"ashlar-member/1";
pub(crate) const ALPN_LINK: &[u8] = b"ashlar-link/2";
/// Data links of version 0.3, which do not use TLS records after the handshake.
pub(crate) const ALPN_LINK_LEGACY: &[u8] = b"ashlar-link/1";

/// Renewal interval and validity of node certificates. The margin allows for client clock skew.
const RENEW_AFTER: Duration = Duration::from_hours(24);
const VALIDITY: Duration = Duration::from_hours(30 * 24);

/// 2020-01-01 as Unix time: the start of every certificate's validity, and the time at which members verify each other.
const NOT_BEFORE: Duration = Duration::from_secs(1_577_836_800);

/// Local copy of the CA, which a new member needs before it can receive the state.
const CA_FILE: &str = "authority.json";

/// Retry interval for loading the CA.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Failure to generate, parse or load a certificate.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A key or certificate could not be generated.
    #[error(transparent)]
    Generate(#[from] rcgen::Error),
    /// The PEM data is malformed.
    #[error(transparent)]
    Parse(#[from] pem::Error),
    /// The TLS library rejected a key or certificate.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Returns the hex-encoded BLAKE3 hash of a certificate or secret.
pub fn fingerprint(data: &[u8]) -> String {
    blake3::hash(data).to_hex().to_string()
}

/// Returns the CA certificate's parameters. They are deterministic, so members can sign without parsing the
/// certificate.
fn ca_params(cluster: Uuid) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("Ashlar cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    // Valid for 100 years, so that the CA never expires unnoticed.
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2120, 1, 1));
    params
}

/// Generates a cluster CA.
pub(crate) fn generate_ca(cluster: Uuid) -> Result<CertificateAuthority, rcgen::Error> {
    let key = KeyPair::generate()?;
    let certificate = ca_params(cluster).self_signed(&key)?.pem();
    Ok(CertificateAuthority { certificate, key: Secret(key.serialize_pem()) })
}

/// Returns the fingerprint of the CA certificate.
fn ca_fingerprint(ca: &CertificateAuthority) -> Result<String, PkiError> {
    Ok(fingerprint(&CertificateDer::from_pem_slice(ca.certificate.as_bytes())?))
}

/// Generates a join secret. It ends with the CA fingerprint, which lets the joining node authenticate the cluster.
pub fn generate_join_secret(ca: &CertificateAuthority) -> Result<String, PkiError> {
    Ok(format!("{}{}.{}", Uuid::new_v4().simple(), Uuid::new_v4().simple(), ca_fingerprint(ca)?))
}

/// Returns the CA fingerprint in a join secret. Secrets issued before version 0.3 use another separator, which keeps
/// this version from joining such a cluster.
pub(crate) fn ca_fingerprint_in(secret: &str) -> Option<&str> {
    secret.split_once('.').map(|(_, ca)| ca)
}

fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the alternative provider builds a C library that dominates compile time")]
    Arc::new(ring::default_provider())
}

/// Verifies that the chain contains the CA with the given fingerprint and that this CA signed the leaf.
fn verify_member_chain(chain: &[CertificateDer<'_>], ca_fingerprint: &str) -> Result<(), TlsError> {
    let unknown = || TlsError::from(CertificateError::UnknownIssuer);
    let (first, others) = chain.split_first().ok_or_else(unknown)?;
    let ca =
        others.iter().find(|certificate| fingerprint(certificate) == ca_fingerprint).ok_or_else(unknown)?;
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone().into_owned())?;
    let (first, now) = (ParsedCertificate::try_from(first)?, UnixTime::since_unix_epoch(NOT_BEFORE));
    let algorithms = provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&first, &roots, &[], now, algorithms)
}

/// A certificate verifier pinned to the cluster CA.
#[derive(Debug)]
struct Verifier {
    provider: Arc<CryptoProvider>,
    /// Fingerprint of the CA certificate.
    ca_fingerprint: String,
}

/// Accepts only servers with a certificate from the cluster CA.
impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let all: Vec<_> = std::iter::once(leaf).chain(others).cloned().collect();
        verify_member_chain(&all, &self.ca_fingerprint).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts any client certificate, or none. The handshake only proves possession of the key; identity and permissions
/// are checked afterward.
impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        ServerCertVerifier::verify_tls12_signature(self, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        ServerCertVerifier::verify_tls13_signature(self, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}

/// TLS configurations that use the current node certificate.
struct TlsConfigs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    link: Arc<ClientConfig>,
}

fn issue_certificate(StoredCa { cluster, ca }: &StoredCa) -> Result<TlsConfigs, PkiError> {
    let issuer_params = ca_params(*cluster);
    let issuer = Issuer::from_params(&issuer_params, KeyPair::from_pem(&ca.key.0)?);
    let mut params = CertificateParams::new([SERVER_NAME.to_owned()])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let not_before = SystemTime::UNIX_EPOCH + NOT_BEFORE;
    (params.not_before, params.not_after) =
        (not_before.into(), (SystemTime::now().max(not_before) + VALIDITY).into());
    let key = KeyPair::generate()?;
    let leaf = params.signed_by(&key, &issuer)?.der().clone();
    let all = vec![leaf, CertificateDer::from_pem_slice(ca.certificate.as_bytes())?];
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let verifier = Arc::new(Verifier { provider: provider(), ca_fingerprint: ca_fingerprint(ca)? });
    let server =
        ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
    let server = server.with_client_cert_verifier(Arc::<Verifier>::clone(&verifier));
    let mut server = server.with_single_cert(all.clone(), key.clone_key())?;
    server.alpn_protocols = [ALPN_CLIENT, ALPN_MEMBER, ALPN_LINK, ALPN_LINK_LEGACY].map(Vec::from).into();
    let client =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
    let client = client.dangerous().with_custom_certificate_verifier(verifier);
    let mut client = client.with_client_auth_cert(all, key)?;
    client.alpn_protocols = vec![ALPN_MEMBER.to_vec()];
    let mut link = client.clone();
    link.alpn_protocols = vec![ALPN_LINK.to_vec(), ALPN_LINK_LEGACY.to_vec()];
    Ok(TlsConfigs { server: Arc::new(server), client: Arc::new(client), link: Arc::new(link) })
}

/// Builds the TLS configuration for a joining node, which knows only the CA fingerprint.
pub(crate) fn join_config(ca_fingerprint: &str) -> Result<ClientConfig, TlsError> {
    let verifier = Arc::new(Verifier { provider: provider(), ca_fingerprint: ca_fingerprint.to_owned() });
    let client =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
    let mut client = client.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    client.alpn_protocols = vec![ALPN_MEMBER.to_vec()];
    Ok(client)
}

/// The locally stored cluster CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredCa {
    cluster: Uuid,
    ca: CertificateAuthority,
}

impl StoredCa {
    /// Writes the CA atomically, readable only by the owner.
    fn save(&self, directory: &Path) -> io::Result<()> {
        let new = directory.join(CA_FILE).with_extension("new");
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        fs::rename(&new, directory.join(CA_FILE))?;
        File::open(directory)?.sync_all()
    }
}

#[derive(Default)]
struct PkiState {
    stored: Option<StoredCa>,
    configs: Option<(SystemTime, TlsConfigs)>,
}

/// Holds the cluster CA and issues this node's certificates.
pub(crate) struct Pki {
    directory: PathBuf,
    inner: Mutex<PkiState>,
}

impl Pki {
    /// Loads the CA from a member's directory.
    pub(crate) fn load(directory: &Path) -> Self {
        // If the file is missing, the CA is later taken from the replicated state.
        let stored =
            fs::read(directory.join(CA_FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self { directory: directory.to_owned(), inner: Mutex::new(PkiState { stored, configs: None }) }
    }

    /// Creates an in-memory PKI for a backup or a salvaged state.
    pub(crate) fn from_ca(cluster: Uuid, ca: Option<&CertificateAuthority>) -> Self {
        let stored = ca.map(|ca| StoredCa { cluster, ca: ca.clone() });
        Self { directory: PathBuf::new(), inner: Mutex::new(PkiState { stored, configs: None }) }
    }

    fn inner(&self) -> MutexGuard<'_, PkiState> {
        self.inner.lock()
    }

    /// Installs and persists the cluster CA.
    pub(crate) fn set_ca(&self, cluster: Uuid, ca: &CertificateAuthority) {
        let stored = StoredCa { cluster, ca: ca.clone() };
        let mut inner = self.inner();
        if inner.stored.as_ref() == Some(&stored) {
            return;
        }
        if let Err(error) = stored.save(&self.directory) {
            tracing::warn!(%error, "failed to save cluster CA to the control directory");
        }
        *inner = PkiState { stored: Some(stored), configs: None };
    }

    /// Discards the CA when the node leaves its cluster.
    pub(crate) fn clear(&self) {
        *self.inner() = PkiState::default();
    }

    fn with_configs<T>(&self, select: impl FnOnce(&TlsConfigs) -> T) -> Option<T> {
        let mut inner = self.inner();
        let stored = inner.stored.as_ref()?;
        // Also renew if the clock has jumped backward.
        let is_fresh =
            |(since, _): &&(SystemTime, TlsConfigs)| since.elapsed().is_ok_and(|age| age < RENEW_AFTER);
        if let Some((_, configs)) = inner.configs.as_ref().filter(is_fresh) {
            return Some(select(configs));
        }
        let configs = issue_certificate(stored);
        let configs =
            configs.inspect_err(|error| tracing::error!(%error, "failed to issue node certificate")).ok()?;
        Some(select(&inner.configs.insert((SystemTime::now(), configs)).1))
    }

    /// Returns the server configuration, or `None` until the CA is known.
    pub(crate) fn server(&self) -> Option<Arc<ServerConfig>> {
        self.with_configs(|configs| Arc::clone(&configs.server))
    }

    /// Returns the client configuration for member connections.
    pub(crate) fn client(&self) -> Option<Arc<ClientConfig>> {
        self.with_configs(|configs| Arc::clone(&configs.client))
    }

    /// Returns the client configuration for data links.
    pub(crate) fn link(&self) -> Option<Arc<ClientConfig>> {
        self.with_configs(|configs| Arc::clone(&configs.link))
    }

    /// Returns whether the certificate chain was issued by the cluster CA.
    pub(crate) fn is_member(&self, chain: &[CertificateDer<'_>]) -> bool {
        let ca = self.inner().stored.as_ref().and_then(|stored| ca_fingerprint(&stored.ca).ok());
        ca.is_some_and(|ca| verify_member_chain(chain, &ca).is_ok())
    }
}

/// Loads or creates the cluster CA, retrying until it succeeds or the member stops.
pub(crate) async fn initialize(plane: Weak<ControlPlane>) {
    while let Some(plane) = plane.upgrade() {
        if plane.identity().is_none() || plane.ensure_ca().await.is_ok() {
            return;
        }
        drop(plane);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// Performs a handshake and returns the client's certificates, or `None` if the client rejects the server.
    async fn handshake(client: ClientConfig, member: &Pki) -> Option<Vec<CertificateDer<'static>>> {
        let (client_io, other) = tokio::io::duplex(1 << 16);
        let name = ServerName::try_from(SERVER_NAME).expect("parse server name");
        let client = TlsConnector::from(Arc::new(client)).connect(name, client_io);
        let server = TlsAcceptor::from(member.server().expect("CA is installed")).accept(other);
        let (connected, accepted) = tokio::join!(client, server);
        connected.ok()?;
        let accepted = accepted.expect("server completes handshake");
        Some(accepted.get_ref().1.peer_certificates().unwrap_or_default().to_vec())
    }

    #[tokio::test]
    async fn only_members_of_the_same_cluster_authenticate() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let member = |number| {
            let (cluster, directory) = (Uuid::from_u128(number), temp.path().join(number.to_string()));
            fs::create_dir(&directory).expect("create temp directory");
            let ca = generate_ca(cluster).expect("generate CA");
            let pki = Pki::load(&directory);
            pki.set_ca(cluster, &ca);
            (Pki::load(&directory), ca_fingerprint(&ca).expect("compute CA fingerprint"))
        };
        let ((local, ca), (other, _)) = (member(1), member(2));
        let config = |pki: &Pki| ClientConfig::clone(&pki.client().expect("CA is installed"));

        let chain = handshake(config(&local), &local).await.expect("handshake within the cluster");
        assert!(local.is_member(&chain) && !other.is_member(&chain));
        assert_eq!(handshake(config(&local), &other).await, None, "a member rejects other clusters");
        let join_config = || join_config(&ca).expect("build join configuration");
        assert_eq!(
            handshake(join_config(), &local).await,
            Some(Vec::new()),
            "a joining node has no certificate"
        );
        assert_eq!(
            handshake(join_config(), &other).await,
            None,
            "a joining node verifies the CA fingerprint"
        );

        let mut outsider = join_config();
        outsider.client_auth_cert_resolver = config(&other).client_auth_cert_resolver;
        let mut forged =
            handshake(outsider, &local).await.expect("handshake with the correct CA fingerprint");
        assert!(!local.is_member(&forged));
        // The CA certificate is public, so including it in the chain proves nothing.
        forged.push(chain[1].clone());
        assert!(!local.is_member(&forged));

        assert_eq!(
            handshake(config(&local), &local).await.as_ref(),
            Some(&chain),
            "the certificate is reused until renewal"
        );
        local.inner().configs.as_mut().expect("certificate was issued").0 -= RENEW_AFTER;
        let next = handshake(config(&local), &local).await.expect("handshake within the cluster");
        assert!(local.is_member(&next) && next[0] != chain[0]);
    }
}
