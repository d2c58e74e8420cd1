//! The job that populates a volume from a backup, and keeps a standby up to date (BACKUP B8, B9).
//!
//! Passes are applied from the oldest, so later writes replace earlier ones. All writes of a job belong to one primary
//! epoch. An attempt starts with a flush, which waits for those of the previous attempt, and then continues at the last
//! offset that was committed.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::task::Poll;

use ashlar_agent::{DataRequest, TRANSFER_SPAN_MAX};
use ashlar_backup::{
    BackupError, BackupName, Bucket, Damage, Destination, LostRanges, Manifest, Pass, Repository, SeriesName,
};
use ashlar_control::FeatureLevel;
use ashlar_control::backups::{self, BackupCommand, Restore, RestoreGoal};
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::state::State;
use ashlar_control::volumes::VolumePatch;
use ashlar_io::{BLOCK_BYTES, Bug, PrimaryEpoch};
use ashlar_proto::reason::Reason;
use ashlar_volume::DataRange;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use super::damage::{own_series, record_damage};
use super::projects::{project_of, visible_foreign};
use super::recovery::continuation::keep_recovered_base;
use super::requests::take_backup_snapshot;
use super::targets::open_target;
use super::{change_backups, check_not_deleted, job_failure, recorded_link, stored_link, target_status};
use crate::client::DataClient;
use crate::execution::execute;
use crate::scope::Scope;
use crate::transfer::{REQUESTS_MAX, blocks, offsets, populate, split_requests};

/// Number of lost ranges after which a restore that skips damage commits its progress.
const LOST_BATCH_MAX: usize = 4096;

pub(super) fn restore_goal(name: &BackupName, manifest: Manifest) -> RestoreGoal {
    RestoreGoal {
        number: name.number,
        name: name.name.clone(),
        head: recorded_link(manifest.head),
        chain_bytes: manifest.chain_bytes,
        bytes: manifest.size_bytes,
        padding_bytes: manifest.padding_bytes,
        created_ms: manifest.created_ms,
        interval_s: manifest.interval_s,
        filesystem: manifest.filesystem,
    }
}

/// One attempt on a volume.
pub(super) struct Attempt {
    id: VolumeId,
    epoch: PrimaryEpoch,
    state: RefCell<State>,
    volume_bytes: u64,
    /// The oldest damaged run that it has come across.
    damage: RefCell<Option<Damage>>,
    /// What is committed.
    pub(super) restore: Restore,
}

impl Attempt {
    fn note_damage(&self, found: Option<Damage>) {
        self.damage.replace_with(|known| known.take().into_iter().chain(found).min());
    }

    /// Converts an error of a read of the backup, and notes it if it is damage.
    fn read_failure(&self, error: BackupError) -> Status {
        let damage = Damage::from_error(&error);
        let can_be_skipped =
            damage.is_some() && self.restore.poll_s.is_none() && self.restore.unrestored.is_none();
        self.note_damage(damage);
        let status = target_status(&self.restore.target)(error);
        if !can_be_skipped {
            return status;
        }
        let message = status.message();
        Reason::BackupDamaged.status(format!(
            "{message}, or restore what is intact with --skip-damaged, in place or under an unused name"
        ))
    }

    pub(super) fn series(&self) -> SeriesName {
        SeriesName { volume: self.restore.source.clone(), id: self.restore.series.0, renamed_to: None }
    }
}

/// Fails unless the project of a standby may still read a backup. Its source may have moved to another (BACKUP B21).
async fn check_same_project<B: Bucket>(
    state: &State,
    job: &Attempt,
    repository: &Repository<B>,
    backup: &BackupName,
) -> Result<(), Status> {
    let target = &job.restore.target;
    let Some(project) = state.volumes.get(&job.id).map(|standby| standby.project()) else {
        return Err(Reason::Changed.status("the standby has been deleted"));
    };
    let is_shared = match state.backups.find_in(target, job.restore.series) {
        Some((_, series)) => series.project() == project,
        None => {
            let scope = Scope::Limited(project.to_owned());
            let found = repository.find(&backup.uid(), Some).await.map_err(target_status(target))?;
            let mut own =
                Vec::from_iter(found.into_iter().filter(|found| project_of(&found.series) == project));
            // Until the upgrade is finalized, foreign backups cannot be shared.
            if state.feature_level >= FeatureLevel::V0_7 {
                let visible = visible_foreign(state, &scope, target, repository, own).await;
                own = visible.map_err(target_status(target))?;
            }
            !own.is_empty()
        }
    };
    if is_shared && state.backups.targets.get(target).is_some_and(|target| target.is_open_to(project)) {
        return Ok(());
    }
    Err(Reason::NotAllowed.status(format!(
        "project {project} can no longer read the backups that the standby follows; ask a cluster administrator to \
         check --projects and --share-foreign of target {target}, or promote the standby"
    )))
}

