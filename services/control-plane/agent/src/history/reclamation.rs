//! Frees the space of deleted snapshots, and reports what the volume holds (SNAPSHOTS A4, CONTROL C33).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::snapshots::{History, SnapshotCommand, SnapshotUsage};
use ashlar_control::state::{EXTENT_BYTES, Rejection};
use ashlar_control::volumes::{Segment, Volume};
use ashlar_io::{BLOCK_BYTES, Bug, Instant, SegmentIndex};
use ashlar_store::lane::Footprint;
use ashlar_volume::Platform;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::volume_records::save_records;
use crate::session::{Activity, Session};
use crate::state::open_history::OpenHistory;

/// Time between runs while the record is unchanged. Discards leave free cells, and writes change the reported usage.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

/// Likewise for a thin volume, whose replicas are rebuilt and moved by the size that was last reported.
const THIN_IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Delay after the first run that leaves work. It doubles with each further one.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Longest delay after a run that left work because a device was full, a shard was moving or a replica failed.
const DEFERRED_INTERVAL: Duration = Duration::from_secs(10);

/// The last successful run of reclamation.
#[derive(Clone)]
struct LastRun {
    volume: Rc<Volume>,
    next_at: Instant,
    /// The delay until `next_at`, if the run left work.
    backoff: Option<Duration>,
    corrupt_blocks: u64,
}

impl LastRun {
    /// Returns whether a snapshot or the ancestors are gone, or the replicas or the lost blocks have changed. An
    /// accepted block hides the damaged version, and a scrub repairs blocks that could not be moved. It cannot reach
    /// lost metadata that no view sees, which the next run forgets. New snapshots free nothing.
    fn is_outdated(&self, volume: &Volume) -> bool {
        let deleted = |history: &History| u64::from(history.head.0).abs_diff(history.snapshots.len() as u64);
        let basis = |segment: &Segment| (segment.membership_epoch, segment.parent());
        let is_scrub_relevant = self.corrupt_blocks > 0 || volume.integrity.running_scrub().is_none();
        deleted(&self.volume.history) != deleted(&volume.history)
            || self.volume.integrity.lost != volume.integrity.lost
            || (is_scrub_relevant && self.volume.integrity.scrub != volume.integrity.scrub)
            || self.volume.segments.iter().map(basis).ne(volume.segments.iter().map(basis))
    }
}

/// Returns the applied record, unless a snapshot is pending, during which reports are rejected.
fn without_cut(history: &OpenHistory) -> Option<Rc<Volume>> {
    history.applied().filter(|volume| volume.history.cut.is_none() && volume.is_measured())
}

/// Runs after each change that may free space, and periodically.
pub(super) struct Reclamation<'a, E: Environment> {
    session: &'a Session<'a, E>,
    last_run: RefCell<Option<LastRun>>,
}

impl<'a, E: Environment> Reclamation<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>) -> Self {
        Self { session, last_run: RefCell::default() }
    }

    async fn report_usage(&self, volume: &Volume) -> Result<(), AgentError> {
        let revision = volume.history.revision;
        let segments = measure(self.session).await?;
        let is_recorded = (0..).zip(&volume.segments).all(|(index, segment)| {
            segment.history.usage == segments.get(&index).copied().unwrap_or_default()
        });
        if is_recorded && volume.history.reported_revision == revision {
            return Ok(());
        }
        // The snapshots that a report covers survive the loss of the control plane (CONTROL C37).
        let node = self.session.node();
        save_records(node, &node.env().read_local().await?, [self.session.id()]).await?;
        let change = SnapshotCommand::ReportUsage { proposer: self.session.proposer(), revision, segments };
        match self.session.commit_snapshots(change).await {
            // A newer revision causes another run.
            Ok(()) | Err(AgentError::Rejected(Rejection::StaleEpoch { .. })) => {}
            Err(error) => return Err(error),
        }
        self.session
            .wait_for_effect(|history| {
                history.applied().is_some_and(|new| {
                    new.history.revision != revision || new.history.reported_revision == revision
                })
            })
            .await;
        Ok(())
    }
}

