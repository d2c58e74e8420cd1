//! The cryptographic primitives that the PKI uses.

use std::sync::Arc;

use tokio_rustls::rustls::CipherSuite;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub(super) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the alternative provider builds a C library that dominates compile time")]
    Arc::new(ring::default_provider())
}

/// Like [`provider`], but prefers AES-128-GCM. Replication encrypts every written block, and AES-128 needs 10 rounds
/// instead of 14. Every TLS 1.3 implementation must have this suite (RFC 8446 §9.1).
pub(super) fn link_provider() -> Arc<CryptoProvider> {
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Returns the hex-encoded BLAKE3 hash of a certificate, key or secret.
pub fn fingerprint(data: &[u8]) -> String {
    blake3::hash(data).to_hex().to_string()
}
