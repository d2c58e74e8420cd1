//! The send path of a connection: PDUs are batched per reactor iteration and sent by one task, one call at a time.
//!
//! Commands append their PDUs to the current gather list. The first append wakes the sender task, which runs after all
//! other ready tasks, so their PDUs join the batch. The next list fills while the previous one is being sent. Payloads
//! are sent in place (design §11).
//!
//! A gather list has a fixed number of segments, and [`BatchLimit`] bounds its payloads larger than [`SMALL_BYTES`], so
//! that a small read does not wait long (NVME N14). Above [`UNSENT_BYTES_MAX`] unsent bytes, all payloads wait.
//! Waiters are served in FIFO order.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use ashlar_backend::ReadData;
use ashlar_nvme::digest::{Crc32c, DIGEST_SIZE, crc32c};
use ashlar_nvme::pdu::data::Last;
use ashlar_nvme::pdu::header::Framing;
use ashlar_nvme::pdu::{C2hData, CapsuleResp, DigestUse, Direction, HeaderError, PduKind, R2t, TermReq};
use ashlar_nvme::{CommandId, Cqe, Wire};
use ashlar_reactor::net::{Gather, MaybeTlsStream};
use ashlar_reactor::{FifoMutex, Instant, Notify};

use crate::limits::UNSENT_BYTES_MAX;
use crate::transport::batch_limit::BatchLimit;
use crate::transport::budget::{Budget, HostAccount};
use crate::transport::gather_pool::GatherPool;

/// Payloads up to this size do not queue behind larger ones.
pub(super) const SMALL_BYTES: usize = 16 * 1024;

/// Worst-case header bytes for one slice: a C2HData header with digest and padding to 128 bytes, a data digest, and a
/// response with digest.
const HEADERS_MAX: usize = 128 + 128 + DIGEST_SIZE + 24 + DIGEST_SIZE;

/// The connection no longer accepts PDUs for sending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Closed;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutboxState {
    Open,
    /// Queued PDUs are still sent, but no new ones are accepted.
    Terminating,
    Closed,
}

/// The outgoing PDUs of one connection.
pub(crate) struct Outbox {
    framing: Framing,
    gathers: GatherPool,
    batch_limit: Rc<BatchLimit>,
    filling: RefCell<Option<Box<Gather>>>,
    /// Covers the buffers in both gather lists.
    budget: Budget,
    /// The share of `budget` that `filling` holds.
    charged: Cell<usize>,
    /// Bytes of large payloads in `filling`.
    bulk: Cell<usize>,
    /// Bytes of the gather that is being sent.
    sending: Cell<usize>,
    /// When the current send last made progress.
    progress: Cell<Instant>,
    sender: Cell<Option<Waker>>,
    /// Notified when space may be available. Awaited by the head of each wait queue and by the receive task.
    space_freed: Notify,
    headers: FifoMutex,
    small: FifoMutex,
    large: FifoMutex,
    state: Cell<OutboxState>,
    /// Cached length and digest of the last all-zero payload.
    zeroes: Cell<(usize, u32)>,
}

impl Outbox {
    pub(crate) fn new(
        framing: Framing,
        host: &Rc<HostAccount>,
        gathers: GatherPool,
        batch_limit: Rc<BatchLimit>,
    ) -> Self {
        Self {
            framing,
            gathers,
            batch_limit,
            filling: RefCell::new(None),
            budget: host.budget(),
            charged: Cell::new(0),
            bulk: Cell::new(0),
            sending: Cell::new(0),
            progress: Cell::default(),
            sender: Cell::new(None),
            space_freed: Notify::new(),
            headers: FifoMutex::new(),
            small: FifoMutex::new(),
            large: FifoMutex::new(),
            state: Cell::new(OutboxState::Open),
            zeroes: Cell::new((0, 0)),
        }
    }

    /// Returns the number of bytes not yet sent.
    #[inline]
    pub(crate) fn unsent(&self) -> usize {
        self.sending.get() + self.filling.borrow().as_ref().map_or(0, |gather| gather.remaining())
    }

    /// Returns whether the send backlog is too large to start new commands.
    #[inline]
    pub(crate) fn is_over_limit(&self) -> bool {
        self.unsent() > UNSENT_BYTES_MAX
    }

    /// Returns when the current send last made progress, or `None` if nothing is being sent.
    pub(crate) fn stalled_since(&self) -> Option<Instant> {
        (self.sending.get() > 0).then(|| self.progress.get())
    }

