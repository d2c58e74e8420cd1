//! Runs the backup and restore jobs of one node.
//!
//! The cluster state alone tells which jobs are due, and a node starts and cancels them as that changes. Two nodes may
//! run the same job for a while; the state machine then fences one of them.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_backup::LiveObjects;
use ashlar_control::backups::{self, RunLink, Series, SeriesChange, SeriesJob};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::state::State;
use ashlar_io::sync::Notify;
use ashlar_io::{Instant, PrimaryEpoch};
use ashlar_proto::reason::Reason;
use ashlar_volume::task::{CancelSignal, until};
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tonic::Status;

use super::bandwidth::within_share;
use super::permits::Permits;
use super::recovery::continuation::{check_owner, describe_and_collect, update_description};
use super::restore::{begin_restore, choose_goal, reach_goal, record_restore_failure};
use super::targets::open_target;
use super::upload::upload_backup;
use super::verification::{
    begin_verification, continue_verification, due_verifications, record_verification_failure,
};
use super::{SeriesRef, change_series, job_failure, stored_link, target_status};
use crate::client::DataClient;

/// Minimum time between two looks at the state, and between two runs of a job.
const PASS_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum time between two looks.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Delay after the first failure of a job. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The same limit for a verification, each attempt of which may pay for the download of a run.
const VERIFY_BACKOFF_MAX: Duration = Duration::from_secs(900);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    /// Uploads the first pending backup.
    Upload { series: SeriesRef, number: u64 },
    /// Publishes a rename or a description, and deletes garbage. With an abandoned attempt, first waits until that can
    /// add no object.
    Collect { series: SeriesRef, abandoned_attempt: Option<u64> },
    /// Populates a volume in a primary epoch. A goal that a promotion sets makes it a new job, which starts at once.
    Restore { volume: VolumeId, epoch: PrimaryEpoch, has_goal: bool },
    /// Takes the next step of a scheduled verification.
    Verify { series: SeriesRef },
}

/// A job that is due on this node.
#[derive(Default)]
struct Slot {
    is_running: Cell<bool>,
    not_before: Cell<Option<Instant>>,
    backoff: Cell<Duration>,
    obsolete: CancelSignal,
}

/// Returns the head that was written last in each chain. It need not have the highest position: an adoption takes over
/// canceled backups whose manifests were never collected, and their runs branch off the chain.
fn last_heads<'a>(heads: impl Iterator<Item = &'a RunLink>) -> Vec<&'a RunLink> {
    let mut heads = Vec::from_iter(heads);
    heads.sort_by_key(|head| (head.chain, Reverse((head.attempt, head.position))));
    heads.dedup_by_key(|head| head.chain);
    heads
}

fn live_objects(state: &State, series: &Series) -> LiveObjects {
    let heads = state.backups.all_of(series).filter_map(|(_, backup)| backup.head());
    let heads = last_heads(heads.chain(series.parent.as_ref().map(|parent| &parent.chain.head)));
    let is_uploading = series.pending.first().is_some_and(|first| first.is_claimed);
    let has_unknown_head = state.backups.of(series.id).any(|(_, backup)| backup.head().is_none());
    LiveObjects {
        first_attempt: if has_unknown_head { series.term } else { 0 },
        backups: state.backups.all_of(series).map(|(number, _)| number).collect(),
        next_number: series.next_number,
        heads: heads.into_iter().map(stored_link).collect(),
        open_attempt: if is_uploading { series.next_attempt - 1 } else { series.next_attempt },
        name_revision: series.garbage_revision.0,
    }
}

/// Returns whether a job is moving data, or waiting for its turn to do so.
fn is_transferring(state: &State, job: &Job) -> bool {
    match job {
        Job::Upload { series, .. } => {
            series.find(state).is_ok_and(|series| !series.failures.contains_key(&SeriesJob::Upload))
        }
        Job::Restore { volume, .. } => {
            let restore = state.volumes.get(volume).and_then(|volume| volume.contents.restore());
            restore.is_some_and(|restore| restore.goal.is_some() && restore.failure.is_none())
        }
        _ => false,
    }
}

