//! The ranges in which two snapshots may differ.
//!
//! In each segment, a snapshot sees the layers of its own volume and of its ancestors, each up to some layer. Two
//! snapshots can differ only in blocks that were changed in a layer that just one of them sees. The result is the union
//! of these changes over all volumes. Without a base, all layers count.
//!
//! A page does not cross a segment boundary, because ancestors differ between segments.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use ashlar_agent::{ChangeQuery, ChangedRanges};
use ashlar_control::ids::{Layer, VolumeId};
use ashlar_control::snapshots::{SnapshotError, SnapshotState};
use ashlar_control::state::State;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{ByteRange, ListChangedRangesRequest, ListChangedRangesResponse};
use tonic::Status;

use super::catalog::{Entry, Selector};
use crate::client::Client;
use crate::lookup::page_size;
use crate::scope::Scope;

/// Maximum number of ranges in a response, which keeps it below the 4 MiB gRPC message limit.
pub const RANGES_MAX: usize = 1 << 16;

/// How long a page is retried. A volume has no primary for a moment after a failover, a revert or a deletion.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The last layer of each volume that a snapshot sees.
type Lineage = BTreeMap<VolumeId, Layer>;

/// Returns a snapshot's lineage at the start of `window`, and ends the window with that segment.
fn lineage(entry: Entry<'_>, window: &mut Range<u64>) -> Lineage {
    let segment_bytes = entry.volume.segment_bytes.max(1);
    let index = window.start / segment_bytes;
    window.end = window.end.min((index + 1) * segment_bytes);
    let ancestors = entry.volume.ancestors_for_clone(entry.volume_id, entry.layer, index as usize);
    ancestors.into_iter().map(|ancestor| (ancestor.volume, ancestor.layer)).collect()
}

/// The layers of a volume after `from`, or from its first, up to and including `to`.
#[derive(Debug, PartialEq, Eq)]
struct LayerSpan {
    volume: VolumeId,
    from: Option<Layer>,
    to: Layer,
}

/// Returns the layers that only one of two lineages has.
fn difference(a: &Lineage, b: &Lineage) -> Vec<LayerSpan> {
    let mut spans = Vec::new();
    for &volume in BTreeSet::from_iter(a.keys().chain(b.keys())) {
        let in_a = a.get(&volume).copied();
        let in_b = b.get(&volume).copied();
        if in_a != in_b
            && let Some(to) = in_a.max(in_b)
        {
            spans.push(LayerSpan { volume, from: in_a.min(in_b), to });
        }
    }
    spans
}

fn find_ready<'a>(state: &'a State, scope: &Scope, name: &str) -> Result<Entry<'a>, Status> {
    let entry = Selector::parse(name)?.one(state, scope)?;
    if entry.snapshot.state == SnapshotState::Ready {
        return Ok(entry);
    }
    let error =
        SnapshotError::Pending { volume: entry.volume.name.clone(), snapshot: entry.snapshot.name.clone() };
    Err(Reason::SnapshotBusy.status(error.to_string()))
}