    #[inline]
    fn fits(&self, payload: usize) -> bool {
        if !self.budget.has_capacity(0) {
            return false;
        }
        let filling = self.filling.borrow();
        let Some(gather) = filling.as_ref() else { return self.sending.get() <= UNSENT_BYTES_MAX };
        if !gather.has_capacity(HEADERS_MAX) || self.sending.get() + gather.remaining() > UNSENT_BYTES_MAX {
            return false;
        }
        // The batch limit applies only to large payloads, and never to the first of them.
        let bulk = self.bulk.get();
        payload <= SMALL_BYTES || bulk == 0 || bulk + payload <= self.batch_limit.bytes()
    }

    /// Waits for space for a data PDU with `payload` bytes. The caller must append it before its next await. Small and
    /// large payloads wait in separate queues.
    pub(crate) async fn wait_for_data_space(&self, payload: usize) -> Result<(), Closed> {
        let _guard = self.data_waiters(payload).lock().await;
        self.wait_until(|| self.fits(payload)).await
    }

    /// Returns whether a data PDU with `payload` bytes can be appended immediately without overtaking a waiter.
    #[inline]
    pub(crate) fn has_data_space(&self, payload: usize) -> bool {
        self.state.get() == OutboxState::Open && !self.data_waiters(payload).is_locked() && self.fits(payload)
    }

    fn data_waiters(&self, payload: usize) -> &FifoMutex {
        if payload <= SMALL_BYTES { &self.small } else { &self.large }
    }

    /// Waits for space for a PDU without data. The caller must append it before its next await.
    pub(crate) async fn wait_for_header_space(&self) -> Result<(), Closed> {
        let _guard = self.headers.lock().await;
        self.wait_until(|| self.fits_header()).await
    }

    /// Returns whether a PDU without data can be appended immediately without overtaking a waiter.
    #[inline]
    pub(crate) fn has_header_space(&self) -> bool {
        self.state.get() == OutboxState::Open && !self.headers.is_locked() && self.fits_header()
    }

    #[inline]
    fn fits_header(&self) -> bool {
        self.filling.borrow().as_ref().is_none_or(|gather| gather.has_capacity(HEADERS_MAX))
    }

    async fn wait_until(&self, fits: impl Fn() -> bool) -> Result<(), Closed> {
        loop {
            if self.state.get() != OutboxState::Open {
                return Err(Closed);
            }
            if fits() {
                return Ok(());
            }
            self.space_freed.notified().await;
        }
    }

    /// Waits until unsent bytes are below the limit again.
    pub(crate) async fn below_limit(&self) {
        while self.is_over_limit() && self.state.get() == OutboxState::Open {
            self.space_freed.notified().await;
        }
    }

    #[inline(always)]
    fn with_gather<R>(&self, append: impl FnOnce(&mut Gather) -> R) -> R {
        let mut filling = self.filling.borrow_mut();
        let gather = filling.get_or_insert_with(|| self.gathers.take());
        let result = append(gather);
        drop(filling);
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
        result
    }

    /// Writes a header with its digest.
    #[inline(always)]
    fn put_header<H: Wire>(&self, gather: &mut Gather, header: &H, padding: usize) -> Result<(), Closed> {
        let digest = self.framing.header_digest.bytes() as usize;
        let space = gather.header(H::SIZE + digest + padding).ok_or(Closed)?;
        let bytes = header.bytes();
        let (head, rest) = space.split_at_mut(H::SIZE);
        head.copy_from_slice(bytes);
        if digest > 0 {
            rest[..DIGEST_SIZE].copy_from_slice(&crc32c(bytes).to_le_bytes());
        }
        if padding > 0 {
            rest[digest..].fill(0);
        }
        Ok(())
    }

    pub(crate) fn response(&self, cqe: Cqe) -> Result<(), Closed> {
        if self.state.get() != OutboxState::Open {
            return Err(Closed);
        }
        let response = CapsuleResp::new(self.framing, cqe);
        self.with_gather(|gather| self.put_header(gather, &response, 0))
    }

    pub(crate) fn r2t(&self, cid: CommandId, ttag: u16, offset: u32, len: u32) -> Result<(), Closed> {
        if self.state.get() != OutboxState::Open {
            return Err(Closed);
        }
        let r2t = R2t::new(self.framing, cid, ttag, offset, len);
        self.with_gather(|gather| self.put_header(gather, &r2t, 0))
    }

