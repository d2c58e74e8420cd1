//! Schedules scrubs, which share one rate limit for the node.
//!
//! Periodic passes run one at a time, and an interrupted one resumes after a restart. Passes that an operator requests
//! take precedence: the periodic pass stops at its next extent, and resumes when none of them is left (CONTROL C43).

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{CoreId, SegmentIndex, VolumeId};
use ashlar_replication::scrub::{Position, ScrubOutcome};
use ashlar_store::ExtentIndex;
use ashlar_store::qos::TokenBucket;
use imbl::OrdMap;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::EngineError;
use crate::platform::{CoreStopped, Platform};
use crate::settings::ScrubSettings;
use crate::state::{MetadataStore, ScrubState, StateError};
use crate::task::until;

/// Interval for checking whether a pass is due, or must stop.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for persisting the scrub position. Work since the last checkpoint is repeated after a restart.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// The unit of [`ScrubState::delay_h`].
const HOUR: Duration = Duration::from_secs(3600);

/// Maximum number of requested passes that run concurrently, so that a large volume does not hold up a small one. More
/// would only slow each other down.
const REQUESTED_PASSES_MAX: u32 = 4;

/// Start position of a pass.
const START: Position = Position { segment: SegmentIndex::FIRST, extent: ExtentIndex::FIRST };

/// The right to run a pass. Its holder must not run two on the same volume at once.
#[derive(Debug)]
pub struct ScrubPermit<'a> {
    _permit: SemaphorePermit<'a>,
}

/// How a pass ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PassEnd {
    /// All cores have reached the end of the volume.
    Completed,
    /// The pass was told to stop, and can resume at this position.
    Stopped(Position),
    /// The volume was closed or has failed.
    Interrupted,
}

/// Returns the state of a volume that is new on this node. It counts as just scrubbed.
fn initial_state(now_s: u64) -> ScrubState {
    ScrubState { started_s: Some(now_s), ..ScrubState::default() }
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

/// Adds an hour to the delay of each open volume whose pass is due or running.
fn add_hour(
    scrubs: &mut OrdMap<VolumeId, ScrubState>,
    open: &BTreeMap<VolumeId, ()>,
    now_s: u64,
    interval: Duration,
) {
    for id in open.keys() {
        if let Some(scrub) = scrubs.get_mut(id)
            && due(scrub, now_s, interval).is_some()
        {
            scrub.delay_h = scrub.delay_h.saturating_add(1);
        }
    }
}

/// Runs the periodic and the requested passes of a node.
pub struct Scrubber<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    settings: ScrubSettings,
    limit: TokenBucket,
    /// A requested pass takes one permit, and a periodic pass takes all.
    permits: Semaphore,
    /// Every requested pass holds a clone while it waits for its permit.
    waiters: Rc<()>,
}

impl<P: Platform> Scrubber<P> {
    pub(crate) fn new(platform: P, metadata: MetadataStore, settings: ScrubSettings) -> Self {
        let permits = Semaphore::new(REQUESTED_PASSES_MAX as usize);
        Self {
            platform,
            metadata,
            settings,
            limit: settings.bytes_per_s.into(),
            permits,
            waiters: Rc::default(),
        }
    }

    pub fn settings(&self) -> ScrubSettings {
        self.settings
    }

    /// Starts a pass over each open volume once per `interval`.
    pub(crate) async fn run(self: Rc<Self>, interval: Duration) {
        loop {
            self.platform.tick(POLL_INTERVAL).await;
            // Fails only at shutdown or if the metadata store cannot write, which it logs.
            let _ = self.scrub_next(interval).await;
        }
    }

    /// Counts the hours for which the pass over each open volume has been due. Unlike the age of the last pass, that
    /// grows neither while the node is down or another one is the primary, nor when the clock is set.
    pub(crate) async fn count_delays(self: Rc<Self>, interval: Duration) {
        loop {
            self.platform.sleep(HOUR).await;
            // Fails only at shutdown or if the metadata store cannot write, which it logs.
            let _ = self.count_hour(interval).await;
        }
    }

