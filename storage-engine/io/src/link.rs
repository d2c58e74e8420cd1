//! Connections between nodes (design §7).

use std::future::Future;
use std::{fmt, io};

use crate::buffer::Buffer;

/// A connection failed or could not be established. Unacknowledged messages may or may not have been delivered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The peer's machine has answered that nothing listens at the address.
    #[error("{0}")]
    Refused(String),
    /// One of the nodes has rejected the other's handshake, which another attempt is unlikely to change.
    #[error("{0}")]
    Rejected(String),
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

impl LinkError {
    /// Converts the failure to connect to `address`.
    pub fn from_connect(address: impl fmt::Display, error: &io::Error) -> Self {
        let text = format!("{address}: {error}");
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused(text),
            io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied => Self::Rejected(text),
            _ => Self::Failed(text),
        }
    }
}

/// `SO_PRIORITY` of the connections that carry leases and heartbeats: the highest that needs no privilege.
pub const URGENT_SOCKET_PRIORITY: u32 = 6;

/// How many bytes must arrive to count as progress. A connection that carries less in a second counts as failed, so
/// that one that only trickles cannot stall hosts (PROTOCOL R35).
pub const PROGRESS_BYTES: usize = 16 << 10;

/// What a connection is tuned for. It affects only timing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkMode {
    /// Large batches and send queues, which cost the least CPU time. Every connection starts with these.
    Throughput,
    /// A short send queue, so that the caller decides what goes next on a link that is full.
    ShortQueue,
    /// Precedence over other connections in the queues of this machine.
    Urgent,
}

/// A connection to another node. A message is a short header and an optional payload of whole blocks. Messages are
/// delivered intact, in order and exactly once, or the connection fails.
pub trait Link: 'static {
    /// Buffer type for received payloads.
    type Buffer: Buffer;

    /// Queues a message, waiting while the send queue is full. Messages that are queued together are sent as one batch.
    /// Success does not imply delivery. After an error, [`Self::receive`] eventually fails too.
    fn send(
        &self,
        header: &[u8],
        data: Option<<Self::Buffer as Buffer>::Data>,
    ) -> impl Future<Output = Result<(), LinkError>>;

    /// Receives the next message: replaces the contents of `header` and returns the payload. Only one task may call
    /// this at a time, and canceling it makes the connection unusable.
    fn receive(&self, header: &mut Vec<u8>) -> impl Future<Output = Result<Option<Self::Buffer>, LinkError>>;

    /// Like [`Self::receive`], and calls `on_progress` whenever another [`PROGRESS_BYTES`] have arrived. On a full
    /// link, a large message can outlast a timeout. The default is for links whose messages arrive all at once.
    fn receive_with_progress(
        &self,
        header: &mut Vec<u8>,
        _on_progress: impl Fn(),
    ) -> impl Future<Output = Result<Option<Self::Buffer>, LinkError>> {
        self.receive(header)
    }

    /// Tunes the sending direction, as far as the transport can.
    fn set_mode(&self, _mode: LinkMode) {}

    /// Returns the address of the other end, for messages. It may be unknown once the connection has failed.
    fn peer_address(&self) -> Option<String> {
        None
    }

    /// Closes the connection in both directions.
    fn close(&self);
}

/// Opens connections to one node.
pub trait Dial: 'static {
    /// Buffer type for received payloads.
    type Buffer: Buffer;
    type Link: Link<Buffer = Self::Buffer>;

    /// Connects to the node. There is no timeout, so this may never complete if the peer is unreachable.
    fn dial(&self) -> impl Future<Output = Result<Self::Link, LinkError>>;

    /// Waits until the node is to be reached at another address than that of the latest [`Self::dial`]. The caller then
    /// abandons its connections and attempts, and dials again (PROTOCOL R6). Only one task may wait.
    fn rerouted(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }
}

/// The encryption policy for replication traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkSecurity {
    /// Encrypted and authenticated. Unencrypted connections are rejected.
    Encrypted,
    /// Traffic is plaintext unless the peer requires encryption.
    Plaintext,
}
