//! Data buffers of commands.

use std::rc::Rc;

use ashlar_reactor::IoBuf;

/// A shared buffer, sent without copying.
#[derive(Debug, Clone)]
pub struct Payload {
    pub(crate) buffer: Rc<IoBuf>,
}

impl Payload {
    /// Creates a payload from a buffer.
    #[must_use]
    pub fn new(buffer: Rc<IoBuf>) -> Self {
        Self { buffer }
    }

    /// Creates a payload by copying `bytes` into a new buffer.
    #[must_use]
    pub fn copy_of(bytes: &[u8]) -> Self {
        let mut buffer = IoBuf::heap(bytes.len());
        buffer.copy_from_slice(bytes);
        Self::new(Rc::new(buffer))
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.buffer.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.buffer
    }
}

impl From<IoBuf> for Payload {
    fn from(buffer: IoBuf) -> Self {
        Self::new(Rc::new(buffer))
    }
}

/// The destination of data that a command reads.
#[derive(Debug, Default)]
pub enum Sink {
    /// Discard the data after verifying its digest.
    #[default]
    Discard,
    /// Store the data in this buffer, which is returned with the completion.
    Into(IoBuf),
    /// Pass each chunk to [`crate::Handler::data`] without copying.
    Handler,
}

/// A command's data.
#[derive(Debug, Default)]
pub enum Data {
    /// No data transfer.
    #[default]
    None,
    /// To the controller.
    Out(Payload),
    /// From the controller.
    In {
        /// The transfer length in bytes.
        len: u32,
        /// The destination of the data.
        sink: Sink,
    },
}

impl Data {
    /// Reads into all of `buffer`.
    #[must_use]
    pub fn into_buffer(buffer: IoBuf) -> Self {
        Self::In { len: buffer.len() as u32, sink: Sink::Into(buffer) }
    }

    /// Returns the transfer length in bytes.
    #[must_use]
    pub fn len(&self) -> u32 {
        match self {
            Self::None => 0,
            Self::Out(payload) => payload.len() as u32,
            Self::In { len, .. } => *len,
        }
    }

    /// Returns whether no data is transferred.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
