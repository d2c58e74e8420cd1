//! Reads and writes volume data through the primaries, in bounded requests that are retried across a failover.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{AgentError, DataRequest, TRANSFER_BYTES_MAX, TRANSFER_RANGES_MAX};
use ashlar_control::State;
use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::SnapshotRef;
use ashlar_io::{BLOCK_BYTES, PrimaryEpoch};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, ListChangedRangesRequest};
use ashlar_volume::DataRange;
use ashlar_volume::data_core::IoError;
use futures_util::{Stream, TryStreamExt as _, stream};
use tonic::Status;

use crate::client::DataClient;
use crate::snapshots::catalog::Selector;
use crate::snapshots::list_changed_ranges;

/// Number of requests that a transfer has in flight.
pub(crate) const REQUESTS_MAX: usize = 8;

/// How long a request is retried while the volume has no primary or the cluster no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Converts an error of [`ashlar_agent::Agent::transfer`].
pub fn transfer_status(error: &AgentError) -> Status {
    match error {
        AgentError::InvalidRanges => Reason::InvalidField.status(error.to_string()),
        AgentError::Locked(_) => Reason::MasterKeyMissing.status(error.to_string()),
        AgentError::Io(IoError::NoSpace) => {
            Reason::NoSpace.status("failed to write to the volume: a pool is full; see `ashlar pool list`")
        }
        AgentError::Io(IoError::Unrecovered) => Reason::DataLost.status(
            "the volume has lost blocks; `ashlar volume show` lists them; overwrite or accept them, and try again",
        ),
        _ => Reason::NotReady.status(format!("failed to access the data of the volume: {error}")),
    }
}

/// Converts ranges to their API form.
pub fn ranges_to_proto(ranges: Vec<DataRange>) -> Vec<v1::DataRange> {
    ranges.into_iter().map(range_to_proto).collect()
}

fn range_to_proto(DataRange { range, data }: DataRange) -> v1::DataRange {
    v1::DataRange { offset: range.start, length: range.end - range.start, data }
}

/// Converts ranges from their API form, without validating them.
pub fn ranges_from_proto(ranges: Vec<v1::DataRange>) -> Vec<DataRange> {
    let convert = |v1::DataRange { offset, length, data }| DataRange {
        range: offset..offset.saturating_add(length),
        data,
    };
    ranges.into_iter().map(convert).collect()
}

/// Divides ranges and their data, if any, into requests that span at most `span_max` bytes.
pub(crate) fn split_requests(
    mut parts: impl Iterator<Item = DataRange>,
    span_max: u64,
) -> impl Iterator<Item = Vec<DataRange>> {
    let mut rest = None;
    std::iter::from_fn(move || {
        let mut request = Vec::new();
        let mut span_left = span_max;
        let mut data_left = TRANSFER_BYTES_MAX;
        while request.len() < TRANSFER_RANGES_MAX && span_left.min(data_left) > 0 {
            let Some(mut part) = rest.take().or_else(|| parts.next()) else { break };
            let limit = if part.data.is_empty() { span_left } else { span_left.min(data_left) };
            let length = limit.min(part.range.end - part.range.start);
            let head = part.split_to(length);
            span_left -= length;
            data_left -= head.data.len() as u64;
            request.push(head);
            if !part.range.is_empty() {
                rest = Some(part);
            }
        }
        (!request.is_empty()).then_some(request)
    })
}

pub(crate) fn offsets(ranges: &[DataRange]) -> Vec<Range<u64>> {
    ranges.iter().map(|part| part.range.clone()).collect()
}

/// Iterates over the offset and the contents of each block, however the blocks are divided into ranges.
pub(crate) fn blocks(ranges: &[DataRange]) -> impl Iterator<Item = (u64, &[u8])> {
    static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    ranges.iter().flat_map(|part| {
        let contents = part.data.chunks(BLOCK_BYTES).chain(std::iter::repeat(&ZEROES[..]));
        part.range.clone().step_by(BLOCK_BYTES).zip(contents)
    })
}

fn resource_name(snapshot: SnapshotRef) -> String {
    format!("volumes/{}/snapshots/{}", snapshot.volume, snapshot.snapshot)
}

/// Some of the ranges in which two snapshots may differ.
pub(crate) struct RangePage {
    pub(crate) ranges: Vec<Range<u64>>,
    /// The offset at which the next page starts, or the size of the snapshot.
    pub(crate) end: u64,
}

/// A part of the contents of a snapshot.
#[derive(Debug)]
pub struct Batch {
    /// Ascending ranges. Blocks of zeroes may have data.
    pub ranges: Vec<DataRange>,
    /// The offset up to which this batch and the earlier ones are complete.
    pub end: u64,
}

/// The ranges of one read request.
struct BatchRequest {
    ranges: Vec<Range<u64>>,
    /// See [`Batch::end`].
    end: u64,
}

/// Divides a page into read requests. The last one ends where the page does, and is empty if the page is.
fn split_page(page: RangePage) -> Vec<BatchRequest> {
    let parts = page.ranges.into_iter().map(DataRange::blank);
    let mut requests = Vec::new();
    for request in split_requests(parts, TRANSFER_BYTES_MAX) {
        let end = request.last().map_or(page.end, |last| last.range.end);
        requests.push(BatchRequest { ranges: offsets(&request), end });
    }
    match requests.last_mut() {
        Some(last) => last.end = page.end,
        None => requests.push(BatchRequest { ranges: Vec::new(), end: page.end }),
    }
    requests
}

