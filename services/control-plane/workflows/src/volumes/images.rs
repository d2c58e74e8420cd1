//! Imports and exports. The client converts between ranges and an image format.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;

use ashlar_agent::DataRequest;
use ashlar_control::State;
use ashlar_control::backups::{Authority, BackupCommand, CopyDestination, Protection};
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::snapshots::SnapshotCommand;
use ashlar_control::volumes::{NewVolume, Source};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::CreateVolumeRequest;
use ashlar_volume::DataRange;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use super::copies::weakening_status;
use super::spec::validate_create;
use crate::backups::change_backups;
use crate::client::DataClient;
use crate::execution::execute;
use crate::lookup::{resolve_in, resource_id, volume_not_found};
use crate::snapshots::catalog::Selector;
use crate::snapshots::{change_snapshots, take_snapshot};
use crate::transfer::{Batch, REQUESTS_MAX, blocks, offsets, populate, read_ranges, with_retries};

/// Number of requests after which an import flushes and verifies them: up to 1 GiB.
const UNVERIFIED_MAX: usize = 1024;

fn checksum(ranges: &[DataRange]) -> u32 {
    blocks(ranges).fold(0, |crc, (_, block)| crc32c::crc32c_append(crc, block))
}

/// Creates a volume that has the ascending ranges of `batches`, each of which must fit one request.
///
/// # Errors
/// Fails with the first error of `batches` or of the cluster. The volume is then deleted, if that is possible.
pub async fn import_image(
    client: &impl DataClient,
    request: CreateVolumeRequest,
    batches: impl Stream<Item = Result<Vec<DataRange>, Status>>,
) -> Result<VolumeId, Status> {
    let new = NewVolume { source: Source::Import, ..validate_create(client.scope(), request)? };
    let volume = VolumeId(client.new_id());
    let bytes = new.bytes.unwrap_or(0);
    execute(client, Request::CreateVolume { volume, new }).await?;
    let result = write_image(client, volume, bytes, batches).await;
    let is_incomplete =
        |state: State| state.volumes.get(&volume).is_some_and(|created| created.contents.is_populating());
    if result.is_err()
        && client.read().await.is_ok_and(is_incomplete)
        && let Err(error) = execute(client, Request::DeleteVolume { volume }).await
    {
        tracing::warn!(%volume, error = error.message(), "failed to delete the volume of a failed import");
    }
    result.map(|()| volume)
}

async fn write_image(
    client: &impl DataClient,
    id: VolumeId,
    bytes: u64,
    batches: impl Stream<Item = Result<Vec<DataRange>, Status>>,
) -> Result<(), Status> {
    let cached = &RefCell::new(client.read().await?);
    let mut end = 0;
    let writes = batches.map(|batch| {
        let mut batch = batch?;
        // A retried write can take effect late, which is harmless only if no other one overlaps it.
        for DataRange { range, .. } in &batch {
            if range.start < end || range.end > bytes {
                return Err(Reason::InvalidField.status(format!(
                    "invalid range {range:?}: ranges must ascend within the volume's {bytes} bytes"
                )));
            }
            end = range.end;
        }
        batch.retain(|part| !part.data.is_empty());
        Ok(async move {
            populate(client, cached, id, |epoch| DataRequest::Write(epoch, batch.clone())).await?;
            Ok::<_, Status>((offsets(&batch), checksum(&batch)))
        })
    });
    let mut writes = pin!(writes.try_buffered(REQUESTS_MAX));
    let mut unverified = Vec::new();
    while let Some(written) = writes.try_next().await? {
        unverified.push(written);
        if unverified.len() == UNVERIFIED_MAX {
            verify_writes(client, cached, id, std::mem::take(&mut unverified)).await?;
        }
    }
    verify_writes(client, cached, id, unverified).await?;
    with_retries(client, cached, async |state: &State| finish_import(client, state, id).await).await
}

