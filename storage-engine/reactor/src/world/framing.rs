//! The formats of the records between nodes: TLS 1.3, or a checksum on a trusted network.
//!
//! A checksummed record is a little-endian `u32` content length, the content, and a little-endian CRC-32C, because
//! TCP's own checksum is too weak to rely on.

use std::ops::Range;

use ashlar_io::LinkError;
use ashlar_tls::{Decryptor, Encryptor, TlsError};

use super::legacy_cipher::{self, LegacyCipher};

/// Size of the length field of a record that is not TLS.
const LENGTH_BYTES: usize = 4;
/// Maximum content of a record that is not TLS. Small enough to still be in the CPU cache when it is copied out.
const CONTENT_BYTES_MAX: usize = 64 << 10;
const CHECKSUM_BYTES: usize = 4;

pub(super) fn tls_error(error: TlsError) -> LinkError {
    LinkError::Failed(error.to_string())
}

/// The record format of one direction of a connection. `T` is that direction's half of a TLS session.
pub(super) enum Framing<T> {
    Tls(Box<T>),
    Checksum,
    /// Only for connections to nodes of version 0.3.
    Legacy(Box<LegacyCipher>),
}

/// The sizes of a record's parts, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) header: usize,
    pub(super) content_max: usize,
    pub(super) trailer: usize,
}

/// A verified record at the start of a buffer.
pub(super) struct Record {
    /// May be empty.
    pub(super) content: Range<usize>,
    pub(super) len: usize,
}

impl<T> Framing<T> {
    pub(super) fn layout(&self) -> Layout {
        let with_trailer = |trailer| Layout { header: LENGTH_BYTES, content_max: CONTENT_BYTES_MAX, trailer };
        match self {
            Self::Tls(_) => Layout {
                header: ashlar_tls::HEADER_BYTES,
                content_max: ashlar_tls::CONTENT_BYTES_MAX,
                trailer: ashlar_tls::TRAILER_BYTES,
            },
            Self::Checksum => with_trailer(CHECKSUM_BYTES),
            Self::Legacy(_) => with_trailer(legacy_cipher::TAG_BYTES),
        }
    }
}

impl Framing<Encryptor> {
    /// Protects the next record in place. `record` is the content, with space for the header and the trailer.
    pub(super) fn protect(&mut self, record: &mut [u8]) -> Result<(), LinkError> {
        if let Self::Tls(encryptor) = self {
            return encryptor.encrypt(record).map_err(tls_error);
        }
        let (length, rest) = record.split_at_mut(LENGTH_BYTES);
        let (content, trailer) = rest.split_at_mut(rest.len() - self.layout().trailer);
        length.copy_from_slice(&(content.len() as u32).to_le_bytes());
        if let Self::Legacy(cipher) = self {
            return cipher.encrypt(content, trailer);
        }
        trailer.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
        Ok(())
    }
}

impl Framing<Decryptor> {
    /// Verifies and decrypts the record at the start of `bytes` in place. Returns `None` if it is incomplete.
    pub(super) fn verify(&mut self, bytes: &mut [u8]) -> Result<Option<Record>, LinkError> {
        let Layout { header, content_max, trailer } = self.layout();
        if let Self::Tls(decryptor) = self {
            let record = decryptor.decrypt(bytes).map_err(tls_error)?;
            return Ok(record.map(|record| Record {
                content: header..header + record.content_bytes,
                len: record.record_bytes,
            }));
        }
        let Some((len, rest)) = bytes.split_first_chunk_mut::<LENGTH_BYTES>() else { return Ok(None) };
        let len = u32::from_le_bytes(*len) as usize;
        if !(1..=content_max).contains(&len) {
            return Err(LinkError::Failed(format!("invalid record length: {len} bytes")));
        }
        let Some(body) = rest.get_mut(..len + trailer) else { return Ok(None) };
        if let Self::Legacy(cipher) = self {
            cipher.decrypt(body)?;
        } else if body[len..] != crc32c::crc32c(&body[..len]).to_le_bytes() {
            return Err(LinkError::Failed("record checksum mismatch".to_owned()));
        }
        Ok(Some(Record { content: header..header + len, len: header + len + trailer }))
    }
}
