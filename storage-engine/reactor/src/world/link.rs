//! Connections to other nodes over TCP.
//!
//! Messages are framed on the byte stream of the record layer (see `records`), which batches and protects them. A
//! message consists of the header length and the data length as little-endian `u32` values, the header, and the data.

use std::any::Any;
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Dial, Link, LinkError, LinkMode, World};
use ashlar_tls::{Decryptor, Encryptor, Session};

use super::ReactorWorld;
use super::framing::{Framing, tls_error};
use super::records::{RecordReader, RecordWriter, broken};
use crate::buffer::IoBuf;
use crate::frozen::FrozenBuf;
use crate::net::{Stream, StreamOptions};

/// Maximum header size: enough for a shard report with all extents and a full journal of records.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// A header buffer grows in steps of this size as data arrives, so that a bogus length cannot force a large allocation.
/// It keeps at most this capacity between messages.
const HEADER_STEP_BYTES: usize = 64 << 10;

/// A framed TCP connection to another node, owned by one core.
pub struct TcpLink {
    writer: Rc<RecordWriter>,
    /// `None` during a receive, and after one has failed or was canceled.
    reader: Cell<Option<Box<RecordReader>>>,
    has_received: Rc<Cell<bool>>,
    _guard: Option<Box<dyn Any>>,
}

impl std::fmt::Debug for TcpLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TcpLink").finish_non_exhaustive()
    }
}

impl TcpLink {
    /// Creates an unencrypted link from a connected stream.
    pub fn new(stream: Stream) -> Self {
        Self::with_framing(stream, Framing::Checksum, Framing::Checksum)
    }

    /// Creates a link that continues a TLS session on its stream.
    ///
    /// # Errors
    /// If the session's secrets are invalid.
    pub fn encrypted(stream: Stream, session: Session) -> Result<Self, LinkError> {
        let (sent, received) = session.into_halves().map_err(tls_error)?;
        Ok(Self::with_framing(stream, Framing::Tls(Box::new(sent)), Framing::Tls(Box::new(received))))
    }

    fn with_framing(stream: Stream, sent: Framing<Encryptor>, received: Framing<Decryptor>) -> Self {
        Self {
            writer: RecordWriter::new(stream.clone(), sent),
            reader: Cell::new(Some(Box::new(RecordReader::new(stream, received)))),
            has_received: Rc::default(),
            _guard: None,
        }
    }

    /// Keeps `guard` for as long as the link exists.
    #[must_use]
    pub fn with_guard(mut self, guard: impl Any) -> Self {
        self._guard = Some(Box::new(guard));
        self
    }

    /// Returns a flag that is set when the first valid message arrives.
    pub fn has_received(&self) -> Rc<Cell<bool>> {
        Rc::clone(&self.has_received)
    }
}

/// The lengths that precede a message.
struct Prefix {
    header_bytes: usize,
    data_bytes: usize,
}

impl Prefix {
    const BYTES: usize = 8;

    #[inline]
    fn encode(&self) -> [u8; Self::BYTES] {
        // Both lengths are bounded far below `u32::MAX`.
        ((self.data_bytes as u64) << 32 | self.header_bytes as u64).to_le_bytes()
    }

    /// Fails if a length exceeds its limit, or the data is not a whole number of blocks.
    #[inline]
    fn decode(bytes: [u8; Self::BYTES]) -> Result<Self, LinkError> {
        let lengths = u64::from_le_bytes(bytes);
        let header_bytes = lengths as u32 as usize;
        let data_bytes = (lengths >> 32) as usize;
        let data_bytes_max = ReactorWorld::MAX_BUFFER_BLOCKS * BLOCK_BYTES;
        if header_bytes > HEADER_BYTES_MAX
            || data_bytes > data_bytes_max
            || !data_bytes.is_multiple_of(BLOCK_BYTES)
        {
            return Err(invalid_length(header_bytes, data_bytes));
        }
        Ok(Self { header_bytes, data_bytes })
    }
}

#[cold]
fn invalid_length(header_bytes: usize, data_bytes: usize) -> LinkError {
    LinkError::Failed(format!("invalid message length: header {header_bytes} bytes, data {data_bytes} bytes"))
}

