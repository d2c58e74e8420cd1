//! Schedules scrubs. Volumes are scrubbed one at a time, so that one rate limit covers the node. An interrupted pass
//! resumes after a restart.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use ashlar_reactor::CoreId;
use ashlar_replication::scrub::Position;
use uuid::Uuid;

use super::core_state;
use super::engine::{Engine, EngineError};
use super::hotplug::now_s;
use crate::config::ScrubSettings;
use crate::state::{ScrubState, State};

/// Interval for checking whether a pass is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for persisting the scrub position. Work since the last checkpoint is repeated after a restart.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// Start position of a pass.
const START: Position = Position { segment: 0, extent: 0 };

/// Returns the scrub state of a new volume, which counts as just scrubbed.
pub(super) fn initial_state() -> ScrubState {
    ScrubState { started_s: Some(now_s()), ended_s: None, position: None }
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

/// Scrubs all volumes until the node stops.
pub(super) async fn run(engine: Weak<Engine>, settings: ScrubSettings) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(strong) = engine.upgrade() else { return };
        let next = next_pass(&strong, settings.interval).await;
        drop(strong);
        let outcome = match next {
            Ok(Some(next)) => run_pass(&engine, next, settings).await,
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            // Expected during shutdown. Other failures are retried on the next iteration.
            tracing::debug!(%error, "scrub pass failed");
        }
    }
}

/// A pass that is due.
struct ScrubPass {
    volume: Uuid,
    name: String,
    from: Position,
    /// The cores on which the volume is open.
    cores: Vec<CoreId>,
}

async fn next_pass(engine: &Engine, interval: Duration) -> Result<Option<ScrubPass>, EngineError> {
    let mut open: BTreeMap<Uuid, Vec<CoreId>> = BTreeMap::new();
    for core in engine.cores.ids() {
        for id in engine.cores.run_on(core, || async { core_state::open_volumes() }).await? {
            open.entry(id).or_default().push(core);
        }
    }
    let state = engine.metadata.state()?;
    let is_known = |id: &Uuid| state.volumes.contains_key(id) || state.scrubs.contains_key(id);
    let new: Vec<Uuid> = open.keys().copied().filter(|id| !is_known(id)).collect();
    if !new.is_empty() {
        // First time as primary for these cluster volumes. Assume that the previous primary scrubbed them.
        let register = move |state: &mut State| {
            state.scrubs.extend(new.into_iter().map(|id| (id, initial_state())));
        };
        engine.metadata.update(register).await?;
    }
    let now_s = now_s();
    let standalone = state.volumes.iter().map(|(id, volume)| (*id, volume.name.clone(), volume.scrub));
    let clustered = state.scrubs.iter().map(|(id, scrub)| (*id, id.to_string(), *scrub));
    let due = standalone.chain(clustered).filter_map(|(id, name, scrub)| {
        let from = due(&scrub, now_s, interval)?;
        Some((scrub.started_s, id, name, from))
    });
    let mut due: Vec<_> = due.collect();
    // Least recently scrubbed first.
    due.sort_by_key(|(started_s, id, ..)| (*started_s, *id));
    let next = due.into_iter().find_map(|(_, volume, name, from)| {
        let cores = open.remove(&volume)?;
        Some(ScrubPass { volume, name, from, cores })
    });
    Ok(next)
}

/// Updates and persists a volume's scrub progress.
async fn update_progress(
    engine: &Weak<Engine>,
    volume: Uuid,
    change: impl FnOnce(&mut ScrubState) + Send + 'static,
) -> Result<(), EngineError> {
    let Some(engine) = engine.upgrade() else { return Ok(()) };
    let updated = engine.metadata.update(move |state| {
        if let Some(scrub) = state.scrub_mut(volume) {
            change(scrub);
        }
    });
    Ok(updated.await?)
}

/// Runs a pass until it completes or the volume is closed.
async fn run_pass(
    engine: &Weak<Engine>,
    next: ScrubPass,
    settings: ScrubSettings,
) -> Result<(), EngineError> {
    let ScrubPass { volume, name, from, cores } = next;
    let is_new_pass = from == START;
    let position = (from.segment, from.extent);
    update_progress(engine, volume, move |scrub| {
        scrub.position = Some(position);
        if is_new_pass {
            scrub.started_s = Some(now_s());
        }
    })
    .await?;
    let Some(handle) = engine.upgrade().map(|engine| engine.cores.clone()) else { return Ok(()) };
    tracing::info!(volume = %name, segment = position.0, extent = position.1, "scrub started");
    let bytes_per_s = (settings.bytes_per_s / (cores.len() as u64).max(1)).max(1);
    let running = cores.iter().map(|core| {
        handle.run_on(*core, move || async move { core_state::scrub(volume, from, bytes_per_s).await })
    });
    let mut all = std::pin::pin!(futures_util::future::join_all(running));
    let completed = loop {
        match tokio::time::timeout(CHECKPOINT_INTERVAL, &mut all).await {
            Ok(completed) => break completed,
            Err(_) => checkpoint(engine, volume).await?,
        }
    };
    for completed in completed {
        if !completed? {
            tracing::info!(volume = %name, "scrub interrupted; it resumes when the volume is reopened");
            return Ok(());
        }
    }
    update_progress(engine, volume, |scrub| {
        scrub.position = None;
        scrub.ended_s = Some(now_s());
    })
    .await?;
    tracing::info!(volume = %name, "scrub completed");
    Ok(())
}

/// Persists the position of the slowest core.
async fn checkpoint(engine: &Weak<Engine>, volume: Uuid) -> Result<(), EngineError> {
    let Some(strong) = engine.upgrade() else { return Ok(()) };
    let mut slowest: Option<Position> = None;
    for core in strong.cores.ids() {
        let position =
            strong.cores.run_on(core, move || async move { core_state::scrub_position(volume) }).await?;
        slowest = [slowest, position].into_iter().flatten().min();
    }
    drop(strong);
    match slowest {
        Some(Position { segment, extent }) => {
            update_progress(engine, volume, move |scrub| scrub.position = Some((segment, extent))).await
        }
        // All cores have finished.
        None => Ok(()),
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
        assert_eq!(due(&initial_state(), now_s(), HOUR), None);
    }

    #[test]
    fn interrupted_pass_resumes_immediately() {
        let scrub = ScrubState { started_s: Some(1000), ended_s: Some(900), position: Some((2, 7)) };
        assert_eq!(due(&scrub, 1001, HOUR), Some(Position { segment: 2, extent: 7 }));
    }
}
