//! The cryptographic primitives that the PKI uses.

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub(super) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the alternative provider builds a C library that dominates compile time")]
    Arc::new(ring::default_provider())
}

/// Returns the hex-encoded BLAKE3 hash of a certificate, key or secret.
pub fn fingerprint(data: &[u8]) -> String {
    blake3::hash(data).to_hex().to_string()
}
