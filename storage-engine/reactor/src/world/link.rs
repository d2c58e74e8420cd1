//! Connections to other nodes over TCP.
//!
//! A message is a frame of little-endian numbers (bytes of the head, bytes of the data, CRC-32C of both numbers and the
//! head, CRC-32C of the data), then the head, then the data. TCP's own checksum lets too much pass.
//!
//! Messages of a connection with keys are sealed before that. Their checksums are zero: the cipher says more.
//!
//! What is sent while a send is under way goes out together with the next one.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Broken, Dial, Link, LinkKeys, Message, World};

use super::ReactorWorld;
use super::seal::Seal;
use crate::buffer::IoBuf;
use crate::frozen::FrozenBuf;
use crate::net::{Gather, Received, Stream, StreamOptions};
use crate::sync::Notify;

/// Bytes of a frame.
const FRAME_BYTES: usize = 16;
/// Longest head: what a node says about a shard with all its extents and a full journal of records.
const HEAD_BYTES_MAX: usize = 64 << 20;
/// Heads up to this size are copied into the send; longer ones are sent from where they are.
const HEAD_BYTES_COPIED: usize = 1024;
/// Bytes that wait to be sent. Whoever has more waits.
const WAITING_BYTES_MAX: usize = 8 << 20;

/// A message on its way out.
struct Parcel {
    frame: [u8; FRAME_BYTES],
    head: Vec<u8>,
    data: Option<FrozenBuf>,
}

impl Parcel {
    fn new(head: Vec<u8>, data: Option<FrozenBuf>, is_sealed: bool) -> Self {
        let bytes = data.as_deref().unwrap_or_default();
        let mut frame = [0; FRAME_BYTES];
        // Both are bounded far below this.
        frame[..4].copy_from_slice(&(head.len() as u32).to_le_bytes());
        frame[4..8].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
        if !is_sealed {
            let crc = crc_of_head(&frame, &head);
            frame[8..12].copy_from_slice(&crc.to_le_bytes());
            frame[12..].copy_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
        }
        Self { frame, head, data }
    }

    fn len(&self) -> usize {
        FRAME_BYTES + self.head.len() + self.data.as_ref().map_or(0, |data| data.len())
    }

    /// Gives itself back if there is no room.
    fn pack(self, gather: &mut Gather) -> Result<(), Self> {
        if !gather.has_room(FRAME_BYTES + HEAD_BYTES_COPIED) {
            return Err(self);
        }
        let copied = if self.head.len() <= HEAD_BYTES_COPIED { self.head.len() } else { 0 };
        let Some(space) = gather.header(FRAME_BYTES + copied) else { return Err(self) };
        space[..FRAME_BYTES].copy_from_slice(&self.frame);
        space[FRAME_BYTES..].copy_from_slice(&self.head[..copied]);
        if copied < self.head.len() {
            let mut long = IoBuf::heap(self.head.len());
            long.copy_from_slice(&self.head);
            let _has_room = gather.buffer(long, 0..self.head.len());
        }
        if let Some(data) = self.data {
            gather.frozen(data);
        }
        Ok(())
    }
}

fn crc_of_head(frame: &[u8; FRAME_BYTES], head: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&frame[..8]), head)
}

/// See the module. Belongs to one core.
pub struct TcpLink {
    shared: Rc<Shared>,
    /// Bytes that have arrived and belong to the next message.
    rest: RefCell<Option<Received>>,
    /// Opens what arrives, if it is sealed.
    opens: Option<Seal>,
    is_heard: Rc<Cell<bool>>,
}

struct Shared {
    stream: Stream,
    /// Seals what is sent, if anything does.
    seals: Option<Seal>,
    waiting: RefCell<VecDeque<Parcel>>,
    waiting_bytes: Cell<usize>,
    /// Something was sent, or nothing ever will be.
    moved: Notify,
    /// Here while nothing is being sent.
    gather: Cell<Option<Box<Gather>>>,
    is_broken: Cell<bool>,
}

impl std::fmt::Debug for TcpLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TcpLink").field("stream", &self.shared.stream).finish_non_exhaustive()
    }
}

