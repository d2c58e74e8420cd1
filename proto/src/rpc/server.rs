//! The server side of a gRPC call.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message;
use prost::bytes::Bytes;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status};

use super::{BytesCodec, ResponseStream, Streaming, decode, encode};
use crate::limits::MethodLimits;

/// A request whose messages are still encoded.
pub(crate) type Call = Request<tonic::Streaming<Bytes>>;

/// The result of a handler, with encoded messages.
type Outcome = Result<Response<ResponseStream<Bytes>>, Status>;

pub(crate) type Reply = BoxFuture<'static, Outcome>;

/// Calls the handler of the method that has the given path, `/PACKAGE.SERVICE/METHOD`.
type Router<H> = fn(Arc<H>, String, Call) -> Reply;

/// Serves one gRPC service. `H` is the trait object of its handlers.
pub struct Server<H: ?Sized> {
    handlers: Arc<H>,
    router: Router<H>,
    /// Overrides the limit of the method, or tonic's of 4 MiB if it has none.
    request_bytes_max: Option<usize>,
}

impl<H: ?Sized> Server<H> {
    pub(crate) fn with_router(handlers: Arc<H>, router: Router<H>) -> Self {
        Self { handlers, router, request_bytes_max: None }
    }

    /// Accepts request messages of up to `bytes`, instead of the default.
    pub fn max_decoding_message_size(self, bytes: usize) -> Self {
        Self { request_bytes_max: Some(bytes), ..self }
    }
}

impl<H: ?Sized> Clone for Server<H> {
    fn clone(&self) -> Self {
        Self { handlers: Arc::clone(&self.handlers), ..*self }
    }
}

impl<H: ?Sized + Send + Sync + 'static> Service<http::Request<Body>> for Server<H> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self { handlers, router, request_bytes_max } = self.clone();
        let path = request.uri().path().to_owned();
        let handler = Handler(Box::new(move |call| router(Arc::clone(&handlers), path.clone(), call)));
        serve(handler, request_bytes_max, request)
    }
}

/// The handler of one call, with the type of its service erased.
struct Handler(Box<dyn Fn(Call) -> Reply + Send>);

impl StreamingService<Bytes> for Handler {
    type Response = Bytes;
    type ResponseStream = ResponseStream<Bytes>;
    type Future = Reply;

    fn call(&mut self, call: Call) -> Reply {
        (self.0)(call)
    }
}

/// Applies the limits of a method to each request message, before it is decoded.
#[derive(Clone, Copy)]
struct RequestCodec {
    /// `None` for the methods that members call on each other.
    limits: Option<&'static MethodLimits>,
}

impl Codec for RequestCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = BytesCodec;
    type Decoder = Self;

    fn encoder(&mut self) -> BytesCodec {
        BytesCodec
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Decoder for RequestCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        match (BytesCodec.decode(buffer)?, self.limits) {
            (Some(message), Some(limits)) => limits.filter(&message).map(Some),
            (message, _) => Ok(message),
        }
    }
}

fn serve(
    handler: Handler,
    request_bytes_max: Option<usize>,
    request: http::Request<Body>,
) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
    let limits = MethodLimits::find(request.uri().path());
    let mut grpc = Grpc::new(RequestCodec { limits });
    if let Some(bytes) = request_bytes_max.or(limits.map(MethodLimits::request_bytes_max)) {
        grpc = grpc.max_decoding_message_size(bytes);
    }
    Box::pin(async move { Ok(grpc.streaming(handler, request).await) })
}

pub(crate) fn unknown_method(path: &str) -> Status {
    Status::unimplemented(format!("unknown method {path}"))
}

/// Receives the request of a method that takes one message.
pub(crate) async fn only_message(call: Call) -> Result<Request<Bytes>, Status> {
    let (metadata, extensions, messages) = call.into_parts();
    Ok(Request::from_parts(metadata, extensions, super::only_message(messages).await?))
}