/// Runs the jobs of `node` for as long as it is polled.
pub async fn run_backup_jobs(client: &impl DataClient, node: NodeId) {
    // Each due job is queued at most once.
    let (queue, mut queued) = mpsc::unbounded_channel::<(Job, Rc<Slot>)>();
    let permits = &Permits::new();
    let finished = &Notify::new();
    let mut slots = BTreeMap::<Job, Rc<Slot>>::new();
    let run = stream::poll_fn(|context| queued.poll_recv(context)).for_each_concurrent(
        None,
        |(job, slot)| async move {
            if let Some(delay) = slot.obsolete.run(attempt_job(client, &job, &slot, permits)).await {
                slot.not_before.set(Some(client.now() + delay));
            }
            slot.is_running.set(false);
            finished.notify_one();
        },
    );
    let dispatch = async {
        loop {
            let Ok(state) = client.read_local().await else {
                client.sleep(BACKOFF_MIN * 2).await;
                continue;
            };
            // Jobs are derived from the replicated state on each pass, so a new primary needs no handover.
            let mut due = due_jobs(&state, node);
            let is_busy = due.iter().any(|job| is_transferring(&state, job));
            let verifications = due_verifications(&state, node, client.now_ms(), is_busy);
            due.extend(verifications.series.into_iter().map(|series| Job::Verify { series }));
            let mut delay = IDLE_INTERVAL.min(verifications.delay);
            let now = client.now();
            let mut before = std::mem::take(&mut slots);
            for job in due {
                let slot = before.remove(&job).unwrap_or_else(|| new_slot(client, &job, now));
                if let Some(not_before) = slot.not_before.get()
                    && not_before > now
                {
                    delay = delay.min(not_before.since(now));
                } else if !slot.is_running.get() {
                    slot.is_running.set(true);
                    let _ = queue.send((job.clone(), Rc::clone(&slot)));
                }
                slots.insert(job, slot);
            }
            // The remaining jobs are no longer due.
            for slot in before.values() {
                slot.obsolete.cancel();
            }
            let change = until(finished.notified(), client.wait_for_change(state.revision));
            until(client.sleep(delay), change).await;
            client.sleep(PASS_INTERVAL.saturating_sub(client.now().since(now))).await;
        }
    };
    join(run, dispatch).await.0
}

/// Creates the slot of a job that has just become due.
fn new_slot(client: &impl DataClient, job: &Job, now: Instant) -> Rc<Slot> {
    let slot = Slot::default();
    if matches!(job, Job::Collect { abandoned_attempt: Some(_), .. }) {
        slot.not_before.set(Some(now + client.backup_limits().upload_timeout));
    }
    Rc::new(slot)
}

/// Returns the jobs that are due on `node`.
fn due_jobs(state: &State, node: NodeId) -> BTreeSet<Job> {
    let mut due = BTreeSet::new();
    let fallback = state.nodes.iter().find(|(_, node)| !node.is_down).map(|(id, _)| *id);
    for (key, series) in &state.backups.series {
        // The volume may be hidden. Once it is gone, the first node that is up runs its jobs.
        let volume = state.volumes.get(&key.volume);
        let primary = volume.and_then(|volume| volume.primary).map(|primary| primary.node);
        let own = || SeriesRef { key: key.clone(), id: series.id };
        // Garbage collection needs no primary.
        if primary.or(fallback) == Some(node) {
            if series.garbage_revision != series.collected_revision
                || backups::changed_description(state, key, series).is_some()
            {
                due.insert(Job::Collect { series: own(), abandoned_attempt: None });
            }
            if series.abandoned_attempt.is_some() {
                due.insert(Job::Collect { series: own(), abandoned_attempt: series.abandoned_attempt });
            }
        }
        let uploader = if volume.is_some() { primary } else { fallback };
        if uploader != Some(node) {
            continue;
        }
        if let Some(first) = series.pending.first() {
            due.insert(Job::Upload { series: own(), number: first.number });
        }
    }
    // Without a target, no volume is being restored, unless a recovery has brought it back without its target. Its job
    // must then run to record that failure, or a promotion would wait for it forever.
    if state.backups.targets.is_empty() && state.node_reports.is_none() {
        return due;
    }
    for (id, volume) in &state.volumes {
        if let Some(restore) = volume.contents.restore()
            && volume.contents.is_populating()
            && volume.primary.is_some_and(|primary| primary.node == node)
        {
            let has_goal = restore.goal.is_some();
            due.insert(Job::Restore { volume: *id, epoch: volume.primary_epoch, has_goal });
        }
    }
    due
}

/// Runs a job once, records its failure, and returns the time until it may run again.
async fn attempt_job(client: &impl DataClient, job: &Job, slot: &Slot, permits: &Permits) -> Duration {
    let status = match run_job(client, job, permits).await {
        Ok(delay) => {
            slot.backoff.set(Duration::ZERO);
            return delay;
        }
        Err(status) => status,
    };
    // Neither is a fault of the job.
    if !matches!(Reason::from_status(&status), Some(Reason::Changed | Reason::NoLeader)) {
        if slot.backoff.get() < BACKOFF_MAX {
            tracing::warn!(?job, error = status.message(), "backup job failed; it will be retried");
        }
        // The next attempt records it if this fails.
        let _ = record_failure(client, job, &status).await;
    }
    let limit = if matches!(job, Job::Verify { .. }) { VERIFY_BACKOFF_MAX } else { BACKOFF_MAX };
    slot.backoff.update(|backoff| (backoff * 2).clamp(BACKOFF_MIN, limit));
    slot.backoff.get()
}

