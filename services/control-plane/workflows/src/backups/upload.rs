//! The job that stores a pending backup (BACKUP B2).
//!
//! An attempt reads the changed ranges in address order, and uploads them as chunks. After each run of them, it stores
//! an index and commits the offset that it has reached. Any error ends the attempt; the next one continues from there.

use std::cell::Cell;
use std::ops::Range;
use std::pin::pin;

use ashlar_backup::{BackupName, Chunk, ChunkEntry, ChunkId, Index, Manifest, Repository, RunId, SeriesName};
use ashlar_control::backups::{self, Chain, Parent, PendingBackup, SeriesChange, Upload, VolumeBackup};
use ashlar_control::snapshots::SnapshotRef;
use ashlar_control::state::State;
use ashlar_io::Instant;
use ashlar_proto::reason::Reason;
use ashlar_volume::DataRange;
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, future, stream};
use tonic::Status;

use super::bandwidth::burst_bytes;
use super::damage::{check_chain, check_manifests, find_loss};
use super::recovery::continuation::{check_owner, seal};
use super::window::{Admission, UPLOADS_MAX, Window};
use super::{SeriesRef, change_series, job_failure, recorded_link, series_name, stored_link, target_status};
use crate::client::DataClient;
use crate::transfer::{Batch, RangePage, list_ranges, read_ranges};

/// What a range of zeroes counts towards the size of a chunk.
const ZERO_RANGE_BYTES: u64 = 256;

/// A chain is replaced by a full backup once it costs this many times the volume's data.
const CHAIN_COST_FACTOR: u64 = 2;

/// One attempt to upload a backup.
struct Attempt<'a, B> {
    series: &'a SeriesRef,
    name: SeriesName,
    number: u64,
    repository: &'a Repository<B>,
    backup: &'a VolumeBackup,
    /// The position of the backup in its series.
    backup_number: u64,
    /// When this attempt found the chain that it extends to be complete.
    checked: Cell<Option<Instant>>,
}

/// The data for one chunk.
struct ChunkContents {
    ranges: Vec<DataRange>,
    /// The part of the volume that the chunk covers, including the gaps between its ranges.
    covered: Range<u64>,
    admission: Admission,
}

/// The chunks that have been stored since the last commit.
#[derive(Default)]
struct Run {
    chunks: Vec<ChunkEntry>,
    /// Their ranges.
    ranges: Vec<Range<u64>>,
    /// The size of their volume data, without zeroes.
    data_bytes: u64,
    /// The size of their objects, after compression and encryption.
    stored_bytes: u64,
}

/// Returns the size of a snapshot, unless it has been deleted.
fn snapshot_bytes(state: &State, snapshot: SnapshotRef) -> Option<u64> {
    let volume = state.known_volume(snapshot.volume)?;
    let (_, found) = volume.history.find(snapshot.snapshot)?;
    Some(found.bytes)
}

/// Groups batches into the contents of chunks.
fn group(
    batches: impl Stream<Item = Result<Batch, Status>> + Unpin,
    remaining: Range<u64>,
    window: &Window,
) -> impl Stream<Item = Result<ChunkContents, Status>> {
    let size = remaining.end;
    stream::try_unfold((batches, None, remaining.start), move |(mut batches, mut next, start)| async move {
        if start >= size {
            return Ok(None);
        }
        let admission = window.admit().await;
        let chunk_bytes = admission.chunk_bytes;
        let mut ranges = Vec::new();
        let mut bytes = 0;
        let mut end = start;
        while end < size && bytes < chunk_bytes {
            let batch = if next.is_some() { next.take() } else { batches.try_next().await? };
            let batch = batch.ok_or_else(|| Status::internal("the snapshot ended early"))?;
            bytes +=
                batch.ranges.iter().map(|part| ZERO_RANGE_BYTES.max(part.data.len() as u64)).sum::<u64>();
            if bytes > chunk_bytes && end > start {
                // It does not fit, and starts the next chunk.
                next = Some(batch);
            } else {
                ranges.extend(batch.ranges);
                end = batch.end;
            }
        }
        let chunk = ChunkContents { ranges, covered: start..end, admission };
        Ok(Some((chunk, (batches, next, end))))
    })
}

/// Builds a chunk. That of a full backup also has the zeroes between its ranges, because a standby may have data there.
fn build_chunk(ranges: Vec<DataRange>, covered: Range<u64>, is_full: bool) -> Chunk {
    let mut chunk = Chunk::default();
    let mut end = covered.start;
    for DataRange { range, data } in ranges {
        if is_full {
            chunk.push(end..range.start, &Bytes::new());
        }
        end = range.end;
        chunk.push(range, &data);
    }
    if is_full {
        chunk.push(end..covered.end, &Bytes::new());
    }
    chunk
}