pub(crate) fn decode_one<T: Message + Default>(request: Request<Bytes>) -> Result<Request<T>, Status> {
    let (metadata, extensions, encoded) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(encoded)?))
}

pub(crate) fn decode_stream<T: Message + Default>(call: Call) -> Request<Streaming<T>> {
    call.map(Streaming::new)
}

pub(crate) fn send_one(response: Result<Response<impl Message>, Status>) -> Outcome {
    Ok(send_encoded(response?.map(encode)))
}

fn send_encoded(response: Response<Bytes>) -> Response<ResponseStream<Bytes>> {
    response.map(|encoded| stream::iter([Ok(encoded)]).boxed())
}

pub(crate) fn send_stream<T: Message + 'static>(
    response: Result<Response<ResponseStream<T>>, Status>,
) -> Outcome {
    Ok(response?.map(|messages| messages.map_ok(encode).boxed()))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::v1::image_service_server::{ImageService, ImageServiceServer};
    use crate::v1::{ExportImageRequest, ExportImageResponse, ImportImageRequest, ImportImageResponse};

    /// Responds to an export with `NotFound` and the name of its source.
    struct Images;

    #[tonic::async_trait]
    impl ImageService for Images {
        async fn import_image(
            &self,
            _: Request<Streaming<ImportImageRequest>>,
        ) -> Result<Response<ResponseStream<ImportImageResponse>>, Status> {
            Err(Status::aborted("no imports"))
        }

        async fn export_image(
            &self,
            request: Request<ExportImageRequest>,
        ) -> Result<Response<ResponseStream<ExportImageResponse>>, Status> {
            Err(Status::not_found(request.into_inner().source))
        }
    }

    /// A gRPC frame with an `ExportImageRequest` of 4 bytes, whose source is `db`.
    const EXPORT: &str = "\0\0\0\0\x04\x0a\x02db";

    async fn call(mut server: ImageServiceServer, method: &str, frames: &str) -> Status {
        let request = http::Request::post(format!("/ashlar.v1.ImageService/{method}"));
        let request = request.body(Body::new(frames.to_owned())).expect("build request");
        let Ok(response) = server.call(request).await;
        Status::from_header_map(response.headers()).expect("the call has failed")
    }

    #[tokio::test]
    async fn request_reaches_the_handler_of_its_method() {
        let status = call(ImageServiceServer::new(Images), "ExportImage", EXPORT).await;
        assert_eq!(status.code(), Code::NotFound);
        assert_eq!(status.message(), "db");
        assert_eq!(call(ImageServiceServer::new(Images), "ImportImage", "").await.code(), Code::Aborted);
        assert_eq!(call(ImageServiceServer::new(Images), "Other", EXPORT).await.code(), Code::Unimplemented);
    }

    #[tokio::test]
    async fn missing_repeated_malformed_and_oversized_messages_reach_no_handler() {
        for frames in ["", &EXPORT.repeat(2), "\0\0\0\0\x02\x0a\x02"] {
            let status = call(ImageServiceServer::new(Images), "ExportImage", frames).await;
            assert_eq!(status.code(), Code::Internal, "{frames:?}");
        }
        let limited = ImageServiceServer::new(Images).max_decoding_message_size(3);
        assert_eq!(call(limited, "ExportImage", EXPORT).await.code(), Code::OutOfRange);
    }

    #[tokio::test]
    async fn request_beyond_the_limits_of_its_method_reaches_no_handler() {
        // The prefix announces 1 MiB, which is refused without waiting for it.
        let status = call(ImageServiceServer::new(Images), "ExportImage", "\0\0\x10\0\0").await;
        assert_eq!(status.code(), Code::OutOfRange);
        let two_sources = "\0\0\0\0\x08\x0a\x02db\x0a\x02db";
        let status = call(ImageServiceServer::new(Images), "ExportImage", two_sources).await;
        assert_eq!(status.code(), Code::InvalidArgument);
    }
}
