//! The server certificate: read from files and reloaded when they change, or self-signed.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_http::TlsSource;
use parking_lot::Mutex;
use rcgen::{CertificateParams, DnType, KeyPair};
use ring::digest::{SHA256, digest};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

/// Interval for reading the files again. Certificates are renewed days before they expire.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// PEM files with a certificate chain, leaf first, and its private key.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("failed to read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// Omits the parser's message, which can quote a line of the key.
    #[error("{} contains no {expected} in PEM format", path.display())]
    Format { path: PathBuf, expected: &'static str },
    #[error("the TLS certificate and key cannot be used together: {0}")]
    Unusable(#[from] rustls::Error),
    #[error("failed to generate a TLS certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

struct Loaded {
    chain: Vec<CertificateDer<'static>>,
    acceptor: TlsAcceptor,
}

impl Loaded {
    fn new(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<Self, TlsError> {
        #[expect(
            deprecated,
            reason = "the alternative provider builds a C library that dominates compile time"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain.clone(), key)?;
        Ok(Self { chain, acceptor: Arc::new(config).into() })
    }

    fn read(files: &TlsFiles) -> Result<Self, TlsError> {
        let chain = read_pem(&files.certificate, "certificate", |text| {
            let chain = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>()?;
            if chain.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(chain) }
        })?;
        Self::new(chain, read_pem(&files.key, "unencrypted private key", PrivateKeyDer::from_pem_slice)?)
    }
}

fn read_pem<T>(
    path: &Path,
    expected: &'static str,
    parse: impl FnOnce(&[u8]) -> Result<T, pem::Error>,
) -> Result<T, TlsError> {
    let text = ashlar_text_file::read_pem(path)
        .map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    parse(text.as_bytes()).map_err(|_| TlsError::Format { path: path.to_owned(), expected })
}

pub(super) struct Certificate {
    current: Mutex<Loaded>,
}

impl TlsSource for Certificate {
    fn acceptor(&self) -> TlsAcceptor {
        self.current.lock().acceptor.clone()
    }
}

impl Certificate {
    pub(super) fn from_files(files: &TlsFiles) -> Result<Self, TlsError> {
        Ok(Self { current: Mutex::new(Loaded::read(files)?) })
    }

    /// `hosts` are DNS names or IP addresses. The key exists only in memory.
    pub(super) fn self_signed(hosts: Vec<String>) -> Result<Self, TlsError> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name.push(DnType::CommonName, "Ashlar console");
        let chain = vec![params.self_signed(&key)?.der().clone()];
        let loaded = Loaded::new(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
        Ok(Self { current: Mutex::new(loaded) })
    }

    /// Returns the SHA-256 hash of the leaf certificate, in hexadecimal with colons.
    pub(super) fn fingerprint(&self) -> String {
        let hash = digest(&SHA256, &self.current.lock().chain[0]);
        hash.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":")
    }

    pub(super) async fn follow(&self, files: &TlsFiles) -> Infallible {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            if let Err(error) = self.reload(files) {
                tracing::warn!(%error, "failed to reload the TLS certificate; the previous one stays in use");
            }
        }
    }

    /// Changes nothing on failure, as when a renewal has replaced only one of the files so far.
    fn reload(&self, files: &TlsFiles) -> Result<(), TlsError> {
        let loaded = Loaded::read(files)?;
        let mut current = self.current.lock();
        if current.chain != loaded.chain {
            *current = loaded;
            tracing::info!(path = %files.certificate.display(), "reloaded the TLS certificate");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn renewed_certificate_is_used_once_its_key_has_arrived() {
        let directory = tempfile::tempdir().expect("create directory");
        let files =
            TlsFiles { certificate: directory.path().join("tls.crt"), key: directory.path().join("tls.key") };
        let generate = || rcgen::generate_simple_self_signed(["a.example".to_owned()]).expect("generate");
        let old = generate();
        fs::write(&files.certificate, old.cert.pem()).expect("write certificate");
        fs::write(&files.key, old.signing_key.serialize_pem()).expect("write key");
        let certificate = Certificate::from_files(&files).expect("load certificate");
        let old_fingerprint = certificate.fingerprint();

        let new = generate();
        fs::write(&files.certificate, new.cert.pem()).expect("write certificate");
        assert!(matches!(certificate.reload(&files), Err(TlsError::Unusable(_))));
        assert_eq!(certificate.fingerprint(), old_fingerprint);

        fs::write(&files.key, new.signing_key.serialize_pem()).expect("write key");
        certificate.reload(&files).expect("reload certificate");
        assert_ne!(certificate.fingerprint(), old_fingerprint);

        fs::write(&files.certificate, "no PEM").expect("write certificate");
        assert!(matches!(certificate.reload(&files), Err(TlsError::Format { .. })));
    }
}
