//! Runs the scrub that an operator has requested, and records its progress for the next primary (CONTROL C43).

use std::time::Duration;

use ashlar_control::integrity::{IntegrityCommand, Scrub, ScrubCounts};
use ashlar_control::revision::StateRevision;
use ashlar_replication::scrub::Position;
use ashlar_volume::task::until;
use ashlar_volume::{PassEnd, Platform};

use crate::conversions::layout;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::integrity::lost_blocks::LostBlocks;
use crate::session::{Activity, Session};

/// Delay between attempts to report a finished pass while the control plane is unavailable.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs one requested scrub at a time.
pub(super) struct RequestedScrub<'a, E: Environment> {
    session: &'a Session<'a, E>,
    lost_blocks: &'a LostBlocks<'a, E>,
}

impl<'a, E: Environment> RequestedScrub<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>, lost_blocks: &'a LostBlocks<'a, E>) -> Self {
        Self { session, lost_blocks }
    }

    /// Returns the scrub `id`, unless it has ended.
    fn running_scrub(&self, id: StateRevision) -> Option<Scrub> {
        self.session.history().committed().integrity.running_scrub().filter(|scrub| scrub.id == id)
    }

    /// Returns the counters of all cores, which have accumulated since the volume was opened.
    async fn scrub_counters(&self) -> Result<ScrubCounts, AgentError> {
        let cores = self.session.on_shards(async |shards| {
            let status = shards.status();
            ScrubCounts {
                verified_bytes: status.scrub.verified_bytes,
                bad_blocks: status.scrub.bad_blocks,
                repaired_blocks: status.counts.repaired,
                divergent_blocks: status.scrub.divergent_blocks,
                lost_blocks: status.scrub.lost_blocks,
                unread_blocks: status.scrub.unread_blocks,
            }
        });
        let mut total = ScrubCounts::default();
        for counts in cores.await? {
            total = total.combine(counts, u64::saturating_add);
        }
        Ok(total)
    }
}

impl<E: Environment> Activity for RequestedScrub<'_, E> {
    type Work = Scrub;

    async fn due(&self) -> Scrub {
        self.session.history().wait_for(|history| history.committed().integrity.running_scrub()).await
    }

    /// Continues the scrub `id` from its last checkpoint until it finishes or is canceled.
    async fn perform(&self, Scrub { id, .. }: Scrub) -> Result<(), AgentError> {
        let engine = self.session.node().engine();
        let has_ended = || self.running_scrub(id).is_none();
        let permit =
            until(self.session.history().wait_until(|_| has_ended()), engine.scrubber().scrub_permit()).await;
        let Some(permit) = permit else { return Ok(()) };
        let Some(scrub) = self.running_scrub(id) else { return Ok(()) };
        let layout = layout(&self.session.history().committed())?;
        let first = layout.pieces(scrub.offset, 1).next();
        let from = first.map_or_else(Position::default, |piece| Position {
            segment: piece.segment,
            extent: piece.extent,
        });
        let baseline = self.scrub_counters().await?;
        let report = async |offset| {
            let found = self.scrub_counters().await?.combine(baseline, u64::saturating_sub);
            let counts = scrub.counts.combine(found, u64::saturating_add);
            let change =
                IntegrityCommand::ReportScrub { proposer: self.session.proposer(), id, offset, counts };
            self.session.commit_integrity(change).await
        };
        let checkpoint = async |Position { segment, extent }| {
            // Without the checkpoint, a new primary merely repeats more work.
            if let Err(error) = report(Some(layout.offset(segment, extent))).await {
                tracing::debug!(volume = %self.session.id(), %error, "failed to record scrub progress");
            }
        };
        match engine.scrubber().scrub(&permit, self.session.id(), from, has_ended, checkpoint).await? {
            PassEnd::Completed => drop(permit),
            PassEnd::Stopped(_) => return Ok(()),
            PassEnd::Interrupted => return Err(AgentError::NotPrimary),
        }
        // The operator reads the lost blocks as soon as the scrub has finished.
        let finish = async || {
            self.lost_blocks.record().await?;
            report(None).await
        };
        loop {
            match finish().await {
                Ok(()) => break,
                // An error would repeat the pass from its last checkpoint.
                Err(AgentError::Control(_)) => {
                    self.session.node().platform().sleep(REPORT_RETRY_INTERVAL).await
                }
                Err(error) => return Err(error),
            }
        }
        self.session.wait_for_effect(|_| has_ended()).await;
        Ok(())
    }
}
