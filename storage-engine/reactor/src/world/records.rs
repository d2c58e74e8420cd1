//! The record layer between nodes: a protected byte stream over TCP, independent of the messages that it carries.
//!
//! `framing` defines the record formats. No content is delivered before its record has been verified.
//!
//! Everything written during one reactor iteration, or while a send is in flight, forms one batch. A batch is copied
//! into one buffer, encrypted there in as few records as possible, and sent with one operation. The receiver reads as
//! many records as have arrived with one operation and decrypts them in place.
//!
//! A node can have thousands of mostly idle connections, so buffers start at one page and follow the size of the
//! batches. They are not taken from the core's pool, whose holders may be waiting for this connection.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Instant, LinkError, LinkMode, PROGRESS_BYTES};
use ashlar_tls::{Decryptor, Encryptor};

use super::framing::{Framing, Layout, tls_error};
use crate::buffer::{ALIGNMENT, IoBuf};
use crate::net::Stream;
use crate::sync::Notify;

/// Batch size at which writers wait, and the maximum size of the receive buffer. Larger batches leave the CPU cache.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Limits both a batch and the kernel's unsent bytes in [`LinkMode::ShortQueue`]: 5 ms at 100 Mbit/s.
const SHORT_QUEUE_BYTES: u32 = 64 << 10;
/// Time after which a buffer that has stayed mostly empty is replaced by a small one. This happens on its next use,
/// which on an idle session is a lease renewal.
const SHRINK_AFTER: Duration = Duration::from_secs(5);

pub(super) fn broken() -> LinkError {
    LinkError::Failed("the connection is broken".to_owned())
}

/// A growable buffer of wire bytes.
struct WireBuffer {
    bytes: IoBuf,
    filled: usize,
    /// When a substantial part of the capacity was last in use.
    needed_at: Instant,
}

impl WireBuffer {
    fn new() -> Self {
        Self { bytes: IoBuf::heap(ALIGNMENT), filled: 0, needed_at: Instant::default() }
    }

    /// Grows the buffer to at least `capacity` bytes.
    #[inline]
    fn reserve(&mut self, capacity: usize) {
        if capacity > self.bytes.len() {
            self.grow(capacity);
        }
    }

    #[cold]
    fn grow(&mut self, capacity: usize) {
        let mut grown = IoBuf::heap(capacity.next_power_of_two());
        grown[..self.filled].copy_from_slice(&self.bytes[..self.filled]);
        self.bytes = grown;
    }

    #[inline]
    fn append(&mut self, bytes: &[u8]) {
        let end = self.filled + bytes.len();
        self.reserve(end);
        self.bytes[self.filled..end].copy_from_slice(bytes);
        self.filled = end;
    }

    /// Appends `len` bytes that are filled in later.
    fn skip(&mut self, len: usize) {
        self.reserve(self.filled + len);
        self.filled += len;
    }

    /// Removes the first `len` bytes.
    fn discard(&mut self, len: usize, now: Instant) {
        if self.filled > self.bytes.len() / 8 {
            self.needed_at = now;
        }
        if len > 0 {
            self.bytes.copy_within(len..self.filled, 0);
            self.filled -= len;
        }
        if self.filled == 0 && self.bytes.len() > ALIGNMENT && now.since(self.needed_at) > SHRINK_AFTER {
            *self = Self::new();
        }
    }
}

/// The records for the next send.
struct Batch {
    framing: Framing<Encryptor>,
    layout: Layout,
    buffer: WireBuffer,
    /// Content length of the unfinished record at the end of `buffer`, or zero if there is none.
    open_bytes: usize,
}

impl Batch {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), LinkError> {
        if self.open_bytes == 0 || self.open_bytes + bytes.len() >= self.layout.content_max {
            return self.write_across_records(bytes);
        }
        self.buffer.append(bytes);
        self.open_bytes += bytes.len();
        Ok(())
    }

    #[inline(never)]
    fn write_across_records(&mut self, mut bytes: &[u8]) -> Result<(), LinkError> {
        let content_max = self.layout.content_max;
        while !bytes.is_empty() {
            if self.open_bytes == 0 {
                self.start_record()?;
            }
            let (fitting, rest) = bytes.split_at(bytes.len().min(content_max - self.open_bytes));
            self.buffer.append(fitting);
            self.open_bytes += fitting.len();
            if self.open_bytes == content_max {
                self.finish_record()?;
            }
            bytes = rest;
        }
        Ok(())
    }

    fn start_record(&mut self) -> Result<(), LinkError> {
        if let Framing::Tls(encryptor) = &mut self.framing
            && let Some(update) = encryptor.key_update().map_err(tls_error)?
        {
            self.buffer.append(&update);
        }
        self.buffer.skip(self.layout.header);
        Ok(())
    }

    fn finish_record(&mut self) -> Result<(), LinkError> {
        let len = std::mem::take(&mut self.open_bytes);
        let buffer = &mut self.buffer;
        if len == 0 {
            return Ok(());
        }
        let start = buffer.filled - len - self.layout.header;
        buffer.skip(self.layout.trailer);
        self.framing.protect(&mut buffer.bytes[start..buffer.filled])
    }
}

