//! Keeps the record of a volume's lost blocks current, and accepts them on request (CONTROL C43).
//!
//! The data cores list the lost blocks that they have come across since the volume was opened. Right after a takeover,
//! their empty list therefore says nothing. The new primary keeps each recorded range until it has verified it:
//!
//! ```text
//!   record = ranges that the cores list  +  recorded ranges that this primary has not verified yet
//! ```
//!
//! The cores remove a block from their list when it is overwritten, repaired or accepted.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use ashlar_control::ids::{Layer, PoolId, ReplicaId};
use ashlar_control::integrity::{self, Acceptance, IntegrityCommand, LostRange, merge_lost_ranges};
use ashlar_control::state::BLOCK_BYTES;
use ashlar_control::volumes::Volume;
use ashlar_io::SegmentIndex;
use ashlar_replication::{LostRange as ExtentRange, VolumeError};
use ashlar_volume::Platform;

use crate::conversions::layout;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::session::{Activity, Session};
use crate::state::open_history::OpenHistory;

/// Interval for comparing the cores' list with the record, while either has entries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of extents per call to the data cores, which do not yield while they skip unallocated ones.
const EXTENTS_PER_CALL: usize = 256;

/// The ranges that earlier primaries have recorded, and that this one has yet to verify.
struct Unverified(RefCell<VecDeque<LostRange>>);

impl Unverified {
    fn new(volume: &Volume) -> Self {
        Self(RefCell::new(volume.integrity.lost.iter().copied().collect()))
    }

    fn ranges(&self) -> Vec<LostRange> {
        self.0.borrow().iter().copied().collect()
    }

    fn remove(&self, range: LostRange) {
        self.0.borrow_mut().retain(|other| *other != range);
    }

    /// Moves a range to the end of the queue, so that it does not hold up the others.
    fn postpone(&self, range: LostRange) {
        self.remove(range);
        self.0.borrow_mut().push_back(range);
    }
}

/// Returns whether the record or the cores have lost blocks, or a request is pending.
pub(super) fn is_due(history: &OpenHistory) -> bool {
    let integrity = &history.committed().integrity;
    history.has_lost_blocks() || !integrity.lost.is_empty() || integrity.acceptance.is_some()
}

/// Splits a range at extent boundaries. Returns each part with the index of its segment.
fn split(
    volume: &Volume,
    range: LostRange,
) -> Result<impl Iterator<Item = (SegmentIndex, ExtentRange)> + use<>, AgentError> {
    let bytes = range.bytes();
    let layer = ashlar_store::Layer(range.layer.0);
    Ok(layout(volume)?.pieces(bytes.start, bytes.end.saturating_sub(bytes.start)).map(move |piece| {
        let first_block = range.start + piece.request_offset / BLOCK_BYTES;
        (piece.segment, ExtentRange { layer, first_block, blocks: piece.range.blocks.count() })
    }))
}

/// Converts a range of the data cores to the form of the record.
fn recorded(range: ExtentRange) -> LostRange {
    LostRange {
        layer: Layer(range.layer.0),
        start: range.first_block,
        end: range.first_block + u64::from(range.blocks),
        lost_blocks: range.blocks.into(),
    }
}

/// The arguments of [`ashlar_replication::Volume::accept`].
#[derive(Clone)]
struct AcceptedPart {
    range: ExtentRange,
    in_sync: Vec<ReplicaId>,
    source: Option<ReplicaId>,
}

fn batches<T>(mut items: impl Iterator<Item = T>) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || {
        let batch = Vec::from_iter(items.by_ref().take(EXTENTS_PER_CALL));
        if batch.is_empty() { None } else { Some(batch) }
    })
}

/// Compares the record with what the cores list, for as long as either has entries.
pub(super) struct LostBlocks<'a, E: Environment> {
    session: &'a Session<'a, E>,
    unverified: Unverified,
}

