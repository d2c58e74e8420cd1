//! The receiving direction of a connection.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ring::aead::Aad;

use crate::error::{CLOSE_NOTIFY, USER_CANCELED};
use crate::feedback::Feedback;
use crate::key::TrafficKey;
use crate::{
    ALERT, APPLICATION_DATA, CONTENT_BYTES_MAX, HANDSHAKE, HEADER_BYTES, KEY_UPDATE, NEW_SESSION_TICKET,
    RECORD_BYTES_MAX, Role, TlsError,
};

/// Maximum consecutive records without application data. They cost CPU time, but no flow control slows them down.
const EMPTY_RECORDS_MAX: u32 = 32;

/// Size of a handshake message's type and length.
const MESSAGE_HEADER_BYTES: usize = 4;

/// Returns the size of the record at the start of `bytes`, or `None` if its header is incomplete.
///
/// # Errors
/// Fails if the size exceeds [`RECORD_BYTES_MAX`].
#[inline]
pub fn record_bytes(bytes: &[u8]) -> Result<Option<usize>, TlsError> {
    let Some(&[_, _, _, high, low]) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let len = HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if len > RECORD_BYTES_MAX {
        return Err(TlsError::RecordOverflow);
    }
    Ok(Some(len))
}

/// The result of decrypting records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Decrypted {
    /// Size of the records that were consumed.
    pub record_bytes: usize,
    /// Size of their application data, which may be zero.
    pub content_bytes: usize,
}

/// Verifies and decrypts records. After a failure, every call fails.
pub struct Decryptor {
    key: TrafficKey,
    role: Role,
    feedback: Arc<Feedback>,
    empty_records: u32,
    /// The header of the current handshake message, which may span records (RFC 8446 §5.1).
    message_header: [u8; MESSAGE_HEADER_BYTES],
    /// Received bytes of that message; zero between messages.
    message_bytes: usize,
}

impl fmt::Debug for Decryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decryptor").finish_non_exhaustive()
    }
}

impl Decryptor {
    pub(crate) fn new(key: TrafficKey, role: Role, feedback: Arc<Feedback>) -> Self {
        Self {
            key,
            role,
            feedback,
            empty_records: 0,
            message_header: [0; MESSAGE_HEADER_BYTES],
            message_bytes: 0,
        }
    }

    /// Returns why no more records can be received, if that is so.
    #[inline]
    pub fn failure(&self) -> Option<TlsError> {
        self.feedback.failure.get().copied()
    }

    /// Decrypts the record at the start of `bytes`, leaving its application data at offset [`HEADER_BYTES`]. Returns
    /// `None` if the record is incomplete.
    ///
    /// # Errors
    /// Fails if the record is invalid or closes the connection.
    #[inline]
    pub fn decrypt(&mut self, bytes: &mut [u8]) -> Result<Option<Decrypted>, TlsError> {
        self.decrypt_at(bytes, 0, HEADER_BYTES)
    }

    /// Decrypts all complete records in `bytes`, and joins their application data at its start without an extra copy.
    /// Stops at a record that is invalid or closes the connection; see [`Decryptor::failure`].
    pub fn decrypt_all(&mut self, bytes: &mut [u8]) -> Decrypted {
        let mut total = Decrypted::default();
        while let Ok(Some(record)) = self.decrypt_at(bytes, total.record_bytes, total.content_bytes) {
            total.record_bytes += record.record_bytes;
            total.content_bytes += record.content_bytes;
        }
        total
    }

    /// Decrypts the record at offset `from` to offset `to`, which must not be beyond the end of the record's header.
    fn decrypt_at(
        &mut self,
        bytes: &mut [u8],
        from: usize,
        to: usize,
    ) -> Result<Option<Decrypted>, TlsError> {
        if let Some(failure) = self.failure() {
            return Err(failure);
        }
        self.process(bytes, from, to).map_err(|failure| *self.feedback.failure.get_or_init(|| failure))
    }