/// Like [`read_header`], without waiting. Returns `None` and reads nothing unless the current record contains the whole
/// header, as it does for most messages of a batch.
#[inline]
fn try_read_header(reader: &mut RecordReader, header: &mut Vec<u8>) -> Result<Option<Prefix>, LinkError> {
    let Some((prefix, rest)) = reader.content().split_first_chunk() else { return Ok(None) };
    let prefix = Prefix::decode(*prefix)?;
    let Some(bytes) = rest.get(..prefix.header_bytes) else { return Ok(None) };
    header.extend_from_slice(bytes);
    reader.consume(Prefix::BYTES + prefix.header_bytes);
    Ok(Some(prefix))
}

/// Reads a message up to its data. `header` must be empty.
async fn read_header(
    reader: &mut RecordReader,
    header: &mut Vec<u8>,
    on_progress: &dyn Fn(),
) -> Result<Prefix, LinkError> {
    let mut prefix = [0; Prefix::BYTES];
    reader.read_exact(&mut prefix, on_progress).await?;
    let prefix = Prefix::decode(prefix)?;
    while header.len() < prefix.header_bytes {
        let from = header.len();
        header.resize(prefix.header_bytes.min(from + HEADER_STEP_BYTES), 0);
        reader.read_exact(&mut header[from..], on_progress).await?;
    }
    Ok(prefix)
}

#[inline]
async fn read_message(
    reader: &mut RecordReader,
    header: &mut Vec<u8>,
    on_progress: &dyn Fn(),
) -> Result<Option<IoBuf>, LinkError> {
    header.clear();
    header.shrink_to(HEADER_STEP_BYTES);
    let prefix = match try_read_header(reader, header)? {
        Some(prefix) => prefix,
        None => read_header(reader, header, on_progress).await?,
    };
    if prefix.data_bytes == 0 {
        return Ok(None);
    }
    // Waiting for a pool buffer could deadlock: the tasks holding them may be waiting for this message.
    let mut data = ReactorWorld.spare_buffer(prefix.data_bytes / BLOCK_BYTES);
    let rest = reader.read(&mut data);
    if !rest.is_empty() {
        reader.read_exact(rest, on_progress).await?;
    }
    Ok(Some(data))
}

impl Link for TcpLink {
    type Buffer = IoBuf;

    async fn send(&self, header: &[u8], data: Option<FrozenBuf>) -> Result<(), LinkError> {
        if self.writer.is_full() {
            self.writer.wait_for_space().await;
        }
        let data = data.as_deref().unwrap_or_default();
        let prefix = Prefix { header_bytes: header.len(), data_bytes: data.len() };
        self.writer.write(&prefix.encode(), header, data)
    }

    async fn receive(&self, header: &mut Vec<u8>) -> Result<Option<IoBuf>, LinkError> {
        self.receive_with_progress(header, || {}).await
    }

    async fn receive_with_progress(
        &self,
        header: &mut Vec<u8>,
        on_progress: impl Fn(),
    ) -> Result<Option<IoBuf>, LinkError> {
        let mut reader = self.reader.take().ok_or_else(broken)?;
        let data = read_message(&mut reader, header, &on_progress).await.inspect_err(|_| self.close())?;
        self.reader.set(Some(reader));
        self.has_received.set(true);
        Ok(data)
    }

    fn set_mode(&self, mode: LinkMode) {
        self.writer.set_mode(mode);
    }

    fn peer_address(&self) -> Option<String> {
        self.writer.peer_address().map(|address| address.to_string())
    }

    fn close(&self) {
        self.writer.shut_down();
    }
}

impl Drop for TcpLink {
    fn drop(&mut self) {
        self.close();
    }
}

/// Connects to one address.
#[derive(Debug, Clone, Copy)]
pub struct TcpDialer {
    /// The peer's listen address.
    pub address: SocketAddr,
    pub options: StreamOptions,
}

impl Dial for TcpDialer {
    type Buffer = IoBuf;
    type Link = TcpLink;

    async fn dial(&self) -> Result<TcpLink, LinkError> {
        let stream = Stream::connect(&self.address, self.options).await;
        stream.map(TcpLink::new).map_err(|error| LinkError::from_connect(self.address, &error))
    }
}
