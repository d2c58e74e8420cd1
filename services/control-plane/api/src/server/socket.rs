//! Connections on the Unix socket.
//!
//! Clients built on gRPC Core, such as Python's, send the percent-encoded socket path as `:authority`. RFC 3986
//! allows that, but the `http` crate does not, and the server would reset every stream. The percent signs are therefore
//! replaced before the server sees them.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tonic::transport::server::{Connected, UdsConnectInfo};

/// Length of the client connection preface (RFC 9113 §3.4).
const PREFACE_BYTES: usize = 24;

/// Length of a frame header: 3 bytes of payload length, the type, the flags and the stream ID (RFC 9113 §4.1).
const FRAME_HEADER_BYTES: usize = 9;

/// The type of a HEADERS frame.
const HEADERS: u8 = 1;

/// The header's name as gRPC Core encodes it: a literal without Huffman coding (RFC 7541 §6.2.1).
const AUTHORITY: &[u8] = b"\x0a:authority";

/// The flag that marks a Huffman-coded string, and the largest length that fits in the rest of its first byte.
const HUFFMAN: u8 = 0x80;
const PREFIX_MAX: u8 = 0x7f;

/// The position in the client's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    /// In the preface or in a payload that is not examined, with this many bytes left.
    Skipping { left: usize },
    /// In a frame header, of which this many bytes have been read.
    FrameHeader { header: [u8; FRAME_HEADER_BYTES], filled: usize },
    /// In a header block, with this many bytes left.
    Headers { left: usize, field: Field },
}

/// The position in the search for the authority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    /// This many bytes of [`AUTHORITY`] have matched.
    Name(usize),
    /// The length of the value continues in the next byte.
    Length,
    /// In the value, with this many bytes left.
    Value(usize),
}

impl Field {
    /// Keeps the length of the value, and so the client's accounting of the HPACK table.
    fn advance(self, byte: &mut u8) -> Self {
        match self {
            Self::Name(matched) if matched < AUTHORITY.len() => {
                Self::Name(if AUTHORITY.get(matched) == Some(byte) { matched + 1 } else { 0 })
            }
            Self::Name(_) | Self::Length if *byte & HUFFMAN != 0 => Self::Name(0),
            Self::Name(_) if *byte == PREFIX_MAX => Self::Length,
            Self::Name(_) => Self::Value(usize::from(*byte)),
            Self::Length => Self::Value(usize::from(PREFIX_MAX) + usize::from(*byte)),
            Self::Value(0) => Self::Name(0),
            Self::Value(left) => {
                if *byte == b'%' {
                    *byte = b'-';
                }
                Self::Value(left - 1)
            }
        }
    }
}

impl Position {
    /// Returns the position at the start of a frame's payload.
    fn payload([high, middle, low, kind, ..]: [u8; FRAME_HEADER_BYTES]) -> Self {
        let left = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind == HEADERS { Self::Headers { left, field: Field::Name(0) } } else { Self::Skipping { left } }
    }

    /// Advances over `bytes`, and repairs any authority in them.
    fn advance(&mut self, mut bytes: &mut [u8]) {
        while let Some(first) = bytes.first_mut() {
            let consumed = match self {
                Self::Skipping { left: 0 } | Self::Headers { left: 0, .. } => {
                    *self = Self::FrameHeader { header: [0; FRAME_HEADER_BYTES], filled: 0 };
                    0
                }
                Self::Skipping { left } => {
                    let skipped = bytes.len().min(*left);
                    *left -= skipped;
                    skipped
                }
                Self::Headers { left, field } => {
                    *field = field.advance(first);
                    *left -= 1;
                    1
                }
                Self::FrameHeader { header, filled: FRAME_HEADER_BYTES } => {
                    *self = Self::payload(*header);
                    0
                }
                Self::FrameHeader { header, filled } => {
                    header[*filled] = *first;
                    *filled += 1;
                    1
                }
            };
            bytes = &mut bytes[consumed..];
        }
    }
}

/// A client's connection.
#[derive(Debug)]
pub(crate) struct SocketConnection {
    stream: UnixStream,
    position: Position,
}

impl SocketConnection {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, position: Position::Skipping { left: PREFACE_BYTES } }
    }
}

impl Connected for SocketConnection {
    type ConnectInfo = UdsConnectInfo;

    fn connect_info(&self) -> UdsConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for SocketConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.position.advance(&mut buffer.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SocketConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, 0, 0, 0, 0, 1], payload].concat()
    }

    #[test]
    fn only_the_authority_changes_however_the_bytes_are_split() {
        for (length, repeats) in [(&[4_u8][..], 1), (&[PREFIX_MAX, 33], 40)] {
            let block =
                |part: &str| [b"%@", AUTHORITY, length, part.repeat(repeats).as_bytes(), b"%%"].concat();
            let stream = |authority| {
                let frames = [frame(4, &[]), frame(0, &block("a%2F")), frame(HEADERS, &block(authority))];
                [vec![b'%'; PREFACE_BYTES], frames.concat().repeat(2)].concat()
            };
            for chunk_bytes in [1, 7, 4096] {
                let mut bytes = stream("a%2F");
                let mut position = Position::Skipping { left: PREFACE_BYTES };
                for chunk in bytes.chunks_mut(chunk_bytes) {
                    position.advance(chunk);
                }
                assert_eq!(bytes, stream("a-2F"));
            }
        }
    }
}
