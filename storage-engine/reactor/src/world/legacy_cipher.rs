//! Compatibility with version 0.3, which encrypts records with AES-256-GCM and keys exported from TLS (decision 18).
//! Used only during a rolling upgrade; delete it when upgrades from 0.3 are no longer supported.
//!
//! The tag takes the place of the checksum (see `framing`). The nonce is the number of the record.

use ashlar_io::{KEY_BYTES, LinkError};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

pub(super) const TAG_BYTES: usize = 16;

/// Maximum bytes encrypted under one key. Reconnecting establishes new keys.
const BYTES_PER_KEY_MAX: u64 = 1 << 40;

/// The key of one direction and its usage so far.
pub(super) struct LegacyCipher {
    key: LessSafeKey,
    records: u64,
    bytes: u64,
}

impl LegacyCipher {
    pub(super) fn new(key: &[u8; KEY_BYTES]) -> Result<Box<Self>, LinkError> {
        let key = UnboundKey::new(&AES_256_GCM, key)
            .map_err(|_| LinkError::Failed("failed to initialize AES-256-GCM".to_owned()))?;
        Ok(Box::new(Self { key: LessSafeKey::new(key), records: 0, bytes: 0 }))
    }

    /// Counts a record of `bytes` bytes, including its tag, against the key's limit and returns its nonce.
    fn next_nonce(&mut self, bytes: usize) -> Result<Nonce, LinkError> {
        self.bytes += bytes.next_multiple_of(TAG_BYTES) as u64;
        if self.bytes > BYTES_PER_KEY_MAX {
            return Err(LinkError::Failed("connection key reached its usage limit".to_owned()));
        }
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.records.to_le_bytes());
        self.records += 1;
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    pub(super) fn encrypt(&mut self, content: &mut [u8], tag: &mut [u8]) -> Result<(), LinkError> {
        let nonce = self.next_nonce(content.len() + TAG_BYTES)?;
        let computed = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), content);
        tag.copy_from_slice(
            computed.map_err(|_| LinkError::Failed("failed to encrypt a record".to_owned()))?.as_ref(),
        );
        Ok(())
    }

    pub(super) fn decrypt(&mut self, content_and_tag: &mut [u8]) -> Result<(), LinkError> {
        let nonce = self.next_nonce(content_and_tag.len())?;
        let opened = self.key.open_in_place(nonce, Aad::empty(), content_and_tag);
        opened.map(drop).map_err(|_| {
            LinkError::Failed("record authentication failed: modified in transit or wrong key".to_owned())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_not_used_beyond_its_limit() {
        let mut cipher = LegacyCipher::new(&[1; KEY_BYTES]).expect("initialize cipher");
        cipher.bytes = BYTES_PER_KEY_MAX - 64;
        cipher.encrypt(&mut [0; 48], &mut [0; TAG_BYTES]).expect("encrypt the last record");
        assert!(
            cipher
                .encrypt(&mut [0], &mut [0; TAG_BYTES])
                .is_err_and(|error| error.to_string().contains("usage limit"))
        );
    }
}