/// The sending half of a connection.
pub(super) struct RecordWriter {
    stream: Stream,
    batch: RefCell<Batch>,
    /// Batch size at which writers wait.
    batch_limit: Cell<usize>,
    /// The buffer that alternates with the batch's. `None` while the send task is running.
    spare: Cell<Option<WireBuffer>>,
    /// Notified when a new batch starts or the connection breaks.
    progress: Notify,
    is_broken: Cell<bool>,
}

impl RecordWriter {
    pub(super) fn new(stream: Stream, framing: Framing<Encryptor>) -> Rc<Self> {
        let layout = framing.layout();
        Rc::new(Self {
            stream,
            batch: RefCell::new(Batch { framing, layout, buffer: WireBuffer::new(), open_bytes: 0 }),
            batch_limit: Cell::new(BATCH_BYTES_MAX),
            spare: Cell::new(Some(WireBuffer::new())),
            progress: Notify::new(),
            is_broken: Cell::new(false),
        })
    }

    pub(super) fn peer_address(&self) -> Option<SocketAddr> {
        self.stream.peer_address().ok()
    }

    pub(super) fn set_mode(&self, mode: LinkMode) {
        let result = match mode {
            LinkMode::Throughput => {
                self.batch_limit.set(BATCH_BYTES_MAX);
                self.stream.limit_unsent(None)
            }
            LinkMode::ShortQueue => {
                self.batch_limit.set(SHORT_QUEUE_BYTES as usize);
                self.stream.limit_unsent(Some(SHORT_QUEUE_BYTES))
            }
            LinkMode::Urgent => self.stream.prioritize(),
        };
        if let Err(error) = result {
            tracing::debug!(%error, ?mode, "failed to tune connection to peer");
        }
    }

    /// Returns whether writers must wait for the next batch.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.batch.borrow().buffer.filled >= self.batch_limit.get() && !self.is_broken.get()
    }

    pub(super) async fn wait_for_space(&self) {
        while self.is_full() {
            self.progress.notified().await;
        }
    }

    /// Appends the parts of one message to a batch that is not full.
    #[inline]
    pub(super) fn write(self: &Rc<Self>, prefix: &[u8], header: &[u8], data: &[u8]) -> Result<(), LinkError> {
        debug_assert!(!self.is_full(), "a batch exceeds its limit by at most one message");
        if self.is_broken.get() {
            return Err(broken());
        }
        let mut batch = self.batch.borrow_mut();
        let written = batch.write(prefix).and_then(|()| batch.write(header)).and_then(|()| batch.write(data));
        drop(batch);
        written.inspect_err(|_| self.shut_down())?;
        if let Some(spare) = self.spare.take() {
            self.start_sending(spare);
        }
        Ok(())
    }

    fn start_sending(self: &Rc<Self>, spare: WireBuffer) {
        let writer = Rc::clone(self);
        crate::spawn(async move {
            if let Err(error) = writer.send_batches(spare).await {
                tracing::debug!(%error, "failed to send to peer");
                writer.shut_down();
            }
        });
    }

    /// Sends batches until there is nothing left to send.
    async fn send_batches(&self, mut buffer: WireBuffer) -> Result<(), LinkError> {
        while self.batch.borrow().buffer.filled > 0 {
            // This adds no latency, because operations are submitted only at the end of the iteration.
            crate::drained().await;
            // After a failure to encrypt, the batch contains plaintext.
            if self.is_broken.get() {
                return Err(broken());
            }
            self.batch.borrow_mut().finish_record()?;
            std::mem::swap(&mut self.batch.borrow_mut().buffer, &mut buffer);
            self.progress.notify_all();
            let (result, bytes) = self.stream.send_all(buffer.bytes, buffer.filled).await;
            buffer.bytes = bytes;
            result.map_err(|error| LinkError::Failed(error.to_string()))?;
            buffer.discard(buffer.filled, crate::now());
        }
        self.spare.set(Some(buffer));
        Ok(())
    }

    /// Closes the connection in both directions. Unsent bytes are lost.
    pub(super) fn shut_down(&self) {
        self.is_broken.set(true);
        // An alert can follow only if all earlier records have been sent.
        if self.spare.take().is_some()
            && let Batch { framing: Framing::Tls(encryptor), .. } = &mut *self.batch.borrow_mut()
            && let Some(alert) = encryptor.close()
        {
            self.stream.try_send(&alert);
        }
        self.stream.shut_down();
        self.progress.notify_all();
    }
}

