//! TLS configurations for the cluster port.

use std::sync::Arc;

use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error as TlsError,
    ServerConfig, SignatureScheme, version,
};

use super::crypto::{fingerprint, link_provider, provider};
use super::error::PkiError;
use super::keyring::Keyring;
use super::trust::{Trust, is_signed_by};

/// ALPN protocols (RFC 7301) for API clients, members, the management calls of members, and data links.
const ALPN_CLIENT: &[u8] = b"h2";
pub(crate) const ALPN_MEMBER: &[u8] = b"ashlar-member/1";
pub(crate) const ALPN_FORWARDED: &[u8] = b"ashlar-forwarded/1";
pub(crate) const ALPN_LINK: &[u8] = b"ashlar-link/2";

/// How a server is recognized as a member.
#[derive(Debug)]
enum Expectation {
    Trusted(Trust),
    /// Its chain contains the CA with this fingerprint, and leads to it.
    CaFingerprint(String),
}

#[derive(Debug)]
struct Verifier {
    provider: Arc<CryptoProvider>,
    expectation: Expectation,
}

/// Accepts only servers that are members.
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
        let is_member = match &self.expectation {
            Expectation::Trusted(trust) => trust.authenticate(&all).is_ok(),
            Expectation::CaFingerprint(expected) => others
                .iter()
                .find(|ca| fingerprint(ca) == *expected)
                .is_some_and(|ca| is_signed_by(&all, ca.clone())),
        };
        if is_member {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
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
pub(super) struct TlsConfigs {
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    pub(super) forwarded: Arc<ClientConfig>,
    pub(super) link: Arc<ClientConfig>,
}

impl TlsConfigs {
    /// Returns `None` if the keyring has no certificate.
    pub(super) fn new(keyring: &Keyring) -> Result<Option<Self>, PkiError> {
        let Some(certificate) = &keyring.certificate else { return Ok(None) };
        let all =
            CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(keyring.node_key.0.as_bytes())?;
        let expectation = Expectation::Trusted(keyring.trust.clone());
        let verifier = Arc::new(Verifier { provider: provider(), expectation });
        let server =
            ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
        let server = server.with_client_cert_verifier(Arc::<Verifier>::clone(&verifier));
        let mut server = server.with_single_cert(all.clone(), key.clone_key())?;
        server.alpn_protocols = [ALPN_CLIENT, ALPN_MEMBER, ALPN_FORWARDED, ALPN_LINK].map(Vec::from).into();
        let client_config = |provider, protocol: &[u8]| {
            let client =
                ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&version::TLS13])?;
            let client =
                client.dangerous().with_custom_certificate_verifier(Arc::<Verifier>::clone(&verifier));
            let mut client = client.with_client_auth_cert(all.clone(), key.clone_key())?;
            // All nodes have the same server name, so a ticket would mostly be offered to the wrong one.
            client.resumption = Resumption::disabled();
            client.alpn_protocols = vec![protocol.to_vec()];
            Ok::<_, TlsError>(client)
        };
        let client = client_config(provider(), ALPN_MEMBER)?;
        let forwarded = client_config(provider(), ALPN_FORWARDED)?;
        // The server follows the client's order of cipher suites.
        let link = client_config(link_provider(), ALPN_LINK)?;
        Ok(Some(Self {
            server: Arc::new(server),
            client: Arc::new(client),
            forwarded: Arc::new(forwarded),
            link: Arc::new(link),
        }))
    }
}

fn config_without_certificate(expectation: Expectation) -> Result<ClientConfig, TlsError> {
    let verifier = Arc::new(Verifier { provider: provider(), expectation });
    let client =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&version::TLS13])?;
    let mut client = client.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    client.alpn_protocols = vec![ALPN_MEMBER.to_vec()];
    Ok(client)
}

/// Builds the TLS configuration for a joining node, which knows only a CA fingerprint.
pub(crate) fn join_config(ca_fingerprint: &str) -> Result<ClientConfig, TlsError> {
    config_without_certificate(Expectation::CaFingerprint(ca_fingerprint.to_owned()))
}

/// Builds the TLS configuration for a node that has a cluster's state, but none of its keys.
pub(crate) fn anonymous_config(state: &ashlar_control::State) -> Result<ClientConfig, TlsError> {
    config_without_certificate(Expectation::Trusted(Trust::from_state(state)))
}
