//! Connections to other nodes over TCP.
//!
//! Each message consists of a frame prefix, a header and optional data. The prefix holds four little-endian `u32`
//! values: header length, data length, CRC-32C of both lengths and the header, and CRC-32C of the data. TCP's own
//! checksum is too weak to rely on.
//!
//! On an encrypted connection, messages are encrypted before framing. Both checksums are zero because the
//! authentication tags replace them.
//!
//! Messages queued while a send is in flight are batched into the next send.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Dial, Link, LinkError, LinkKeys, Message, World};

use super::ReactorWorld;
use super::encryption::Cipher;
use crate::buffer::IoBuf;
use crate::frozen::FrozenBuf;
use crate::net::{Gather, ReceivedBuf, Stream, StreamOptions};
use crate::sync::Notify;

/// Size of the frame prefix.
const FRAME_BYTES: usize = 16;
/// Maximum header size: enough for a shard report with all extents and a full journal of records.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// Headers up to this size are copied inline into the gather list; longer ones get their own buffer.
const INLINE_HEADER_BYTES_MAX: usize = 1024;
/// Send queue size above which senders wait.
const QUEUED_BYTES_MAX: usize = 8 << 20;

/// A framed message in the send queue.
struct OutgoingMessage {
    frame: [u8; FRAME_BYTES],
    header: Vec<u8>,
    data: Option<FrozenBuf>,
}

impl OutgoingMessage {
    fn new(header: Vec<u8>, data: Option<FrozenBuf>, is_encrypted: bool) -> Self {
        let bytes = data.as_deref().unwrap_or_default();
        let mut frame = [0; FRAME_BYTES];
        // Both lengths are bounded far below `u32::MAX`.
        frame[..4].copy_from_slice(&(header.len() as u32).to_le_bytes());
        frame[4..8].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
        if !is_encrypted {
            let crc = header_crc(&frame, &header);
            frame[8..12].copy_from_slice(&crc.to_le_bytes());
            frame[12..].copy_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
        }
        Self { frame, header, data }
    }

    fn len(&self) -> usize {
        FRAME_BYTES + self.header.len() + self.data.as_ref().map_or(0, |data| data.len())
    }

    /// Appends the message to `gather`, or returns it as `Err` if it does not fit.
    fn pack(self, gather: &mut Gather) -> Result<(), Self> {
        if !gather.has_capacity(FRAME_BYTES + INLINE_HEADER_BYTES_MAX) {
            return Err(self);
        }
        let copied = if self.header.len() <= INLINE_HEADER_BYTES_MAX { self.header.len() } else { 0 };
        let Some(space) = gather.header(FRAME_BYTES + copied) else { return Err(self) };
        space[..FRAME_BYTES].copy_from_slice(&self.frame);
        space[FRAME_BYTES..].copy_from_slice(&self.header[..copied]);
        if copied < self.header.len() {
            let mut buffer = IoBuf::heap(self.header.len());
            buffer.copy_from_slice(&self.header);
            let _capacity_checked = gather.buffer(buffer, 0..self.header.len());
        }
        if let Some(data) = self.data {
            gather.frozen(data);
        }
        Ok(())
    }
}

fn header_crc(frame: &[u8; FRAME_BYTES], header: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&frame[..8]), header)
}

/// A framed TCP connection to another node, owned by one core.
pub struct TcpLink {
    shared: Rc<SendState>,
    /// Bytes that were received but not yet consumed.
    buffered: RefCell<Option<ReceivedBuf>>,
    /// Decrypts incoming messages on an encrypted connection.
    receive_cipher: Option<Cipher>,
    has_received: Rc<Cell<bool>>,
}

struct SendState {
    stream: Stream,
    /// Encrypts outgoing messages on an encrypted connection.
    send_cipher: Option<Cipher>,
    queue: RefCell<VecDeque<OutgoingMessage>>,
    queued_bytes: Cell<usize>,
    /// Notified when a batch has been sent or the connection breaks.
    progress: Notify,
    /// `None` while the send task is running.
    gather: Cell<Option<Box<Gather>>>,
    is_broken: Cell<bool>,
}

impl std::fmt::Debug for TcpLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TcpLink").field("stream", &self.shared.stream).finish_non_exhaustive()
    }
}

fn link_error(error: &io::Error) -> LinkError {
    LinkError(error.to_string())
}

