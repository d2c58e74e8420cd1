//! Random secrets, and the digests by which tables look them up.

use ring::digest::{SHA256, digest};
use uuid::Uuid;

/// Returns 122 random bits as text that needs no escaping in a URL, a cookie or HTML.
pub(super) fn generate() -> String {
    Uuid::new_v4().simple().to_string()
}

/// Stands for a secret in a table, so that the duration of a comparison reveals nothing about the secret.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SecretDigest(Vec<u8>);

impl SecretDigest {
    pub(super) fn of(secret: &str) -> Self {
        Self(digest(&SHA256, secret.as_bytes()).as_ref().to_vec())
    }
}
