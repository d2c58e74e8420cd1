//! Digests and encryption (BACKUP B7).
//!
//! Each object is referred to by a digest of its name and contents, which is keyed if the target is encrypted. A chunk
//! is encrypted with a key that derives from that digest. No two different chunks share a key, so no nonce is needed.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use crate::error::BackupError;

/// The length of a [`Digest`].
pub(crate) const DIGEST_BYTES: usize = 64;

/// The BLAKE3 hash of an object's name and contents, in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Digest(pub String);

impl Digest {
    pub(crate) fn of(key: Option<&Key>, name: &str, contents: &[u8]) -> Self {
        let mut hasher = key.map_or_else(blake3::Hasher::new, |key| blake3::Hasher::new_keyed(&key.digests));
        hasher.update(name.as_bytes()).update(&[0]).update(contents);
        Self(hasher.finalize().to_hex().to_string())
    }
}

/// The secret key of a target.
#[derive(Clone)]
pub struct Key {
    id: String,
    digests: [u8; 32],
    chunks: [u8; 32],
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}

impl Key {
    /// Parses a key of 64 hexadecimal digits, ignoring surrounding white space.
    ///
    /// # Errors
    /// Fails for any other text, which the error does not quote.
    pub fn parse(text: &str) -> Result<Self, BackupError> {
        let secret = blake3::Hash::from_hex(text.trim()).map_err(|_| {
            let text = "invalid key: expected 64 hexadecimal digits, as printed by `openssl rand -hex 32`";
            BackupError::Invalid(text.to_owned())
        })?;
        let derive = |purpose| blake3::derive_key(purpose, secret.as_bytes());
        Ok(Self {
            id: blake3::Hash::from(derive("ashlar backup 1 key id")).to_hex()[..16].to_owned(),
            digests: derive("ashlar backup 1 digests"),
            chunks: derive("ashlar backup 1 chunks"),
        })
    }

    /// Returns a fingerprint, which is not secret.
    pub fn id(&self) -> &str {
        &self.id
    }

    fn cipher(&self, digest: &Digest) -> Option<(LessSafeKey, Nonce)> {
        let key = blake3::keyed_hash(&self.chunks, digest.0.as_bytes());
        let key = UnboundKey::new(&AES_256_GCM, key.as_bytes()).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN])))
    }

    /// Encrypts the contents that have `digest`, and appends a tag.
    pub(crate) fn encrypt(&self, digest: &Digest, bytes: &mut Vec<u8>) -> Option<()> {
        let (key, nonce) = self.cipher(digest)?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), bytes).ok()
    }

    /// Reverses [`Self::encrypt`]. Returns `None` if the bytes were altered.
    pub(crate) fn decrypt(&self, digest: &Digest, bytes: &mut Vec<u8>) -> Option<()> {
        let (key, nonce) = self.cipher(digest)?;
        let length = key.open_in_place(nonce, Aad::empty(), bytes).ok()?.len();
        bytes.truncate(length);
        Some(())
    }
}

/// Compares the key that a target or backup needs with the one that was given.
pub(crate) fn check_key(needed: Option<&str>, key: Option<&Key>) -> Result<(), BackupError> {
    let given = key.map(Key::id);
    if needed == given {
        return Ok(());
    }
    let message = match (needed, given) {
        (None, _) => {
            "the backups are not encrypted; omit the key, or use an empty location for encrypted ones"
        }
        (_, None) => "the backups are encrypted; specify their key with --key-file",
        _ => "the backups are encrypted with another key; specify the key with which the target was set up",
    };
    Err(BackupError::WrongKey(message.to_owned()))
}
