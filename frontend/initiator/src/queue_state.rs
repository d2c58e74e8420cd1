//! The I/O-free state machine of a queue: outstanding commands, PDUs to send, and completions.
//!
//! Each command occupies a slot. Its capsule is appended to the current gather list, or to the backlog if that is full.
//! The connection sends one list while the other is being filled. Received PDUs are validated against the slot that
//! they refer to.

use std::collections::VecDeque;

use ashlar_nvme::digest::digest;
use ashlar_nvme::pdu::data::Last;
use ashlar_nvme::pdu::header::{Framing, PduKind};
use ashlar_nvme::pdu::{CapsuleCmd, H2cData};
use ashlar_nvme::sgl::SglDescriptor;
use ashlar_nvme::status::StatusField;
use ashlar_nvme::wire::{U16, Wire};
use ashlar_nvme::{CommandId, Sqe};
use ashlar_reactor::IoBuf;
use ashlar_reactor::net::Gather;

use crate::completion::{CompletedCommand, Completion, Outcome};
use crate::data::{Data, Payload, Sink};
use crate::error::{DisconnectReason, ProtocolError};
use crate::handler::{Handler, SubmitError, Submitter};
use crate::pdu_header::{C2H_DATA, CAPSULE_RESP, DataFlags, R2T};
use crate::slot::{DataPhase, Owner, Phase, Slot, index_of};

/// Maximum header space per PDU: capsule header, header digest, up to 128 bytes of padding, and data digest.
const PDU_OVERHEAD_MAX: usize = 72 + 4 + 128 + 4;

/// Maximum bytes per send. Fits several data PDUs without delaying the next capsule for long.
const SEND_BYTES_MAX: usize = 1024 * 1024;

/// Maximum data per H2CData PDU, even if the controller allows more, so that commands interleave (NVME N5).
const DATA_PDU_MAX: u32 = 128 * 1024;

/// Maximum backlogged capsules sent between two data PDUs.
const CAPSULES_PER_DATA_PDU: usize = 16;

/// How to interpret the SQHD field of responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SqhdMode {
    /// Connect has not completed yet.
    Unknown,
    /// Flow control is enabled: SQHD must be less than this queue size.
    Within(u16),
    /// Flow control is disabled: SQHD is ignored, and reads may complete with the success flag.
    Disabled,
}

/// Parameters negotiated by ICReq and ICResp.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NegotiatedParams {
    /// Digests and alignment of outgoing PDUs.
    pub(crate) framing: Framing,
    /// Maximum data per H2CData PDU (MAXH2CDATA).
    pub(crate) data_max: u32,
    /// Maximum outstanding R2Ts per command.
    pub(crate) r2t_max: u32,
}

/// An R2T whose data has not been fully sent.
#[derive(Debug)]
struct PendingR2t {
    index: usize,
    ttag: u16,
    offset: u32,
    remaining: u32,
}

/// The part of a payload that one PDU carries.
struct PduData {
    payload: Payload,
    offset: u32,
    len: u32,
}

#[derive(Debug)]
pub(crate) struct QueueState {
    negotiated: NegotiatedParams,
    pub(crate) sqhd_mode: SqhdMode,
    /// Maximum in-capsule data, in bytes.
    pub(crate) in_capsule_max: u32,
    pub(crate) last_sqhd: u16,
    slots: Vec<Slot>,
    free: Vec<u16>,
    backlog: VecDeque<(usize, Sqe)>,
    transfers: VecDeque<PendingR2t>,
    /// Slots that received an early response and whose requested data has now been queued.
    drained: Vec<usize>,
    filling: Box<Gather>,
    lost: Option<DisconnectReason>,
    /// Number of outstanding commands owned by the handler.
    pub(crate) handler_commands: usize,
    /// The watchdog's tick counter.
    pub(crate) tick: u32,
}

impl QueueState {
    /// Creates a queue of `entries` entries, one of which always stays empty (NVMe Base 2.0 §3.3.1.5).
    pub(crate) fn new(entries: u16, negotiated: NegotiatedParams, in_capsule_max: u32) -> Self {
        let commands = entries.saturating_sub(1).max(1);
        Self {
            negotiated,
            sqhd_mode: SqhdMode::Unknown,
            in_capsule_max,
            last_sqhd: 0,
            slots: (0..commands).map(Slot::new).collect(),
            free: (0..commands).rev().collect(),
            backlog: VecDeque::with_capacity(usize::from(commands)),
            transfers: VecDeque::new(),
            drained: Vec::new(),
            filling: Box::default(),
            lost: None,
            handler_commands: 0,
            tick: 0,
        }
    }

