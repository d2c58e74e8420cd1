//! The digests by which tables look up secrets, and the token that is derived from a cookie.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use ring::hmac;

/// Returns the CSRF token of a session. It is the same after a restart, and does not reveal the cookie.
pub(super) fn csrf_token(cookie: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, cookie.as_bytes());
    URL_SAFE_NO_PAD.encode(hmac::sign(&key, b"csrf_token"))
}

/// Stands for a secret in a table, so that the duration of a comparison reveals nothing about the secret.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct SecretDigest(Vec<u8>);

impl SecretDigest {
    pub(super) fn of(secret: &str) -> Self {
        Self(digest(&SHA256, secret.as_bytes()).as_ref().to_vec())
    }
}