fn broken(error: &io::Error) -> Broken {
    Broken(error.to_string())
}

impl TcpLink {
    /// Of a connection that was made or accepted.
    pub fn new(stream: Stream) -> Self {
        Self::with(stream, None)
    }

    /// The same, of which nobody else reads or changes anything.
    ///
    /// # Errors
    /// There is no cipher.
    pub fn sealed(stream: Stream, keys: &LinkKeys) -> Result<Self, Broken> {
        Ok(Self::with(stream, Some((Seal::new(&keys.sent)?, Seal::new(&keys.received)?))))
    }

    fn with(stream: Stream, seals: Option<(Seal, Seal)>) -> Self {
        let (seals, opens) = seals.unzip();
        let shared = Shared {
            stream,
            seals,
            waiting: RefCell::default(),
            waiting_bytes: Cell::new(0),
            moved: Notify::new(),
            gather: Cell::new(Some(Box::default())),
            is_broken: Cell::new(false),
        };
        Self { shared: Rc::new(shared), rest: RefCell::new(None), opens, is_heard: Rc::default() }
    }

    /// Becomes true with the first message that arrives.
    pub fn is_heard(&self) -> Rc<Cell<bool>> {
        Rc::clone(&self.is_heard)
    }

    /// Some of the next bytes; an error at the end of the stream.
    async fn some(&self) -> Result<Received, Broken> {
        if let Some(rest) = self.rest.take() {
            return Ok(rest);
        }
        match self.shared.stream.receive_promptly().await {
            Ok(Some(received)) => Ok(received),
            Ok(None) => Err(Broken("the other side has closed the connection".to_owned())),
            Err(error) => Err(broken(&error)),
        }
    }

    /// Fills `to` with the next bytes.
    async fn fill(&self, to: &mut [u8]) -> Result<(), Broken> {
        let mut filled = 0;
        while filled < to.len() {
            let mut received = self.some().await?;
            let taken = received.len().min(to.len() - filled);
            to[filled..filled + taken].copy_from_slice(&received[..taken]);
            filled += taken;
            received.consume(taken);
            *self.rest.borrow_mut() = Some(received).filter(|rest| !rest.is_empty());
        }
        Ok(())
    }

    /// The next bytes, in a buffer of blocks.
    async fn blocks(&self, len: usize) -> Result<IoBuf, Broken> {
        // Not one that others wait for: whoever has them may wait for what comes here.
        let mut buffer = ReactorWorld.spare_buffer(len / BLOCK_BYTES);
        let mut filled = 0;
        if let Some(mut rest) = self.rest.take() {
            filled = rest.len().min(len);
            buffer[..filled].copy_from_slice(&rest[..filled]);
            rest.consume(filled);
            *self.rest.borrow_mut() = Some(rest).filter(|rest| !rest.is_empty());
        }
        while filled < len {
            let (received, back) = self.shared.stream.receive_part(buffer, filled..len).await;
            buffer = back;
            match received {
                Ok(0) => return Err(Broken("the connection ended within a message".to_owned())),
                Ok(received) => filled += received,
                Err(error) => return Err(broken(&error)),
            }
        }
        Ok(buffer)
    }

    async fn message(&self) -> Result<Message<IoBuf>, Broken> {
        let mut frame = [0; FRAME_BYTES];
        self.fill(&mut frame).await?;
        let number = |at: usize| u32::from_le_bytes([frame[at], frame[at + 1], frame[at + 2], frame[at + 3]]);
        let (head_bytes, data_bytes) = (number(0) as usize, number(4) as usize);
        let data_bytes_max = ReactorWorld::MAX_BUFFER_BLOCKS * BLOCK_BYTES;
        if head_bytes > HEAD_BYTES_MAX || data_bytes > data_bytes_max || data_bytes % BLOCK_BYTES != 0 {
            return Err(Broken(format!("a message of {head_bytes} and {data_bytes} bytes is none")));
        }
        let mut head = Vec::new();
        while head.len() < head_bytes {
            // What has arrived decides how much memory is taken, not what was announced.
            let (from, part) = (head.len(), (head_bytes - head.len()).min(1 << 20));
            head.resize(from + part, 0);
            self.fill(&mut head[from..]).await?;
        }
        let is_sealed = self.opens.is_some();
        if !is_sealed && crc_of_head(&frame, &head) != number(8) {
            return Err(Broken("the head of a message was damaged on its way".to_owned()));
        }
        if data_bytes == 0 {
            return Ok(Message { head, data: None });
        }
        let data = self.blocks(data_bytes).await?;
        if !is_sealed && crc32c::crc32c(&data) != number(12) {
            return Err(Broken("the data of a message were damaged on their way".to_owned()));
        }
        Ok(Message { head, data: Some(data) })
    }
}