/// Makes one attempt to complete the first pending backup of a series, if it has this number.
pub(super) async fn upload_backup<C: DataClient>(
    client: &C,
    series: &SeriesRef,
    number: u64,
    repository: &Repository<C::Bucket>,
) -> Result<(), Status> {
    let state = client.read().await?;
    let backup = first_pending(&state, series, number)?.backup;
    // Once all data is stored, only the manifest is missing, and that does not need the snapshot.
    let is_stored = backup.upload.as_ref().is_some_and(|upload| upload.offset == backup.bytes);
    if !is_stored && snapshot_bytes(&state, backup.snapshot).is_none() {
        let cause = Reason::NoSuchResource.status("its snapshot was deleted during the upload");
        return fail_backup(client, series, number, &cause).await;
    }
    // Another cluster may have adopted the series in a recovery. Only its owner may write to it.
    match check_owner(repository, &series.key.target, series.find(&state)?).await {
        Err(status) if Reason::from_status(&status) == Some(Reason::TargetInUse) => {
            return fail_backup(client, series, number, &status).await;
        }
        result => result?,
    }
    // The claim fences the previous attempt, which may still be running on a former primary. Its number is part of the
    // names of all chunks and indexes, so two attempts never overwrite each other.
    let attempt = series.find(&state)?.next_attempt;
    change_series(client, series, SeriesChange::Claim { attempt }).await?;
    // The previous attempt may have committed a run until the claim.
    let state = client.read().await?;
    let pending = first_pending(&state, series, number)?;
    let current = series.find(&state)?;
    if current.next_attempt != attempt + 1 || !pending.is_claimed {
        return Err(Reason::Changed.status("another attempt has begun"));
    }
    let name = series_name(current);
    let backup = &pending.backup;
    let job = Attempt {
        series,
        name,
        number: attempt,
        repository,
        backup,
        backup_number: number,
        checked: Cell::new(None),
    };
    match store_data(client, &state, &job, current.parent.as_ref()).await {
        Ok(upload) => publish(client, &state, &job, &pending, upload).await,
        Err(status) if Reason::from_status(&status) == Some(Reason::DataLost) => {
            fail_backup(client, series, number, &status).await
        }
        Err(status) => Err(status),
    }
}

/// Returns the first pending backup of a series, if it still has this number.
fn first_pending(state: &State, series: &SeriesRef, number: u64) -> Result<PendingBackup, Status> {
    let first = series.find(state)?.pending.first().filter(|first| first.number == number);
    first.cloned().ok_or_else(|| Reason::Changed.status("the backup is no longer pending"))
}

/// Stores all data that earlier attempts have not committed. `parent` is what an incremental backup would extend.
async fn store_data<C: DataClient>(
    client: &C,
    state: &State,
    job: &Attempt<'_, C::Bucket>,
    parent: Option<&Parent>,
) -> Result<Upload, Status> {
    check_manifests(client, state, job.series, job.repository).await?;
    let start = match &job.backup.upload {
        // An earlier attempt stored all data, but did not complete the backup.
        Some(upload) if upload.offset == job.backup.bytes => {
            check_before_completion(client, state, job, &upload.chain, Some(&upload.chain)).await?;
            return Ok(upload.clone());
        }
        // An incremental backup whose base is gone starts over as a full one.
        Some(Upload { base: Some(base), .. }) if snapshot_bytes(state, *base).is_none() => None,
        Some(upload) => Some(upload.clone()),
        None => extend_chain(client, state, job, parent).await?,
    };
    store_runs(client, state, job, start).await
}

/// Gives up a backup that no further attempt could complete. Other errors end only the attempt.
async fn fail_backup(
    client: &impl DataClient,
    series: &SeriesRef,
    number: u64,
    cause: &Status,
) -> Result<(), Status> {
    change_series(client, series, SeriesChange::Fail { number, failure: job_failure(cause) }).await
}