/// The receiving half of a connection. It buffers at most [`BATCH_BYTES_MAX`], whatever the peer sends.
pub(super) struct RecordReader {
    stream: Stream,
    framing: Framing<Decryptor>,
    /// `None` while a receive is in flight, and after it has failed.
    buffer: Option<WireBuffer>,
    /// The verified content in `buffer` that has not been read yet.
    content: Range<usize>,
    /// Offset in `buffer` of the first unverified record.
    next_record: usize,
    /// The bytes that have arrived since progress was last reported.
    unreported_bytes: usize,
}

impl RecordReader {
    pub(super) fn new(stream: Stream, framing: Framing<Decryptor>) -> Self {
        Self {
            stream,
            framing,
            buffer: Some(WireBuffer::new()),
            content: 0..0,
            next_record: 0,
            unreported_bytes: 0,
        }
    }

    /// Returns the unread content of the current record, which may be empty.
    #[inline]
    pub(super) fn content(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], |buffer| &buffer.bytes[self.content.clone()])
    }

    /// Marks the first `len` bytes of [`Self::content`] as read.
    #[inline]
    pub(super) fn consume(&mut self, len: usize) {
        debug_assert!(len <= self.content.len(), "only verified content is read");
        self.content.start += len;
    }

    /// Fills as much of `destination` as the current record can, and returns the rest.
    #[inline]
    pub(super) fn read<'a>(&mut self, destination: &'a mut [u8]) -> &'a mut [u8] {
        let content = self.content();
        let (filled, rest) = destination.split_at_mut(destination.len().min(content.len()));
        filled.copy_from_slice(&content[..filled.len()]);
        self.consume(filled.len());
        rest
    }

    /// Fills `destination`. End of stream is an error. After an error or cancellation, the reader must be dropped.
    /// Calls `on_progress` whenever another [`PROGRESS_BYTES`] have arrived.
    pub(super) async fn read_exact(
        &mut self,
        mut destination: &mut [u8],
        on_progress: &dyn Fn(),
    ) -> Result<(), LinkError> {
        loop {
            destination = self.read(destination);
            if destination.is_empty() {
                return Ok(());
            }
            while !self.verify_next_record()? {
                self.unreported_bytes += self.receive().await?;
                if self.unreported_bytes >= PROGRESS_BYTES {
                    self.unreported_bytes = 0;
                    on_progress();
                }
            }
        }
    }

    /// Makes the next record's content readable. Returns `false` if the record has not fully arrived.
    fn verify_next_record(&mut self) -> Result<bool, LinkError> {
        let buffer = self.buffer.as_mut().ok_or_else(broken)?;
        let start = self.next_record;
        let Some(record) = self.framing.verify(&mut buffer.bytes[start..buffer.filled])? else {
            return Ok(false);
        };
        self.content = start + record.content.start..start + record.content.end;
        self.next_record += record.len;
        Ok(true)
    }

    /// Discards the verified records and receives more bytes. Returns their number.
    async fn receive(&mut self) -> Result<usize, LinkError> {
        let mut buffer = self.buffer.take().ok_or_else(broken)?;
        let was_full = buffer.filled == buffer.bytes.len();
        buffer.discard(std::mem::take(&mut self.next_record), crate::now());
        if was_full {
            // Less than one record remains, so this always leaves free space.
            buffer.reserve((2 * buffer.bytes.len()).min(BATCH_BYTES_MAX));
        }
        let (result, bytes) = self.stream.receive_into(buffer.bytes, buffer.filled).await;
        buffer.bytes = bytes;
        let received = result.map_err(|error| LinkError::Failed(error.to_string()))?;
        if received == 0 {
            return Err(LinkError::Failed("connection closed by peer".to_owned()));
        }
        buffer.filled += received;
        self.buffer = Some(buffer);
        Ok(received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_shrinks_only_after_it_has_stayed_mostly_empty() {
        let mut buffer = WireBuffer::new();
        let mut capacity_after = |len, time| {
            buffer.append(&vec![0; len]);
            buffer.discard(len, Instant::default() + time);
            buffer.bytes.len()
        };
        assert_eq!(capacity_after(100_000, 2 * SHRINK_AFTER), 128 << 10);
        assert_eq!(capacity_after(100, 3 * SHRINK_AFTER), 128 << 10);
        assert_eq!(capacity_after(100, 4 * SHRINK_AFTER), ALIGNMENT);
    }
}