impl Shared {
    /// Sends what waits until nothing does.
    async fn send_all(&self, mut gather: Box<Gather>) {
        while !self.is_broken.get() {
            let mut packed = 0;
            loop {
                let next = self.waiting.borrow_mut().pop_front();
                let Some(parcel) = next else { break };
                let len = parcel.len();
                if let Err(parcel) = parcel.pack(&mut gather) {
                    self.waiting.borrow_mut().push_front(parcel);
                    break;
                }
                packed += len;
            }
            if gather.is_empty() {
                break;
            }
            while !gather.is_empty() {
                let (sent, back) = self.stream.send(gather).await;
                gather = back;
                if sent.is_err() {
                    self.end();
                    break;
                }
            }
            self.waiting_bytes.set(self.waiting_bytes.get() - packed);
            self.moved.notify_all();
        }
        gather.clear();
        self.gather.set(Some(gather));
    }

    fn end(&self) {
        self.is_broken.set(true);
        self.stream.shut_down();
        self.moved.notify_all();
    }

    fn check(&self) -> Result<(), Broken> {
        if self.is_broken.get() { Err(Broken("the connection is broken".to_owned())) } else { Ok(()) }
    }
}

impl Link for TcpLink {
    type Buffer = IoBuf;

    async fn send(&self, head: &[u8], data: Option<FrozenBuf>) -> Result<(), Broken> {
        let shared = &self.shared;
        while shared.waiting_bytes.get() > WAITING_BYTES_MAX {
            shared.check()?;
            shared.moved.notified().await;
        }
        shared.check()?;
        // From here on nobody else is asked: messages go in the order of their seals.
        let (head, data) = match &shared.seals {
            Some(seal) => seal.seal(head, data).inspect_err(|_| shared.end())?,
            None => (head.to_vec(), data),
        };
        let parcel = Parcel::new(head, data, shared.seals.is_some());
        shared.waiting_bytes.set(shared.waiting_bytes.get() + parcel.len());
        shared.waiting.borrow_mut().push_back(parcel);
        if let Some(gather) = shared.gather.take() {
            // A task of its own: whoever asked may go away in the middle of a message.
            let shared = Rc::clone(shared);
            crate::spawn(async move { shared.send_all(gather).await });
        }
        Ok(())
    }

    async fn receive(&self) -> Result<Message<IoBuf>, Broken> {
        let message = self.message().await;
        let message = message.and_then(|message| match &self.opens {
            Some(seal) => seal.open(message),
            None => Ok(message),
        });
        match &message {
            Ok(_) => self.is_heard.set(true),
            Err(_) => self.shared.end(),
        }
        message
    }

    fn close(&self) {
        self.shared.end();
    }
}

impl Drop for TcpLink {
    fn drop(&mut self) {
        self.shared.end();
    }
}

/// Connects to one address.
#[derive(Debug, Clone, Copy)]
pub struct TcpDial {
    /// Where the other node listens.
    pub address: SocketAddr,
    /// Options of the connections.
    pub options: StreamOptions,
}

impl Dial for TcpDial {
    type Buffer = IoBuf;
    type Link = TcpLink;

    async fn dial(&self) -> Result<TcpLink, Broken> {
        let stream = Stream::connect(&self.address, self.options).await;
        stream.map(TcpLink::new).map_err(|error| Broken(format!("{}: {error}", self.address)))
    }
}