/// Returns `None` if the job's series or volume no longer exists.
fn project_of<'a>(state: &'a State, job: &Job) -> Option<&'a str> {
    match job {
        Job::Upload { series, .. } | Job::Collect { series, .. } | Job::Verify { series } => {
            Some(series.find(state).ok()?.project())
        }
        Job::Restore { volume, .. } => Some(state.volumes.get(volume)?.project()),
    }
}

async fn run_job(client: &impl DataClient, job: &Job, permits: &Permits) -> Result<Duration, Status> {
    let target = match job {
        Job::Upload { series, .. } | Job::Collect { series, .. } | Job::Verify { series } => {
            series.key.target.clone()
        }
        Job::Restore { volume: id, .. } => {
            let state = client.read_local().await?;
            let restore = state.volumes.get(id).and_then(|volume| volume.contents.restore());
            restore.map(|restore| restore.target.clone()).unwrap_or_default()
        }
    };
    let (project, bugs) = {
        let state = client.read_local().await?;
        (project_of(&state, job).unwrap_or_default().to_owned(), state.bugs)
    };
    let permit = permits.short_job(&target).await;
    // Boxed, so that the jobs that wait for a permit take little memory.
    match job {
        Job::Upload { series, number } => {
            // Only a target that responds gets a transfer.
            let repository = {
                let state = client.read_local().await?;
                Box::pin(open_target(client, &state, &target)).await?
            };
            drop(permit);
            let _permit = permits.transfer(&project, &target, bugs).await;
            let upload = Box::pin(upload_backup(client, series, *number, &repository));
            within_share(client, &target, &repository, upload).await?;
        }
        Job::Verify { series } => {
            if let Some(repository) = Box::pin(begin_verification(client, series)).await? {
                drop(permit);
                let _permit = permits.verification(&target).await;
                let step = Box::pin(continue_verification(client, series, &repository));
                within_share(client, &target, &repository, step).await?;
            }
        }
        Job::Collect { series, abandoned_attempt } => {
            Box::pin(collect_garbage(client, series, *abandoned_attempt)).await?
        }
        Job::Restore { volume, epoch, .. } => {
            let mut attempt = begin_restore(client, *volume, *epoch).await?;
            let repository = Box::pin(choose_goal(client, &mut attempt)).await?;
            if attempt.restore.goal.is_none() {
                return Ok(Duration::from_secs(attempt.restore.poll_s.unwrap_or(1).into()));
            }
            drop(permit);
            let _permit = permits.transfer(&project, &target, bugs).await;
            let restore = Box::pin(reach_goal(client, &mut attempt, &repository));
            within_share(client, &target, &repository, restore).await?;
        }
    }
    Ok(PASS_INTERVAL)
}

async fn record_failure(client: &impl DataClient, job: &Job, status: &Status) -> Result<(), Status> {
    let (series, job) = match job {
        Job::Upload { series, .. } => (series, SeriesJob::Upload),
        Job::Collect { series, .. } => (series, SeriesJob::Collect),
        Job::Verify { series } => return record_verification_failure(client, series, status).await,
        Job::Restore { volume, epoch, .. } => {
            return record_restore_failure(client, *volume, *epoch, status).await;
        }
    };
    let state = client.read().await?;
    let failure = job_failure(status);
    // Messages differ between attempts.
    if series.find(&state)?.failures.get(&job).is_some_and(|old| old.reason == failure.reason) {
        return Ok(());
    }
    change_series(client, series, SeriesChange::SetFailure { job, failure: Some(failure) }).await
}

/// Deletes the garbage of a series, including what the `abandoned` attempt has left.
async fn collect_garbage(
    client: &impl DataClient,
    series: &SeriesRef,
    abandoned: Option<u64>,
) -> Result<(), Status> {
    let state = update_description(client, series).await?;
    let target = &series.key.target;
    let current = series.find(&state)?;
    let abandoned_attempt = if abandoned == current.abandoned_attempt { abandoned } else { None };
    if current.garbage_revision == current.collected_revision && abandoned_attempt.is_none() {
        return Ok(());
    }
    let repository = open_target(client, &state, target).await?;
    check_owner(&repository, target, current).await?;
    describe_and_collect(&repository, current, &live_objects(&state, current))
        .await
        .map_err(target_status(target))?;
    change_series(
        client,
        series,
        SeriesChange::Collected { revision: current.garbage_revision, abandoned_attempt },
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canceled_branch_does_not_displace_a_later_backup() {
        let heads = [(1, 0, 1), (1, 3, 2), (1, 1, 3), (4, 0, 4)].map(|(chain, position, attempt)| RunLink {
            chain,
            position,
            attempt,
            digest: String::new(),
        });
        assert_eq!(last_heads(heads.iter()), [&heads[2], &heads[3]]);
    }
}