    async fn count_hour(&self, interval: Duration) -> Result<(), EngineError> {
        let open = self.open_volumes().await?;
        let now_s = self.platform.unix_time_s();
        Ok(self.metadata.update(move |state| add_hour(&mut state.scrubs, &open, now_s, interval)).await?)
    }

    async fn open_volumes(&self) -> Result<BTreeMap<VolumeId, ()>, CoreStopped> {
        self.platform.run_on(CoreId::FIRST, |core| async move { core.map_volumes(|_| ()).await }).await
    }

    /// Scrubs the least recently scrubbed open volume, if a pass is due.
    async fn scrub_next(&self, interval: Duration) -> Result<(), EngineError> {
        let open = self.open_volumes().await?;
        let state = self.metadata.state()?;
        let now_s = self.platform.unix_time_s();
        // Include volumes with another primary, so that a failover to this node does not restart the interval.
        let new = open.keys().chain(state.volume_records.keys()).filter(|id| !state.scrubs.contains_key(*id));
        let new: Vec<_> = new.map(|id| (*id, initial_state(now_s))).collect();
        if !new.is_empty() {
            self.metadata.update(|state| state.scrubs.extend(new)).await?;
        }
        let candidates = state.scrubs.iter().filter(|(id, _)| open.contains_key(id));
        let passes =
            candidates.filter_map(|(id, scrub)| Some((scrub.started_s, *id, due(scrub, now_s, interval)?)));
        let Some((_, volume, from)) = passes.min() else { return Ok(()) };
        let Ok(permit) = self.permits.try_acquire_many(REQUESTED_PASSES_MAX) else { return Ok(()) };
        self.scrub_periodically(&ScrubPermit { _permit: permit }, volume, from).await
    }