    fn process(&mut self, bytes: &mut [u8], from: usize, to: usize) -> Result<Option<Decrypted>, TlsError> {
        let Some(&header) = bytes[from..].first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        if header[0] != APPLICATION_DATA {
            return Err(TlsError::UnexpectedMessage("unencrypted record"));
        }
        let Some(record_bytes) = record_bytes(&header)? else { return Ok(None) };
        let Some(window) = bytes.get_mut(to..from + record_bytes) else { return Ok(None) };
        let nonce = self.key.next_nonce()?;
        let inner = self.key.aead.open_within(nonce, Aad::from(header), window, from + HEADER_BYTES - to..);
        let inner = inner.map_err(|_| TlsError::BadRecordMac)?;
        if inner.len() > CONTENT_BYTES_MAX + 1 {
            return Err(TlsError::RecordOverflow);
        }
        // The content type is followed by zeros (RFC 8446 §5.4).
        let len = inner.iter().rposition(|&byte| byte != 0);
        let len = len.ok_or(TlsError::UnexpectedMessage("record without a content type"))?;
        let content = &inner[..len];
        let content_type = inner[len];
        if content_type != HANDSHAKE && self.message_bytes > 0 {
            return Err(TlsError::UnexpectedMessage("record inside a handshake message"));
        }
        let content_bytes = match content_type {
            APPLICATION_DATA => len,
            HANDSHAKE if len > 0 => {
                self.process_handshake(content)?;
                0
            }
            ALERT => {
                process_alert(content)?;
                0
            }
            _ => return Err(TlsError::UnexpectedMessage("invalid content type")),
        };
        self.empty_records = if content_bytes == 0 { self.empty_records + 1 } else { 0 };
        if self.empty_records > EMPTY_RECORDS_MAX {
            return Err(TlsError::UnexpectedMessage("too many records without application data"));
        }
        Ok(Some(Decrypted { record_bytes, content_bytes }))
    }

    /// Processes the post-handshake messages in one record (RFC 8446 §4.6).
    #[cold]
    fn process_handshake(&mut self, mut content: &[u8]) -> Result<(), TlsError> {
        while let Some((&byte, rest)) = content.split_first() {
            content = rest;
            if let Some(slot) = self.message_header.get_mut(self.message_bytes) {
                *slot = byte;
            }
            self.message_bytes += 1;
            let Some(received) = self.message_bytes.checked_sub(MESSAGE_HEADER_BYTES) else { continue };
            let [kind, high, middle, low] = self.message_header;
            let body_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
            match kind {
                KEY_UPDATE if body_bytes != 1 => return Err(TlsError::Decode("KeyUpdate")),
                KEY_UPDATE if received == 1 => self.process_key_update(byte, rest)?,
                KEY_UPDATE => {}
                NEW_SESSION_TICKET if self.role == Role::Client => {}
                _ => return Err(TlsError::UnexpectedMessage("handshake message")),
            }
            if received == body_bytes {
                self.message_bytes = 0;
            }
        }
        Ok(())
    }

    fn process_key_update(&mut self, request_update: u8, rest_of_record: &[u8]) -> Result<(), TlsError> {
        // A key change must align with a record boundary (RFC 8446 §5.1).
        if !rest_of_record.is_empty() {
            return Err(TlsError::UnexpectedMessage("data after KeyUpdate"));
        }
        match request_update {
            0 => {}
            1 => self.feedback.is_update_requested.store(true, Ordering::Relaxed),
            _ => return Err(TlsError::IllegalParameter("request_update")),
        }
        self.key.update()
    }
}

