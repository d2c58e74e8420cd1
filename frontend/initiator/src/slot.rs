//! The entries of a queue: one slot per command that can be outstanding.

use std::task::Waker;

use ashlar_nvme::status::StatusField;
use ashlar_reactor::IoBuf;

use crate::completion::{Outcome, Token};
use crate::data::{Payload, Sink};

/// Bits of a command identifier that hold the slot index. The rest are a generation counter that detects stale
/// responses. No slot has index FFFh, so the identifier is never FFFFh.
pub(crate) const SLOT_BITS: u32 = 12;

const SLOT_MASK: u16 = (1 << SLOT_BITS) - 1;

/// Returns the slot index encoded in a command identifier.
pub(crate) fn index_of(cid: u16) -> usize {
    usize::from(cid & SLOT_MASK)
}

/// The recipient of a command's completion.
#[derive(Debug)]
pub(crate) enum Owner {
    /// The future was dropped, or the slot is free.
    Detached,
    Handler(Token),
    Future(Option<Waker>),
}

/// The data transfer that follows the command capsule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataPhase {
    /// No data, or in-capsule data.
    Absent,
    /// Host to controller, in response to R2Ts.
    Out,
    /// From the controller.
    In,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Free,
    Active,
    /// The response arrived before all data requested by R2T was sent.
    EarlyResponse(StatusField, u64),
    /// Completed, but the future has not taken the outcome yet.
    Completed(Outcome, u64),
}

#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) cid: u16,
    pub(crate) phase: Phase,
    pub(crate) data_phase: DataPhase,
    /// A data digest did not match.
    pub(crate) digest_mismatch: bool,
    /// Number of R2Ts whose data has not been fully sent.
    pub(crate) pending_r2ts: u32,
    /// The transfer length in bytes.
    pub(crate) len: u32,
    /// Bytes received, or requested by R2T.
    pub(crate) transferred: u32,
    /// The watchdog tick at submission.
    pub(crate) submit_tick: u32,
    pub(crate) owner: Owner,
    pub(crate) payload: Option<Payload>,
    pub(crate) sink: Sink,
}

impl Slot {
    pub(crate) fn new(index: u16) -> Self {
        Self {
            cid: index,
            phase: Phase::Free,
            data_phase: DataPhase::Absent,
            digest_mismatch: false,
            pending_r2ts: 0,
            len: 0,
            transferred: 0,
            submit_tick: 0,
            owner: Owner::Detached,
            payload: None,
            sink: Sink::Discard,
        }
    }

    /// Advances the generation and returns the new command identifier.
    pub(crate) fn next_cid(&mut self) -> u16 {
        self.cid = self.cid.wrapping_add(1 << SLOT_BITS);
        self.cid
    }

    pub(crate) fn take_buffer(&mut self) -> Option<IoBuf> {
        match std::mem::take(&mut self.sink) {
            Sink::Into(buffer) => Some(buffer),
            Sink::Discard | Sink::Handler => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_ids_are_unique_for_16_generations_and_never_ffff() {
        let last = 4094;
        let mut slot = Slot::new(last);
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..16 {
            let cid = slot.next_cid();
            assert_eq!(index_of(cid), usize::from(last));
            assert_ne!(cid, 0xffff);
            seen.insert(cid);
        }
        assert_eq!(seen.len(), 16);
    }
}
