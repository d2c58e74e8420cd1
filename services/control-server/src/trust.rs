//! By what members know each other, and clients know them: certificates that the cluster's own authority has signed.
//!
//! Every member has that authority's key, with the state. So each signs its own certificate, and a new one each day;
//! what belongs to it is never on a disk. Members do not look at the dates of each other's: that would keep out nobody
//! who has the key, but a member whose clock is wrong.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use ashlar_control::state::{Authority, Secret};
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

/// What clients of the management API want to speak (RFC 7301), what members do, and what their data cores do.
const CLIENTS: &[u8] = b"h2";
pub(crate) const MEMBERS: &[u8] = b"ashlar-member/1";
pub(crate) const LINKS: &[u8] = b"ashlar-link/1";

/// How long a member shows the same certificate, and how long clients take it: their clocks may be late.
const RENEWED_AFTER: Duration = Duration::from_hours(24);
const VALID: Duration = Duration::from_hours(30 * 24);

/// 2020-01-01, in seconds since 1970: when all certificates begin. Members take this for the time.
const BEGIN: Duration = Duration::from_secs(1_577_836_800);

/// Where the authority is kept, in the member's folder: a member that has just joined needs it before it has the state.
const FILE: &str = "authority.json";

/// How often a member tries to find out the authority.
const AGAIN: Duration = Duration::from_secs(1);

/// A certificate could not be made or used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoCertificate {
    #[error(transparent)]
    Made(#[from] rcgen::Error),
    #[error(transparent)]
    Read(#[from] pem::Error),
    #[error(transparent)]
    Used(#[from] TlsError),
}

/// By what the cluster knows a certificate, or a secret that it shall not have.
pub(crate) fn fingerprint(of: &[u8]) -> String {
    blake3::hash(of).to_hex().to_string()
}

/// What the authority's certificate says. Members find the same each time, so that they need not read it.
fn authority_params(cluster: Uuid) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("Ashlar cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    // It is replaced by people, not by a date that nobody thinks of.
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2120, 1, 1));
    params
}

/// Draws the authority of a cluster.
pub(crate) fn new_authority(cluster: Uuid) -> Result<Authority, rcgen::Error> {
    let key = KeyPair::generate()?;
    let certificate = authority_params(cluster).self_signed(&key)?.pem();
    Ok(Authority { certificate, key: Secret(key.serialize_pem()) })
}

/// The hash of an authority's certificate.
fn hash(authority: &Authority) -> Result<String, NoCertificate> {
    Ok(fingerprint(&CertificateDer::from_pem_slice(authority.certificate.as_bytes())?))
}

/// A secret to join with. Its end says by what the new node knows that it talks to a member.
pub(crate) fn new_secret(authority: &Authority) -> Result<String, NoCertificate> {
    Ok(format!("{}{}.{}", Uuid::new_v4().simple(), Uuid::new_v4().simple(), hash(authority)?))
}

/// Returns the CA fingerprint in a join secret. Secrets issued before version 0.3 use another separator, which keeps
/// this version from joining such a cluster.
pub(crate) fn authority_in(secret: &str) -> Option<&str> {
    secret.split_once('.').map(|(_, authority)| authority)
}

fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "the other one has a C library compiled that takes longer than all the rest"
    )]
    Arc::new(ring::default_provider())
}

/// Who shows these certificates is a member: the authority with this hash, which is among them, has signed the first.
fn check_member(shown: &[CertificateDer<'_>], authority: &str) -> Result<(), TlsError> {
    let unknown = || TlsError::from(CertificateError::UnknownIssuer);
    let (first, others) = shown.split_first().ok_or_else(unknown)?;
    let authority = others.iter().find(|one| fingerprint(one) == authority).ok_or_else(unknown)?;
    let mut roots = RootCertStore::empty();
    roots.add(authority.clone().into_owned())?;
    let (first, now) = (ParsedCertificate::try_from(first)?, UnixTime::since_unix_epoch(BEGIN));
    let algorithms = provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&first, &roots, &[], now, algorithms)
}

/// Whom one side of a connection takes for what he says he is.
#[derive(Debug)]
struct Verifier {
    provider: Arc<CryptoProvider>,
    /// The hash of the authority that members have.
    authority: String,
}

/// Members verify whom they connect to.
impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let all: Vec<_> = std::iter::once(shown).chain(others).cloned().collect();
        check_member(&all, &self.authority).map(|()| ServerCertVerified::assertion())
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

