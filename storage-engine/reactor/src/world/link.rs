//! Connections to other nodes over TCP.
//!
//! Messages are framed on the byte stream of the record layer (see `records`), which batches and protects them. A
//! message consists of the header length and the data length as little-endian `u32` values, the header, and the data.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Dial, Link, LinkError, World};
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
        }
    }

    /// Returns a flag that is set when the first valid message arrives.
    pub fn has_received(&self) -> Rc<Cell<bool>> {
        Rc::clone(&self.has_received)
    }
}

async fn read_message(reader: &mut RecordReader, header: &mut Vec<u8>) -> Result<Option<IoBuf>, LinkError> {
    header.clear();
    header.shrink_to(HEADER_STEP_BYTES);
    let mut lengths = [[0; 4]; 2];
    reader.read_exact(lengths.as_flattened_mut()).await?;
    let [header_bytes, data_bytes] = lengths.map(|len| u32::from_le_bytes(len) as usize);
    let data_bytes_max = ReactorWorld::MAX_BUFFER_BLOCKS * BLOCK_BYTES;
    if header_bytes > HEADER_BYTES_MAX || data_bytes > data_bytes_max || data_bytes % BLOCK_BYTES != 0 {
        return Err(LinkError::Failed(format!(
            "invalid message length: header {header_bytes} bytes, data {data_bytes} bytes"
        )));
    }
    while header.len() < header_bytes {
        let from = header.len();
        header.resize(header_bytes.min(from + HEADER_STEP_BYTES), 0);
        reader.read_exact(&mut header[from..]).await?;
    }
    if data_bytes == 0 {
        return Ok(None);
    }
    // Waiting for a pool buffer could deadlock: the tasks holding them may be waiting for this message.
    let mut data = ReactorWorld.spare_buffer(data_bytes / BLOCK_BYTES);
    reader.read_exact(&mut data).await?;
    Ok(Some(data))
}

impl Link for TcpLink {
    type Buffer = IoBuf;

    async fn send(&self, header: &[u8], data: Option<FrozenBuf>) -> Result<(), LinkError> {
        let data = data.as_deref().unwrap_or_default();
        // Both lengths are bounded far below `u32::MAX`.
        let lengths = [header, data].map(|part| (part.len() as u32).to_le_bytes());
        self.writer.write(&[lengths.as_flattened(), header, data]).await
    }

    async fn receive(&self, header: &mut Vec<u8>) -> Result<Option<IoBuf>, LinkError> {
        let mut reader = self.reader.take().ok_or_else(broken)?;
        let data = read_message(&mut reader, header).await.inspect_err(|_| self.close())?;
        self.reader.set(Some(reader));
        self.has_received.set(true);
        Ok(data)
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