impl TcpLink {
    /// Creates an unencrypted link from a connected stream.
    pub fn new(stream: Stream) -> Self {
        Self::with_ciphers(stream, None)
    }

    /// Creates an encrypted, authenticated link from a connected stream.
    ///
    /// # Errors
    /// If the cipher cannot be initialized.
    pub fn encrypted(stream: Stream, keys: &LinkKeys) -> Result<Self, LinkError> {
        Ok(Self::with_ciphers(stream, Some((Cipher::new(&keys.sent)?, Cipher::new(&keys.received)?))))
    }

    fn with_ciphers(stream: Stream, ciphers: Option<(Cipher, Cipher)>) -> Self {
        let (send_cipher, receive_cipher) = ciphers.unzip();
        let shared = SendState {
            stream,
            send_cipher,
            queue: RefCell::default(),
            queued_bytes: Cell::new(0),
            progress: Notify::new(),
            gather: Cell::new(Some(Box::default())),
            is_broken: Cell::new(false),
        };
        Self {
            shared: Rc::new(shared),
            buffered: RefCell::new(None),
            receive_cipher,
            has_received: Rc::default(),
        }
    }

    /// Returns a flag that is set when the first valid message arrives.
    pub fn has_received(&self) -> Rc<Cell<bool>> {
        Rc::clone(&self.has_received)
    }

    /// Returns the next received bytes. End of stream is an error.
    async fn next_chunk(&self) -> Result<ReceivedBuf, LinkError> {
        if let Some(buffered) = self.buffered.take() {
            return Ok(buffered);
        }
        match self.shared.stream.receive_transient().await {
            Ok(Some(received)) => Ok(received),
            Ok(None) => Err(LinkError("connection closed by peer".to_owned())),
            Err(error) => Err(link_error(&error)),
        }
    }

    /// Fills `destination` from the stream.
    async fn read_exact(&self, destination: &mut [u8]) -> Result<(), LinkError> {
        let mut filled = 0;
        while filled < destination.len() {
            let mut received = self.next_chunk().await?;
            let taken = received.len().min(destination.len() - filled);
            destination[filled..filled + taken].copy_from_slice(&received[..taken]);
            filled += taken;
            received.consume(taken);
            *self.buffered.borrow_mut() = Some(received).filter(|buffered| !buffered.is_empty());
        }
        Ok(())
    }

    /// Reads `len` bytes into a block-aligned buffer.
    async fn read_blocks(&self, len: usize) -> Result<IoBuf, LinkError> {
        // Waiting for a pool buffer could deadlock: the tasks holding them may be waiting for this message.
        let mut buffer = ReactorWorld.spare_buffer(len / BLOCK_BYTES);
        let mut filled = 0;
        if let Some(mut buffered) = self.buffered.take() {
            filled = buffered.len().min(len);
            buffer[..filled].copy_from_slice(&buffered[..filled]);
            buffered.consume(filled);
            *self.buffered.borrow_mut() = Some(buffered).filter(|buffered| !buffered.is_empty());
        }
        while filled < len {
            let (received, returned) = self.shared.stream.receive_range(buffer, filled..len).await;
            buffer = returned;
            match received {
                Ok(0) => return Err(LinkError("connection closed in the middle of a message".to_owned())),
                Ok(received) => filled += received,
                Err(error) => return Err(link_error(&error)),
            }
        }
        Ok(buffer)
    }

    async fn read_message(&self) -> Result<Message<IoBuf>, LinkError> {
        let mut frame = [0; FRAME_BYTES];
        self.read_exact(&mut frame).await?;
        let field = |offset: usize| {
            u32::from_le_bytes([frame[offset], frame[offset + 1], frame[offset + 2], frame[offset + 3]])
        };
        let (header_bytes, data_bytes) = (field(0) as usize, field(4) as usize);
        let data_bytes_max = ReactorWorld::MAX_BUFFER_BLOCKS * BLOCK_BYTES;
        if header_bytes > HEADER_BYTES_MAX || data_bytes > data_bytes_max || data_bytes % BLOCK_BYTES != 0 {
            return Err(LinkError(format!(
                "invalid message length: header {header_bytes} bytes, data {data_bytes} bytes"
            )));
        }
        let mut header = Vec::new();
        while header.len() < header_bytes {
            // Grow the buffer as data arrives, so that a bogus length cannot force a large allocation.
            let (from, chunk_len) = (header.len(), (header_bytes - header.len()).min(1 << 20));
            header.resize(from + chunk_len, 0);
            self.read_exact(&mut header[from..]).await?;
        }
        let is_encrypted = self.receive_cipher.is_some();
        if !is_encrypted && header_crc(&frame, &header) != field(8) {
            return Err(LinkError("message header checksum mismatch".to_owned()));
        }
        if data_bytes == 0 {
            return Ok(Message { head: header, data: None });
        }
        let data = self.read_blocks(data_bytes).await?;
        if !is_encrypted && crc32c::crc32c(&data) != field(12) {
            return Err(LinkError("message data checksum mismatch".to_owned()));
        }
        Ok(Message { head: header, data: Some(data) })
    }
}