fn process_alert(content: &[u8]) -> Result<(), TlsError> {
    match *content {
        [_, CLOSE_NOTIFY] => Err(TlsError::Closed),
        // `close_notify` follows (RFC 8446 §6.1).
        [_, USER_CANCELED] => Ok(()),
        [_, description] => Err(TlsError::Alert(description)),
        _ => Err(TlsError::Decode("alert")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CipherSuite, TAG_BYTES, TrafficSecret};

    fn key() -> TrafficKey {
        TrafficKey::new(CipherSuite::Aes128GcmSha256, TrafficSecret::new(&[7; 32], 0)).expect("derive key")
    }

    /// Encrypts arbitrary inner plaintexts: content, content type and padding.
    fn records(key: &mut TrafficKey, inners: &[&[u8]]) -> Vec<u8> {
        let record = |inner: &&[u8]| {
            let [high, low] = ((inner.len() + TAG_BYTES) as u16).to_be_bytes();
            let header = [APPLICATION_DATA, 3, 3, high, low];
            let mut body = inner.to_vec();
            let nonce = key.next_nonce().expect("number record");
            key.aead.seal_in_place_append_tag(nonce, Aad::from(header), &mut body).expect("encrypt record");
            [&header[..], &body].concat()
        };
        inners.iter().flat_map(record).collect()
    }

    fn decrypt(role: Role, mut bytes: Vec<u8>) -> (Vec<u8>, Option<TlsError>) {
        let mut decryptor = Decryptor::new(key(), role, Arc::default());
        let decrypted = decryptor.decrypt_all(&mut bytes);
        bytes.truncate(decrypted.content_bytes);
        (bytes, decryptor.failure())
    }

    #[test]
    fn padding_empty_records_and_fragmented_messages_are_accepted() {
        let mut key = key();
        let ticket_and_update: [&[u8]; 3] = [&[4, 0, 0, 2, 9, 22], &[9, 24, 0, 22], &[0, 1, 0, 22, 0]];
        let mut bytes = records(&mut key, &[b"a\0\x17\0\0\0", b"\x17"]);
        bytes.extend(records(&mut key, &ticket_and_update));
        key.update().expect("update key");
        bytes.extend(records(&mut key, &[b"b\x17"]));
        assert_eq!(decrypt(Role::Client, bytes), (b"a\0b".to_vec(), None));
    }

    #[test]
    fn protocol_violations_end_the_connection() {
        let cases: [(&[&[u8]], u8); 11] = [
            (&[&[0, 0]], 10),
            (&[&[1, 20]], 10),
            (&[&[22]], 10),
            (&[&[4, 0, 0, 1, 9, 22]], 10),
            (&[&[24, 0, 22]], 10),
            (&[&[24, 0, 0, 1, 0, 24, 22]], 10),
            (&[&[23][..]; EMPTY_RECORDS_MAX as usize + 1], 10),
            (&[&[23; CONTENT_BYTES_MAX + 2]], 22),
            (&[&[24, 0, 0, 1, 2, 22]], 47),
            (&[&[24, 0, 0, 2, 0, 0, 22]], 50),
            (&[&[1, 21]], 50),
        ];
        for (number, (inners, alert)) in cases.into_iter().enumerate() {
            let (content, failure) =
                decrypt(Role::Server, records(&mut key(), &[inners, &[b"late\x17"]].concat()));
            assert!(content.is_empty(), "case {number}");
            assert_eq!(failure.and_then(TlsError::alert), Some(alert), "case {number}");
        }
    }

    #[test]
    fn forged_records_are_rejected() {
        let record = records(&mut key(), &[b"once\x17"]);
        assert_eq!(decrypt(Role::Server, record.repeat(2)), (b"once".to_vec(), Some(TlsError::BadRecordMac)));
        for index in 0..record.len() {
            let mut modified = [&record[..], &[0; 512]].concat();
            modified[index] ^= 1;
            assert!(matches!(decrypt(Role::Server, modified), (content, Some(_)) if content.is_empty()));
        }
        assert_eq!(decrypt(Role::Server, vec![23, 3, 3, 0, 0]).1, Some(TlsError::BadRecordMac));
        assert_eq!(decrypt(Role::Server, vec![23, 3, 3, 0x41, 1]).1, Some(TlsError::RecordOverflow));
    }
}