/// Retries `call` with a newer state while it fails for lack of a primary or a leader.
pub(crate) async fn with_retries<T>(
    client: &impl DataClient,
    cached: &RefCell<State>,
    call: impl AsyncFn(&State) -> Result<T, Status>,
) -> Result<T, Status> {
    let deadline = client.now() + RETRY_TIMEOUT;
    loop {
        let state = cached.borrow().clone();
        match call(&state).await {
            Err(status)
                if matches!(Reason::from_status(&status), Some(Reason::NotReady | Reason::NoLeader))
                    && client.now() < deadline =>
            {
                client.sleep(RETRY_INTERVAL).await;
                cached.replace(client.read().await.unwrap_or(state));
            }
            result => return result,
        }
    }
}

/// Executes the request that `request` builds for the current primary epoch of a volume that is being populated.
pub(crate) async fn populate(
    client: &impl DataClient,
    cached: &RefCell<State>,
    id: VolumeId,
    request: impl Fn(PrimaryEpoch) -> DataRequest,
) -> Result<Vec<DataRange>, Status> {
    let call = async |state: &State| {
        let volume = state.known_volume(id).filter(|volume| volume.contents.is_populating());
        let volume =
            volume.ok_or_else(|| Reason::NoSuchResource.status("the volume was deleted or promoted"))?;
        client.transfer(state, id, request(volume.primary_epoch)).await
    };
    with_retries(client, cached, call).await
}

/// Lists the ranges from `start` on in which a snapshot may differ from `base`, or from zeroes.
pub(crate) fn list_ranges(
    client: &impl DataClient,
    state: &State,
    snapshot: SnapshotRef,
    base: Option<SnapshotRef>,
    start: u64,
) -> impl Stream<Item = Result<RangePage, Status>> {
    let request = ListChangedRangesRequest {
        name: resource_name(snapshot),
        base: base.map(resource_name).unwrap_or_default(),
        start_offset: start,
        page_size: 0,
    };
    let first = Some((RefCell::new(state.clone()), request));
    stream::try_unfold(first, move |next| async move {
        let Some((cached, request)) = next else { return Ok::<_, Status>(None) };
        let page =
            with_retries(client, &cached, async |_| list_changed_ranges(client, &request).await).await?;
        let ranges =
            Vec::from_iter(page.ranges.iter().map(|range| range.offset..range.offset + range.length));
        let end = page.next_offset.unwrap_or(page.size_bytes);
        let next = page
            .next_offset
            .map(|start_offset| (cached, ListChangedRangesRequest { start_offset, ..request }));
        Ok(Some((RangePage { ranges, end }, next)))
    })
}

/// Reads the ranges of [`list_ranges`]. The last batch ends at the size of the snapshot.
pub(crate) fn read_ranges(
    client: &impl DataClient,
    state: &State,
    snapshot: SnapshotRef,
    base: Option<SnapshotRef>,
    start: u64,
) -> impl Stream<Item = Result<Batch, Status>> {
    let source = Rc::new((RefCell::new(state.clone()), resource_name(snapshot)));
    let pages = list_ranges(client, state, snapshot, base, start);
    let requests = pages.map_ok(|page| stream::iter(split_page(page).into_iter().map(Ok::<_, Status>)));
    let reads = requests.try_flatten().map_ok(move |BatchRequest { ranges, end }: BatchRequest| {
        let source = Rc::clone(&source);
        async move {
            let (cached, name) = &*source;
            let read = async |state: &State| {
                let entry = Selector::parse(name)?.one(state, client.scope())?;
                let request = DataRequest::ReadSnapshot(entry.layer, ranges.clone());
                client.transfer(state, entry.volume_id, request).await
            };
            let ranges =
                if ranges.is_empty() { Vec::new() } else { with_retries(client, cached, read).await? };
            Ok(Batch { ranges, end })
        }
    });
    reads.try_buffered(REQUESTS_MAX)
}

#[cfg(test)]
mod tests {
    use ashlar_agent::TRANSFER_SPAN_MAX;

    use super::*;

    #[test]
    fn requests_keep_the_contents_and_stay_within_all_limits() {
        const DATA_END: u64 = 3 << 19;
        const ZEROES_END: u64 = 3 << 30;
        const SCATTERED_START: u64 = 4 << 30;

        // Data, then one long range of zeroes, then many short ones.
        let data = Vec::from_iter((0..DATA_END).map(|offset| (offset / 4096) as u8));
        let scattered = (0..300_u64).map(|index| {
            let start = SCATTERED_START + index * 8192;
            start..start + 4096
        });
        let zeroes = std::iter::once(DATA_END..ZEROES_END).chain(scattered).map(DataRange::blank);
        let parts = [DataRange { range: 0..DATA_END, data: data.clone().into() }].into_iter().chain(zeroes);

        let requests = Vec::from_iter(split_requests(parts, TRANSFER_SPAN_MAX));
        let span =
            |request: &[DataRange]| request.iter().map(|part| part.range.end - part.range.start).sum::<u64>();
        for request in &requests {
            assert!(request.len() <= TRANSFER_RANGES_MAX && span(request) <= TRANSFER_SPAN_MAX);
            assert!(request.iter().map(|part| part.data.len() as u64).sum::<u64>() <= TRANSFER_BYTES_MAX);
        }
        let all = requests.concat();
        assert_eq!(span(&all), ZEROES_END + 300 * 4096);
        assert!(all.iter().flat_map(|part| &part.data).eq(&data));
    }
}
