//! Outstanding R2T transfers (NVMe-TCP 1.0 §3.3.2; NVME N5, N14).
//!
//! The transfer tag of an R2T is a slot index. A slot stays allocated until all its data has arrived, even if the
//! command has failed or been aborted, because the host sends the data regardless. The command completes only after
//! that ([`Transfers::drained`]), so a host never sees a completion while it is still sending the command's data.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_nvme::pdu::{H2cData, HeaderError};
use ashlar_nvme::{CommandId, Status};
use ashlar_reactor::{Instant, IoBuf};

use crate::limits::R2T_TIMEOUT_FACTOR;
use crate::transport::budget::{Budget, BudgetPermit, HostAccount};

/// Byte offsets of an H2CData header's fields (NVMe-TCP 1.0 §3.6.2.8).
mod field {
    pub(super) const FLAGS: u32 = 1;
    pub(super) const CCCID: u32 = 8;
    pub(super) const TTAG: u32 = 10;
    pub(super) const DATAO: u32 = 12;
}

/// Transfer tag (TTAG).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ttag(pub(crate) u16);

#[derive(Debug)]
enum SlotState {
    Vacant,
    /// The command is waiting for the data.
    Waiting(Option<Waker>),
    /// All data has arrived.
    Complete,
    /// The command has failed with this status and will not use the data.
    Failed(Status),
    /// The command is waiting for the remaining data, which is discarded.
    Draining(Option<Waker>),
    /// The command was dropped; any remaining data is discarded.
    Abandoned,
}

struct TransferSlot {
    state: SlotState,
    cid: CommandId,
    /// Offset of the first requested byte within the command's data.
    start: u32,
    /// Byte expected next.
    next: u32,
    end: u32,
    /// Number of bytes received.
    received: u32,
    /// `None` while the kernel is receiving into the buffer, or if the data is being discarded.
    buffer: Option<IoBuf>,
    /// The share of [`Transfers::prefetch`] that the transfer holds.
    charged_bytes: usize,
    digest_failed: bool,
    requested_at: Instant,
    progress: Instant,
}

impl TransferSlot {
    fn wants_data(&self) -> bool {
        !matches!(self.state, SlotState::Vacant) && self.next < self.end
    }

    fn len(&self) -> u32 {
        self.end - self.start
    }

    fn is_received(&self) -> bool {
        self.received == self.len()
    }

