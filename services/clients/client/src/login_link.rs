//! Links with which the holder of a credential logs in to a web console.

use std::time::{Duration, SystemTime};

use ashlar_proto::credential::Credential;
use ashlar_proto::delegation::Terms;
use rcgen::{KeyPair, SigningKey as _};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject as _};
use uuid::Uuid;

/// Why a credential file cannot sign a delegation.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    #[error("the credential's certificate is invalid: {0}")]
    Certificate(#[from] pem::Error),
    #[error("the credential's key is invalid: {0}")]
    Key(#[from] rcgen::Error),
}

/// Returns the token of a login at the console with this origin, for a session that ends `lifetime` after `now`.
///
/// # Errors
/// Fails if the credential's certificate or key cannot be parsed.
pub fn sign_token(
    credential: &Credential,
    origin: &str,
    now: SystemTime,
    lifetime: Duration,
) -> Result<String, SignError> {
    let key = KeyPair::from_pem(&credential.key)?;
    let terms = Terms {
        certificate: CertificateDer::from_pem_slice(credential.certificate.as_bytes())?.to_vec(),
        audience: origin.to_owned(),
        nonce: Uuid::new_v4(),
        issued_at: now,
        expires_at: now + lifetime,
    };
    Ok(terms.sign(|message| key.sign(message))?)
}

/// Returns the URL that a browser opens. Tokens are base64url, and need no escaping.
pub fn link(origin: &str, token: &str) -> String {
    format!("{origin}/login?token={token}")
}