pub(super) async fn begin_restore(
    client: &impl DataClient,
    id: VolumeId,
    epoch: PrimaryEpoch,
) -> Result<Attempt, Status> {
    let state = client.read().await?;
    let ended = || Reason::Changed.status("the restore has ended or moved");
    let volume = state.volumes.get(&id).ok_or_else(ended)?;
    if volume.primary_epoch != epoch || !volume.contents.is_populating() {
        return Err(ended());
    }
    let volume_bytes = volume.bytes;
    let restore = volume.contents.restore().ok_or_else(ended)?.clone();
    Ok(Attempt { id, epoch, state: RefCell::new(state), volume_bytes, damage: RefCell::new(None), restore })
}

async fn update_restore(
    client: &impl DataClient,
    job: &mut Attempt,
    change: impl FnOnce(&mut Restore),
) -> Result<(), Status> {
    let mut new = Restore { failure: None, ..job.restore.clone() };
    change(&mut new);
    if new != job.restore {
        let old = Box::new(job.restore.clone());
        let next = Box::new(new.clone());
        change_backups(
            client,
            BackupCommand::UpdateRestore { volume: job.id, epoch: job.epoch, old, new: next },
        )
        .await?;
        job.restore = new;
    }
    Ok(())
}

pub(super) async fn record_restore_failure(
    client: &impl DataClient,
    id: VolumeId,
    epoch: PrimaryEpoch,
    status: &Status,
) -> Result<(), Status> {
    let mut job = begin_restore(client, id, epoch).await?;
    let failure = job_failure(status);
    if job.restore.failure.as_ref().is_some_and(|old| old.reason == failure.reason) {
        return Ok(());
    }
    update_restore(client, &mut job, |restore| restore.failure = Some(failure)).await
}

/// Opens the target, and gives a standby a new goal if it is done with its last one or cannot reach it.
pub(super) async fn choose_goal<C: DataClient>(
    client: &C,
    job: &mut Attempt,
) -> Result<Repository<C::Bucket>, Status> {
    let state = job.state.borrow().clone();
    let target = job.restore.target.clone();
    let repository = open_target(client, &state, &target).await?;
    let Restore { poll_s, goal, reached, failure, .. } = &job.restore;
    let is_stuck = failure.as_ref().is_some_and(|failure| failure.reason == Reason::BackupDamaged.text());
    if poll_s.is_none() || (goal.is_some() && !is_stuck) {
        return Ok(repository);
    }
    let known = goal.as_ref().or(reached.as_ref().map(|(reached, _)| reached)).map(|goal| goal.number);
    let listed = repository.backups(&job.series()).await.map_err(target_status(&target))?;
    let series = job.restore.series;
    let newest =
        listed.into_iter().rfind(|name| !backups::is_backup_deleted(&state, &target, series, name.number));
    if job.restore.is_confined
        && let Some(newest) = &newest
    {
        check_same_project(&state, job, &repository, newest).await?;
    }
    match newest.filter(|newest| Some(newest.number) > known) {
        Some(name) => {
            let manifest = repository.manifest(&name).await.map_err(target_status(&target))?;
            let change = |restore: &mut Restore| {
                // The volume may have a part of any run of the abandoned goal.
                if restore.goal.replace(restore_goal(&name, manifest)).is_some() {
                    restore.applied = None;
                    restore.partial = None;
                    restore.applied_bytes = 0;
                    restore.is_blank = false;
                }
            };
            update_restore(client, job, change).await?;
        }
        // An update without a change clears the failure of an earlier attempt.
        None if job.restore.goal.is_none() => update_restore(client, job, |_| ()).await?,
        None => {}
    }
    Ok(repository)
}

