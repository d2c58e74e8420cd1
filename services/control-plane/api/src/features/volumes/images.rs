//! `ImageService` handlers.

use ashlar_proto::reason::Reason;
use ashlar_proto::rpc::{ResponseStream, Streaming};
use ashlar_proto::v1::image_service_server::ImageService;
use ashlar_proto::v1::{ExportImageRequest, ExportImageResponse, ImportImageRequest, ImportImageResponse};
use ashlar_volume::DataRange;
use ashlar_workflows as workflows;
use ashlar_workflows::scope::Scope;
use ashlar_workflows::transfer::{Batch, ranges_from_proto, ranges_to_proto};
use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::requests::describe_volume;
use crate::context::Api;
use crate::scoping::project_slots::{ProjectSlots, Slot};

/// Number of imports and exports that a node runs at a time. Each takes about 30 MiB.
const TRANSFERS_MAX: usize = 16;

/// Number of messages of an export that wait for the client.
const QUEUED_MAX: usize = 2;

static TRANSFERS: ProjectSlots = ProjectSlots::new(TRANSFERS_MAX);

fn admit(scope: &Scope) -> Result<Slot, Status> {
    TRANSFERS.try_acquire(scope).ok_or_else(|| {
        Status::resource_exhausted(format!(
            "this node is running too many imports and exports (at most {} for this caller); wait, or use another node",
            TRANSFERS.count_for(scope)
        ))
    })
}

async fn next_message(messages: &mut Streaming<ImportImageRequest>) -> Result<ImportImageRequest, Status> {
    messages.message().await?.ok_or_else(|| Status::aborted("the image ended before its last message"))
}

/// The position in the messages of an import.
enum Cursor {
    /// The first message has been received, but its ranges have not been passed on.
    First(Box<ImportImageRequest>),
    Later,
    Finished,
}

/// Returns the ranges of each message up to the last.
fn batches(
    first: ImportImageRequest,
    rest: Streaming<ImportImageRequest>,
) -> impl Stream<Item = Result<Vec<DataRange>, Status>> {
    stream::try_unfold((Cursor::First(Box::new(first)), rest), async |(cursor, mut rest)| {
        let message = match cursor {
            Cursor::First(first) => *first,
            Cursor::Later => next_message(&mut rest).await?,
            Cursor::Finished => return Ok(None),
        };
        let cursor = if message.last { Cursor::Finished } else { Cursor::Later };
        Ok(Some((ranges_from_proto(message.ranges), (cursor, rest))))
    })
}

#[tonic::async_trait]
impl ImageService for Api {
    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Result<Response<ResponseStream<ImportImageResponse>>, Status> {
        let api = self.clone();
        let permit = admit(&self.scope)?;
        let mut messages = request.into_inner();
        let mut first = next_message(&mut messages).await?;
        let volume = first.volume.take();
        let volume =
            volume.ok_or_else(|| Reason::InvalidField.status("the first message must have a volume"))?;
        // The response is a stream only to escape the timeout of requests.
        let response = async move {
            let id = api.run_transfer(async move |client| {
                let _permit = permit;
                workflows::volumes::import_image(client, volume, batches(first, messages)).await
            });
            Ok(ImportImageResponse { volume: Some(describe_volume(&api, id.await?).await?) })
        };
        Ok(Response::new(stream::once(response).boxed()))
    }

    async fn export_image(
        &self,
        request: Request<ExportImageRequest>,
    ) -> Result<Response<ResponseStream<ExportImageResponse>>, Status> {
        let api = self.clone();
        let permit = admit(&self.scope)?;
        let authority = self.authority(&request);
        let source = request.into_inner().source;
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let messages = sender.clone();
        let send = async move |size_bytes, Batch { ranges, end }| {
            let message =
                ExportImageResponse { size_bytes, ranges: ranges_to_proto(ranges), end_offset: end };
            messages.send(Ok(message)).await.map_err(|_| Status::cancelled("the client has disconnected"))
        };
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(status) = api
                .run_transfer(async move |client| {
                    workflows::volumes::export_image(client, &source, authority, send).await
                })
                .await
            {
                // The client may be gone.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}
