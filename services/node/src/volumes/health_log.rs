//! Logs the health of standalone volumes, aggregating events across blocks and segments and limiting the rate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::{Duration, Instant};

use ashlar_replication::Layout;
use ashlar_replication::status::Counts;
use uuid::Uuid;

use super::core_state;
use super::engine::{Engine, EngineError};
use super::status::pool_name;
use crate::state::{InSync, State};

/// Interval between replica health checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Block counters are collected less often, because that visits every shard.
const POLLS_PER_BLOCK_CHECK: u64 = 4;

/// Minimum interval between messages on the same subject. Events in between are aggregated.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The last value logged for a subject, and when.
#[derive(Debug, Clone, Copy)]
struct LastLogged<T> {
    value: T,
    time: Instant,
}

/// Rate-limiting state of the health log.
#[derive(Debug, Default)]
pub(super) struct HealthLog {
    /// Number of out-of-sync segments, by volume and pool.
    out_of_sync: BTreeMap<(Uuid, Uuid), LastLogged<usize>>,
    /// Replicas whose removal from an in-sync set has not been logged yet, by volume and pool.
    removed: BTreeSet<(Uuid, Uuid)>,
    /// Block error counters by volume.
    blocks: BTreeMap<Uuid, LastLogged<Counts>>,
}

/// Logs health changes until the engine is dropped.
pub(super) async fn run(engine: Weak<Engine>) {
    for poll in 0_u64.. {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(engine) = engine.upgrade() else { return };
        let result = match poll.is_multiple_of(POLLS_PER_BLOCK_CHECK) {
            true => engine.log_health().await,
            false => engine.log_replica_health().await,
        };
        if let Err(error) = result {
            // Expected during shutdown.
            tracing::debug!(%error, "failed to check volume health");
        }
    }
}

/// Counts out-of-sync segments by volume and pool.
fn out_of_sync(state: &State) -> BTreeMap<(Uuid, Uuid), usize> {
    let mut out_of_sync = BTreeMap::new();
    for (id, volume) in &state.volumes {
        for replica in volume.segments.iter().flat_map(|segment| &segment.replicas) {
            *out_of_sync.entry((*id, replica.pool)).or_default() +=
                usize::from(replica.in_sync == InSync::No);
        }
    }
    out_of_sync
}

impl HealthLog {
    /// Creates the log and reports replicas that are already out of sync at startup.
    pub(super) fn at_start(state: &State) -> HealthLog {
        let mut log = HealthLog::default();
        log.log_replicas(state, Instant::now(), |_, _| "already out of sync at startup".to_owned());
        log
    }

    fn log_replicas(&mut self, state: &State, now: Instant, reason: impl Fn(&str, &str) -> String) {
        let out_of_sync = out_of_sync(state);
        self.out_of_sync.retain(|replica, _| out_of_sync.contains_key(replica));
        self.removed.retain(|replica| out_of_sync.contains_key(replica));
        for ((id, pool), segments) in out_of_sync {
            let last = self.out_of_sync.get(&(id, pool)).copied();
            let before = last.map_or(0, |last| last.value);
            let name = state.volumes.get(&id).map_or("", |volume| &volume.name);
            let pool_name = pool_name(state, pool);
            let is_due = last.is_none_or(|last| now - last.time >= LOG_INTERVAL);
            // The replica may have left the in-sync set and rejoined between two polls.
            let was_out_of_sync = is_due && self.removed.contains(&(id, pool));
            if segments > before && is_due {
                let reason = reason(name, &pool_name);
                tracing::warn!(volume = name, pool = pool_name, segments, reason, "replica is out of sync");
            } else if segments == 0 && (before > 0 || was_out_of_sync) {
                tracing::info!(volume = name, pool = pool_name, "replica is in sync");
            } else if segments >= before {
                continue;
            }
            self.removed.remove(&(id, pool));
            self.out_of_sync.insert((id, pool), LastLogged { value: segments, time: now });
        }
    }

    fn log_block_errors(&mut self, state: &State, now: Instant, found: &BTreeMap<Uuid, Counts>) {
        self.blocks.retain(|id, _| state.volumes.contains_key(id));
        for (id, counts) in found {
            let last = self.blocks.get(id).copied();
            if last.is_some_and(|last| now - last.time < LOG_INTERVAL) {
                continue;
            }
            // Counters reset when a volume is reopened.
            let before = last.map(|last| last.value).filter(|logged| logged.corrupted <= counts.corrupted);
            let before = before.unwrap_or_default();
            let Some(volume) = state.volumes.get(id) else { continue };
            let name = &volume.name;
            let [bad, repaired, lost, arbitrated] = [
                counts.corrupted - before.corrupted,
                counts.repaired.saturating_sub(before.repaired),
                counts.lost.saturating_sub(before.lost),
                counts.arbitrated.saturating_sub(before.arbitrated),
            ];
            if [bad, repaired, lost, arbitrated] == [0; 4] {
                continue;
            }
            if lost > 0 {
                let layout = Layout::new(volume.bytes, volume.segment_bytes, volume.shards).ok();
                let offset = layout.zip(counts.lost_at).map(|(layout, at)| {
                    layout.offset(at.segment, at.extent) + u64::from(at.block) * ashlar_io::BLOCK_BYTES as u64
                });
                tracing::error!(
                    volume = name,
                    blocks = lost,
                    offset,
                    "unrecoverable read: no replica has valid data"
                );
            }
            if arbitrated > 0 {
                tracing::warn!(
                    volume = name,
                    blocks = arbitrated,
                    "no replica of some blocks passed verification after a crash; copied one replica's data to all"
                );
            }
            if bad > 0 || repaired > 0 {
                tracing::warn!(volume = name, blocks = bad, repaired, "detected corrupt blocks");
            }
            self.blocks.insert(*id, LastLogged { value: *counts, time: now });
        }
    }
}

