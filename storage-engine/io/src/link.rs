//! Connections between nodes (design §7).

use std::fmt;
use std::future::Future;

use crate::buffer::Buffer;

/// A connection broke, or was not made. Of what was sent and not answered, anything may have arrived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Broken(pub String);

/// Bytes of a key.
pub const KEY_BYTES: usize = 32;

/// Keys of a connection of which nobody else reads or changes anything, as one end has them.
#[derive(Clone, PartialEq, Eq)]
pub struct LinkKeys {
    /// For what it sends.
    pub sent: [u8; KEY_BYTES],
    /// For what it receives.
    pub received: [u8; KEY_BYTES],
}

impl fmt::Debug for LinkKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LinkKeys(..)")
    }
}

/// What arrives: a few bytes that say what it is, and whole blocks if it carries any.
#[derive(Debug)]
pub struct Message<B> {
    /// What it is.
    pub head: Vec<u8>,
    /// Its blocks.
    pub data: Option<B>,
}

/// A connection to a process of another node. What arrives is what was sent, whole, in its order and once; where that
/// cannot be kept up, the connection breaks.
pub trait Link: 'static {
    /// Memory that data arrives in.
    type Buffer: Buffer;

    /// Sends a message. At return it may be on its way still. Several may be sent at a time.
    fn send(
        &self,
        head: &[u8],
        data: Option<<Self::Buffer as Buffer>::Data>,
    ) -> impl Future<Output = Result<(), Broken>>;

    /// The next message. Only one task at a time asks.
    fn receive(&self) -> impl Future<Output = Result<Message<Self::Buffer>, Broken>>;

    /// Breaks it, for both sides.
    fn close(&self);
}

/// Makes connections to one node.
pub trait Dial: 'static {
    /// Memory that data arrives in.
    type Buffer: Buffer;
    /// What it makes.
    type Link: Link<Buffer = Self::Buffer>;

    /// Connects. May take for ever where nobody answers.
    fn dial(&self) -> impl Future<Output = Result<Self::Link, Broken>>;
}
