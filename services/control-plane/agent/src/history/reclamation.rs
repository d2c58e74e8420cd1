//! Frees the space of deleted snapshots, and reports what the others hold (SNAPSHOTS A4, CONTROL C33).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::apply::Rejection;
use ashlar_control::command::SnapshotChange;
use ashlar_control::state::{History, Segment, SnapshotUsage, Volume};
use ashlar_io::{BLOCK_BYTES, Bug, Instant};
use ashlar_store::lane::Footprint;
use ashlar_volume::Platform as _;

use super::Session;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::open_history::OpenHistory;

/// Time between runs while the record is unchanged. Discards leave free cells, and writes change the reported usage.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

/// Delay after the first run that leaves work. It doubles with each further one.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Longest delay after a run that left work because a device was full, a shard was moving or a replica failed.
const DEFERRED_INTERVAL: Duration = Duration::from_secs(10);

/// The last successful run of reclamation.
#[derive(Clone)]
pub(super) struct LastRun {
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
        deleted(&self.volume.history) != deleted(&volume.history)
            || self.volume.integrity.lost != volume.integrity.lost
            || self.volume.integrity.scrub != volume.integrity.scrub
                && (self.corrupt_blocks > 0 || volume.integrity.running_scrub().is_none())
            || self.volume.segments.iter().map(basis).ne(volume.segments.iter().map(basis))
    }
}

/// Returns the applied record, unless a snapshot is pending, during which reports are rejected.
fn without_cut(history: &OpenHistory) -> Option<Rc<Volume>> {
    history.applied().filter(|volume| volume.history.cut.is_none() && !volume.history.is_plain())
}

impl<E: Environment> Session<'_, E> {
    pub(super) async fn reclamation_due(&self, last_run: &RefCell<Option<LastRun>>) -> Rc<Volume> {
        let last_run = last_run.borrow().clone();
        let now = self.agent.platform().now();
        if let Some(last) = last_run.filter(|last| last.next_at > now) {
            let outdated = self.history.wait_until(|history| {
                history.applied().is_some_and(|volume| {
                    last.is_outdated(&volume) || volume.history.reported_revision != volume.history.revision
                })
            });
            self.agent.timeout(last.next_at - now, outdated).await;
        }
        self.history.wait_for(without_cut).await
    }

    pub(super) async fn reclaim(
        &self,
        volume: Rc<Volume>,
        last_run: &RefCell<Option<LastRun>>,
    ) -> Result<(), AgentError> {
        let now = self.agent.platform().now();
        if last_run.borrow().as_ref().is_some_and(|last| last.next_at > now && !last.is_outdated(&volume)) {
            return self.report_usage(&volume).await;
        }
        let results = match self.agent.bug(Bug::AgentSkipsReclaim) {
            true => Vec::new(),
            false => self.on_cores(async |shards| Ok(shards.reclaim().await?)).await?,
        };
        let corrupt_blocks = results.iter().map(|result| result.corrupt_blocks).fold(0, u64::saturating_add);
        // Blocks that no replica can repair must not cause a scrub after every run.
        if corrupt_blocks > last_run.borrow().as_ref().map_or(0, |last| last.corrupt_blocks) {
            self.agent.engine.request_scrub(self.id.0).await?;
        }
        self.report_usage(&volume).await?;
        let previous =
            last_run.take().filter(|last| !last.is_outdated(&volume)).and_then(|last| last.backoff);
        let delay = previous.map_or(RETRY_INTERVAL, |delay| delay * 2);
        let backoff = match results.iter().any(|result| result.is_deferred) {
            true => Some(delay.min(DEFERRED_INTERVAL)),
            // A read error may be transient, and a host's read or the scrub may repair a block at any time.
            false => (corrupt_blocks > 0).then_some(delay.min(IDLE_INTERVAL)),
        };
        last_run.replace(Some(LastRun {
            volume,
            next_at: self.agent.platform().now() + backoff.unwrap_or(IDLE_INTERVAL),
            backoff,
            corrupt_blocks,
        }));
        Ok(())
    }

    async fn report_usage(&self, volume: &Volume) -> Result<(), AgentError> {
        let revision = volume.history.revision;
        let segments = self.measure().await?;
        let is_recorded = (0..).zip(&volume.segments).all(|(index, segment)| {
            segment.history.usage == segments.get(&index).copied().unwrap_or_default()
        });
        if is_recorded && volume.history.reported_revision == revision {
            return Ok(());
        }
        // The snapshots that a report covers survive the loss of the control plane (CONTROL C37).
        self.agent.save_records(&self.agent.env.read_local().await?, [self.id]).await?;
        match self.commit(SnapshotChange::ReportUsage { proposer: self.proposer(), revision, segments }).await
        {
            // A newer revision causes another run.
            Ok(()) | Err(AgentError::Rejected(Rejection::StaleEpoch { .. })) => {}
            Err(error) => return Err(error),
        }
        self.wait_for_effect(|history| {
            history.applied().is_some_and(|new| {
                new.history.revision != revision || new.history.reported_revision == revision
            })
        })
        .await;
        Ok(())
    }

    /// Returns the usage of each segment that has shards.
    pub(super) async fn measure(&self) -> Result<BTreeMap<u32, SnapshotUsage>, AgentError> {
        let is_thin = self.history.committed().history.is_thin();
        let cores = self.on_cores(async move |shards| {
            Ok((
                shards.footprint().await?,
                if is_thin { shards.allocation().await? } else { BTreeMap::new() },
            ))
        });
        let mut segments = BTreeMap::<u32, (Footprint, Footprint)>::new();
        for (held, allocated) in cores.await? {
            held.into_iter().for_each(|(index, found)| segments.entry(index).or_default().0 += found);
            allocated
                .into_iter()
                .for_each(|(index, found)| _ = segments.entry(index).and_modify(|sum| sum.1 += found));
        }
        let bytes = |footprint: Footprint| footprint.held_blocks.saturating_mul(BLOCK_BYTES as u64);
        let usage = |(held, allocated): (Footprint, Footprint)| SnapshotUsage {
            held_bytes: bytes(held),
            cells: held.cells,
            allocated_bytes: bytes(allocated),
        };
        Ok(segments.into_iter().map(|(index, footprint)| (index, usage(footprint))).collect())
    }
}