impl Engine {
    /// Logs block errors and replica changes since the last call.
    ///
    /// # Errors
    /// Fails if a core is unreachable.
    pub async fn log_health(&self) -> Result<(), EngineError> {
        let mut found: BTreeMap<Uuid, Counts> = BTreeMap::new();
        for core in self.cores.ids() {
            for (id, counts) in self.cores.run_on(core, core_state::counts).await? {
                let sum = found.entry(id).or_default();
                *sum = *sum + counts;
            }
        }
        let state = self.metadata.state()?;
        self.health_log.lock().await.log_block_errors(&state, Instant::now(), &found);
        self.log_replica_health().await
    }

    async fn log_replica_health(&self) -> Result<(), EngineError> {
        let log = &mut *self.health_log.lock().await;
        // Take the removals before reading the state, so that a removed replica shown as in sync has really rejoined.
        log.removed.extend(self.membership.take_removed());
        let (state, now) = (self.metadata.state()?, Instant::now());
        // Only the cores know the reason for a removal, so query them only when needed.
        let any_removed = out_of_sync(&state)
            .into_iter()
            .any(|(replica, segments)| segments > log.out_of_sync.get(&replica).map_or(0, |last| last.value));
        let statuses = if any_removed { self.volumes().await? } else { Vec::new() };
        log.log_replicas(&state, now, |volume, pool| {
            let volume = statuses.iter().find(|status| status.name == volume);
            let replica =
                volume.and_then(|volume| volume.replicas.iter().find(|replica| replica.pool == pool));
            replica
                .and_then(|replica| replica.reason.clone())
                .unwrap_or_else(|| "resync in progress".to_owned())
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_replication::status::BlockAddress;

    use super::*;
    use crate::state::{ReplicaState, ScrubState, SegmentState, VolumeState};

    const VOLUME: Uuid = Uuid::from_u128(1);
    const POOL: Uuid = Uuid::from_u128(2);

    /// Returns a state with one volume whose replica is out of sync in the first `out_of_sync` segments.
    fn state(segments: usize, out_of_sync: usize) -> State {
        let segment = |index| {
            let in_sync = if index < out_of_sync { InSync::No } else { InSync::Yes };
            let replica = ReplicaState { id: Uuid::nil(), pool: POOL, devices: [].into(), in_sync };
            SegmentState { membership_epoch: 1, replicas: vec![replica] }
        };
        let volume = VolumeState {
            name: "db".to_owned(),
            bytes: 1 << 30,
            segment_bytes: 1 << 30,
            shards: 32,
            primary_epoch: 1,
            segments: (0..segments).map(segment).collect(),
            scrub: ScrubState::default(),
        };
        let mut state = State::new(Uuid::nil());
        state.volumes.insert(VOLUME, volume);
        state
    }

    #[test]
    fn out_of_sync_warnings_are_rate_limited() {
        let (mut log, start) = (HealthLog::default(), Instant::now());
        let mut poll = |now, out_of_sync| {
            log.log_replicas(&state(64, out_of_sync), now, |_, _| String::new());
            log.out_of_sync[&(VOLUME, POOL)].value
        };
        assert_eq!((1..=64).map(|out_of_sync| poll(start, out_of_sync)).collect::<Vec<_>>(), [1; 64]);
        assert_eq!(poll(start + LOG_INTERVAL, 64), 64);
        assert_eq!(poll(start + LOG_INTERVAL, 0), 0, "recovery is logged immediately");
        assert_eq!(poll(start + LOG_INTERVAL, 64), 0, "flapping is rate limited");
    }

    #[test]
    fn logs_replica_that_resynced_between_polls() {
        let (mut log, start) = (HealthLog::default(), Instant::now());
        let mut poll = |now, removed: bool| {
            log.removed.extend(removed.then_some((VOLUME, POOL)));
            log.log_replicas(&state(1, 0), now, |_, _| String::new());
            log.out_of_sync.get(&(VOLUME, POOL)).map(|last| last.time)
        };
        assert_eq!(poll(start, false), None);
        assert_eq!(poll(start, true), Some(start));
        let soon = start + LOG_INTERVAL / 2;
        assert_eq!(poll(soon, true), Some(start), "flapping is rate limited");
        assert_eq!(
            poll(start + LOG_INTERVAL, false),
            Some(start + LOG_INTERVAL),
            "a suppressed event is logged later"
        );
    }

    #[test]
    fn block_errors_are_aggregated() {
        let (mut log, state, start) = (HealthLog::default(), state(1, 0), Instant::now());
        let lost_at = Some(BlockAddress { segment: 0, extent: 1, block: 1 });
        let mut poll = |now, corrupted| {
            let counts = Counts { corrupted, lost: corrupted, lost_at, ..Counts::default() };
            log.log_block_errors(&state, now, &[(VOLUME, counts)].into());
            log.blocks.get(&VOLUME).map(|last| last.value.corrupted)
        };
        assert_eq!([poll(start, 0), poll(start, 3), poll(start, 700)], [None, Some(3), Some(3)]);
        assert_eq!(poll(start + LOG_INTERVAL, 900), Some(900));
        assert_eq!(poll(start + 2 * LOG_INTERVAL, 2), Some(2), "counters reset on reopen");
    }
}
