//! Data buffers of commands.

use std::ops::Range;
use std::rc::Rc;

use ashlar_reactor::IoBuf;

/// A byte range of a shared buffer, sent without copying.
#[derive(Debug, Clone)]
pub struct Payload {
    pub(crate) buffer: Rc<IoBuf>,
    pub(crate) start: u32,
    pub(crate) len: u32,
}

impl Payload {
    /// Creates a payload from an entire buffer.
    #[must_use]
    pub fn new(buffer: Rc<IoBuf>) -> Self {
        let len = buffer.len() as u32;
        Self { buffer, start: 0, len }
    }

    /// Creates a payload from a range of a buffer. Returns `None` if the range is out of bounds.
    #[must_use]
    pub fn from_range(buffer: Rc<IoBuf>, range: Range<usize>) -> Option<Self> {
        let within = range.start <= range.end && range.end <= buffer.len();
        within.then(|| Self { start: range.start as u32, len: range.len() as u32, buffer })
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
        self.len as usize
    }

    /// Returns whether the payload is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the payload's bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        let start = self.start as usize;
        self.buffer.get(start..start + self.len as usize).unwrap_or_default()
    }

    pub(crate) fn range(&self, offset: u32, len: u32) -> Range<usize> {
        let start = self.start as usize + offset as usize;
        start..start + len as usize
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
            Self::Out(payload) => payload.len,
            Self::In { len, .. } => *len,
        }
    }

    /// Returns whether no data is transferred.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
