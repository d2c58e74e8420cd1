//! Headers of the PDUs that a controller sends, decoded byte by byte.
//!
//! This shares no code with the target's codec on purpose: a misreading of the specification that both ends
//! had in common would otherwise go unnoticed. Field positions are those of NVMe-TCP 1.0 §3.6.2.

use ashlar_nvme::digest::crc32c;

use crate::error::ProtocolError;

/// Header bytes of every PDU that comes after ICResp.
pub(crate) const HEADER_BYTES: usize = 24;
pub(crate) const DIGEST_BYTES: usize = 4;

pub(crate) const C2H_TERM_REQ: u8 = 0x03;
pub(crate) const CAPSULE_RESP: u8 = 0x05;
pub(crate) const C2H_DATA: u8 = 0x07;
pub(crate) const R2T: u8 = 0x09;

const FLAG_HEADER_DIGEST: u8 = 0x01;
const FLAG_DATA_DIGEST: u8 = 0x02;
const FLAG_LAST: u8 = 0x04;
const FLAG_SUCCESS: u8 = 0x08;

/// The digests negotiated for received PDUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Digests {
    pub(crate) header: bool,
    pub(crate) data: bool,
}

/// The LAST_PDU and SUCCESS flags of a C2HData PDU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataFlags {
    More,
    Last,
    LastWithSuccess,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PduHeader {
    Response { cid: u16, result: u64, sqhd: u16, status: u16 },
    Data { cid: u16, offset: u32, len: u32, padding: u32, data_flags: DataFlags },
    R2t { cid: u16, ttag: u16, offset: u32, len: u32 },
    Terminate { reason: u16, information: u32 },
}

fn u16_at(header: &[u8; HEADER_BYTES], index: usize) -> u16 {
    u16::from_le_bytes([header[index], header[index + 1]])
}

fn u32_at(header: &[u8; HEADER_BYTES], index: usize) -> u32 {
    u32::from_le_bytes([header[index], header[index + 1], header[index + 2], header[index + 3]])
}

/// Returns the size of the header and header digest for a PDU type.
pub(crate) fn header_len(kind: u8, digests: Digests) -> usize {
    // Termination requests have no digest (NVMe-TCP 1.0 §3.6.2.5).
    if kind != C2H_TERM_REQ && digests.header { HEADER_BYTES + DIGEST_BYTES } else { HEADER_BYTES }
}

/// Decodes a header; `digest` is the digest that came after it, if one was negotiated for its type.
pub(crate) fn decode(
    header: &[u8; HEADER_BYTES],
    digest: Option<[u8; DIGEST_BYTES]>,
    digests: Digests,
) -> Result<PduHeader, ProtocolError> {
    let kind = header[0];
    let flags = header[1];
    if !matches!(kind, C2H_TERM_REQ | CAPSULE_RESP | C2H_DATA | R2T) {
        return Err(ProtocolError::UnexpectedPdu { kind });
    }
    let field = |field, offset, value| ProtocolError::Field { kind, field, offset, value };
    if header[2] as usize != HEADER_BYTES {
        return Err(field("HLEN", 2, header[2].into()));
    }
    let plen = u32_at(header, 4);
    if kind == C2H_TERM_REQ {
        return Ok(PduHeader::Terminate { reason: u16_at(header, 8), information: u32_at(header, 10) });
    }
    if (flags & FLAG_HEADER_DIGEST != 0) != digests.header {
        return Err(field("FLAGS", 1, flags.into()));
    }
    if let Some(received) = digest {
        let received = u32::from_le_bytes(received);
        let computed = crc32c(header);
        if received != computed {
            return Err(ProtocolError::HeaderDigest { kind, received, computed });
        }
    }
    let header_end = header_len(kind, digests) as u32;
    if kind == C2H_DATA {
        return decode_data(header, header_end, digests);
    }
    if flags & FLAG_DATA_DIGEST != 0 {
        return Err(field("FLAGS", 1, flags.into()));
    }
    if plen != header_end {
        return Err(field("PLEN", 4, plen));
    }
    if kind == CAPSULE_RESP {
        let result = u64::from(u32_at(header, 8)) | u64::from(u32_at(header, 12)) << 32;
        return Ok(PduHeader::Response {
            cid: u16_at(header, 20),
            result,
            sqhd: u16_at(header, 16),
            status: u16_at(header, 22),
        });
    }
    let offset = u32_at(header, 12);
    let len = u32_at(header, 16);
    if len == 0 || !len.is_multiple_of(4) {
        return Err(field("R2TL", 16, len));
    }
    if !offset.is_multiple_of(4) {
        return Err(field("R2TO", 12, offset));
    }
    Ok(PduHeader::R2t { cid: u16_at(header, 8), ttag: u16_at(header, 10), offset, len })
}