impl<'a, E: Environment> LostBlocks<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>) -> Self {
        Self { session, unverified: Unverified::new(&session.history().committed()) }
    }

    /// Verifies a recorded range, so that the cores list whatever is still lost in it.
    async fn recheck(&self, range: LostRange) -> Result<(), AgentError> {
        let verify = async {
            for batch in batches(split(&self.session.history().committed(), range)?) {
                let verified = self.session.on_shards(async move |shards| {
                    for (_, part) in batch {
                        shards.recheck(part).await?;
                    }
                    Ok(())
                });
                verified.await?.into_iter().collect::<Result<(), VolumeError>>()?;
            }
            Ok(())
        };
        let result = verify.await;
        if result.is_ok() {
            self.unverified.remove(range);
        } else {
            self.unverified.postpone(range);
        }
        result
    }

    /// Brings the record up to date.
    pub(super) async fn record(&self) -> Result<(), AgentError> {
        // Taken first, because a range that is verified meanwhile may be missing from the list.
        let kept = self.unverified.ranges();
        let cores = self.session.on_shards(async |shards| shards.lost_ranges()).await?;
        let listed = cores.into_iter().flatten().map(recorded);
        let new = listed.filter(|range| !kept.iter().any(|outer| outer.contains(range)));
        let ranges = new.chain(kept.iter().copied()).collect();
        let ranges = merge_lost_ranges(ranges);
        let before = self.session.history().committed();
        if ranges != before.integrity.lost {
            let change = IntegrityCommand::RecordLost { proposer: self.session.proposer(), ranges };
            self.session.commit_integrity(change).await?;
            self.session
                .wait_for_effect(|history| history.committed().integrity.lost != before.integrity.lost)
                .await;
        }
        Ok(())
    }

    /// Returns the parts for which the conditions of a request still hold. The others stay lost: a replica that may
    /// repair them has appeared (PROTOCOL R38), or their source has left the in-sync set.
    async fn select_acceptable(
        &self,
        parts: Vec<(SegmentIndex, ExtentRange)>,
        sources: &BTreeSet<PoolId>,
    ) -> Result<Vec<AcceptedPart>, AgentError> {
        let state = self.session.node().env().read().await?.state;
        let volume = state.volumes.get(&self.session.id()).ok_or(AgentError::VolumeNotFound)?;
        let mut acceptable = Vec::new();
        for (index, range) in parts {
            let Some(segment) = volume.segments.get(index.position()) else { continue };
            let mut members = segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_some());
            let source = members.find(|(_, replica)| sources.contains(&replica.pool)).map(|(id, _)| *id);
            let has_source = source.is_some() || sources.is_empty();
            if has_source && integrity::repair_sources(&state, volume, recorded(range)).is_empty() {
                acceptable.push(AcceptedPart { range, in_sync: segment.in_sync().collect(), source });
            }
        }
        Ok(acceptable)
    }

    /// Carries out a request. A repetition, for example by the next primary, finds fewer lost blocks and does no harm.
    async fn accept(&self, acceptance: &Acceptance) -> Result<(), AgentError> {
        let Acceptance { id, ranges, sources } = acceptance;
        let mut blocks = 0;
        for &range in ranges {
            for batch in batches(split(&self.session.history().committed(), range)?) {
                let parts = self.select_acceptable(batch, sources).await?;
                let accepted = self.session.on_shards(async move |shards| {
                    let mut blocks = 0;
                    for AcceptedPart { range, in_sync, source } in parts {
                        blocks += shards.accept(range, &in_sync, source).await?;
                    }
                    Ok(blocks)
                });
                blocks += accepted.await?.into_iter().sum::<Result<u64, VolumeError>>()?;
            }
        }
        // The operator reads the record as soon as the request is complete.
        for unverified in self.unverified.ranges() {
            if ranges.iter().any(|accepted| unverified.contains(accepted)) {
                self.recheck(unverified).await?;
            }
        }
        self.record().await?;
        tracing::warn!(volume = %self.session.history().committed().name, blocks, "accepted lost blocks as they are");
        let change =
            IntegrityCommand::FinishAcceptance { proposer: self.session.proposer(), id: *id, blocks };
        self.session.commit_integrity(change).await?;
        self.session
            .wait_for_effect(|history| history.committed().integrity.acceptance.as_ref() != Some(acceptance))
            .await;
        Ok(())
    }
}

impl<E: Environment> Activity for LostBlocks<'_, E> {
    type Work = ();

    async fn due(&self) {
        self.session.history().wait_until(is_due).await;
    }

    /// Performs about [`POLL_INTERVAL`] of work, so that a long list delays neither a request nor the record.
    async fn perform(&self, (): ()) -> Result<(), AgentError> {
        if let Some(acceptance) = &self.session.history().committed().integrity.acceptance {
            return self.accept(acceptance).await;
        }
        let platform = self.session.node().platform();
        let mut verified = Ok(());
        let deadline = platform.now() + POLL_INTERVAL;
        for range in self.unverified.ranges() {
            if platform.now() >= deadline {
                break;
            }
            verified = verified.and(self.recheck(range).await);
        }
        self.record().await?;
        platform.sleep(deadline.since(platform.now())).await;
        verified
    }
}
