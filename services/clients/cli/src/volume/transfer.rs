//! `ashlar volume import|export`. File I/O has its own thread, so that a slow pipe does not stall the connection.

use std::io;
use std::thread;

use ashlar_backup::split_zeroes;
use ashlar_client::api::{EndpointArgs, NO_TIMEOUT};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::image_format::Compression;
use ashlar_client::output;
use ashlar_client::progress::Progress;
use ashlar_client::units::{format_bytes, parse_size};
use ashlar_proto::v1::image_service_client::ImageServiceClient;
use ashlar_proto::v1::{
    CreateVolumeRequest, DataRange, ExportImageRequest, ExportImageResponse, ImportImageRequest,
};
use bytes::Bytes;
use clap::Args;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;

use super::create::{NewVolumeArgs, print_created};
use crate::image::{Sink, SinkArgs, Source, SourceArgs};
use crate::snapshot;

/// Number of messages that wait between the file and the connection.
const QUEUED_MAX: usize = 8;

/// Options of `ashlar volume import`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    new: NewVolumeArgs,
    #[command(flatten)]
    source: SourceArgs,
    /// Volume size. For a raw pipe, it must be exact, and avoids a temporary file [default: that of the image]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    size: Option<u64>,
    /// Logical block size: 512 or 4096 [default: the one that the image needs]
    #[arg(long, value_name = "BYTES")]
    block_size: Option<u32>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// Options of `ashlar volume export`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// A snapshot as VOLUME@NAME, or a volume, of which a temporary snapshot is taken
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    source: String,
    #[command(flatten)]
    sink: SinkArgs,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// Returns the parts of `data`, which is at `offset` of the image, that are not zero.
fn nonzero_ranges(offset: u64, data: &Bytes) -> Vec<DataRange> {
    split_zeroes(offset, data)
        .filter(|(_, part)| !part.is_empty())
        .map(|(range, part)| DataRange {
            offset: range.start,
            length: range.end - range.start,
            data: data.slice_ref(part),
        })
        .collect()
}

/// Sends all messages of an import, unless the call ends first. The call then reports why.
fn send_image(
    mut source: Source,
    volume: CreateVolumeRequest,
    messages: &mpsc::Sender<ImportImageRequest>,
) -> io::Result<()> {
    let progress = Progress::new("importing", Some(source.bytes));
    if messages.blocking_send(ImportImageRequest { volume: Some(volume), ..Default::default() }).is_err() {
        return Ok(());
    }
    while let Some((offset, data)) = source.next_data()? {
        progress.set(offset);
        let ranges = nonzero_ranges(offset, &Bytes::from(data));
        if ranges.is_empty() {
            continue;
        }
        if messages.blocking_send(ImportImageRequest { ranges, ..Default::default() }).is_err() {
            return Ok(());
        }
    }
    let _ = messages.blocking_send(ImportImageRequest { last: true, ..Default::default() });
    Ok(())
}

/// Runs `ashlar volume import`.
pub(super) fn import(args: &ImportArgs) -> Outcome {
    let action = format!("importing {} as volume {}", args.source.display(), args.new.name);
    let failed = |error| Failure::file(&action, &error);
    let mut request = args.new.request_without_source()?;
    let source = Source::open(&args.source, args.size).map_err(failed)?;
    let size_bytes = args.size.unwrap_or(source.bytes);
    let block_size = source.block_size(args.block_size).map_err(failed)?;
    if size_bytes < source.bytes {
        return Err(Failure::usage(
            action,
            format!("--size is smaller than the image's {} bytes", source.bytes),
        ));
    }
    request.size_bytes = size_bytes;
    request.spec_mut().block_size = block_size;
    let image_bytes = source.bytes;
    let format = match source.compression {
        Compression::None => source.format.to_string(),
        compression => format!("{compression}-compressed {}", source.format),
    };
    let (messages, queued) = mpsc::channel(QUEUED_MAX);
    let (report, mut reported) = oneshot::channel();
    // Not joined, because it may wait for a pipe after the call has failed.
    thread::spawn(move || {
        let result = send_image(source, request, &messages);
        let _ = report.send(result);
    });
    let imported = args.endpoint.call(NO_TIMEOUT, &action, async |channel| {
        let mut responses =
            ImageServiceClient::new(channel).import_image(ReceiverStream::new(queued)).await?;
        let volume = responses.get_mut().message().await?.and_then(|response| response.volume);
        volume.ok_or_else(|| Status::unavailable("the node ended the import early"))
    });
    // An error of the image comes first, because it also makes the call fail.
    if let Ok(Err(error)) = reported.try_recv() {
        return Err(failed(error));
    }
    let volume = imported?;
    let padding = match volume.size_bytes.saturating_sub(image_bytes) {
        0 => String::new(),
        bytes => format!(" and {} of zeroes after the image", format_bytes(bytes)),
    };
    print_created(
        &volume,
        &format!("imported from {format} and verified, with {block_size}-byte blocks{padding}"),
    )
}

