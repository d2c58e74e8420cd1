//! Ready to Transfer (NVMe-TCP 1.0 §3.6.2.10).

use crate::ids::CommandId;
use crate::pdu::check::HeaderError;
use crate::pdu::header::{CommonHeader, Framing, PduKind};
use crate::wire::{Wire, wire};
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const OFFSET_R2TO: u32 = 12;
const OFFSET_R2TL: u32 = 16;

/// R2T, 24 bytes: the controller requests a range of a command's data.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct R2t {
    /// Common header.
    pub ch: CommonHeader,
    /// ID of the associated command.
    pub cccid: U16,
    /// Transfer tag, which the H2CData PDUs repeat.
    pub ttag: U16,
    /// Offset from the start of the command's data, bytes.
    pub r2to: U32,
    /// Requested length in bytes, never 0.
    pub r2tl: U32,
    _rsvd20: [u8; 4],
}

impl R2t {
    /// Builds an R2T.
    #[must_use]
    pub fn new(framing: Framing, cid: CommandId, ttag: u16, r2to: u32, r2tl: u32) -> R2t {
        let mut pdu = R2t::zeroed();
        pdu.ch = framing.header(PduKind::R2t, 0, 0);
        pdu.cccid = U16::new(cid.0);
        pdu.ttag = U16::new(ttag);
        pdu.r2to = U32::new(r2to);
        pdu.r2tl = U32::new(r2tl);
        pdu
    }

    /// Validates the offset and length. The host must separately check the range against its command.
    pub fn check(&self) -> Result<(), HeaderError> {
        if !self.r2to.get().is_multiple_of(4) {
            return Err(HeaderError::invalid(OFFSET_R2TO));
        }
        if self.r2tl.get() == 0 || !self.r2tl.get().is_multiple_of(4) {
            return Err(HeaderError::invalid(OFFSET_R2TL));
        }
        if self.r2to.get().checked_add(self.r2tl.get()).is_none() {
            return Err(HeaderError::out_of_range());
        }
        Ok(())
    }
}

wire! { R2t = 24, "R2T"; }