/// Returns one page. A primary refuses a query about a snapshot that is gone, so a concurrent deletion or flatten
/// leads to another attempt and not to a wrong result.
pub async fn list_changed_ranges(
    client: &impl Client,
    request: &ListChangedRangesRequest,
) -> Result<ListChangedRangesResponse, Status> {
    let deadline = client.now() + RETRY_TIMEOUT;
    loop {
        match try_changed_ranges(client, request).await {
            Err(status)
                if Reason::from_status(&status) == Some(Reason::NotReady) && client.now() < deadline =>
            {
                client.sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn try_changed_ranges(
    client: &impl Client,
    request: &ListChangedRangesRequest,
) -> Result<ListChangedRangesResponse, Status> {
    let state = client.read().await?;
    let snapshot = find_ready(&state, client.scope(), &request.name)?;
    let base =
        if request.base.is_empty() { None } else { Some(find_ready(&state, client.scope(), &request.base)?) };
    let start = request.start_offset;
    let size_bytes = snapshot.snapshot.bytes;
    if start > size_bytes {
        let text = format!("invalid start_offset {start}: the snapshot has {size_bytes} bytes");
        return Err(Reason::InvalidField.status(text));
    }
    let aligned_start = start - start % ashlar_io::BLOCK_BYTES as u64;
    let changes = changes_between(client, &state, snapshot, base, aligned_start..size_bytes).await?;
    let ByteRangePage { ranges, end } = first_ranges(&changes, page_size(request.page_size, RANGES_MAX));
    Ok(ListChangedRangesResponse { ranges, next_offset: (end < size_bytes).then_some(end), size_bytes })
}

/// Queries the changes of the layers that only one of two snapshots sees. The result may end before `window` does.
async fn changes_between(
    client: &impl Client,
    state: &State,
    snapshot: Entry<'_>,
    base: Option<Entry<'_>>,
    mut window: Range<u64>,
) -> Result<ChangedRanges, Status> {
    // The caller's copy of an altered base may differ from it anywhere (BACKUP B15).
    if base.is_some_and(|base| base.volume.integrity.is_altered(base.layer)) {
        return Ok(ChangedRanges::new(Vec::from([window.clone()]), window));
    }
    let base = match base {
        Some(base) => lineage(base, &mut window),
        None => Lineage::new(),
    };
    let mut ranges = Vec::new();
    for LayerSpan { volume, from, to } in difference(&lineage(snapshot, &mut window), &base) {
        // An ancestor may be smaller than its clone.
        let end = state.known_volume(volume).map_or(window.end, |owner| owner.bytes.min(window.end));
        if window.start < end {
            let query = ChangeQuery { from, to, window: window.start..end };
            let changes = client.layer_changes(state, volume, query).await?;
            if changes.end < end {
                window.end = changes.end;
            }
            ranges.extend(changes.ranges);
        }
    }
    Ok(ChangedRanges::new(ranges, window))
}

/// Changed ranges in API form.
#[derive(Debug, PartialEq)]
pub struct ByteRangePage {
    /// In address order.
    pub ranges: Vec<ByteRange>,
    /// The offset up to which the ranges are complete.
    pub end: u64,
}

/// Returns at most `limit` ranges.
pub fn first_ranges(changes: &ChangedRanges, limit: usize) -> ByteRangePage {
    let convert = |range: &Range<u64>| ByteRange { offset: range.start, length: range.end - range.start };
    let end = changes.ranges.get(limit).map_or(changes.end, |omitted| omitted.start);
    ByteRangePage { ranges: changes.ranges.iter().take(limit).map(convert).collect(), end }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::ByteRange;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn difference_has_the_layers_that_only_one_lineage_sees() {
        let [root, parent, clone] = [1, 2, 3].map(|number| VolumeId(Uuid::from_u128(number)));
        let span = |volume, from: Option<u32>, to| LayerSpan { volume, from: from.map(Layer), to: Layer(to) };
        let of_parent = Lineage::from([(root, Layer(7)), (parent, Layer(5))]);
        let of_clone = Lineage::from([(root, Layer(7)), (parent, Layer(2)), (clone, Layer(0))]);
        let expected = [span(parent, Some(2), 5), span(clone, None, 0)];
        assert_eq!(difference(&of_parent, &of_clone), expected);
        assert_eq!(difference(&of_clone, &of_parent), expected);
        assert_eq!(difference(&of_parent, &Lineage::new()), [span(root, None, 7), span(parent, None, 5)]);
    }

    #[test]
    fn page_ends_where_its_ranges_stop_being_complete() {
        let changes = ChangedRanges::new(vec![20..40, 0..8, 2..4, 8..10, 30..35, 25..50], 0..30);
        assert_eq!(changes.ranges, [0..10, 20..30]);
        assert_eq!(
            first_ranges(&changes, 1),
            ByteRangePage { ranges: vec![ByteRange { offset: 0, length: 10 }], end: 20 }
        );
        assert_eq!(first_ranges(&changes, 2).end, 30);
    }
}
