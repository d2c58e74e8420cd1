//! Errors of the PKI.

use std::io;
use std::path::PathBuf;

use tokio_rustls::rustls::Error as TlsError;
use tokio_rustls::rustls::pki_types::pem;

/// Failure to generate, parse, load or store a key or certificate.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A key or certificate could not be generated.
    #[error("failed to generate a key or certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// The PEM data is malformed.
    #[error("failed to parse a key or certificate: {0}")]
    Parse(#[from] pem::Error),
    /// The TLS library rejected a key or certificate.
    #[error("invalid key or certificate: {0}")]
    Tls(#[from] TlsError),
    /// A file with keys cannot be accessed.
    #[error("failed to {operation} {}: {source}", path.display())]
    File {
        /// `read` or `write`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The keyring is not that of the expected member.
    #[error("this node has left the cluster or is stopping")]
    Closed,
}