/// Writes the messages of an export. Returns the bytes of data, or `None` if they end before the image does.
fn write_image(mut sink: Sink, mut messages: mpsc::Receiver<ExportImageResponse>) -> io::Result<Option<u64>> {
    let mut progress = None;
    let mut end = 0;
    let mut data_bytes: u64 = 0;
    while let Some(ExportImageResponse { size_bytes, ranges, end_offset }) = messages.blocking_recv() {
        if progress.is_none() {
            sink.set_size(size_bytes)?;
        }
        progress.get_or_insert_with(|| Progress::new("exporting", Some(size_bytes))).set(end_offset);
        for DataRange { offset, data, .. } in ranges {
            sink.write(end..offset, &[])?;
            end = offset + data.len() as u64;
            data_bytes += data.len() as u64;
            sink.write(offset..end, &data)?;
        }
        if end_offset == size_bytes {
            sink.write(end..size_bytes, &[])?;
            sink.finish()?;
            return Ok(Some(data_bytes));
        }
    }
    Ok(None)
}

/// Passes the messages of an export to its writer. The last one completes the image, so it waits for the result of the
/// call: the node checks only after the last read that no remedy has changed the volume meanwhile.
async fn receive_image(
    mut responses: impl Stream<Item = Result<ExportImageResponse, Status>> + Unpin,
    messages: mpsc::Sender<ExportImageResponse>,
) -> Result<(), Status> {
    while let Some(message) = responses.try_next().await? {
        let is_last = message.end_offset == message.size_bytes;
        if is_last {
            responses.try_next().await?;
        }
        if messages.send(message).await.is_err() || is_last {
            break;
        }
    }
    Ok(())
}

/// Runs `ashlar volume export`.
pub(super) fn export(args: &ExportArgs) -> Outcome {
    let name = &args.source;
    let path = args.sink.path.display();
    let action = format!("exporting {name} to {path}");
    let failed = |error| Failure::file(&action, &error);
    let source =
        if name.contains('@') { snapshot::names::resource_name(name) } else { format!("volumes/{name}") };
    let sink = Sink::open(&args.sink).map_err(failed)?;
    let (messages, queued) = mpsc::channel(QUEUED_MAX);
    let is_stream = sink.is_stream();
    let verified = if is_stream { "" } else { ", verified" };
    let writer = thread::spawn(move || write_image(sink, queued));
    let received = args.endpoint.call(NO_TIMEOUT, &action, async move |channel| {
        let responses = ImageServiceClient::new(channel).export_image(ExportImageRequest { source }).await?;
        receive_image(responses.into_inner(), messages).await
    });
    let Some(data_bytes) = writer.join().unwrap_or(Ok(None)).map_err(failed)? else {
        received?;
        return Err(Failure::new(Exit::Unavailable, action, "the node ended the export early"));
    };
    let summary = format!("{name} exported to {path}: {} of data{verified}", format_bytes(data_bytes));
    // Standard output has other names too, such as /dev/stdout.
    if is_stream {
        output::note(&summary);
        return Ok(());
    }
    output::print_success(&summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_that_fails_after_its_last_message_stays_incomplete() {
        let message =
            |end_offset| Ok(ExportImageResponse { size_bytes: 8192, ranges: Vec::new(), end_offset });
        let responses = tokio_stream::iter([message(4096), message(8192), Err(Status::data_loss("changed"))]);
        let (messages, mut queued) = mpsc::channel(QUEUED_MAX);
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("create runtime");
        assert!(runtime.block_on(receive_image(responses, messages)).is_err());
        assert_eq!(queued.blocking_recv().map(|message| message.end_offset), Some(4096));
        assert_eq!(queued.blocking_recv(), None);
    }
}
