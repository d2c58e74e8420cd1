//! Schedules scrubs. Volumes are scrubbed one at a time, so that one rate limit covers the node. An interrupted pass
//! resumes after a restart.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_replication::scrub::Position;
use ashlar_store::qos::TokenBucket;
use uuid::Uuid;

use crate::engine::Engine;
use crate::error::EngineError;
use crate::platform::Platform;
use crate::settings::ScrubSettings;
use crate::state::{ScrubState, StateError};
use crate::task::until;

/// Interval for checking whether a pass is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for persisting the scrub position. Work since the last checkpoint is repeated after a restart.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// Start position of a pass.
const START: Position = Position { segment: 0, extent: 0 };

/// Returns the state of a volume that is new on this node. It counts as just scrubbed.
fn initial_state(now_s: u64) -> ScrubState {
    ScrubState { started_s: Some(now_s), ended_s: None, position: None }
}

/// Returns the position to start or resume from, if a pass is due.
fn due(scrub: &ScrubState, now_s: u64, interval: Duration) -> Option<Position> {
    if let Some((segment, extent)) = scrub.position {
        return Some(Position { segment, extent });
    }
    // If the clock went backward, the age is unknown, so scrub now.
    let age_s = scrub.started_s.and_then(|started_s| now_s.checked_sub(started_s));
    age_s.is_none_or(|age_s| age_s >= interval.as_secs()).then_some(START)
}

pub(crate) async fn run<P: Platform>(engine: Rc<Engine<P>>, settings: ScrubSettings) {
    loop {
        engine.platform.sleep(POLL_INTERVAL).await;
        // Fails only at shutdown or if the metadata store cannot write, which it logs.
        let _ = engine.scrub_next(settings).await;
    }
}

impl<P: Platform> Engine<P> {
    /// Scrubs the least recently scrubbed open volume, if a pass is due.
    async fn scrub_next(&self, settings: ScrubSettings) -> Result<(), EngineError> {
        let open = self.platform.run_on(0, |core| async move { core.map_volumes(|_| ()).await }).await?;
        let (state, now_s) = (self.state()?, self.platform.unix_time_s());
        // Include volumes with another primary, so that a failover to this node does not restart the interval.
        let new = open.keys().chain(state.volume_records.keys()).filter(|id| !state.scrubs.contains_key(*id));
        let new: Vec<_> = new.map(|id| (*id, initial_state(now_s))).collect();
        if !new.is_empty() {
            self.metadata.update(|state| state.scrubs.extend(new)).await?;
        }
        let candidates = state.scrubs.iter().filter(|(id, _)| open.contains_key(id));
        let passes = candidates
            .filter_map(|(id, scrub)| Some((scrub.started_s, *id, due(scrub, now_s, settings.interval)?)));
        match passes.min() {
            Some((_, volume, from)) => self.scrub(volume, from, settings).await,
            None => Ok(()),
        }
    }

    /// Makes a volume's next pass due, if scrubbing is enabled.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn request_scrub(&self, volume: Uuid) -> Result<(), StateError> {
        self.update_scrub(volume, |scrub| scrub.started_s = None).await
    }

    async fn update_scrub(
        &self,
        volume: Uuid,
        change: impl FnOnce(&mut ScrubState) + Send + 'static,
    ) -> Result<(), StateError> {
        self.metadata.update(move |state| state.scrubs.get_mut(&volume).map_or((), change)).await
    }

    /// Runs a pass until it completes or the volume is closed.
    async fn scrub(&self, id: Uuid, from: Position, settings: ScrubSettings) -> Result<(), EngineError> {
        if from == START {
            let now_s = Some(self.platform.unix_time_s());
            self.update_scrub(id, move |scrub| (scrub.position, scrub.started_s) = (Some((0, 0)), now_s))
                .await?;
        }
        tracing::info!(volume = %id, segment = from.segment, extent = from.extent, "scrub started");
        let limit = TokenBucket::from(settings.bytes_per_s);
        let mut pass = pin!(self.on_all_cores(move |core| async move {
            let volume = core.volume(id)?;
            volume.closed.run(volume.shards.scrub(from, limit)).await
        }));
        let completed = loop {
            if let Some(completed) = until(self.platform.sleep(CHECKPOINT_INTERVAL), &mut pass).await {
                break completed?;
            }
            let positions =
                self.on_all_cores(move |core| async move { core.volume(id)?.shards.status().scrub.position });
            if let Some(Position { segment, extent }) = positions.await?.into_iter().flatten().min() {
                // The pass keeps running on the cores, so a failed checkpoint must not end this task.
                let _ = self.update_scrub(id, move |scrub| scrub.position = Some((segment, extent))).await;
            }
        };
        if completed.contains(&None) {
            tracing::info!(volume = %id, "scrub interrupted; it resumes when the volume is reopened");
            return Ok(());
        }
        let now_s = Some(self.platform.unix_time_s());
        self.update_scrub(id, move |scrub| (scrub.position, scrub.ended_s) = (None, now_s)).await?;
        tracing::info!(volume = %id, "scrub completed");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn pass_is_due_one_interval_after_last_start() {
        let scrub = |started_s| ScrubState { started_s, ended_s: None, position: None };
        assert_eq!(due(&scrub(Some(1000)), 4599, HOUR), None);
        assert_eq!(due(&scrub(Some(1000)), 4600, HOUR), Some(START));
        assert_eq!(due(&scrub(None), 0, HOUR), Some(START), "never scrubbed");
        assert_eq!(due(&scrub(Some(1000)), 999, HOUR), Some(START), "the clock was set back");
        assert_eq!(due(&initial_state(1000), 1000, HOUR), None);
    }

    #[test]
    fn interrupted_pass_resumes_immediately() {
        let scrub = ScrubState { started_s: Some(1000), ended_s: Some(900), position: Some((2, 7)) };
        assert_eq!(due(&scrub, 1001, HOUR), Some(Position { segment: 2, extent: 7 }));
    }
}