/// Takes every certificate whose key the client has, and none: who that is, and what it may do, is looked up later.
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

/// What a member shows from now on.
struct Shown {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    link: Arc<ClientConfig>,
}

fn show(Known { cluster, authority }: &Known) -> Result<Shown, NoCertificate> {
    let issuer_params = authority_params(*cluster);
    let issuer = Issuer::from_params(&issuer_params, KeyPair::from_pem(&authority.key.0)?);
    let mut params = CertificateParams::new([SERVER_NAME.to_owned()])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let begin = SystemTime::UNIX_EPOCH + BEGIN;
    (params.not_before, params.not_after) = (begin.into(), (SystemTime::now().max(begin) + VALID).into());
    let key = KeyPair::generate()?;
    let own = params.signed_by(&key, &issuer)?.der().clone();
    let all = vec![own, CertificateDer::from_pem_slice(authority.certificate.as_bytes())?];
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let verifier = Arc::new(Verifier { provider: provider(), authority: hash(authority)? });
    let server =
        ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
    let server = server.with_client_cert_verifier(Arc::<Verifier>::clone(&verifier));
    let mut server = server.with_single_cert(all.clone(), key.clone_key())?;
    server.alpn_protocols = vec![CLIENTS.to_vec(), MEMBERS.to_vec(), LINKS.to_vec()];
    let client =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
    let client = client.dangerous().with_custom_certificate_verifier(verifier);
    let mut client = client.with_client_auth_cert(all, key)?;
    client.alpn_protocols = vec![MEMBERS.to_vec()];
    let mut link = client.clone();
    link.alpn_protocols = vec![LINKS.to_vec()];
    Ok(Shown { server: Arc::new(server), client: Arc::new(client), link: Arc::new(link) })
}

/// How a node connects that is no member yet, and knows only the hash of the authority.
pub(crate) fn joining(authority: &str) -> Result<ClientConfig, TlsError> {
    let verifier = Arc::new(Verifier { provider: provider(), authority: authority.to_owned() });
    let client =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
    let mut client = client.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    client.alpn_protocols = vec![MEMBERS.to_vec()];
    Ok(client)
}

/// The authority that a node knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    cluster: Uuid,
    authority: Authority,
}

impl Known {
    /// Only the owner of the folder can read it.
    fn save(&self, folder: &Path) -> io::Result<()> {
        let new = folder.join(FILE).with_extension("new");
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        fs::rename(&new, folder.join(FILE))?;
        File::open(folder)?.sync_all()
    }
}

#[derive(Default)]
struct Inner {
    known: Option<Known>,
    shown: Option<(SystemTime, Shown)>,
}

/// See the module.
pub(crate) struct Trust {
    folder: PathBuf,
    inner: Mutex<Inner>,
}

