//! The formats of the records between nodes: TLS 1.3, or a checksum on a trusted network.
//!
//! A checksummed record is a little-endian `u32` content length, the content, and a little-endian CRC-32C, because
//! TCP's own checksum is too weak to rely on.

use std::ops::Range;

use ashlar_io::LinkError;
use ashlar_tls::{Decryptor, Encryptor, TlsError};

/// Size of the length field of a checksummed record.
const LENGTH_BYTES: usize = 4;
/// Maximum content of a checksummed record. Small enough to still be in the CPU cache when it is copied out.
const CONTENT_BYTES_MAX: usize = 64 << 10;
const CHECKSUM_BYTES: usize = 4;

pub(super) fn tls_error(error: TlsError) -> LinkError {
    LinkError::Failed(error.to_string())
}

/// The record format of one direction of a connection. `T` is that direction's half of a TLS session.
pub(super) enum Framing<T> {
    Tls(Box<T>),
    Checksum,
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
        match self {
            Self::Tls(_) => Layout {
                header: ashlar_tls::HEADER_BYTES,
                content_max: ashlar_tls::CONTENT_BYTES_MAX,
                trailer: ashlar_tls::TRAILER_BYTES,
            },
            Self::Checksum => {
                Layout { header: LENGTH_BYTES, content_max: CONTENT_BYTES_MAX, trailer: CHECKSUM_BYTES }
            }
        }
    }
}

impl Framing<Encryptor> {
    /// Protects the next record in place. `record` is the content, with space for the header and the trailer.
    pub(super) fn protect(&mut self, record: &mut [u8]) -> Result<(), LinkError> {
        match self {
            Self::Tls(encryptor) => encryptor.encrypt(record).map_err(tls_error),
            Self::Checksum => {
                write_checksum(record);
                Ok(())
            }
        }
    }
}

impl Framing<Decryptor> {
    /// Verifies and decrypts the record at the start of `bytes` in place. Returns `None` if it is incomplete.
    pub(super) fn verify(&mut self, bytes: &mut [u8]) -> Result<Option<Record>, LinkError> {
        match self {
            Self::Tls(decryptor) => {
                let Some(record) = decryptor.decrypt(bytes).map_err(tls_error)? else { return Ok(None) };
                let content = ashlar_tls::HEADER_BYTES..ashlar_tls::HEADER_BYTES + record.content_bytes;
                Ok(Some(Record { content, len: record.record_bytes }))
            }
            Self::Checksum => verify_checksum(bytes),
        }
    }
}

/// Fills in the length and the checksum around the content of `record`.
fn write_checksum(record: &mut [u8]) {
    let (length, rest) = record.split_at_mut(LENGTH_BYTES);
    let (content, checksum) = rest.split_at_mut(rest.len() - CHECKSUM_BYTES);
    length.copy_from_slice(&(content.len() as u32).to_le_bytes());
    checksum.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
}

fn verify_checksum(bytes: &[u8]) -> Result<Option<Record>, LinkError> {
    let Some((len, rest)) = bytes.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let len = u32::from_le_bytes(*len) as usize;
    if !(1..=CONTENT_BYTES_MAX).contains(&len) {
        return Err(LinkError::Failed(format!("invalid record length: {len} bytes")));
    }
    let Some(body) = rest.get(..len + CHECKSUM_BYTES) else { return Ok(None) };
    let (content, checksum) = body.split_at(len);
    if checksum != crc32c::crc32c(content).to_le_bytes() {
        return Err(LinkError::Failed("record checksum mismatch".to_owned()));
    }
    Ok(Some(Record { content: LENGTH_BYTES..LENGTH_BYTES + len, len: LENGTH_BYTES + body.len() }))
}