    fn vacant() -> Self {
        Self {
            state: SlotState::Vacant,
            cid: CommandId(0),
            start: 0,
            next: 0,
            end: 0,
            received: 0,
            buffer: None,
            charged_bytes: 0,
            digest_failed: false,
            requested_at: Instant::default(),
            progress: Instant::default(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransferStatus {
    /// Data is still outstanding.
    Outstanding,
    /// All data has arrived.
    Received,
    /// The command will not use the data.
    Failed,
}

/// The portion of a transfer carried by one H2CData PDU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DataChunk {
    pub(crate) ttag: Ttag,
    /// Offset in the transfer's buffer.
    pub(crate) offset: usize,
    pub(crate) len: usize,
}

/// The transfers of one queue.
pub(crate) struct Transfers {
    slots: RefCell<Vec<TransferSlot>>,
    /// Free tags, in FIFO order to delay reuse.
    free: RefCell<VecDeque<u16>>,
    closed: Cell<bool>,
    /// Budget for slices that are requested before their command is ready to write them.
    pub(crate) prefetch: Budget,
}

impl Transfers {
    pub(crate) fn new(host: &Rc<HostAccount>) -> Self {
        Self {
            slots: RefCell::default(),
            free: RefCell::default(),
            closed: Cell::new(false),
            prefetch: host.budget(),
        }
    }

    /// Returns whether any transfer is open.
    pub(crate) fn is_in_use(&self) -> bool {
        self.free.borrow().len() < self.slots.borrow().len()
    }

    /// Opens a transfer of `buffer.len()` bytes, with a `permit` if prefetched. Returns `None` if no tag is free. The
    /// caller must later call [`Transfers::release`].
    pub(crate) fn open(
        &self,
        cid: CommandId,
        start: u32,
        buffer: IoBuf,
        permit: Option<BudgetPermit<'_>>,
    ) -> Option<Ttag> {
        let mut slots = self.slots.borrow_mut();
        let tag = match self.free.borrow_mut().pop_front() {
            Some(tag) => tag,
            None => {
                let tag = u16::try_from(slots.len()).ok()?;
                slots.push(TransferSlot::vacant());
                tag
            }
        };
        let slot = slots.get_mut(usize::from(tag))?;
        let now = ashlar_reactor::now();
        *slot = TransferSlot {
            state: SlotState::Waiting(None),
            cid,
            start,
            next: start,
            end: start + buffer.len() as u32,
            received: 0,
            buffer: Some(buffer),
            charged_bytes: permit.map_or(0, BudgetPermit::forget),
            digest_failed: false,
            requested_at: now,
            progress: now,
        };
        Some(Ttag(tag))
    }

    pub(crate) fn status(&self, ttag: Ttag) -> TransferStatus {
        match self.slots.borrow().get(usize::from(ttag.0)) {
            Some(slot) if matches!(slot.state, SlotState::Waiting(_)) => TransferStatus::Outstanding,
            Some(slot) if matches!(slot.state, SlotState::Complete) => TransferStatus::Received,
            _ => TransferStatus::Failed,
        }
    }

    /// Waits until all data of a transfer has arrived, and returns its buffer.
    pub(crate) async fn complete(&self, ttag: Ttag) -> Result<IoBuf, Status> {
        poll_fn(|context| {
            let mut slots = self.slots.borrow_mut();
            let Some(slot) = slots.get_mut(usize::from(ttag.0)) else {
                return Poll::Ready(Err(Status::INTERNAL_ERROR));
            };
            match &mut slot.state {
                SlotState::Waiting(waker) => {
                    *waker = Some(context.waker().clone());
                    Poll::Pending
                }
                // A data digest error fails its command only (NVMe-TCP 1.0 §3.3.1.1).
                SlotState::Complete if slot.digest_failed => {
                    Poll::Ready(Err(Status::TRANSIENT_TRANSPORT_ERROR))
                }
                SlotState::Complete => Poll::Ready(slot.buffer.take().ok_or(Status::INTERNAL_ERROR)),
                SlotState::Failed(status) => Poll::Ready(Err(*status)),
                SlotState::Vacant | SlotState::Draining(_) | SlotState::Abandoned => {
                    Poll::Ready(Err(Status::INTERNAL_ERROR))
                }
            }
        })
        .await
    }

    /// Discards a transfer's data and waits until all of it has arrived or the queue closes.
    pub(crate) async fn drained(&self, ttag: Ttag) {
        poll_fn(|context| {
            let mut slots = self.slots.borrow_mut();
            match slots.get_mut(usize::from(ttag.0)) {
                Some(slot) if !self.closed.get() && !slot.is_received() => {
                    slot.buffer = None;
                    slot.state = SlotState::Draining(Some(context.waker().clone()));
                    Poll::Pending
                }
                _ => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Releases a transfer that its command no longer needs.
    pub(crate) fn release(&self, ttag: Ttag) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(usize::from(ttag.0)) else { return };
        if matches!(slot.state, SlotState::Vacant | SlotState::Abandoned) {
            return;
        }
        self.prefetch.release(slot.charged_bytes);
        if slot.is_received() {
            *slot = TransferSlot::vacant();
            self.free.borrow_mut().push_back(ttag.0);
        } else {
            slot.state = SlotState::Abandoned;
            slot.buffer = None;
        }
    }

    /// Checks that an H2CData header refers to an outstanding transfer and to that transfer's command.
    pub(crate) fn identify(&self, header: &H2cData) -> Result<(), HeaderError> {
        let slots = self.slots.borrow();
        let slot = slots.get(usize::from(header.ttag.get())).filter(|slot| slot.wants_data());
        match slot {
            Some(slot) if slot.cid.0 == header.cccid.get() => Ok(()),
            Some(_) => Err(HeaderError::invalid(field::CCCID)),
            None => Err(HeaderError::invalid(field::TTAG)),
        }
    }

    /// Validates the offset, length and flags of an identified H2CData header, and advances the transfer.
    pub(crate) fn accept(&self, header: &H2cData) -> Result<DataChunk, HeaderError> {
        let ttag = Ttag(header.ttag.get());
        let mut slots = self.slots.borrow_mut();
        let slot = slots.get_mut(usize::from(ttag.0)).ok_or(HeaderError::invalid(field::TTAG))?;
        let from = header.datao.get();
        let len = header.datal.get();
        if from < slot.start || u64::from(from) + u64::from(len) > u64::from(slot.end) {
            return Err(HeaderError::out_of_range());
        }
        // Data of one R2T comes in order (NVMe-TCP 1.0 §3.3.2.1).
        if from != slot.next {
            return Err(HeaderError::invalid(field::DATAO));
        }
        if header.is_last() != (from + len == slot.end) {
            return Err(HeaderError::invalid(field::FLAGS));
        }
        slot.next = from + len;
        slot.progress = ashlar_reactor::now();
        Ok(DataChunk { ttag, offset: (from - slot.start) as usize, len: len as usize })
    }

    /// Copies `bytes` into the transfer's buffer at `offset`.
    pub(crate) fn write(&self, ttag: Ttag, offset: usize, bytes: &[u8]) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(usize::from(ttag.0)) else { return };
        slot.progress = ashlar_reactor::now();
        // There is no buffer if the data is being discarded.
        if let Some(buffer) = &mut slot.buffer
            && let Some(to) = buffer.get_mut(offset..offset + bytes.len())
        {
            to.copy_from_slice(bytes);
        }
    }

    /// Takes the buffer so that the kernel can receive directly into it.
    pub(crate) fn lend(&self, ttag: Ttag) -> Option<IoBuf> {
        self.slots.borrow_mut().get_mut(usize::from(ttag.0))?.buffer.take()
    }

    /// Restores a lent buffer, or drops it if the command is no longer waiting.
    pub(crate) fn take_back(&self, ttag: Ttag, buffer: IoBuf) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(usize::from(ttag.0)) else { return };
        slot.progress = ashlar_reactor::now();
        if matches!(slot.state, SlotState::Waiting(_)) {
            slot.buffer = Some(buffer);
        }
    }

    /// Records that a chunk has fully arrived, and wakes the command if the transfer is complete.
    pub(crate) fn finish(&self, chunk: DataChunk, digest: DigestCheck) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(usize::from(chunk.ttag.0)) else { return };
        slot.digest_failed |= digest == DigestCheck::Failed;
        slot.received += chunk.len as u32;
        if !slot.is_received() {
            return;
        }
        match std::mem::replace(&mut slot.state, SlotState::Complete) {
            SlotState::Waiting(waker) | SlotState::Draining(waker) => {
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            SlotState::Failed(status) => slot.state = SlotState::Failed(status),
            SlotState::Vacant | SlotState::Complete | SlotState::Abandoned => {
                *slot = TransferSlot::vacant();
                self.free.borrow_mut().push_back(chunk.ttag.0);
            }
        }
    }

    /// Fails the waiting transfers that match `predicate`, and returns how many there were.
    fn fail(&self, status: Status, predicate: impl Fn(&TransferSlot) -> bool) -> usize {
        let mut failed = 0;
        for slot in self.slots.borrow_mut().iter_mut() {
            if !predicate(slot) {
                continue;
            }
            let SlotState::Waiting(waker) = &mut slot.state else { continue };
            let waker = waker.take();
            slot.state = SlotState::Failed(status);
            slot.buffer = None;
            failed += 1;
            if let Some(waker) = waker {
                waker.wake();
            }
        }
        failed
    }

    /// Aborts a command that is waiting for data. Returns false if no command with this ID is waiting.
    pub(crate) fn abort(&self, cid: CommandId) -> bool {
        self.fail(Status::ABORT_REQUESTED, |slot| slot.cid == cid) > 0
    }

    /// Fails or wakes all waiters, because the queue has closed.
    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.fail(Status::ABORTED_SQ_DELETION, |_| true);
        for slot in self.slots.borrow_mut().iter_mut() {
            if let SlotState::Draining(waker) = &mut slot.state
                && let Some(waker) = waker.take()
            {
                waker.wake();
            }
        }
    }

    /// Returns the oldest progress time among outstanding transfers. Late progress is ignored, so that a transfer times
    /// out at most [`R2T_TIMEOUT_FACTOR`] times `limit` after its R2T.
    pub(crate) fn stalled_since(&self, limit: Duration) -> Option<Instant> {
        let progress_cutoff = limit * (R2T_TIMEOUT_FACTOR - 1);
        let slots = self.slots.borrow();
        let outstanding =
            slots.iter().filter(|slot| !matches!(slot.state, SlotState::Vacant) && !slot.is_received());
        outstanding.map(|slot| slot.progress.min(slot.requested_at + progress_cutoff)).min()
    }
}

/// Whether data agreed with its digest, if it had one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DigestCheck {
    Passed,
    Failed,
}
