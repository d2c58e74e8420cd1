//! Data transfer for one command: in-capsule data or R2T from the host, C2HData to the host (NVME N5, N14).

use std::cell::Cell;
use std::future::Future;

use ashlar_backend::{CancelToken, ReadData, Sender, WriteData};
use ashlar_nvme::pdu::data::Last;
use ashlar_nvme::reservation::Issuer;
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{CommandId, Status};
use ashlar_reactor::IoBuf;
use ashlar_reactor::net::ReceivedBuf;

use crate::backend::OpenBackend;
use crate::controller::connect::FlowControl;
use crate::io::{DataPort, Ticket};
use crate::limits::{R2TS_PER_COMMAND, SLICE_BYTES};
use crate::transport::budget::{BudgetPermit, buffer_bytes};
use crate::transport::capsule::CapsuleBytes;
use crate::transport::queue::Queue;
use crate::transport::transfers::{TransferStatus, Ttag};

/// Whether the data PDUs have already completed the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Completion {
    /// A response must follow.
    NeedsResponse,
    /// The last data PDU had the SUCCESS flag.
    ByData,
}

/// A command's open R2T transfers, oldest first.
#[derive(Debug, Clone, Copy)]
struct R2tWindow {
    tags: [Ttag; R2TS_PER_COMMAND],
    len: usize,
    /// Offset of the first byte that has not been requested.
    next: u32,
}

impl R2tWindow {
    const EMPTY: R2tWindow = R2tWindow { tags: [Ttag(0); R2TS_PER_COMMAND], len: 0, next: 0 };

    fn tags(&self) -> &[Ttag] {
        self.tags.get(..self.len).unwrap_or_default()
    }

    fn is_full(&self) -> bool {
        self.len == R2TS_PER_COMMAND
    }

    /// Appends a transfer, unless the window is full.
    fn push(&mut self, ttag: Ttag, bytes: u32) {
        if let Some(slot) = self.tags.get_mut(self.len) {
            *slot = ttag;
            self.len += 1;
            self.next += bytes;
        }
    }

    /// Removes the oldest transfer.
    fn shift(&mut self) {
        self.tags.rotate_left(1);
        self.len = self.len.saturating_sub(1);
    }
}

/// The [`DataPort`] of one command.
pub(crate) struct HostData<'a, F: OpenBackend> {
    queue: &'a Queue<F>,
    cid: CommandId,
    pointer: DataPointer,
    capsule: Cell<CapsuleBytes>,
    /// Total number of bytes to send to the host.
    to_host: u32,
    completion: Cell<Completion>,
    /// With flow control disabled, the last data PDU can complete the command.
    success: Cell<FlowControl>,
    window: Cell<R2tWindow>,
    /// Nanoseconds spent in the backend. Each call subtracts its start time and adds its end time, with wrapping.
    backend_ns: Cell<u64>,
    /// Set for commands that a reservation can restrict.
    pub(super) ticket: Ticket,
}

impl<F: OpenBackend> Drop for HostData<'_, F> {
    #[inline]
    fn drop(&mut self) {
        for ttag in self.window.get_mut().tags() {
            self.queue.transfers.release(*ttag);
        }
    }
}

impl<'a, F: OpenBackend> HostData<'a, F> {
    #[inline(always)]
    pub(crate) fn new(
        queue: &'a Queue<F>,
        cid: CommandId,
        pointer: DataPointer,
        mut capsule: CapsuleBytes,
        to_host: u32,
    ) -> Self {
        capsule.trim_to(pointer);
        Self {
            queue,
            cid,
            pointer,
            capsule: Cell::new(capsule),
            to_host,
            completion: Cell::new(Completion::NeedsResponse),
            success: Cell::new(queue.flow_control),
            window: Cell::new(R2tWindow::EMPTY),
            backend_ns: Cell::new(0),
            ticket: Ticket::default(),
        }
    }

    pub(crate) fn completion(&self) -> Completion {
        self.completion.get()
    }

    /// Returns the time that the command spent in the backend, in nanoseconds.
    pub(crate) fn backend_ns(&self) -> u64 {
        self.backend_ns.get()
    }