fn decode_data(
    header: &[u8; HEADER_BYTES],
    header_end: u32,
    digests: Digests,
) -> Result<PduHeader, ProtocolError> {
    let field = |field, offset, value| ProtocolError::Field { kind: C2H_DATA, field, offset, value };
    let flags = header[1];
    if (flags & FLAG_DATA_DIGEST != 0) != digests.data {
        return Err(field("FLAGS", 1, flags.into()));
    }
    let data_flags = match (flags & FLAG_LAST != 0, flags & FLAG_SUCCESS != 0) {
        (false, false) => DataFlags::More,
        (true, false) => DataFlags::Last,
        (true, true) => DataFlags::LastWithSuccess,
        (false, true) => return Err(field("FLAGS", 1, flags.into())),
    };
    // We ask for no alignment beyond dwords (HPDA 0).
    let pdo = u32::from(header[3]);
    if pdo < header_end || !pdo.is_multiple_of(4) {
        return Err(field("PDO", 3, pdo));
    }
    let plen = u32_at(header, 4);
    let offset = u32_at(header, 12);
    let len = u32_at(header, 16);
    if len == 0 || !len.is_multiple_of(4) {
        return Err(field("DATAL", 16, len));
    }
    if !offset.is_multiple_of(4) {
        return Err(field("DATAO", 12, offset));
    }
    let trailer = if digests.data { DIGEST_BYTES as u64 } else { 0 };
    if u64::from(plen) != u64::from(pdo) + u64::from(len) + trailer {
        return Err(field("PLEN", 4, plen));
    }
    Ok(PduHeader::Data { cid: u16_at(header, 8), offset, len, padding: pdo - header_end, data_flags })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Digests = Digests { header: false, data: false };

    fn header(bytes: &[u8]) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..bytes.len()].copy_from_slice(bytes);
        header
    }

    #[test]
    fn decodes_capsule_response() {
        let bytes = header(&[
            5, 0, 24, 0, 24, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 0x0a, 0x0b, 0, 0, 0x0c, 0x0d, 0x0e, 0x0f,
        ]);
        assert_eq!(
            decode(&bytes, None, PLAIN),
            Ok(PduHeader::Response {
                cid: 0x0d0c,
                result: 0x0807_0605_0403_0201,
                sqhd: 0x0b0a,
                status: 0x0f0e
            })
        );
    }

    #[test]
    fn decodes_c2h_data() {
        let bytes = header(&[7, 0x0c, 24, 28, 36, 0, 0, 0, 0x34, 0x12, 0, 0, 16, 0, 0, 0, 8, 0, 0, 0]);
        let expected = PduHeader::Data {
            cid: 0x1234,
            offset: 16,
            len: 8,
            padding: 4,
            data_flags: DataFlags::LastWithSuccess,
        };
        assert_eq!(decode(&bytes, None, PLAIN), Ok(expected));
    }

    #[test]
    fn decodes_r2t() {
        let bytes = header(&[9, 0, 24, 0, 24, 0, 0, 0, 1, 0, 0x22, 0x11, 0, 1, 0, 0, 0, 2, 0, 0]);
        let expected = PduHeader::R2t { cid: 1, ttag: 0x1122, offset: 256, len: 512 };
        assert_eq!(decode(&bytes, None, PLAIN), Ok(expected));
    }

    #[test]
    fn error_names_the_invalid_field() {
        let good = header(&[7, 4, 24, 24, 32, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0]);
        assert!(decode(&good, None, PLAIN).is_ok());
        for (index, value, name) in [
            (1, 0x05, "FLAGS"), // header digest flag that was not negotiated
            (1, 0x06, "FLAGS"), // data digest flag that was not negotiated
            (1, 0x08, "FLAGS"), // success without last
            (2, 23, "HLEN"),
            (3, 20, "PDO"),
            (3, 26, "PDO"),
            (4, 33, "PLEN"),
            (4, 31, "PLEN"),
            (12, 2, "DATAO"),
            (16, 0, "DATAL"),
            (16, 7, "DATAL"),
        ] {
            let mut bad = good;
            bad[index] = value;
            match decode(&bad, None, PLAIN) {
                Err(ProtocolError::Field { field, .. }) => assert_eq!(field, name),
                other => panic!("byte {index} = {value}: {other:?}"),
            }
        }
    }

    #[test]
    fn unexpected_pdu_types_are_rejected() {
        for kind in (0..=255).filter(|kind| ![3, 5, 7, 9].contains(kind)) {
            let bytes = header(&[kind, 0, 24, 0, 24]);
            assert_eq!(decode(&bytes, None, PLAIN), Err(ProtocolError::UnexpectedPdu { kind }));
        }
    }

    #[test]
    fn header_digest_detects_bit_flip() {
        let digests = Digests { header: true, data: false };
        let good = header(&[5, 1, 24, 0, 28, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        let digest = crc32c(&good).to_le_bytes();
        assert!(decode(&good, Some(digest), digests).is_ok());
        let mut bad = good;
        bad[20] ^= 0x40;
        assert!(matches!(
            decode(&bad, Some(digest), digests),
            Err(ProtocolError::HeaderDigest { kind: 5, .. })
        ));
    }
}