    pub(crate) fn depth(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn free_slots(&self) -> usize {
        self.free.len()
    }

    pub(crate) fn disconnect_reason(&self) -> Option<DisconnectReason> {
        self.lost
    }

    // ---- submission ----

    pub(crate) fn submit(&mut self, owner: Owner, sqe: Sqe, data: Data) -> Result<usize, SubmitError> {
        if self.lost.is_some() {
            return Err(SubmitError::Lost);
        }
        let Some(index) = self.free.pop() else { return Err(SubmitError::Full(data)) };
        let index = usize::from(index);
        let sqe = self.occupy(index, owner, sqe, data);
        if !self.backlog.is_empty() || !self.put_capsule(index, &sqe) {
            self.backlog.push_back((index, sqe));
        }
        Ok(index)
    }

    /// Assigns a slot to a command and returns the SQE with its CID and data pointer filled in.
    fn occupy(&mut self, index: usize, owner: Owner, mut sqe: Sqe, data: Data) -> Sqe {
        let slot = &mut self.slots[index];
        sqe.cid = U16::new(slot.next_cid());
        slot.phase = Phase::Active;
        slot.digest_mismatch = false;
        slot.transferred = 0;
        slot.len = data.len();
        slot.submit_tick = self.tick;
        slot.data_phase = DataPhase::Absent;
        // Like Linux, use a zero-length transport descriptor for commands without data.
        sqe.dptr = SglDescriptor::transport(slot.len);
        match data {
            Data::None => {}
            Data::Out(payload) => {
                if slot.len > self.in_capsule_max {
                    slot.data_phase = DataPhase::Out;
                } else if slot.len > 0 {
                    sqe.dptr = SglDescriptor::in_capsule(0, slot.len);
                }
                slot.payload = Some(payload);
            }
            Data::In { len, sink } => {
                if len > 0 {
                    slot.data_phase = DataPhase::In;
                }
                slot.sink = sink;
            }
        }
        if matches!(owner, Owner::Handler(_)) {
            self.handler_commands += 1;
        }
        slot.owner = owner;
        sqe
    }

    fn has_send_capacity(&self) -> bool {
        self.filling.has_capacity(PDU_OVERHEAD_MAX) && self.filling.remaining() < SEND_BYTES_MAX
    }

    /// Appends a command capsule and its in-capsule data. Returns false if the gather list is full.
    fn put_capsule(&mut self, index: usize, sqe: &Sqe) -> bool {
        if !self.has_send_capacity() {
            return false;
        }
        let slot = &mut self.slots[index];
        let payload = match slot.data_phase {
            DataPhase::Absent => slot.payload.take(),
            DataPhase::Out | DataPhase::In => None,
        };
        let len = payload.as_ref().map_or(0, |payload| payload.len() as u32);
        let capsule = CapsuleCmd::new(self.negotiated.framing, *sqe, len);
        let data = payload.map(|payload| PduData { payload, offset: 0, len });
        put_pdu(&mut self.filling, self.negotiated.framing, capsule.bytes(), data)
    }

    /// Appends the next H2CData PDU. Returns false if none is pending or the gather list is full.
    fn put_data(&mut self) -> bool {
        if !self.has_send_capacity() {
            return false;
        }
        let Some(transfer) = self.transfers.front_mut() else { return false };
        let slot = &mut self.slots[transfer.index];
        let Some(payload) = slot.payload.clone() else {
            self.transfers.pop_front();
            return false;
        };
        let cid = CommandId(slot.cid);
        let framing = self.negotiated.framing;
        // The Linux target (6.1, 6.12) computes the data digest over all of a command's data, even if it spans several
        // PDUs. With digests, send one PDU per R2T as the Linux host does.
        let slice = if framing.data_digest.is_on() { u32::MAX } else { DATA_PDU_MAX };
        let len = transfer.remaining.min(self.negotiated.data_max).min(slice);
        let last = if len == transfer.remaining { Last::Yes } else { Last::No };
        let header = H2cData::new(framing, cid, transfer.ttag, transfer.offset, len, last);
        let data = Some(PduData { payload, offset: transfer.offset, len });
        if !put_pdu(&mut self.filling, framing, header.bytes(), data) {
            return false;
        }
        transfer.offset += len;
        transfer.remaining -= len;
        if transfer.remaining == 0 {
            slot.pending_r2ts -= 1;
            if slot.pending_r2ts == 0 && matches!(slot.phase, Phase::EarlyResponse(..)) {
                self.drained.push(transfer.index);
            }
            self.transfers.pop_front();
        }
        true
    }

    /// Moves pending data and capsules into the gather list until it is full.
    pub(crate) fn fill(&mut self) {
        loop {
            let mut progressed = self.put_data();
            for _ in 0..CAPSULES_PER_DATA_PDU {
                let Some((index, sqe)) = self.backlog.front().copied() else { break };
                if !self.put_capsule(index, &sqe) {
                    break;
                }
                self.backlog.pop_front();
                progressed = true;
            }
            if !progressed {
                return;
            }
        }
    }

    /// Swaps the filled gather list for `spare`. Returns `None` if there is nothing to send.
    pub(crate) fn take_filled(&mut self, spare: &mut Option<Box<Gather>>) -> Option<Box<Gather>> {
        self.fill();
        if self.filling.is_empty() {
            return None;
        }
        let empty = spare.take().unwrap_or_default();
        Some(std::mem::replace(&mut self.filling, empty))
    }

    /// Replaces all unsent PDUs with a termination request.
    pub(crate) fn put_term_request(&mut self, message: &[u8]) {
        self.filling.clear();
        if let Some(space) = self.filling.header(message.len()) {
            space.copy_from_slice(message);
        }
    }

    // ---- received PDUs ----

    fn lookup(&mut self, kind: u8, cid: u16) -> Result<(usize, &mut Slot), ProtocolError> {
        let index = index_of(cid);
        match self.slots.get_mut(index) {
            Some(slot) if slot.cid == cid && slot.phase == Phase::Active => Ok((index, slot)),
            _ => Err(ProtocolError::UnknownCommand { kind, cid }),
        }
    }

    pub(crate) fn on_response(
        &mut self,
        cid: u16,
        result: u64,
        sqhd: u16,
        status: u16,
        handler: &mut dyn Handler,
    ) -> Result<(), ProtocolError> {
        if let SqhdMode::Within(entries) = self.sqhd_mode
            && sqhd >= entries
        {
            return Err(ProtocolError::Sqhd { cid, sqhd, entries });
        }
        self.last_sqhd = sqhd;
        let (index, slot) = self.lookup(CAPSULE_RESP, cid)?;
        let status = StatusField(status);
        if slot.data_phase != DataPhase::Absent
            && slot.transferred != slot.len
            && status.status().is_success()
        {
            return Err(ProtocolError::ShortTransfer { cid, transferred: slot.transferred, total: slot.len });
        }
        if slot.pending_r2ts > 0 {
            slot.phase = Phase::EarlyResponse(status, result);
            return Ok(());
        }
        self.finish_with(index, status, result, handler);
        Ok(())
    }

    /// Validates an R2T and queues the requested data.
    pub(crate) fn on_r2t(&mut self, cid: u16, ttag: u16, offset: u32, len: u32) -> Result<(), ProtocolError> {
        let max = self.negotiated.r2t_max;
        let (index, slot) = self.lookup(R2T, cid)?;
        if slot.data_phase != DataPhase::Out {
            return Err(ProtocolError::WrongDirection { kind: R2T, cid });
        }
        // A command's R2Ts ascend without gaps (NVME N5).
        advance(R2T, slot, offset, len)?;
        if slot.pending_r2ts == max {
            return Err(ProtocolError::TooManyR2ts { cid, max });
        }
        slot.pending_r2ts += 1;
        self.transfers.push_back(PendingR2t { index, ttag, offset, remaining: len });
        Ok(())
    }

    /// Validates a C2HData header and returns the index of its command's slot.
    pub(crate) fn on_data_header(
        &mut self,
        cid: u16,
        offset: u32,
        len: u32,
        flags: DataFlags,
    ) -> Result<usize, ProtocolError> {
        let flow_control = self.sqhd_mode != SqhdMode::Disabled;
        let (index, slot) = self.lookup(C2H_DATA, cid)?;
        if slot.data_phase != DataPhase::In {
            return Err(ProtocolError::WrongDirection { kind: C2H_DATA, cid });
        }
        advance(C2H_DATA, slot, offset, len)?;
        let is_complete = slot.transferred == slot.len;
        let is_marked_last = flags != DataFlags::More;
        if is_complete != is_marked_last {
            return Err(ProtocolError::LastFlag { cid });
        }
        if flags == DataFlags::LastWithSuccess && flow_control {
            return Err(ProtocolError::SuccessFlag { cid });
        }
        Ok(index)
    }

    /// Delivers a chunk of C2HData payload to the command's sink.
    pub(crate) fn on_data(&mut self, index: usize, offset: u32, chunk: &[u8], handler: &mut dyn Handler) {
        let slot = &mut self.slots[index];
        match &mut slot.sink {
            Sink::Discard => {}
            Sink::Into(buffer) => {
                let start = offset as usize;
                if let Some(space) = buffer.get_mut(start..start + chunk.len()) {
                    space.copy_from_slice(chunk);
                }
            }
            Sink::Handler => {
                if let Owner::Handler(token) = slot.owner {
                    handler.data(token, offset, chunk);
                }
            }
        }
    }

    /// Takes a slot's destination buffer for a direct receive.
    pub(crate) fn take_sink(&mut self, index: usize) -> Option<IoBuf> {
        self.slots[index].take_buffer()
    }

    /// Puts a slot's destination buffer back after a direct receive.
    pub(crate) fn put_sink(&mut self, index: usize, buffer: IoBuf) {
        self.slots[index].sink = Sink::Into(buffer);
    }

    pub(crate) fn has_buffer(&self, index: usize) -> bool {
        matches!(self.slots[index].sink, Sink::Into(_))
    }

    /// Records a data digest mismatch, which fails the command but not the connection.
    pub(crate) fn on_digest_mismatch(&mut self, index: usize) {
        self.slots[index].digest_mismatch = true;
    }

    /// Completes a command after a C2HData PDU with the success flag.
    pub(crate) fn on_success_flag(&mut self, index: usize, handler: &mut dyn Handler) {
        self.finish_with(index, StatusField::SUCCESS, 0, handler);
    }

    // ---- completion ----

    fn finish_with(&mut self, index: usize, status: StatusField, result: u64, handler: &mut dyn Handler) {
        let outcome = if self.slots[index].digest_mismatch && status.status().is_success() {
            Outcome::DataDigest
        } else {
            Outcome::Completed(status)
        };
        self.finish(index, outcome, result, handler);
    }

    fn finish(&mut self, index: usize, outcome: Outcome, result: u64, handler: &mut dyn Handler) {
        let slot = &mut self.slots[index];
        match &mut slot.owner {
            Owner::Handler(token) => {
                let token = *token;
                let buffer = self.release(index);
                self.handler_commands -= 1;
                handler.complete(
                    &mut Submitter { queue_state: self },
                    CompletedCommand { token, outcome, result, buffer },
                );
            }
            Owner::Future(waker) => {
                slot.phase = Phase::Completed(outcome, result);
                if let Some(waker) = waker.take() {
                    waker.wake();
                }
            }
            Owner::Detached => {
                self.release(index);
            }
        }
    }

    fn release(&mut self, index: usize) -> Option<IoBuf> {
        let slot = &mut self.slots[index];
        slot.phase = Phase::Free;
        slot.owner = Owner::Detached;
        slot.payload = None;
        self.free.push(index as u16);
        slot.take_buffer()
    }

    /// Completes commands whose response arrived before their data was sent.
    pub(crate) fn finish_drained(&mut self, handler: &mut dyn Handler) {
        while let Some(index) = self.drained.pop() {
            if let Phase::EarlyResponse(status, result) = self.slots[index].phase {
                self.finish_with(index, status, result, handler);
            }
        }
    }

    pub(crate) fn has_drained(&self) -> bool {
        !self.drained.is_empty()
    }

    /// Returns whether any outstanding command may modify stored data.
    pub(crate) fn has_writes(&self) -> bool {
        let mut outstanding =
            self.slots.iter().filter(|slot| matches!(slot.phase, Phase::Active | Phase::EarlyResponse(..)));
        outstanding.any(|slot| slot.data_phase != DataPhase::In)
    }

    /// Records the disconnect and fails all outstanding commands.
    pub(crate) fn disconnect(&mut self, disconnect_reason: DisconnectReason, handler: &mut dyn Handler) {
        if self.lost.is_some() {
            return;
        }
        self.lost = Some(disconnect_reason);
        self.backlog.clear();
        self.transfers.clear();
        self.drained.clear();
        self.filling.clear();
        for index in 0..self.slots.len() {
            if matches!(self.slots[index].phase, Phase::Active | Phase::EarlyResponse(..)) {
                self.slots[index].pending_r2ts = 0;
                self.finish(index, Outcome::Lost, 0, handler);
            }
        }
    }

    // ---- futures ----

    /// Returns the identifier of the slot's command.
    pub(crate) fn command_id(&self, index: usize) -> CommandId {
        CommandId(self.slots[index].cid)
    }

    /// Takes the outcome and frees the slot, if the command has completed.
    pub(crate) fn take_completed(&mut self, index: usize) -> Option<(Outcome, Completion)> {
        let Phase::Completed(outcome, result) = self.slots[index].phase else { return None };
        Some((outcome, Completion { result, buffer: self.release(index) }))
    }

    pub(crate) fn set_waker(&mut self, index: usize, waker: &std::task::Waker) {
        if let Owner::Future(stored) = &mut self.slots[index].owner
            && !stored.as_ref().is_some_and(|current| current.will_wake(waker))
        {
            *stored = Some(waker.clone());
        }
    }

    /// Detaches a command from its future. The command continues and its result is discarded.
    pub(crate) fn detach(&mut self, index: usize) {
        if self.take_completed(index).is_none() {
            self.slots[index].owner = Owner::Detached;
        }
    }

    /// Like [`QueueState::detach`], for all of the handler's commands.
    pub(crate) fn detach_handler(&mut self) {
        for slot in &mut self.slots {
            if matches!(slot.owner, Owner::Handler(_)) {
                slot.owner = Owner::Detached;
            }
        }
        self.handler_commands = 0;
    }

    /// Returns whether any outstanding command was submitted at least `ticks` watchdog ticks ago.
    pub(crate) fn has_older_than(&self, ticks: u32) -> bool {
        let old = |slot: &Slot| self.tick.wrapping_sub(slot.submit_tick) >= ticks;
        self.slots.iter().any(|slot| !matches!(slot.phase, Phase::Free | Phase::Completed(..)) && old(slot))
    }
}

/// Checks that a range is contiguous with the previous one and within the transfer, then advances the slot.
fn advance(kind: u8, slot: &mut Slot, offset: u32, len: u32) -> Result<(), ProtocolError> {
    if let Some(end) = offset.checked_add(len)
        && end <= slot.len
        && offset == slot.transferred
    {
        slot.transferred = end;
        return Ok(());
    }
    Err(ProtocolError::OutOfRange {
        kind,
        cid: slot.cid,
        offset,
        len,
        expected: slot.transferred,
        total: slot.len,
    })
}

/// Appends a PDU: header, header digest, padding, data and data digest. Requires [`PDU_OVERHEAD_MAX`] bytes of header
/// space.
fn put_pdu(gather: &mut Gather, framing: Framing, header: &[u8], data: Option<PduData>) -> bool {
    let data = data.filter(|data| data.len > 0);
    let digest_end = header.len() + framing.header_digest.bytes() as usize;
    let head = if data.is_some() {
        let kind = if header.len() == CapsuleCmd::SIZE { PduKind::CapsuleCmd } else { PduKind::H2cData };
        usize::from(framing.pdo(kind, 1))
    } else {
        digest_end
    };
    let Some(space) = gather.header(head) else { return false };
    let (start, rest) = space.split_at_mut(header.len());
    start.copy_from_slice(header);
    if framing.header_digest.is_on() {
        rest[..4].copy_from_slice(&digest(header));
    }
    // Padding is sent as zeroes.
    space[digest_end..].fill(0);
    let Some(PduData { payload, offset, len }) = data else { return true };
    let range = offset as usize..offset as usize + len as usize;
    let crc = if framing.data_digest.is_on() {
        Some(digest(payload.buffer.get(range.clone()).unwrap_or_default()))
    } else {
        None
    };
    // Cannot fail: the caller checked `has_send_capacity`, and the range is within the payload.
    if gather.shared(payload.buffer, range).is_err() {
        return false;
    }
    if let Some(crc) = crc
        && let Some(space) = gather.header(crc.len())
    {
        space.copy_from_slice(&crc);
    }
    true
}
