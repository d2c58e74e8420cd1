//! What the generated gRPC clients and servers have in common.
//!
//! tonic's client and server are generic over the message types, so its own generator makes the compiler copy them for
//! each method, and the client's once more for each crate that calls the method. Here tonic carries every call as two
//! streams of encoded messages, which is what gRPC does on the wire, and is compiled once. Only the conversion between
//! messages and bytes exists for each method.

pub mod client;
pub mod server;

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};
use prost::Message;
use prost::bytes::{Buf as _, BufMut as _, Bytes};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The messages that the handler of a server-streaming method sends. An error ends the call.
pub type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// The messages that arrive in a streaming call.
#[derive(Debug)]
pub struct Streaming<T> {
    encoded: tonic::Streaming<Bytes>,
    decode: fn(Bytes) -> Result<T, Status>,
}

impl<T: Message + Default> Streaming<T> {
    fn new(encoded: tonic::Streaming<Bytes>) -> Self {
        Self { encoded, decode }
    }
}

impl<T> Streaming<T> {
    /// Returns the next message, or `None` after the last. Canceling this loses no message.
    ///
    /// # Errors
    /// Returns the status with which the call has failed, or `Internal` for a malformed message.
    pub async fn message(&mut self) -> Result<Option<T>, Status> {
        self.next().await.transpose()
    }
}

impl<T> Stream for Streaming<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let decode = self.decode;
        self.encoded.poll_next_unpin(context).map(|next| next.map(|encoded| decode(encoded?)))
    }
}

fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// gRPC's list of status codes assigns `Internal` to a message that cannot be parsed.
fn decode<T: Message + Default>(encoded: Bytes) -> Result<T, Status> {
    T::decode(encoded).map_err(|error| Status::internal(error.to_string()))
}

/// Receives the only message of a stream, and waits for the stream's end, which can still bring an error.
async fn only_message(mut messages: tonic::Streaming<Bytes>) -> Result<Bytes, Status> {
    let message = messages.message().await?.ok_or_else(|| Status::internal("the call has no message"))?;
    match messages.message().await? {
        None => Ok(message),
        Some(_) => Err(Status::internal("the call has several messages, but its method takes one")),
    }
}

/// Passes encoded messages to and from tonic.
#[derive(Debug)]
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