/// Returns the start of an incremental backup, or `None` if it must be full.
async fn extend_chain<C: DataClient>(
    client: &C,
    state: &State,
    job: &Attempt<'_, C::Bucket>,
    parent: Option<&Parent>,
) -> Result<Option<Upload>, Status> {
    let Some(Parent { snapshot: base, mut chain }) = parent.cloned() else { return Ok(None) };
    let full = |cause: &str| {
        tracing::info!(volume = job.name.volume, backup = job.backup.name, cause, "starting a full backup");
        Ok(None)
    };
    // The chain of a larger snapshot has data that a later, larger one would not replace.
    if snapshot_bytes(state, base).is_none_or(|bytes| bytes > job.backup.bytes) {
        return full("the snapshot of the previous backup is gone or larger");
    }
    if backups::is_snapshot_altered(state, base) {
        return full("a remedy for lost data has changed the volume since the previous backup");
    }
    if check_chain(client, state, job.series, job.repository, job.backup_number, &chain).await?.is_some() {
        return full("the previous backup is damaged");
    }
    job.checked.set(Some(client.now()));
    let limits = client.backup_limits();
    let is_too_long = |chain: &Chain| {
        chain.cost_bytes >= limits.chain_cost_bytes_min.max(CHAIN_COST_FACTOR * chain.live_bytes)
    };
    // Measuring reads all checksums, so it is done only if the last result no longer suffices.
    if is_too_long(&chain) {
        let pages = list_ranges(client, state, job.backup.snapshot, None, 0);
        let add = |sum: u64, page: RangePage| {
            future::ok(sum + page.ranges.iter().map(|range| range.end - range.start).sum::<u64>())
        };
        chain.live_bytes = pages.try_fold(0, add).await?;
    }
    if is_too_long(&chain) {
        return full("half of the previous chain has been overwritten");
    }
    chain.cost_bytes += limits.backup_cost_bytes;
    Ok(Some(Upload { base: Some(base), offset: 0, stored_bytes: 0, chain }))
}

/// Stores and commits the rest of a backup after `upload`, or without that, all of a full one.
async fn store_runs<C: DataClient>(
    client: &C,
    state: &State,
    job: &Attempt<'_, C::Bucket>,
    mut upload: Option<Upload>,
) -> Result<Upload, Status> {
    let limits = client.backup_limits();
    let failed = target_status(&job.series.key.target);
    let size = job.backup.bytes;
    let base = upload.as_ref().and_then(|upload| upload.base);
    let offset = upload.as_ref().map_or(0, |upload| upload.offset);
    let mut next = match &upload {
        Some(upload) => {
            let head = &upload.chain.head;
            RunId { chain: head.chain, position: head.position + 1, attempt: job.number }
        }
        None => RunId { chain: job.number, position: 0, attempt: job.number },
    };
    let mut count = 0;
    let mut begun = client.now();
    let batches = pin!(read_ranges(client, state, job.backup.snapshot, base, offset));
    let chunk_bytes = if base.is_none() { limits.chunk_bytes } else { limits.incremental_chunk_bytes };
    let chunk_bytes = chunk_bytes.min(burst_bytes(state, &job.series.key.target));
    let window = &Window::new(limits.incremental_chunk_bytes, chunk_bytes);
    let uploads =
        group(batches, offset..size, window).map_ok(|ChunkContents { ranges, covered, admission }| {
            let id = ChunkId { run: next, number: count };
            let end = covered.end;
            let now = client.now();
            count += 1;
            // Progress is committed per run, so these limits bound what the next attempt has to repeat.
            let ends_run =
                end == size || count >= limits.run_chunks || now.since(begun) >= limits.commit_interval;
            if ends_run {
                next.position += 1;
                count = 0;
                begun = now;
            }
            async move {
                let range = covered.clone();
                let build = move || build_chunk(ranges, covered, base.is_none());
                let stored = job.repository.put_chunk(&job.name, id, range, build).await.map_err(failed)?;
                window.release(admission, client.now().since(now));
                Ok::<_, Status>((stored, ends_run.then_some((id.run, end))))
            }
        });
    // Chunks are uploaded concurrently but returned in order, so a run is committed only after all of its chunks.
    let mut uploads = pin!(uploads.try_buffered(UPLOADS_MAX as usize));
    let mut run = Run::default();
    while let Some((stored, completed)) = uploads.try_next().await? {
        run.chunks.push(stored.entry);
        run.ranges.extend(stored.ranges);
        run.data_bytes += stored.data_bytes;
        run.stored_bytes += stored.stored_bytes;
        if let Some((id, end)) = completed {
            upload = Some(commit_run(client, state, job, upload, id, std::mem::take(&mut run), end).await?);
        }
    }
    upload.ok_or_else(|| Status::internal("the snapshot is empty"))
}