impl Trust {
    /// Of the member in a folder.
    pub(crate) fn of(folder: &Path) -> Self {
        // Without it, the member's state has it.
        let known = fs::read(folder.join(FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self { folder: folder.to_owned(), inner: Mutex::new(Inner { known, shown: None }) }
    }

    /// For a state that is looked at without its member.
    pub(crate) fn known(cluster: Uuid, authority: Option<&Authority>) -> Self {
        let known = authority.map(|authority| Known { cluster, authority: authority.clone() });
        Self { folder: PathBuf::new(), inner: Mutex::new(Inner { known, shown: None }) }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// This is the authority from now on.
    pub(crate) fn learn(&self, cluster: Uuid, authority: &Authority) {
        let known = Known { cluster, authority: authority.clone() };
        let mut inner = self.inner();
        if inner.known.as_ref() == Some(&known) {
            return;
        }
        if let Err(error) = known.save(&self.folder) {
            tracing::warn!(%error, "the cluster's authority is not kept beside the member's state");
        }
        *inner = Inner { known: Some(known), shown: None };
    }

    /// The node leaves its cluster.
    pub(crate) fn forget(&self) {
        *self.inner() = Inner::default();
    }

    fn show<T>(&self, what: impl FnOnce(&Shown) -> T) -> Option<T> {
        let mut inner = self.inner();
        let known = inner.known.as_ref()?;
        // Also if the clock was put back.
        let is_new = |(since, _): &&(SystemTime, Shown)| since.elapsed().is_ok_and(|age| age < RENEWED_AFTER);
        if let Some((_, shown)) = inner.shown.as_ref().filter(is_new) {
            return Some(what(shown));
        }
        let shown = show(known);
        let shown =
            shown.inspect_err(|error| tracing::error!(%error, "this member cannot show who it is")).ok()?;
        Some(what(&inner.shown.insert((SystemTime::now(), shown)).1))
    }

    /// How this member takes connections. `None` as long as it knows no authority.
    pub(crate) fn server(&self) -> Option<Arc<ServerConfig>> {
        self.show(|shown| Arc::clone(&shown.server))
    }

    /// How it connects to others.
    pub(crate) fn client(&self) -> Option<Arc<ClientConfig>> {
        self.show(|shown| Arc::clone(&shown.client))
    }

    /// The same for connections of data cores.
    pub(crate) fn link(&self) -> Option<Arc<ClientConfig>> {
        self.show(|shown| Arc::clone(&shown.link))
    }

    /// Whoever shows these certificates is a member.
    pub(crate) fn is_member(&self, shown: &[CertificateDer<'_>]) -> bool {
        let authority = self.inner().known.as_ref().and_then(|known| hash(&known.authority).ok());
        authority.is_some_and(|authority| check_member(shown, &authority).is_ok())
    }
}

/// Has a member know the authority, which is made if the cluster has none: versions before made it later.
pub(crate) async fn keep(plane: Weak<ControlPlane>) {
    while let Some(plane) = plane.upgrade() {
        if plane.identity().is_none() || plane.authority().await.is_ok() {
            return;
        }
        drop(plane);
        tokio::time::sleep(AGAIN).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// What a member sees of who connects to it: its certificates. `None` if that does not take it for a member.
    async fn meet(client: ClientConfig, member: &Trust) -> Option<Vec<CertificateDer<'static>>> {
        let (one, other) = tokio::io::duplex(1 << 16);
        let name = ServerName::try_from(SERVER_NAME).expect("a name");
        let client = TlsConnector::from(Arc::new(client)).connect(name, one);
        let server = TlsAcceptor::from(member.server().expect("it knows its authority")).accept(other);
        let (connected, accepted) = tokio::join!(client, server);
        connected.ok()?;
        let accepted = accepted.expect("the client has nothing against it");
        Some(accepted.get_ref().1.peer_certificates().unwrap_or_default().to_vec())
    }

    #[tokio::test]
    async fn members_know_each_other_and_nobody_else() {
        let place = tempfile::tempdir().expect("a folder");
        let member = |number| {
            let (cluster, folder) = (Uuid::from_u128(number), place.path().join(number.to_string()));
            fs::create_dir(&folder).expect("a folder");
            let authority = new_authority(cluster).expect("it is drawn");
            let trust = Trust::of(&folder);
            trust.learn(cluster, &authority);
            (Trust::of(&folder), hash(&authority).expect("it can be read"))
        };
        let ((own, authority), (other, _)) = (member(1), member(2));
        let config = |of: &Trust| ClientConfig::clone(&of.client().expect("it knows its authority"));

        let shown = meet(config(&own), &own).await.expect("they have the same authority");
        assert!(own.is_member(&shown) && !other.is_member(&shown));
        assert_eq!(meet(config(&own), &other).await, None, "a member goes to no other cluster");
        let joining = || joining(&authority).expect("it can be made");
        assert_eq!(meet(joining(), &own).await, Some(Vec::new()), "who joins has no certificate yet");
        assert_eq!(meet(joining(), &other).await, None, "it was told which cluster it joins");

        let mut stranger = joining();
        stranger.client_auth_cert_resolver = config(&other).client_auth_cert_resolver;
        let mut forged = meet(stranger, &own).await.expect("it knows the authority's hash");
        assert!(!own.is_member(&forged));
        // Everybody sees the authority's certificate; what counts is what it has signed.
        forged.push(shown[1].clone());
        assert!(!own.is_member(&forged));

        assert_eq!(meet(config(&own), &own).await.as_ref(), Some(&shown), "it shows the same for a day");
        own.inner().shown.as_mut().expect("it has shown one").0 -= RENEWED_AFTER;
        let next = meet(config(&own), &own).await.expect("they have the same authority");
        assert!(own.is_member(&next) && next[0] != shown[0]);
    }
}