/// Applies the goal, and then admits hosts or takes the standby's snapshot.
pub(super) async fn reach_goal<C: DataClient>(
    client: &C,
    job: &mut Attempt,
    repository: &Repository<C::Bucket>,
) -> Result<(), Status> {
    let Some(goal) = job.restore.goal.clone() else { return Ok(()) };
    let volume = job.id;
    let epoch = job.epoch;
    let target = job.restore.target.clone();
    if goal.bytes > job.volume_bytes {
        let patch = VolumePatch {
            bytes: Some(goal.bytes),
            padding_bytes: Some(goal.padding_bytes),
            ..VolumePatch::default()
        };
        execute(client, Request::UpdateVolume { volume, patch }).await?;
        job.volume_bytes = goal.bytes;
    }
    if let Err(status) = replay_and_report(client, job, repository, &goal).await {
        if Reason::from_status(&status) == Some(Reason::BackupDamaged) {
            let backup = BackupName { series: job.series(), number: goal.number, name: goal.name };
            check_not_deleted(repository, &backup).await?;
        }
        return Err(status);
    }
    if job.restore.poll_s.is_none() {
        keep_recovered_base(client, &target, volume, epoch).await?;
        return change_backups(client, BackupCommand::FinishPopulation { volume, epoch }).await;
    }
    let taken = take_backup_snapshot(client, &target, &BTreeSet::from([volume])).await?;
    let snapshot = taken.first().ok_or_else(|| Reason::Changed.status("the snapshot is gone"))?.snapshot;
    update_restore(client, job, |restore| {
        restore.goal = None;
        restore.reached = Some((goal, snapshot));
        restore.is_blank = false;
    })
    .await
}

/// Applies a goal, and records any damage if the backup is one of this cluster.
async fn replay_and_report<C: DataClient>(
    client: &C,
    job: &mut Attempt,
    repository: &Repository<C::Bucket>,
    goal: &RestoreGoal,
) -> Result<(), Status> {
    let result = replay(client, job, repository, goal).await;
    if let Some(damage) = job.damage.take() {
        let state = client.read().await?;
        if let Some(series) = own_series(&state, &job.restore.target, job.restore.series)
            && !series.find(&state)?.damaged.contains(&goal.number)
        {
            record_damage(client, &series, goal.number, &damage).await?;
        }
    }
    result
}

async fn replay<C: DataClient>(
    client: &C,
    job: &mut Attempt,
    repository: &Repository<C::Bucket>,
    goal: &RestoreGoal,
) -> Result<(), Status> {
    let series = job.series();
    let head = stored_link(&goal.head);
    let applied = job.restore.applied.as_ref().map(stored_link);
    let merge_bytes = client.backup_limits().merge_bytes;
    let passes = if job.restore.unrestored.is_some() {
        repository.salvage_passes(&series, applied.as_ref(), &head, goal.bytes, merge_bytes).await
    } else {
        repository.passes_after(&series, applied.as_ref(), &head, merge_bytes).await
    };
    let passes = passes.map_err(|error| job.read_failure(error))?;
    if passes.iter().any(|pass| pass.end > goal.bytes) {
        return Err(Reason::BackupDamaged.status("the backup has data beyond the end of its volume"));
    }
    execute_in_epoch(client, job, DataRequest::Flush(job.epoch)).await?;
    for pass in &passes {
        apply_pass(client, job, repository, pass).await?;
    }
    Ok(())
}

/// Writes the rest of a pass, and commits the progress at intervals and at its end.
async fn apply_pass<C: DataClient>(
    client: &C,
    job: &mut Attempt,
    repository: &Repository<C::Bucket>,
    pass: &Pass,
) -> Result<(), Status> {
    let head = recorded_link(pass.head.clone());
    let series = job.series();
    let partial = job.restore.partial.as_ref().filter(|(link, _)| *link == head);
    let mut offset = partial.map_or(0, |(_, offset)| *offset);
    let mut done_bytes = if pass.is_full && offset == 0 { 0 } else { job.restore.applied_bytes };
    let replaces_chain = pass.is_full && !job.restore.is_blank;
    let skips_equal = replaces_chain || job.restore.previous.is_some();
    // The later backups of a volume that has grown have only what was written to the new space.
    if replaces_chain && offset == 0 && pass.first_end() < job.volume_bytes {
        let tail = DataRange::blank(pass.first_end()..job.volume_bytes);
        write_ranges(client, job, stream::iter([Ok(std::iter::once(tail))]), false).await?;
    }
    let destination = if job.restore.is_blank { Destination::Blank } else { Destination::Written };
    let mut steps = pin!(repository.replay(&series, pass, offset, destination));
    let mut listed = job.restore.unrestored.clone().map_or_else(LostRanges::default, |unrestored| {
        LostRanges { ranges: unrestored.ranges, is_widened: unrestored.is_widened }
    });
    while offset < pass.end {
        let start = offset;
        let due = client.now() + client.backup_limits().commit_interval;
        let mut lost = Vec::new();
        let until_due = stream::poll_fn(|context| {
            if offset > start && (client.now() >= due || lost.len() >= LOST_BATCH_MAX) {
                return Poll::Ready(None);
            }
            steps.poll_next_unpin(context).map_err(|error| job.read_failure(error)).map_ok(|step| {
                listed.apply(&step);
                lost.extend(step.lost);
                job.note_damage(step.damage);
                offset = step.end;
                done_bytes += step.stored_bytes;
                step.chunk.into_ranges().map(|(range, data)| DataRange { range, data })
            })
        });
        write_ranges(client, job, until_due, skips_equal).await?;
        zero_lost(client, job, &listed, lost).await?;
        execute_in_epoch(client, job, DataRequest::Flush(job.epoch)).await?;
        let record = |restore: &mut Restore| {
            restore.applied_bytes = done_bytes;
            if offset < pass.end {
                restore.partial = Some((head.clone(), offset));
            } else {
                restore.partial = None;
                restore.applied = Some(head.clone());
            }
        };
        update_restore(client, job, record).await?;
    }
    Ok(())
}