impl SendState {
    /// Sends queued messages until the queue is empty.
    async fn send_all(&self, mut gather: Box<Gather>) {
        while !self.is_broken.get() {
            let mut packed = 0;
            loop {
                let next = self.queue.borrow_mut().pop_front();
                let Some(message) = next else { break };
                let len = message.len();
                if let Err(message) = message.pack(&mut gather) {
                    self.queue.borrow_mut().push_front(message);
                    break;
                }
                packed += len;
            }
            if gather.is_empty() {
                break;
            }
            while !gather.is_empty() {
                let (sent, returned) = self.stream.send(gather).await;
                gather = returned;
                if sent.is_err() {
                    self.shut_down();
                    break;
                }
            }
            self.queued_bytes.set(self.queued_bytes.get() - packed);
            self.progress.notify_all();
        }
        gather.clear();
        self.gather.set(Some(gather));
    }

    fn shut_down(&self) {
        self.is_broken.set(true);
        self.stream.shut_down();
        self.progress.notify_all();
    }

    fn check_open(&self) -> Result<(), LinkError> {
        if self.is_broken.get() { Err(LinkError("the connection is broken".to_owned())) } else { Ok(()) }
    }
}

impl Link for TcpLink {
    type Buffer = IoBuf;

    async fn send(&self, header: &[u8], data: Option<FrozenBuf>) -> Result<(), LinkError> {
        let shared = &self.shared;
        while shared.queued_bytes.get() > QUEUED_BYTES_MAX {
            shared.check_open()?;
            shared.progress.notified().await;
        }
        shared.check_open()?;
        // No await from here on: messages must be queued in the order in which they are encrypted.
        let (header, data) = match &shared.send_cipher {
            Some(cipher) => cipher.encrypt(header, data).inspect_err(|_| shared.shut_down())?,
            None => (header.to_vec(), data),
        };
        let message = OutgoingMessage::new(header, data, shared.send_cipher.is_some());
        shared.queued_bytes.set(shared.queued_bytes.get() + message.len());
        shared.queue.borrow_mut().push_back(message);
        if let Some(gather) = shared.gather.take() {
            // Send from a separate task, because the caller may be canceled in the middle of a message.
            let shared = Rc::clone(shared);
            crate::spawn(async move { shared.send_all(gather).await });
        }
        Ok(())
    }

    async fn receive(&self) -> Result<Message<IoBuf>, LinkError> {
        let message = self.read_message().await;
        let message = message.and_then(|message| match &self.receive_cipher {
            Some(cipher) => cipher.decrypt(message),
            None => Ok(message),
        });
        match &message {
            Ok(_) => self.has_received.set(true),
            Err(_) => self.shared.shut_down(),
        }
        message
    }

    fn close(&self) {
        self.shared.shut_down();
    }
}

impl Drop for TcpLink {
    fn drop(&mut self) {
        self.shared.shut_down();
    }
}

/// Connects to one address.
#[derive(Debug, Clone, Copy)]
pub struct TcpDialer {
    /// The peer's listen address.
    pub address: SocketAddr,
    /// Options of the connections.
    pub options: StreamOptions,
}

impl Dial for TcpDialer {
    type Buffer = IoBuf;
    type Link = TcpLink;

    async fn dial(&self) -> Result<TcpLink, LinkError> {
        let stream = Stream::connect(&self.address, self.options).await;
        stream.map(TcpLink::new).map_err(|error| LinkError(format!("{}: {error}", self.address)))
    }
}