    /// Appends a C2HData PDU of at most one slice.
    pub(crate) fn data(
        &self,
        cid: CommandId,
        offset: u32,
        len: u32,
        data: ReadData,
        last: Last,
    ) -> Result<(), Closed> {
        if self.state.get() != OutboxState::Open {
            return Err(Closed);
        }
        let bytes = len as usize;
        if bytes > SMALL_BYTES {
            self.bulk.set(self.bulk.get() + bytes);
        }
        if let ReadData::Buffer(buffer) = &data {
            let charged = self.budget.charge(buffer.capacity()).forget();
            self.charged.update(|total| total + charged);
        }
        let header = C2hData::new(self.framing, cid, offset, len, last);
        let padding = usize::from(self.framing.padding(PduKind::C2hData, len));
        let digest = match (self.framing.data_digest, &data) {
            (DigestUse::Off, _) => None,
            (DigestUse::On, ReadData::Buffer(buffer)) => Some(crc32c(buffer)),
            (DigestUse::On, ReadData::Zeroes) => Some(self.digest_of_zeroes(bytes)),
        };
        self.with_gather(|gather| {
            self.put_header(gather, &header, padding)?;
            match data {
                ReadData::Buffer(buffer) => gather.buffer(buffer, 0..bytes).map_err(|_| Closed)?,
                ReadData::Zeroes => {
                    if !gather.zeroes(bytes) {
                        return Err(Closed);
                    }
                }
            }
            if let Some(digest) = digest {
                gather.header(DIGEST_SIZE).ok_or(Closed)?.copy_from_slice(&digest.to_le_bytes());
            }
            Ok(())
        })
    }

    /// Returns the digest of `len` zero bytes. It is cached because consecutive reads usually have the same size.
    #[inline(never)]
    fn digest_of_zeroes(&self, len: usize) -> u32 {
        static BLOCK: [u8; 4096] = [0; 4096];
        let (cached_len, digest) = self.zeroes.get();
        if cached_len == len {
            return digest;
        }
        let mut crc = Crc32c::default();
        let mut remaining = len;
        while remaining > 0 {
            let step = remaining.min(BLOCK.len());
            crc.update(&BLOCK[..step]);
            remaining -= step;
        }
        self.zeroes.set((len, crc.finish()));
        crc.finish()
    }

    /// Appends a termination request as the final PDU (NVMe-TCP 1.0 §3.6.2.5).
    pub(crate) fn terminate(&self, error: HeaderError, offending: &[u8]) {
        if self.state.get() != OutboxState::Open {
            return;
        }
        self.state.set(OutboxState::Terminating);
        let mut pdu = [0; TermReq::PLEN_MAX];
        let written = TermReq::put_with(Direction::ControllerToHost, error, offending, &mut pdu);
        if let Ok(len) = written {
            // If the gather list is full, the connection closes without the request.
            self.with_gather(|gather| {
                if let Some(space) = gather.header(len) {
                    space.copy_from_slice(&pdu[..len]);
                }
            });
        }
        self.space_freed.notify_all();
    }

    /// Stops accepting PDUs but still sends the queued ones.
    pub(crate) fn finish(&self) {
        if self.state.get() == OutboxState::Open {
            self.state.set(OutboxState::Terminating);
        }
        self.space_freed.notify_all();
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    /// Stops sending immediately and fails all waiters.
    pub(crate) fn close(&self) {
        self.state.set(OutboxState::Closed);
        self.space_freed.notify_all();
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    async fn next(&self) -> Option<Box<Gather>> {
        poll_fn(|context| {
            if self.state.get() == OutboxState::Closed {
                return Poll::Ready(None);
            }
            match self.filling.borrow_mut().take() {
                Some(gather) => Poll::Ready(Some(gather)),
                None if self.state.get() == OutboxState::Terminating => Poll::Ready(None),
                None => {
                    let waker = match self.sender.take() {
                        Some(waker) if waker.will_wake(context.waker()) => waker,
                        _ => context.waker().clone(),
                    };
                    self.sender.set(Some(waker));
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Sends until the outbox is closed, the last PDU is sent, or the peer is gone.
    pub(crate) async fn run(&self, stream: &MaybeTlsStream) {
        while let Some(mut gather) = self.next().await {
            let charged = self.charged.take();
            self.bulk.set(0);
            self.sending.set(gather.remaining());
            // The next gather fills while this one is sent.
            self.space_freed.notify_all();
            while !gather.is_empty() {
                self.progress.set(ashlar_reactor::now());
                self.sending.set(gather.remaining());
                let (result, rest) = stream.send(gather).await;
                gather = rest;
                if result.is_err() || self.state.get() == OutboxState::Closed {
                    self.sending.set(0);
                    gather.clear();
                    self.gathers.recycle(gather);
                    return self.close();
                }
            }
            self.budget.release(charged);
            self.sending.set(0);
            self.gathers.recycle(gather);
            self.space_freed.notify_all();
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        if let Some(mut gather) = self.filling.take() {
            gather.clear();
            self.gathers.recycle(gather);
        }
    }
}