    /// Returns whether the command has requested data that it has not fetched.
    pub(crate) fn has_transfers(&self) -> bool {
        self.window.get().len > 0
    }

    /// Releases the receive buffer before a long wait. Returns the bytes that the in-capsule data then occupies.
    pub(super) fn copy_capsule(&self) -> usize {
        let mut capsule = self.capsule.replace(CapsuleBytes::None);
        capsule.make_owned();
        let bytes = if let CapsuleBytes::Buffer(buffer) = &capsule { buffer.capacity() } else { 0 };
        self.capsule.set(capsule);
        bytes
    }

    /// Forces a response capsule instead of the SUCCESS flag.
    pub(crate) fn require_response(&self) {
        self.success.set(FlowControl::Enabled);
    }

    #[inline(always)]
    fn in_capsule(&self, offset: usize, len: usize) -> Result<WriteData<ReceivedBuf>, Status> {
        match self.capsule.replace(CapsuleBytes::None) {
            CapsuleBytes::Received(received) if offset == 0 && len == received.len() => {
                Ok(WriteData::Lent(received))
            }
            CapsuleBytes::Buffer(buffer) if offset == 0 && len == buffer.len() => {
                Ok(WriteData::Buffer(buffer))
            }
            capsule => self.part_of_capsule(capsule, offset, len),
        }
    }

    /// Returns some of the bytes of `capsule`, and puts it back for later calls.
    #[cold]
    fn part_of_capsule(
        &self,
        capsule: CapsuleBytes,
        offset: usize,
        len: usize,
    ) -> Result<WriteData<ReceivedBuf>, Status> {
        match capsule {
            CapsuleBytes::None => Err(Status::INTERNAL_ERROR),
            CapsuleBytes::Received(received) => {
                let slice = received.slice(offset..offset + len).ok_or(Status::INTERNAL_ERROR)?;
                if offset + len < received.len() {
                    self.capsule.set(CapsuleBytes::Received(received));
                }
                Ok(WriteData::Lent(slice))
            }
            CapsuleBytes::Buffer(buffer) => {
                let mut copy = IoBuf::heap(len);
                copy.copy_from_slice(buffer.get(offset..offset + len).ok_or(Status::INTERNAL_ERROR)?);
                self.capsule.set(CapsuleBytes::Buffer(buffer));
                Ok(WriteData::Buffer(copy))
            }
        }
    }

    /// Waits until all requested data has arrived. Even a failed command must not complete earlier (NVME N5), because
    /// the host would release data that it is still sending.
    pub(crate) async fn drain_transfers(&self) {
        for ttag in self.window.get().tags() {
            self.queue.transfers.drained(*ttag).await;
        }
    }

    async fn fetch_by_r2t(&self, offset: u32, len: u32) -> Result<WriteData<ReceivedBuf>, Status> {
        let queue = self.queue;
        if self.window.get().len == 0 {
            if offset != self.window.get().next {
                return Err(Status::INTERNAL_ERROR);
            }
            self.request_next(len).await?;
        }
        self.request_ahead();
        let Some(&ttag) = self.window.get().tags().first() else { return Err(Status::INTERNAL_ERROR) };
        let buffer = queue.transfers.complete(ttag).await?;
        let mut window = self.window.get();
        window.shift();
        self.window.set(window);
        queue.transfers.release(ttag);
        // The controller may have ended while the data was in transit (PROTOCOL R9).
        queue.check_active()?;
        if buffer.len() != len as usize {
            return Err(Status::INTERNAL_ERROR);
        }
        // Keep the host sending while this slice is processed.
        self.request_ahead();
        Ok(WriteData::Buffer(buffer))
    }

    /// Waits for outbox space, then sends an R2T for the next slice. The caller's permit covers its buffer.
    async fn request_next(&self, len: u32) -> Result<(), Status> {
        self.wait(self.queue.outbox.wait_for_header_space())
            .await?
            .map_err(|_| Status::ABORTED_SQ_DELETION)?;
        self.send_r2t(len, IoBuf::allocate(len as usize), None)
    }

