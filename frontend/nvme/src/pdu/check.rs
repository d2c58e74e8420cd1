//! Strict validation of a received PDU's common header.
//!
//! Given the 8-byte common header and the negotiated parameters, [`HeaderRules::check`] returns either the lengths of
//! header, padding, data and digests, or the fatal error status and information for a termination request. It handles
//! every possible input, and the parts of a layout always add up to PLEN. Fields are checked in wire order, so the
//! error identifies the first invalid one.

use crate::pdu::header::{CommonHeader, DigestUse, Pda, PduKind, flags};
use crate::pdu::term::{FatalErrorStatus, TermReq};

/// Direction of a PDU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// The target receives.
    HostToController,
    /// The host receives.
    ControllerToHost,
}

/// Phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Only ICReq, ICResp or a termination request is allowed.
    Initialize,
    /// ICReq and ICResp have been exchanged.
    Running,
}

/// A fatal transport error, as reported in a termination request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("malformed PDU: {fes:?}, information {fei:#x}")]
pub struct HeaderError {
    /// Fatal error status.
    pub fes: FatalErrorStatus,
    /// Fatal error information: a byte offset, or the digest received.
    pub fei: u32,
}

impl HeaderError {
    /// Invalid PDU header field at a byte offset of the PDU.
    #[must_use]
    pub const fn invalid(offset: u32) -> HeaderError {
        HeaderError { fes: FatalErrorStatus::InvalidHeaderField, fei: offset }
    }

    /// Unsupported parameter at a byte offset of the PDU.
    #[must_use]
    pub const fn unsupported(offset: u32) -> HeaderError {
        HeaderError { fes: FatalErrorStatus::UnsupportedParameter, fei: offset }
    }

    /// A PDU that is not allowed in the current state.
    #[must_use]
    pub const fn sequence() -> HeaderError {
        HeaderError { fes: FatalErrorStatus::SequenceError, fei: 0 }
    }

    /// Data outside the requested range.
    #[must_use]
    pub const fn out_of_range() -> HeaderError {
        HeaderError { fes: FatalErrorStatus::DataOutOfRange, fei: 0 }
    }

    /// More data, or more R2Ts, than the negotiated limit.
    #[must_use]
    pub const fn limit_exceeded() -> HeaderError {
        HeaderError { fes: FatalErrorStatus::LimitExceeded, fei: 0 }
    }

    /// Header digest mismatch; `received` is the digest from the PDU.
    #[must_use]
    pub const fn header_digest(received: u32) -> HeaderError {
        HeaderError { fes: FatalErrorStatus::HeaderDigestError, fei: received }
    }
}

/// Byte offsets of the common header's fields.
mod offset {
    pub(super) const TYPE: u32 = 0;
    pub(super) const FLAGS: u32 = 1;
    pub(super) const HLEN: u32 = 2;
    pub(super) const PDO: u32 = 3;
    pub(super) const PLEN: u32 = 4;
}

/// Negotiated parameters for validating received PDUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderRules {
    /// Direction of the received PDUs.
    pub direction: Direction,
    /// Phase of the connection.
    pub phase: Phase,
    pub header_digest: DigestUse,
    pub data_digest: DigestUse,
    /// Alignment of received data: CPDA at the target, HPDA at the host.
    pub alignment: Pda,
    /// Maximum in-capsule data in bytes: 8192 on admin queues, regardless of IOCCSZ.
    pub in_capsule_max: u32,
    /// Maximum bytes per data PDU: MAXH2CDATA at the target, the largest transfer size at the host.
    pub data_max: u32,
}

/// Offsets and lengths of the parts of a PDU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PduLayout {
    /// PDU type.
    pub kind: PduKind,
    /// Bytes of the header without digest, the common header included.
    pub hlen: u32,
    /// Header digest after the header: `hlen..hlen + 4`.
    pub header_digest: DigestUse,
    /// Offset of the data, or the PDU length if there is no data.
    pub data_offset: u32,
    /// Data length in bytes; for a termination request, the length of the echoed header.
    pub data_len: u32,
    /// Data digest after the data. Off without data.
    pub data_digest: DigestUse,
}

impl PduLayout {
    /// Bytes of the whole PDU.
    #[must_use]
    pub const fn plen(&self) -> u32 {
        self.data_offset.saturating_add(self.data_len).saturating_add(self.data_digest.bytes())
    }

    /// Bytes to receive before the header can be used: header and its digest.
    #[must_use]
    pub const fn head_len(&self) -> u32 {
        self.hlen + self.header_digest.bytes()
    }

    /// Bytes of padding between the head and the data.
    #[must_use]
    pub const fn padding(&self) -> u32 {
        self.data_offset.saturating_sub(self.head_len())
    }
}

impl HeaderRules {
    /// Returns the rules that apply before ICReq and ICResp are exchanged.
    #[must_use]
    pub const fn initialize(direction: Direction) -> HeaderRules {
        HeaderRules {
            direction,
            phase: Phase::Initialize,
            header_digest: DigestUse::Off,
            data_digest: DigestUse::Off,
            alignment: Pda::NONE,
            in_capsule_max: 0,
            data_max: 0,
        }
    }

