//! The client side of a gRPC call.

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use prost::Message;
use prost::bytes::Bytes;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Response, Status};

use super::{BytesCodec, Streaming, decode, encode, only_message};
use crate::credential::{Channel, RequestHeaders};

/// A call, which starts when it is first polled and is canceled when it is dropped.
pub type Reply<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

/// A request whose messages are encoded.
type Call = Request<BoxStream<'static, Bytes>>;

/// The connection of a generated client.
#[derive(Debug, Clone)]
pub struct Client(Grpc<Channel>);

impl From<Channel> for Client {
    fn from(channel: Channel) -> Self {
        Self(Grpc::new(channel))
    }
}

/// The calls carry the trace context, but no project or login.
impl From<tonic::transport::Channel> for Client {
    fn from(transport: tonic::transport::Channel) -> Self {
        Channel::new(transport, RequestHeaders::default()).into()
    }
}

impl Client {
    pub(crate) fn max_decoding_message_size(self, bytes: usize) -> Self {
        Self(self.0.max_decoding_message_size(bytes))
    }

    /// Calls a method that responds with one message.
    pub(crate) fn receive_one<T: Message + Default>(
        &mut self,
        path: &'static str,
        call: Call,
    ) -> Reply<'_, T> {
        let reply = self.call_for_one(path, call);
        Box::pin(async move {
            let (metadata, encoded, extensions) = reply.await?.into_parts();
            Ok(Response::from_parts(metadata, decode(encoded)?, extensions))
        })
    }

    /// Calls a method that responds with a stream.
    pub(crate) fn receive_stream<T: Message + Default>(
        &mut self,
        path: &'static str,
        call: Call,
    ) -> Reply<'_, Streaming<T>> {
        let reply = self.call(path, call);
        Box::pin(async move { Ok(reply.await?.map(Streaming::new)) })
    }

    fn call_for_one(&mut self, path: &'static str, call: Call) -> Reply<'_, Bytes> {
        Box::pin(async move {
            let (metadata, messages, extensions) = self.call(path, call).await?.into_parts();
            Ok(Response::from_parts(metadata, only_message(messages).await?, extensions))
        })
    }

    fn call(&mut self, path: &'static str, call: Call) -> Reply<'_, tonic::Streaming<Bytes>> {
        Box::pin(async move {
            self.0
                .ready()
                .await
                .map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
            self.0.streaming(call, PathAndQuery::from_static(path), BytesCodec).await
        })
    }
}

pub(crate) fn send_one(request: Request<impl Message>) -> Call {
    send_encoded(request.map(encode))
}

fn send_encoded(request: Request<Bytes>) -> Call {
    request.map(|encoded| stream::iter([encoded]).boxed())
}

pub(crate) fn send_stream(request: Request<impl Stream<Item: Message> + Send + 'static>) -> Call {
    request.map(|messages| messages.map(encode).boxed())
}