    /// Sends further R2Ts, up to the host's MAXR2T (NVMe-TCP 1.0 §3.5.2), while resources are available immediately.
    fn request_ahead(&self) {
        let queue = self.queue;
        while !self.window.get().is_full() && queue.check_active().is_ok() && queue.outbox.has_header_space()
        {
            let window = self.window.get();
            let status = |ttag: &Ttag| queue.transfers.status(*ttag);
            let outstanding =
                window.tags().iter().filter(|ttag| status(ttag) == TransferStatus::Outstanding).count();
            let failed = window.tags().iter().any(|ttag| status(ttag) == TransferStatus::Failed);
            let len = SLICE_BYTES.min(self.pointer.len().saturating_sub(window.next));
            if len == 0 || failed || outstanding >= queue.params.r2ts_max {
                return;
            }
            let Some(permit) = queue.transfers.prefetch.try_acquire(buffer_bytes(len as usize)) else {
                return;
            };
            let Some(buffer) = IoBuf::take_spare(len as usize) else { return };
            if self.send_r2t(len, buffer, Some(permit)).is_err() {
                return;
            }
        }
    }

    /// Sends an R2T for the next slice.
    fn send_r2t(&self, len: u32, buffer: IoBuf, permit: Option<BudgetPermit<'_>>) -> Result<(), Status> {
        let queue = self.queue;
        let mut window = self.window.get();
        let offset = window.next;
        let opened = queue.transfers.open(self.cid, offset, buffer, permit);
        let ttag = opened.ok_or(Status::INTERNAL_ERROR)?;
        queue.budgets.backlog_changed.notify_all();
        window.push(ttag, len);
        self.window.set(window);
        queue.outbox.r2t(self.cid, ttag.0, offset, len).map_err(|_| Status::ABORTED_SQ_DELETION)
    }
}

impl<F: OpenBackend> DataPort for HostData<'_, F> {
    type Lent = ReceivedBuf;

    fn cancel_token(&self) -> &CancelToken {
        &self.queue.cancel
    }

    fn issuer(&self) -> &Issuer {
        &self.queue.controller.issuer
    }

    fn sender(&self) -> Sender {
        self.queue.controller.sender()
    }

    fn ticket(&self) -> Ticket {
        self.ticket
    }

    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    fn fetch(&self, offset: u32, len: u32) -> impl Future<Output = Result<WriteData<ReceivedBuf>, Status>> {
        #[inline(always)]
        async move {
            match self.pointer {
                DataPointer::None => Err(Status::DATA_SGL_LENGTH_INVALID),
                DataPointer::InCapsule { offset: base, .. } => {
                    self.in_capsule((base + offset) as usize, len as usize)
                }
                DataPointer::Transport { .. } => self.fetch_by_r2t(offset, len).await,
            }
        }
    }

    async fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T, Status> {
        let output = self.queue.aborts.wait(self.cid, future).await?;
        // The host may have reconnected and written newer data, which this command must not overwrite.
        self.queue.check_active()?;
        Ok(output)
    }

    fn try_reserve_slice(&self) -> Option<impl Sized> {
        self.queue.budgets.large.try_acquire(SLICE_BYTES as usize)
    }

    fn backend_started(&self) {
        self.backend_ns.set(self.backend_ns.get().wrapping_sub(ashlar_reactor::now().as_ns()));
    }

    fn backend_finished(&self) {
        self.backend_ns.set(self.backend_ns.get().wrapping_add(ashlar_reactor::now().as_ns()));
    }

    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    fn deliver(&self, offset: u32, len: u32, data: ReadData) -> impl Future<Output = Result<(), Status>> {
        #[inline(always)]
        async move {
            let queue = self.queue;
            if !queue.outbox.has_data_space(len as usize) {
                queue
                    .outbox
                    .wait_for_data_space(len as usize)
                    .await
                    .map_err(|_| Status::ABORTED_SQ_DELETION)?;
            }
            let last = match (offset + len == self.to_host, self.success.get()) {
                (false, _) => Last::No,
                (true, FlowControl::Disabled) => Last::YesWithSuccess,
                (true, FlowControl::Enabled) => Last::Yes,
            };
            queue.outbox.data(self.cid, offset, len, data, last).map_err(|_| Status::ABORTED_SQ_DELETION)?;
            if last == Last::YesWithSuccess {
                self.completion.set(Completion::ByData);
            }
            Ok(())
        }
    }
}