    /// Validates the common header of a received PDU.
    pub fn check(&self, ch: &CommonHeader) -> Result<PduLayout, HeaderError> {
        let kind = self.kind(ch)?;
        self.check_flags(kind, ch)?;
        if ch.hlen != kind.hlen() {
            return Err(HeaderError::invalid(offset::HLEN));
        }
        let header_digest = if kind.has_header_digest() { self.header_digest } else { DigestUse::Off };
        let hlen = u32::from(ch.hlen);
        let head = hlen + header_digest.bytes();
        let plen = ch.plen.get();
        let without_data = PduLayout {
            kind,
            hlen,
            header_digest,
            data_offset: head,
            data_len: 0,
            data_digest: DigestUse::Off,
        };
        match kind {
            PduKind::IcReq | PduKind::IcResp | PduKind::CapsuleResp | PduKind::R2t => {
                if plen == head {
                    Ok(without_data)
                } else {
                    Err(HeaderError::invalid(offset::PLEN))
                }
            }
            PduKind::H2cTermReq | PduKind::C2hTermReq => {
                if plen < head || plen > TermReq::PLEN_MAX as u32 {
                    return Err(HeaderError::invalid(offset::PLEN));
                }
                Ok(PduLayout { data_len: plen - head, ..without_data })
            }
            PduKind::CapsuleCmd if plen == head => Ok(without_data),
            PduKind::CapsuleCmd => self.with_data(without_data, ch, self.in_capsule_max),
            PduKind::H2cData | PduKind::C2hData => self.with_data(without_data, ch, self.data_max),
        }
    }

    fn kind(&self, ch: &CommonHeader) -> Result<PduKind, HeaderError> {
        let kind = PduKind::try_from(ch.pdu_type).map_err(|_| HeaderError::invalid(offset::TYPE))?;
        let from_host = match kind {
            PduKind::IcReq | PduKind::H2cTermReq | PduKind::CapsuleCmd | PduKind::H2cData => true,
            PduKind::IcResp
            | PduKind::C2hTermReq
            | PduKind::CapsuleResp
            | PduKind::C2hData
            | PduKind::R2t => false,
        };
        if from_host != (self.direction == Direction::HostToController) {
            return Err(HeaderError::invalid(offset::TYPE));
        }
        match (self.phase, kind) {
            (_, PduKind::H2cTermReq | PduKind::C2hTermReq) => Ok(kind),
            (Phase::Initialize, PduKind::IcReq | PduKind::IcResp) => Ok(kind),
            (Phase::Initialize, _) | (Phase::Running, PduKind::IcReq | PduKind::IcResp) => {
                Err(HeaderError::sequence())
            }
            (Phase::Running, _) => Ok(kind),
        }
    }

    /// Checks that the digest flags match the negotiated settings. Reserved flags are ignored.
    fn check_flags(&self, kind: PduKind, ch: &CommonHeader) -> Result<(), HeaderError> {
        let has = |flag: u8| ch.flags & flag != 0;
        // FLAGS is reserved in PDU types that never have a header digest.
        if !kind.has_header_digest() {
            return Ok(());
        }
        let is_header_digest_wrong = has(flags::HDGSTF) != self.header_digest.is_on();
        let may_have_data_digest = self.data_digest.is_on() && kind.carries_data();
        let is_data_digest_wrong = has(flags::DDGSTF) && !may_have_data_digest;
        // SUCCESS belongs to the last PDU of a transfer (NVMe-TCP 1.0 §3.6.2.9).
        let is_success_early = kind == PduKind::C2hData && has(flags::SUCCESS) && !has(flags::LAST_PDU);
        if is_header_digest_wrong || is_data_digest_wrong || is_success_early {
            return Err(HeaderError::invalid(offset::FLAGS));
        }
        Ok(())
    }

    fn with_data(
        &self,
        without_data: PduLayout,
        ch: &CommonHeader,
        max: u32,
    ) -> Result<PduLayout, HeaderError> {
        // A PDU with data must carry the data digest if it was negotiated.
        if (ch.flags & flags::DDGSTF != 0) != self.data_digest.is_on() {
            return Err(HeaderError::invalid(offset::FLAGS));
        }
        let pdo = u32::from(ch.pdo);
        let plen = ch.plen.get();
        if plen <= without_data.head_len() {
            return Err(HeaderError::invalid(offset::PLEN));
        }
        if pdo < without_data.head_len() || !pdo.is_multiple_of(self.alignment.bytes()) {
            return Err(HeaderError::invalid(offset::PDO));
        }
        let data_len = match plen.checked_sub(pdo + self.data_digest.bytes()) {
            None | Some(0) => return Err(HeaderError::invalid(offset::PLEN)),
            Some(len) => len,
        };
        if data_len > max {
            return Err(HeaderError::limit_exceeded());
        }
        Ok(PduLayout { data_offset: pdo, data_len, data_digest: self.data_digest, ..without_data })
    }
}
