//! Protection of the records between nodes: AES-256-GCM (NIST SP 800-38D) with per-connection keys that were negotiated
//! beforehand, or only a checksum on a trusted network.
//!
//! The nonce is an implicit record number starting at zero, so a dropped, replayed or reordered record fails
//! authentication. GCM also authenticates the length of the record.

use ashlar_io::{KEY_BYTES, LinkError};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// Size of an authentication tag.
const TAG_BYTES: usize = 16;

/// Maximum bytes encrypted under one key. 2^36 blocks of 16 bytes bound an attacker's advantage to 2^-57, the margin
/// that TLS uses (RFC 8446, section 5.5). Reconnecting establishes new keys.
const BYTES_PER_KEY_MAX: u64 = 1 << 40;

/// How the records of one direction of a connection are protected.
pub(super) enum Protection {
    /// A little-endian CRC-32C, because TCP's own checksum is too weak to rely on.
    Checksum,
    /// Authenticated encryption.
    Encryption(Box<Cipher>),
}

/// A key and its usage so far.
pub(super) struct Cipher {
    key: LessSafeKey,
    records: u64,
    bytes: u64,
}

impl Cipher {
    /// Counts a record of `bytes` bytes, including its tag, against the key's limit and returns its nonce.
    fn next_nonce(&mut self, bytes: usize) -> Result<Nonce, LinkError> {
        self.bytes += bytes.next_multiple_of(TAG_BYTES) as u64;
        if self.bytes > BYTES_PER_KEY_MAX {
            return Err(LinkError("connection key reached its usage limit".to_owned()));
        }
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.records.to_le_bytes());
        self.records += 1;
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}

impl Protection {
    pub(super) fn encryption(key: &[u8; KEY_BYTES]) -> Result<Self, LinkError> {
        let key = UnboundKey::new(&AES_256_GCM, key)
            .map_err(|_| LinkError("failed to initialize AES-256-GCM".to_owned()))?;
        Ok(Self::Encryption(Box::new(Cipher { key: LessSafeKey::new(key), records: 0, bytes: 0 })))
    }

    /// Returns the size of the checksum or tag that follows a record's content.
    pub(super) fn trailer_bytes(&self) -> usize {
        match self {
            Self::Checksum => size_of::<u32>(),
            Self::Encryption(_) => TAG_BYTES,
        }
    }

    /// Protects the next record in place. `record` is the content followed by space for the trailer.
    pub(super) fn protect(&mut self, record: &mut [u8]) -> Result<(), LinkError> {
        let len = record.len();
        let (content, trailer) = record.split_at_mut(len - self.trailer_bytes());
        match self {
            Self::Checksum => trailer.copy_from_slice(&crc32c::crc32c(content).to_le_bytes()),
            Self::Encryption(cipher) => {
                let nonce = cipher.next_nonce(len)?;
                let tag = cipher.key.seal_in_place_separate_tag(nonce, Aad::empty(), content);
                let tag = tag.map_err(|_| LinkError("failed to encrypt a record".to_owned()))?;
                trailer.copy_from_slice(tag.as_ref());
            }
        }
        Ok(())
    }

    /// Verifies and decrypts the next record in place. `record` is the content followed by the trailer.
    pub(super) fn verify(&mut self, record: &mut [u8]) -> Result<(), LinkError> {
        match self {
            Self::Checksum => match record.split_last_chunk() {
                Some((content, crc)) if crc32c::crc32c(content) == u32::from_le_bytes(*crc) => Ok(()),
                _ => Err(LinkError("record checksum mismatch".to_owned())),
            },
            Self::Encryption(cipher) => {
                let nonce = cipher.next_nonce(record.len())?;
                cipher.key.open_in_place(nonce, Aad::empty(), record).map(drop).map_err(|_| {
                    LinkError("record authentication failed: modified in transit or wrong key".to_owned())
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_not_used_beyond_its_limit() {
        let mut protection = Protection::encryption(&[1; KEY_BYTES]).expect("initialize cipher");
        if let Protection::Encryption(cipher) = &mut protection {
            cipher.bytes = BYTES_PER_KEY_MAX - 64;
        }
        protection.protect(&mut [0; 64]).expect("encrypt the last record");
        assert!(protection.protect(&mut [0; 17]).is_err_and(|error| error.0.contains("usage limit")));
    }
}
