//! Delegations, with which a user lets a web console call the API in the user's name for a limited time.
//!
//! The user signs the terms with the key of a credential. The same text is the token of a login link and the value of
//! [`DELEGATION_HEADER`]. This module only encodes and parses it; the API verifies the signature.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use prost_types::Timestamp;
use tonic::metadata::AsciiMetadataValue;
use uuid::Uuid;

use crate::v1::{DelegationTerms, SignedDelegation};

/// The gRPC metadata key under which a console sends a delegation.
pub const DELEGATION_HEADER: &str = "ashlar-delegation";

/// How long after its creation a login link can be used.
pub const LINK_LIFETIME: Duration = Duration::from_mins(10);

/// Maximum lifetime of a delegation, and therefore of a session.
pub const LIFETIME_MAX: Duration = Duration::from_hours(24);

/// Maximum length of a token. A certificate from `ashlar credential create` results in about 700 bytes.
const TOKEN_BYTES_MAX: usize = 4096;

/// Precedes the signed bytes. The same key signs TLS handshakes and its certificate, neither of which can start so.
const SIGNATURE_CONTEXT: &[u8] = b"ashlar console delegation v1\0";

/// What the user agrees to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terms {
    /// The user's client certificate in DER format.
    pub certificate: Vec<u8>,
    /// The origin of the console, such as `https://console.example.com:4480`.
    pub audience: String,
    /// Random. A console accepts each nonce once.
    pub nonce: Uuid,
    /// By the clock of the user's machine.
    pub issued_at: SystemTime,
    /// At most [`LIFETIME_MAX`] after `issued_at`.
    pub expires_at: SystemTime,
}

impl Terms {
    /// Returns the token of a login link. `sign` signs a message with the key of the certificate.
    ///
    /// # Errors
    /// Fails if `sign` does.
    pub fn sign<E>(self, sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>) -> Result<String, E> {
        let terms = DelegationTerms {
            certificate: self.certificate,
            audience: self.audience,
            nonce: self.nonce.as_bytes().to_vec(),
            issue_time: Some(self.issued_at.into()),
            expire_time: Some(self.expires_at.into()),
        };
        let terms = terms.encode_to_vec();
        let signature = sign(&[SIGNATURE_CONTEXT, &terms].concat())?;
        Ok(URL_SAFE_NO_PAD.encode(SignedDelegation { terms, signature }.encode_to_vec()))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let terms = DelegationTerms::decode(bytes).ok()?;
        let time = |timestamp: Option<Timestamp>| SystemTime::try_from(timestamp?).ok();
        Some(Self {
            certificate: terms.certificate,
            audience: terms.audience,
            nonce: Uuid::from_slice(&terms.nonce).ok()?,
            issued_at: time(terms.issue_time)?,
            expires_at: time(terms.expire_time)?,
        })
    }
}

/// Why a token is not a delegation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDelegation {
    #[error("it is incomplete or damaged")]
    Malformed,
    #[error("it is longer than {TOKEN_BYTES_MAX} bytes")]
    TooLong,
    #[error("its lifetime is negative or longer than {} hours", LIFETIME_MAX.as_secs() / 3600)]
    Lifetime,
}

/// A well-formed delegation. Its signature has not been verified, and it may have expired.
#[derive(Clone)]
pub struct Delegation(Arc<Parsed>);

struct Parsed {
    token: AsciiMetadataValue,
    terms: Terms,
    signed: SignedDelegation,
}

impl Delegation {
    /// # Errors
    /// Fails if the token is malformed, or exceeds the limit on its size or lifetime.
    pub fn parse(token: &[u8]) -> Result<Self, InvalidDelegation> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(InvalidDelegation::TooLong);
        }
        let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| InvalidDelegation::Malformed)?;
        let signed = SignedDelegation::decode(&*bytes).map_err(|_| InvalidDelegation::Malformed)?;
        let terms = Terms::decode(&signed.terms).ok_or(InvalidDelegation::Malformed)?;
        if !terms.expires_at.duration_since(terms.issued_at).is_ok_and(|lifetime| lifetime <= LIFETIME_MAX) {
            return Err(InvalidDelegation::Lifetime);
        }
        let mut token = AsciiMetadataValue::try_from(token).map_err(|_| InvalidDelegation::Malformed)?;
        token.set_sensitive(true);
        Ok(Self(Arc::new(Parsed { token, terms, signed })))
    }

    pub fn terms(&self) -> &Terms {
        &self.0.terms
    }

    /// Returns the key and the value to add to the metadata of a call.
    pub fn header(&self) -> (&'static str, AsciiMetadataValue) {
        (DELEGATION_HEADER, self.0.token.clone())
    }

    /// Returns the bytes that [`Self::signature`] must cover.
    pub fn signed_message(&self) -> Vec<u8> {
        [SIGNATURE_CONTEXT, &self.0.signed.terms].concat()
    }

    pub fn signature(&self) -> &[u8] {
        &self.0.signed.signature
    }
}

impl fmt::Debug for Delegation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Delegation([redacted])")
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    fn terms() -> Terms {
        let issued_at = SystemTime::UNIX_EPOCH + Duration::from_millis(1_800_000_000_123);
        Terms {
            certificate: b"certificate".to_vec(),
            audience: "https://console.example.com".to_owned(),
            nonce: Uuid::from_u128(7),
            issued_at,
            expires_at: issued_at + LIFETIME_MAX,
        }
    }

    /// Uses the message as its own signature.
    fn token(terms: Terms) -> Vec<u8> {
        let Ok(token) = terms.sign(|message| Ok::<_, Infallible>(message.to_vec()));
        token.into_bytes()
    }

    #[test]
    fn token_preserves_the_terms_and_the_signed_message() {
        let delegation = Delegation::parse(&token(terms())).expect("parse token");
        assert_eq!(*delegation.terms(), terms());
        assert_eq!(delegation.signed_message(), delegation.signature());
        assert!(delegation.signature().starts_with(SIGNATURE_CONTEXT));
    }

    #[test]
    fn size_and_lifetime_are_limited() {
        let error = |terms| Delegation::parse(&token(terms)).err();
        let second = Duration::from_secs(1);
        let large = Terms { certificate: vec![0; TOKEN_BYTES_MAX], ..terms() };
        assert_eq!(error(large), Some(InvalidDelegation::TooLong));
        for expires_at in [terms().expires_at + second, terms().issued_at - second] {
            assert_eq!(error(Terms { expires_at, ..terms() }), Some(InvalidDelegation::Lifetime));
        }
    }

    #[test]
    fn truncated_token_is_malformed() {
        let token = token(terms());
        assert_eq!(Delegation::parse(&token[..token.len() - 4]).err(), Some(InvalidDelegation::Malformed));
        assert_eq!(Delegation::parse(b"").err(), Some(InvalidDelegation::Malformed));
    }
}
