//! Authenticated encryption of messages between nodes: AES-256-GCM (NIST SP 800-38D) with per-connection keys that were
//! negotiated beforehand.
//!
//! The nonce is an implicit sequence number starting at zero, so a dropped, replayed or reordered message fails
//! authentication. The data's authentication tag is carried in the header, so that the data remains a whole number of
//! blocks.

use std::cell::Cell;

use ashlar_io::{BLOCK_BYTES, KEY_BYTES, LinkError, Message, World};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey};

use super::ReactorWorld;
use crate::buffer::IoBuf;
use crate::frozen::FrozenBuf;

/// Size of an authentication tag.
const TAG_BYTES: usize = 16;

/// Maximum bytes encrypted under one key. 2^36 blocks of 16 bytes bound an attacker's advantage to 2^-57, the margin
/// that TLS uses (RFC 8446, section 5.5). Reconnecting establishes new keys.
const BYTES_PER_KEY_MAX: u64 = 1 << 40;

/// Cipher state for one direction of a connection.
pub(super) struct Cipher {
    key: LessSafeKey,
    messages: Cell<u64>,
    bytes: Cell<u64>,
}

/// Distinguishes the two nonces derived from a message's sequence number.
#[derive(Debug, Clone, Copy)]
enum MessageSection {
    Data,
    Header,
}

fn authentication_error() -> LinkError {
    LinkError("message authentication failed: modified in transit or wrong key".to_owned())
}

impl Cipher {
    pub(super) fn new(key: &[u8; KEY_BYTES]) -> Result<Self, LinkError> {
        let key = UnboundKey::new(&AES_256_GCM, key)
            .map_err(|_| LinkError("failed to initialize AES-256-GCM".to_owned()))?;
        Ok(Self { key: LessSafeKey::new(key), messages: Cell::new(0), bytes: Cell::new(0) })
    }

    /// Counts `bytes` against the key's limit and returns the next sequence number.
    fn next_sequence(&self, bytes: usize) -> Result<u64, LinkError> {
        let total = self.bytes.get() + bytes as u64;
        if total > BYTES_PER_KEY_MAX {
            return Err(LinkError("connection key reached its usage limit".to_owned()));
        }
        self.bytes.set(total);
        Ok(self.messages.replace(self.messages.get() + 1))
    }

    fn nonce(sequence: u64, section: MessageSection) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&sequence.to_le_bytes());
        nonce[8] = section as u8;
        Nonce::assume_unique_for_key(nonce)
    }

    /// Encrypts a message. Messages must be sent in the order in which they are encrypted.
    pub(super) fn encrypt(
        &self,
        header: &[u8],
        data: Option<FrozenBuf>,
    ) -> Result<(Vec<u8>, Option<FrozenBuf>), LinkError> {
        let len = data.as_ref().map_or(0, |data| data.len());
        let sequence = self.next_sequence(header.len() + len)?;
        let mut encrypted = Vec::with_capacity(header.len() + 2 * TAG_BYTES);
        encrypted.extend_from_slice(header);
        let data = data.map(|data| {
            // Encrypt a copy: the same buffer is sent to other peers under different keys.
            let mut copy = ReactorWorld.spare_buffer(len / BLOCK_BYTES);
            copy.copy_from_slice(&data);
            let tag = self.key.seal_in_place_separate_tag(
                Self::nonce(sequence, MessageSection::Data),
                Aad::empty(),
                &mut copy,
            );
            encrypted.extend_from_slice(tag.map_err(|_| authentication_error())?.as_ref());
            Ok(copy.freeze())
        });
        let data = data.transpose()?;
        // Authenticate the data length with the header, so that the data cannot be stripped.
        let aad = Aad::from((len as u64).to_le_bytes());
        self.key
            .seal_in_place_append_tag(Self::nonce(sequence, MessageSection::Header), aad, &mut encrypted)
            .map_err(|_| authentication_error())?;
        Ok((encrypted, data))
    }

    /// Authenticates and decrypts a message.
    pub(super) fn decrypt(&self, encrypted: Message<IoBuf>) -> Result<Message<IoBuf>, LinkError> {
        let Message { head: mut header, mut data } = encrypted;
        let len = data.as_ref().map_or(0, |data| data.len());
        let sequence = self.next_sequence(header.len() + len)?;
        let aad = Aad::from((len as u64).to_le_bytes());
        let plaintext =
            self.key.open_in_place(Self::nonce(sequence, MessageSection::Header), aad, &mut header);
        let plaintext_len = plaintext.map_err(|_| authentication_error())?.len();
        header.truncate(plaintext_len);
        if let Some(data) = &mut data {
            let tag_start = plaintext_len.checked_sub(TAG_BYTES).ok_or_else(authentication_error)?;
            let tag = Tag::try_from(&header[tag_start..]).map_err(|_| authentication_error())?;
            let nonce = Self::nonce(sequence, MessageSection::Data);
            self.key
                .open_in_place_separate_tag(nonce, Aad::empty(), tag, data, 0..)
                .map_err(|_| authentication_error())?;
            header.truncate(tag_start);
        }
        Ok(Message { head: header, data })
    }
}
