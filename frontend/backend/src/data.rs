//! The payloads of reads and writes.

use std::ops::Deref;

use ashlar_reactor::IoBuf;

/// Data returned by a read.
pub enum ReadData {
    /// The bytes, in a buffer of exactly the range's length.
    Buffer(IoBuf),
    /// The whole range reads as zeroes, so no buffer is needed.
    Zeroes,
}

/// Payload of a write. `L` refers to memory of the frontend's transport, such as a socket's receive buffer.
#[derive(Debug)]
pub enum WriteData<L> {
    /// Unaligned bytes that the transport lends. Such memory is scarce, so consume the bytes during the call or copy
    /// them with [`WriteData::into_buffer`].
    Lent(L),
    /// An aligned buffer of exactly the range's length.
    Buffer(IoBuf),
}

impl<L: Deref<Target = [u8]>> Deref for WriteData<L> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            WriteData::Lent(bytes) => bytes,
            WriteData::Buffer(buffer) => buffer,
        }
    }
}

impl<L: Deref<Target = [u8]>> WriteData<L> {
    /// Returns the payload in an aligned buffer, copying it if necessary.
    #[inline]
    pub fn into_buffer(self) -> IoBuf {
        match self {
            WriteData::Buffer(buffer) => buffer,
            WriteData::Lent(bytes) => {
                let mut buffer = IoBuf::allocate(bytes.len());
                buffer.copy_from_slice(&bytes);
                buffer
            }
        }
    }
}
