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

use crate::client::{DataClient, Workflows};
use crate::copies::weakening_status;
use crate::lookup::{resolve_in, resource_id, volume_not_found};
use crate::snapshot_catalog::Selector;
use crate::transfer::{Batch, REQUESTS_MAX, blocks, offsets};
use crate::volume_spec::validate_create;

/// Number of requests after which an import flushes and verifies them: up to 1 GiB.
const UNVERIFIED_MAX: usize = 1024;

fn checksum(ranges: &[DataRange]) -> u32 {
    blocks(ranges).fold(0, |crc, (_, block)| crc32c::crc32c_append(crc, block))
}

impl<C: DataClient> Workflows<'_, C> {
    /// Creates a volume that has the ascending ranges of `batches`, each of which must fit one request.
    ///
    /// # Errors
    /// Fails with the first error of `batches` or of the cluster. The volume is then deleted, if that is possible.
    pub async fn import(
        &self,
        request: CreateVolumeRequest,
        batches: impl Stream<Item = Result<Vec<DataRange>, Status>>,
    ) -> Result<VolumeId, Status> {
        let new = NewVolume { source: Source::Import, ..validate_create(self.0.scope(), request)? };
        let volume = VolumeId(self.0.new_id());
        let bytes = new.bytes.unwrap_or(0);
        self.execute(Request::CreateVolume { volume, new }).await?;
        let result = self.write_image(volume, bytes, batches).await;
        let is_incomplete =
            |state: State| state.volumes.get(&volume).is_some_and(|created| created.contents.is_populating());
        if result.is_err()
            && self.0.read().await.is_ok_and(is_incomplete)
            && let Err(error) = self.execute(Request::DeleteVolume { volume }).await
        {
            tracing::warn!(%volume, error = error.message(), "failed to delete the volume of a failed import");
        }
        result.map(|()| volume)
    }

    async fn write_image(
        &self,
        id: VolumeId,
        bytes: u64,
        batches: impl Stream<Item = Result<Vec<DataRange>, Status>>,
    ) -> Result<(), Status> {
        let cached = &RefCell::new(self.0.read().await?);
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
                self.populate(cached, id, |epoch| DataRequest::Write(epoch, batch.clone())).await?;
                Ok::<_, Status>((offsets(&batch), checksum(&batch)))
            })
        });
        let mut writes = pin!(writes.try_buffered(REQUESTS_MAX));
        let mut unverified = Vec::new();
        while let Some(written) = writes.try_next().await? {
            unverified.push(written);
            if unverified.len() == UNVERIFIED_MAX {
                self.verify_writes(cached, id, std::mem::take(&mut unverified)).await?;
            }
        }
        self.verify_writes(cached, id, unverified).await?;
        let finish = async |state: &State| {
            let current = state.known_volume(id).ok_or_else(|| volume_not_found(&id.to_string()))?;
            // Otherwise the response to an earlier attempt was lost.
            if !current.contents.awaits_population() {
                return Ok(());
            }
            let change = BackupCommand::FinishPopulation { volume: id, epoch: current.primary_epoch };
            self.change_backups(change).await.map_err(|status| match Reason::from_status(&status) {
                Some(Reason::VolumeIncomplete) => Reason::DataLost.status(status.message()),
                _ => Reason::NotReady.status(status.message()),
            })
        };
        self.with_retries(cached, finish).await
    }

    /// Flushes a volume and reads back the ranges that were written with these checksums. Unlike the flush alone, that
    /// also covers the writes of earlier primary epochs.
    async fn verify_writes(
        &self,
        cached: &RefCell<State>,
        id: VolumeId,
        writes: Vec<(Vec<Range<u64>>, u32)>,
    ) -> Result<(), Status> {
        self.populate(cached, id, DataRequest::Flush).await?;
        let reads = stream::iter(writes).map(|(ranges, expected)| async move {
            let read = self.populate(cached, id, |epoch| DataRequest::Read(epoch, ranges.clone())).await?;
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
    pub async fn export(
        &self,
        source: &str,
        authority: Authority,
        send: impl AsyncFnMut(u64, Batch) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let state = self.0.read().await?;
        if source.contains("/snapshots/") {
            return self.send_snapshot(&state, Selector::parse(source)?, authority, send).await;
        }
        let id = resolve_in(&state, self.0.scope(), resource_id("volumes", source)?)?;
        let name = format!("export-{:08x}", self.0.new_id().as_fields().0);
        let state = self.take_snapshot(&name, &BTreeSet::from([id])).await?;
        let volume = id.to_string();
        let selector = Selector { volume: Some(&volume), snapshot: Some(&name) };
        let result = self.send_snapshot(&state, selector, authority, send).await;
        let deletion = SnapshotCommand::Delete {
            snapshot: selector.one(&state, self.0.scope())?.snapshot.id,
            volume: None,
        };
        if let Err(error) = self.change_snapshots(deletion).await {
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
        &self,
        state: &State,
        selector: Selector<'_>,
        authority: Authority,
        mut send: impl AsyncFnMut(u64, Batch) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let entry = selector.one(state, self.0.scope())?;
        let checked = Protection::of(entry.volume).check_copy(CopyDestination::Caller, authority);
        checked.map_err(|weakening| weakening_status("the image", &weakening))?;
        let mut batches = pin!(self.read_ranges(state, entry.reference(), None, 0));
        while let Some(mut batch) = batches.try_next().await? {
            batch.ranges.retain(|part| !part.data.is_empty());
            send(entry.snapshot.bytes, batch).await?;
        }
        let current = self.with_retries(&RefCell::new(state.clone()), async |_| self.0.read().await).await?;
        let volume = current.known_volume(entry.volume_id);
        if volume.is_some_and(|volume| volume.integrity.alteration != entry.volume.integrity.alteration) {
            return Err(Reason::DataLost.status(
                "a remedy for lost data has changed the volume during the export; repeat the export",
            ));
        }
        Ok(())
    }
}
