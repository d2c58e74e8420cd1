//! The sending direction of a connection.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ring::aead::Aad;

use crate::error::CLOSE_NOTIFY;
use crate::feedback::Feedback;
use crate::key::TrafficKey;
use crate::{
    ALERT, APPLICATION_DATA, CONTENT_BYTES_MAX, HANDSHAKE, HEADER_BYTES, KEY_UPDATE, KEY_UPDATE_BYTES,
    KeyLimit, TAG_BYTES, TRAILER_BYTES, TlsError,
};

const ALERT_BYTES: usize = HEADER_BYTES + 2 + TRAILER_BYTES;
const AES_BLOCK_BYTES: usize = 16;

/// Encrypts records, which must be sent in the order in which they were produced.
pub struct Encryptor {
    key: TrafficKey,
    /// AES blocks encrypted with `key`.
    blocks: u64,
    limit: KeyLimit,
    feedback: Arc<Feedback>,
    is_closed: bool,
}

impl fmt::Debug for Encryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encryptor").finish_non_exhaustive()
    }
}

impl Encryptor {
    pub(crate) fn new(key: TrafficKey, limit: KeyLimit, feedback: Arc<Feedback>) -> Self {
        Self { key, blocks: 0, limit, feedback, is_closed: false }
    }

    /// Returns a KeyUpdate record if the key has reached its limit or the peer has requested one (RFC 8446 §4.6.3).
    /// Call this before each [`Encryptor::encrypt`].
    ///
    /// # Errors
    /// Fails after [`Encryptor::close`].
    #[inline]
    pub fn key_update(&mut self) -> Result<Option<[u8; KEY_UPDATE_BYTES]>, TlsError> {
        if self.blocks < self.limit.0 && !self.feedback.is_update_requested.load(Ordering::Relaxed) {
            return Ok(None);
        }
        self.feedback.is_update_requested.store(false, Ordering::Relaxed);
        // The body is `update_not_requested`: the peer keeps track of its own key.
        let record = self.message(HANDSHAKE, &[KEY_UPDATE, 0, 0, 1, 0])?;
        self.key.update()?;
        self.blocks = 0;
        Ok(Some(record))
    }

    /// Encrypts application data in place. `record` is [`HEADER_BYTES`] of space, at most [`CONTENT_BYTES_MAX`] of
    /// content, and [`TRAILER_BYTES`] of space.
    ///
    /// # Errors
    /// Fails if `record` has another size, or after [`Encryptor::close`]. It then still contains the plaintext.
    #[inline]
    pub fn encrypt(&mut self, record: &mut [u8]) -> Result<(), TlsError> {
        self.protect(APPLICATION_DATA, record)
    }

    /// Returns the last record of the connection: the alert for the [`Decryptor`](crate::Decryptor)'s failure, or else
    /// `close_notify`. Returns `None` if either side has already ended the connection with an alert.
    pub fn close(&mut self) -> Option<[u8; ALERT_BYTES]> {
        const WARNING: u8 = 1;
        const FATAL: u8 = 2;
        let description = match self.feedback.failure.get() {
            Some(failure) => failure.alert(),
            None => Some(CLOSE_NOTIFY),
        };
        let record = description.and_then(|description| {
            let level = if description == CLOSE_NOTIFY { WARNING } else { FATAL };
            self.message(ALERT, &[level, description]).ok()
        });
        self.is_closed = true;
        record
    }

    fn message<const BYTES: usize>(
        &mut self,
        content_type: u8,
        content: &[u8],
    ) -> Result<[u8; BYTES], TlsError> {
        let mut record = [0; BYTES];
        record[HEADER_BYTES..BYTES - TRAILER_BYTES].copy_from_slice(content);
        self.protect(content_type, &mut record)?;
        Ok(record)
    }

    /// Fills in the header and the trailer, and encrypts the content and its type (RFC 8446 §5.2).
    fn protect(&mut self, content_type: u8, record: &mut [u8]) -> Result<(), TlsError> {
        const FAILED: TlsError = TlsError::Internal("encrypt a TLS record");
        if self.is_closed {
            return Err(TlsError::Internal("send on a closed TLS connection"));
        }
        let content_bytes = record.len().checked_sub(HEADER_BYTES + TRAILER_BYTES).ok_or(FAILED)?;
        if content_bytes > CONTENT_BYTES_MAX {
            return Err(FAILED);
        }
        let [high, low] = ((content_bytes + TRAILER_BYTES) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        record[..HEADER_BYTES].copy_from_slice(&header);
        let (inner, tag) = record[HEADER_BYTES..].split_at_mut(content_bytes + TRAILER_BYTES - TAG_BYTES);
        inner[content_bytes] = content_type;
        // The tag takes one more block.
        self.blocks += inner.len().div_ceil(AES_BLOCK_BYTES) as u64 + 1;
        let nonce = self.key.next_nonce()?;
        let computed = self.key.aead.seal_in_place_separate_tag(nonce, Aad::from(header), inner);
        tag.copy_from_slice(computed.map_err(|_| FAILED)?.as_ref());
        Ok(())
    }
}