/// Records that all of an image has been written.
async fn finish_import(client: &impl DataClient, state: &State, id: VolumeId) -> Result<(), Status> {
    let current = state.known_volume(id).ok_or_else(|| volume_not_found(&id.to_string()))?;
    // Otherwise the response to an earlier attempt was lost.
    if !current.contents.awaits_population() {
        return Ok(());
    }
    let change = BackupCommand::FinishPopulation { volume: id, epoch: current.primary_epoch };
    change_backups(client, change).await.map_err(|status| match Reason::from_status(&status) {
        Some(Reason::VolumeIncomplete) => Reason::DataLost.status(status.message()),
        _ => Reason::NotReady.status(status.message()),
    })
}

/// Flushes a volume and reads back the ranges that were written with these checksums. Unlike the flush alone, that
/// also covers the writes of earlier primary epochs.
async fn verify_writes(
    client: &impl DataClient,
    cached: &RefCell<State>,
    id: VolumeId,
    writes: Vec<(Vec<Range<u64>>, u32)>,
) -> Result<(), Status> {
    populate(client, cached, id, DataRequest::Flush).await?;
    let reads = stream::iter(writes).map(|(ranges, expected)| async move {
        let read = populate(client, cached, id, |epoch| DataRequest::Read(epoch, ranges.clone())).await?;
        if checksum(&read) == expected {
            return Ok(());
        }
        Err(Reason::DataLost.status(format!(
            "the data at offset {} did not read back, as after a power failure of all replicas; repeat the import",
            ranges.first().map_or(0, |range| range.start)
        )))
    });
    reads.buffer_unordered(REQUESTS_MAX).try_collect().await
}

/// Passes the size and each batch of a snapshot to `send`. `source` is its resource name, or that of a volume.
///
/// # Errors
/// Fails with the first error of `send` or of the cluster, or if `authority` is none.
pub async fn export_image(
    client: &impl DataClient,
    source: &str,
    authority: Authority,
    send: impl AsyncFnMut(u64, Batch) -> Result<(), Status>,
) -> Result<(), Status> {
    let state = client.read().await?;
    if source.contains("/snapshots/") {
        return send_snapshot(client, &state, Selector::parse(source)?, authority, send).await;
    }
    let id = resolve_in(&state, client.scope(), resource_id("volumes", source)?)?;
    let name = format!("export-{:08x}", client.new_id().as_fields().0);
    let state = take_snapshot(client, &name, &BTreeSet::from([id])).await?;
    let volume = id.to_string();
    let selector = Selector { volume: Some(&volume), snapshot: Some(&name) };
    let result = send_snapshot(client, &state, selector, authority, send).await;
    let deletion =
        SnapshotCommand::Delete { snapshot: selector.one(&state, client.scope())?.snapshot.id, volume: None };
    if let Err(error) = change_snapshots(client, deletion).await {
        tracing::warn!(
            %volume,
            snapshot = name,
            error = error.message(),
            "failed to delete the snapshot of an export"
        );
    }
    result
}

async fn send_snapshot(
    client: &impl DataClient,
    state: &State,
    selector: Selector<'_>,
    authority: Authority,
    mut send: impl AsyncFnMut(u64, Batch) -> Result<(), Status>,
) -> Result<(), Status> {
    let entry = selector.one(state, client.scope())?;
    let checked = Protection::of(entry.volume).check_copy(CopyDestination::Caller, authority);
    checked.map_err(|weakening| weakening_status("the image", &weakening))?;
    let mut batches = pin!(read_ranges(client, state, entry.reference(), None, 0));
    while let Some(mut batch) = batches.try_next().await? {
        batch.ranges.retain(|part| !part.data.is_empty());
        send(entry.snapshot.bytes, batch).await?;
    }
    let current = with_retries(client, &RefCell::new(state.clone()), async |_| client.read().await).await?;
    let volume = current.known_volume(entry.volume_id);
    if volume.is_some_and(|volume| volume.integrity.alteration != entry.volume.integrity.alteration) {
        return Err(Reason::DataLost
            .status("a remedy for lost data has changed the volume during the export; repeat the export"));
    }
    Ok(())
}