/// Commits the list of a restore that skips damage, and zeroes the ranges that are new in it. The list goes first,
/// because the next attempt may find the objects repaired, and would then write only the blocks that they have.
async fn zero_lost(
    client: &impl DataClient,
    job: &mut Attempt,
    listed: &LostRanges,
    lost: Vec<Range<u64>>,
) -> Result<(), Status> {
    if job.restore.unrestored.is_none() {
        return Ok(());
    }
    let record = |restore: &mut Restore| {
        if let Some(unrestored) = &mut restore.unrestored {
            unrestored.ranges.clone_from(&listed.ranges);
            unrestored.is_widened = listed.is_widened;
        }
    };
    update_restore(client, job, record).await?;
    if job.state.borrow().has_bug(Bug::KeepOlderDataInLostRange) {
        return Ok(());
    }
    write_ranges(client, job, stream::iter([Ok(lost.into_iter().map(DataRange::blank))]), false).await
}

async fn execute_in_epoch(
    client: &impl DataClient,
    job: &Attempt,
    request: DataRequest,
) -> Result<Vec<DataRange>, Status> {
    populate(client, &job.state, job.id, |_| request.clone()).await
}

/// Writes ranges that do not overlap. With `skips_equal`, snapshots need not hold unchanged blocks twice.
async fn write_ranges(
    client: &impl DataClient,
    job: &Attempt,
    batches: impl Stream<Item = Result<impl Iterator<Item = DataRange>, Status>>,
    skips_equal: bool,
) -> Result<(), Status> {
    let requests =
        batches.map_ok(|ranges| stream::iter(split_requests(ranges, TRANSFER_SPAN_MAX).map(Ok::<_, Status>)));
    let writes = requests.try_flatten().map_ok(|request| async move {
        let (zeroes, mut data): (Vec<_>, Vec<_>) = request.into_iter().partition(|part| part.data.is_empty());
        // Blocks that the volume has lost are simply replaced.
        if skips_equal
            && let Ok(current) =
                execute_in_epoch(client, job, DataRequest::Read(job.epoch, offsets(&data))).await
        {
            data = differences(data, &current);
        }
        for ranges in [zeroes, data].into_iter().filter(|ranges| !ranges.is_empty()) {
            execute_in_epoch(client, job, DataRequest::Write(job.epoch, ranges)).await?;
        }
        Ok(())
    });
    writes.try_buffer_unordered(REQUESTS_MAX).try_collect().await
}

/// Returns the blocks of `wanted` that differ in `current`, which has the same ones.
fn differences(wanted: Vec<DataRange>, current: &[DataRange]) -> Vec<DataRange> {
    let mut current = blocks(current).map(|(_, block)| block);
    let mut changed = Vec::new();
    for mut rest in wanted {
        let differs =
            Vec::from_iter(rest.data.chunks(BLOCK_BYTES).map(|block| Some(block) != current.next()));
        for run in differs.chunk_by(bool::eq) {
            let part = rest.split_to((run.len() * BLOCK_BYTES) as u64);
            if run.contains(&true) {
                changed.push(part);
            }
        }
    }
    changed
}