/// Stores the index of a run that follows `upload` and ends at `offset`. Commits and returns the new progress.
async fn commit_run<C: DataClient>(
    client: &C,
    state: &State,
    job: &Attempt<'_, C::Bucket>,
    upload: Option<Upload>,
    id: RunId,
    run: Run,
    offset: u64,
) -> Result<Upload, Status> {
    let Run { chunks, ranges, data_bytes, stored_bytes } = run;
    let failed = target_status(&job.series.key.target);
    let base = upload.as_ref().and_then(|upload| upload.base);
    let before = upload.as_ref().map(|upload| &upload.chain);
    let previous = before.map(|chain| chain.head.clone());
    if base.is_some() {
        job.repository.put_changes(&job.name, id, &ranges).await.map_err(failed)?;
    }
    let index = Index { previous: previous.as_ref().map(stored_link), chunks };
    let head = recorded_link(job.repository.put_index(&job.name, id, &index).await.map_err(failed)?);
    let cost_bytes = before.map_or(0, |chain| chain.cost_bytes) + data_bytes;
    let chain = Chain {
        head,
        stored_bytes: before.map_or(0, |chain| chain.stored_bytes) + stored_bytes,
        cost_bytes,
        live_bytes: match before {
            Some(chain) if base.is_some() => chain.live_bytes,
            _ => cost_bytes,
        },
    };
    // Until its last run is committed, a backup can start over.
    if offset == job.backup.bytes {
        check_before_completion(client, state, job, &chain, before).await?;
    }
    let own_bytes = upload.map_or(0, |upload| upload.stored_bytes) + stored_bytes;
    let new = Upload { base, offset, stored_bytes: own_bytes, chain };
    let change = SeriesChange::Advance { attempt: job.number, previous, upload: new.clone() };
    change_series(client, job.series, change).await?;
    Ok(new)
}

/// Fails if objects have been lost during the upload, unless that took no longer than a run (BACKUP B18).
///
/// Records damage only in the `committed` part of `chain`. If this attempt has been fenced, the rest is garbage, and
/// another attempt may have stored an intact run at the same position.
async fn check_before_completion<C: DataClient>(
    client: &C,
    state: &State,
    job: &Attempt<'_, C::Bucket>,
    chain: &Chain,
    committed: Option<&Chain>,
) -> Result<(), Status> {
    let limit = client.backup_limits().commit_interval;
    if job.checked.get().is_some_and(|checked| client.now().since(checked) < limit) {
        return Ok(());
    }
    let Some(damage) = find_loss(state, job.series, job.repository, chain).await? else { return Ok(()) };
    if let Some(committed) = committed {
        check_chain(client, state, job.series, job.repository, job.backup_number, committed).await?;
    }
    Err(Reason::BackupDamaged.status(format!(
        "target {} has lost data during the upload: {}",
        job.series.key.target, damage.cause
    )))
}

/// Stores the manifest. It depends only on the committed state, so a fenced attempt can write nothing else.
async fn publish<C: DataClient>(
    client: &C,
    state: &State,
    job: &Attempt<'_, C::Bucket>,
    pending: &PendingBackup,
    upload: Upload,
) -> Result<(), Status> {
    let PendingBackup {
        number,
        backup,
        block_size,
        is_encrypted,
        replica_count,
        labels,
        filesystem,
        interval_s,
        description,
        ..
    } = pending.clone();
    let target = &job.series.key.target;
    let settings = description.map(|recorded| seal(job.repository, &job.name, &recorded));
    let manifest = Manifest {
        head: stored_link(&upload.chain.head),
        cluster: state.cluster,
        volume: job.series.key.volume.0,
        snapshot: backup.snapshot.snapshot.0,
        group_size: backup.group_size,
        created_ms: backup.created_ms,
        size_bytes: backup.bytes,
        padding_bytes: backup.padding_bytes,
        block_size: block_size.bytes(),
        encrypted: is_encrypted,
        replica_count,
        labels,
        filesystem,
        schedule: backup.policy,
        interval_s,
        full: upload.base.is_none(),
        stored_bytes: upload.stored_bytes,
        chain_bytes: upload.chain.stored_bytes,
        settings: settings.transpose().map_err(target_status(target))?,
    };
    let name = BackupName { series: job.name.clone(), number, name: backup.name };
    let series = job.series.find(state)?;
    // The series may have been adopted during the upload.
    check_owner(job.repository, target, series).await?;
    let revision = series.garbage_revision;
    job.repository.put_name(&job.name, revision.0).await.map_err(target_status(target))?;
    // The manifest makes the backup visible in the target. It is stored before the commit, so that a backup that the
    // cluster lists as complete can be restored without the cluster.
    job.repository.put_manifest(&name, manifest).await.map_err(target_status(target))?;
    change_series(client, job.series, SeriesChange::Complete { attempt: job.number }).await?;
    tracing::info!(backup = %name, target, bytes = upload.stored_bytes, "completed backup");
    Ok(())
}