    /// Makes a volume's next periodic pass due, if those are enabled.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn request_scrub(&self, volume: VolumeId) -> Result<(), StateError> {
        self.update_scrub(volume, |scrub| scrub.started_s = None).await
    }

    async fn update_scrub(
        &self,
        volume: VolumeId,
        change: impl FnOnce(&mut ScrubState) + Send + 'static,
    ) -> Result<(), StateError> {
        let update = self.metadata.update(move |state| {
            if let Some(scrub) = state.scrubs.get_mut(&volume) {
                change(scrub);
            }
        });
        update.await
    }

    async fn scrub_periodically(
        &self,
        permit: &ScrubPermit<'_>,
        id: VolumeId,
        from: Position,
    ) -> Result<(), EngineError> {
        if from == START {
            let now_s = Some(self.platform.unix_time_s());
            let start = move |scrub: &mut ScrubState| {
                scrub.position = Some((START.segment, START.extent));
                scrub.started_s = now_s;
            };
            self.update_scrub(id, start).await?;
        }
        let save = async |Position { segment, extent }| {
            // The metadata store logs write errors, which only cause work to be repeated.
            let _ = self.update_scrub(id, move |scrub| scrub.position = Some((segment, extent))).await;
        };
        let is_preempted = || Rc::strong_count(&self.waiters) > 1;
        if let PassEnd::Stopped(position) = self.scrub(permit, id, from, is_preempted, &save).await? {
            save(position).await;
        }
        Ok(())
    }

    /// Stops the periodic pass, and waits until a requested one may run.
    pub async fn scrub_permit(&self) -> ScrubPermit<'_> {
        let _waiter = Rc::clone(&self.waiters);
        ScrubPermit { _permit: self.permits.acquire().await.expect("the semaphore is never closed") }
    }

    /// Runs a pass over an open volume until it ends or `must_stop` returns true, and periodically calls `checkpoint`
    /// with the position at which it could resume. If the future is dropped, the pass runs until the volume closes.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn scrub(
        &self,
        _: &ScrubPermit<'_>,
        id: VolumeId,
        from: Position,
        must_stop: impl Fn() -> bool,
        checkpoint: impl AsyncFn(Position),
    ) -> Result<PassEnd, CoreStopped> {
        tracing::info!(volume = %id, segment = from.segment.0, extent = from.extent.0, "scrub started");
        let limit = self.limit.clone();
        let mut pass = pin!(self.platform.on_all_cores(move |core| async move {
            let volume = core.volume(id)?;
            let stopped_at = volume.closed.run(volume.shards.scrub(from, limit)).await;
            // A pass skips over whatever a failed volume cannot read.
            if volume.needs_takeover() { None } else { stopped_at }
        }));
        let mut saved_at = self.platform.now();
        let cores = loop {
            if let Some(cores) = until(self.platform.sleep(POLL_INTERVAL), &mut pass).await {
                break cores?;
            }
            if must_stop() {
                let stop = self.platform.on_all_cores(move |core| async move {
                    if let Some(open) = core.volume(id) {
                        open.shards.stop_scrub();
                    }
                });
                stop.await?;
            } else if self.platform.now().since(saved_at) >= CHECKPOINT_INTERVAL {
                if let Some(position) = self.scrub_position(id).await? {
                    checkpoint(position).await;
                }
                saved_at = self.platform.now();
            }
        };
        let Some(outcomes) = Option::<Vec<_>>::from_iter(cores) else {
            tracing::info!(volume = %id, "scrub interrupted; it resumes when the volume is reopened");
            return Ok(PassEnd::Interrupted);
        };
        let positions = outcomes.into_iter().filter_map(|outcome| match outcome {
            ScrubOutcome::Finished => None,
            ScrubOutcome::Stopped(position) => Some(position),
        });
        if let Some(position) = positions.min() {
            tracing::info!(volume = %id, "scrub stopped");
            return Ok(PassEnd::Stopped(position));
        }
        let now_s = Some(self.platform.unix_time_s());
        let end = move |scrub: &mut ScrubState| {
            scrub.position = None;
            scrub.ended_s = now_s;
            scrub.delay_h = 0;
        };
        // The metadata store logs write errors, which only cause work to be repeated.
        let _ = self.update_scrub(id, end).await;
        tracing::info!(volume = %id, "scrub completed");
        Ok(PassEnd::Completed)
    }

    /// Returns the position of the slowest core, or `None` unless the volume is working and a pass is running.
    async fn scrub_position(&self, id: VolumeId) -> Result<Option<Position>, CoreStopped> {
        let cores = self.platform.on_all_cores(move |core| async move {
            let open = core.volume(id)?;
            if open.needs_takeover() {
                return None;
            }
            Some(open.shards.status().scrub.position)
        });
        let Some(positions) = Option::<Vec<_>>::from_iter(cores.await?) else { return Ok(None) };
        Ok(positions.into_iter().flatten().min())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_only_while_the_volume_is_open_and_due() {
        let [late, new, elsewhere] = [1, 2, 3].map(|number| VolumeId(uuid::Uuid::from_u128(number)));
        let now_s = 1000 * HOUR.as_secs();
        let states = [(late, initial_state(0)), (new, initial_state(now_s)), (elsewhere, initial_state(0))];
        let mut scrubs = OrdMap::from_iter(states);
        add_hour(&mut scrubs, &[(late, ()), (new, ())].into(), now_s, HOUR);
        assert_eq!([late, new, elsewhere].map(|id| scrubs[&id].delay_h), [1, 0, 0]);
    }

    #[test]
    fn pass_is_due_one_interval_after_last_start() {
        let scrub = |started_s| ScrubState { started_s, ..ScrubState::default() };
        assert_eq!(due(&scrub(Some(1000)), 4599, HOUR), None);
        assert_eq!(due(&scrub(Some(1000)), 4600, HOUR), Some(START));
        assert_eq!(due(&scrub(None), 0, HOUR), Some(START), "never scrubbed");
        assert_eq!(due(&scrub(Some(1000)), 999, HOUR), Some(START), "the clock was set back");
        assert_eq!(due(&initial_state(1000), 1000, HOUR), None);
    }

    #[test]
    fn interrupted_pass_resumes_immediately() {
        let scrub = ScrubState {
            started_s: Some(1000),
            ended_s: Some(900),
            position: Some((SegmentIndex(2), ExtentIndex(7))),
            delay_h: 0,
        };
        assert_eq!(
            due(&scrub, 1001, HOUR),
            Some(Position { segment: SegmentIndex(2), extent: ExtentIndex(7) })
        );
    }
}