impl<E: Environment> Activity for Reclamation<'_, E> {
    type Work = Rc<Volume>;

    async fn due(&self) -> Rc<Volume> {
        let last_run = self.last_run.borrow().clone();
        let now = self.session.node().platform().now();
        if let Some(last) = last_run.filter(|last| last.next_at > now) {
            let outdated = self.session.history().wait_until(|history| {
                history.applied().is_some_and(|volume| {
                    last.is_outdated(&volume) || volume.history.reported_revision != volume.history.revision
                })
            });
            self.session.node().timeout(last.next_at - now, outdated).await;
        }
        self.session.history().wait_for(without_cut).await
    }

    async fn perform(&self, volume: Rc<Volume>) -> Result<(), AgentError> {
        let now = self.session.node().platform().now();
        let is_due = self
            .last_run
            .borrow()
            .as_ref()
            .is_none_or(|last| last.next_at <= now || last.is_outdated(&volume));
        if !is_due {
            return self.report_usage(&volume).await;
        }
        let results = if self.session.node().bug(Bug::AgentSkipsReclaim) {
            Vec::new()
        } else {
            self.session.on_cores(async |shards| Ok(shards.reclaim().await?)).await?
        };
        let corrupt_blocks = results.iter().map(|result| result.corrupt_blocks).fold(0, u64::saturating_add);
        // Blocks that no replica can repair must not cause a scrub after every run.
        if corrupt_blocks > self.last_run.borrow().as_ref().map_or(0, |last| last.corrupt_blocks) {
            self.session.node().engine().scrubber().request_scrub(self.session.id()).await?;
        }
        self.report_usage(&volume).await?;
        let delay = if let Some(last) = self.last_run.take()
            && !last.is_outdated(&volume)
            && let Some(previous) = last.backoff
        {
            previous * 2
        } else {
            RETRY_INTERVAL
        };
        let backoff = if results.iter().any(|result| result.is_deferred) {
            Some(delay.min(DEFERRED_INTERVAL))
        } else if corrupt_blocks > 0 {
            // A read error may be transient, and a host's read or the scrub may repair a block at any time.
            Some(delay.min(IDLE_INTERVAL))
        } else {
            None
        };
        let is_growing = volume.spec.is_thin && !volume.is_hidden();
        let idle_interval = if is_growing { THIN_IDLE_INTERVAL } else { IDLE_INTERVAL };
        self.last_run.replace(Some(LastRun {
            volume,
            next_at: self.session.node().platform().now() + backoff.unwrap_or(idle_interval),
            backoff,
            corrupt_blocks,
        }));
        Ok(())
    }
}

/// The sum of what the cores have measured in one segment.
#[derive(Default)]
struct SegmentFootprint {
    held: Footprint,
    /// Measured only if the volume is charged for it.
    allocated: Footprint,
}

impl SegmentFootprint {
    fn usage(&self) -> SnapshotUsage {
        let bytes = |footprint: Footprint| footprint.held_blocks.saturating_mul(BLOCK_BYTES as u64);
        SnapshotUsage {
            held_bytes: bytes(self.held),
            cells: self.held.cells,
            allocated_bytes: bytes(self.allocated),
            excess_bytes: self.allocated.excess_extents.saturating_mul(EXTENT_BYTES),
        }
    }
}

/// Returns the usage of each segment that has shards.
pub(super) async fn measure<E: Environment>(
    session: &Session<'_, E>,
) -> Result<BTreeMap<u32, SnapshotUsage>, AgentError> {
    let needs_allocation = session.history().committed().is_charged_for_allocation();
    let cores = session.on_cores(async move |shards| {
        let held = shards.footprint().await?;
        let allocated = if needs_allocation { shards.allocation().await? } else { BTreeMap::new() };
        Ok((held, allocated))
    });
    let mut segments = BTreeMap::<SegmentIndex, SegmentFootprint>::new();
    for (held, allocated) in cores.await? {
        for (index, found) in held {
            segments.entry(index).or_default().held += found;
        }
        for (index, found) in allocated {
            segments.entry(index).and_modify(|sum| sum.allocated += found);
        }
    }
    Ok(segments.into_iter().map(|(index, footprint)| (index.0, footprint.usage())).collect())
}
