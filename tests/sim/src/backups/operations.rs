//! Random requests for backups and images, each on a random node, and the end of a run that has them.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_backup::BackupName;
use ashlar_control::backups::{self, Authority, BackupCommand, DeletionCause, SeriesChange};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::snapshots::SnapshotRef;
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::volumes::Contents;
use ashlar_io::{BLOCK_BYTES, World};
use ashlar_proto::v1::{
    BackupSecrets, BackupTarget, CreateBackupRequest, CreateVolumeRequest, RestoreBackupRequest,
    SetBackupTargetRequest, VerifyBackupRequest, VolumeSpec,
};
use ashlar_sim::Random;
use ashlar_sim::value::Value;
use ashlar_volume::DataRange;
use ashlar_workflows as workflows;
use ashlar_workflows::backups::BackupLimits;
use ashlar_workflows::transfer::Batch;
use futures_util::stream;
use tonic::Status;

use super::TARGET;
use super::client::NodeClient;
use super::model::Image;
use super::recovery::is_record;
use crate::cluster::Cluster;
use crate::harness::Harness;
use crate::operator::Operator;
use crate::rpc::{run_in, timeout};
use crate::snapshot_operations::{RECORDS_MAX, listed, minutely_policy};

/// Longer than a stalled process and a late request together.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Time in which all jobs must end after the last fault. It includes their backoff and a late collection.
const FINISH_TIMEOUT: Duration = Duration::from_secs(240);

/// How long an idle cluster is watched for requests to the target.
const IDLE_TIME: Duration = Duration::from_secs(5);

pub(super) fn resource_name(backup: &str) -> String {
    format!("backupTargets/{TARGET}/backups/{backup}")
}

pub(super) fn new_volume(random: &mut Random) -> CreateVolumeRequest {
    CreateVolumeRequest {
        display_name: format!("r{}", random.bits() as u32),
        allow_any_host: true,
        ..Default::default()
    }
}

impl Cluster {
    /// Gives the run backups, with limits under which small volumes have several chunks, runs and chains.
    pub(crate) fn enable_backups(&self, needs_key: bool, random: &mut Random) {
        self.backups.key.replace(if random.coin() || needs_key { "5a".repeat(32) } else { String::new() });
        self.backups.limits.set(Some(BackupLimits {
            chunk_bytes: *random.pick(&[1, 1, 1 << 20]),
            incremental_chunk_bytes: *random.pick(&[1, 1, 1 << 20]),
            merge_bytes: *random.pick(&[0, 32 << 10, 1 << 20]),
            run_chunks: random.between(1, 3) as usize,
            commit_interval: Duration::from_millis(*random.pick(&[0, 1_000])),
            backup_cost_bytes: *random.pick(&[0, 32 << 10]),
            chain_cost_bytes_min: *random.pick(&[0, 1 << 20]),
            upload_timeout: UPLOAD_TIMEOUT,
        }));
    }
}

impl Operator {
    /// Runs a request on a random node. Returns its result if it is known to have succeeded.
    pub(super) async fn on_node<T: 'static>(
        &self,
        request: impl AsyncFnOnce(&NodeClient) -> Result<T, Status> + 'static,
    ) -> Option<T> {
        let processes = self.cluster.processes();
        let process = processes.get(self.cluster.simulation.random().index(processes.len().max(1)))?;
        let client = NodeClient { cluster: Rc::clone(&self.cluster), process: Rc::clone(process) };
        self.outcome(run_in(&process.world, async move { request(&client).await }).await?)
    }

    fn spawn_on_node<T: 'static>(
        self: &Rc<Self>,
        description: String,
        request: impl AsyncFnOnce(&NodeClient) -> Result<T, Status> + 'static,
    ) {
        self.spawn(description, async move |operator| {
            operator.on_node(request).await;
        });
    }

    pub(crate) async fn add_backup_target(&self) -> Result<(), String> {
        let target =
            Some(BackupTarget { display_name: TARGET.to_owned(), url: "/".to_owned(), ..Default::default() });
        let encryption_key = self.cluster.backups.key.borrow().clone();
        let secrets = Some(BackupSecrets { encryption_key, ..Default::default() });
        let request = SetBackupTargetRequest { confirmation: String::new(), target, secrets, replace: false };
        let added = self.on_node(async |client| workflows::backups::set_target(client, request).await).await;
        added.map(drop).ok_or_else(|| "failed to add the backup target".to_owned())
    }

    /// Starts a random request.
    pub(crate) fn act_on_backups(self: &Rc<Self>, random: &mut Random) {
        let state = self.cluster.state();
        let target = format!("backupTargets/{TARGET}");
        let visible = state.volumes.iter().filter(|(_, volume)| !volume.is_hidden());
        let volumes = Vec::from_iter(visible.map(|(id, _)| format!("volumes/{id}")));
        let own = state.backups.series.values().flat_map(|series| {
            state.backups.all_of(series).map(|(number, _)| format!("{}.{number}", series.id))
        });
        let own = Vec::from_iter(own);
        let existing = self.existing_backups();
        let snapshots = listed(&state);
        // The oracle does not know which blocks of a new volume a damaged drive may lose.
        let may_add = state.volumes.len() < RECORDS_MAX && !self.cluster.settings.faults.damages_drives();
        let Some(volume) = volumes.get(random.index(volumes.len().max(1))).cloned() else { return };
        match random.below(24) {
            0..3 if !own.is_empty() => {
                let uid = random.pick(&own);
                self.cluster.backups.model.borrow_mut().unwanted.insert(uid.clone());
                let name = resource_name(uid);
                self.spawn_on_node(format!("delete {name}"), async move |client| {
                    workflows::backups::delete_backup(client, &name).await
                });
            }
            3..7 if may_add && !existing.is_empty() => {
                let source = resource_name(&random.pick(&existing).uid());
                let volume = Some(new_volume(random));
                let poll_seconds = u32::from(!random.one_in(3));
                let request = RestoreBackupRequest { source, volume, poll_seconds, skip_damaged: false };
                self.spawn_on_node(format!("restore {}", request.source), async |client| {
                    workflows::backups::restore_backup(client, request, Authority::Cluster).await
                });
            }
            7 if !existing.is_empty() => {
                let name = resource_name(&random.pick(&existing).uid());
                let request = VerifyBackupRequest { name, page_token: String::new() };
                self.spawn_on_node(format!("verify {}", request.name), async move |client| {
                    workflows::backups::verify_backup(client, &request).await
                });
            }
            8 => {
                let force = random.coin();
                self.spawn_on_node(format!("promote {volume}, force: {force}"), async move |client| {
                    workflows::backups::promote_standby(client, &volume, force).await
                });
            }
            9 => {
                let policy = minutely_policy(volume.trim_start_matches("volumes/"), &target);
                self.spawn_on_node(format!("set a backup policy for {volume}"), async move |client| {
                    workflows::policies::set_policy(client, policy, None).await
                });
            }
            10 if may_add => self.import_image(random),
            11 if !snapshots.is_empty() => self.export_image(*random.pick(&snapshots)),
            21..23 if !self.cluster.settings.faults.damages_drives() => self.restore_random_in_place(random),
            23 => self.release_backup_snapshot(&state, random),
            14 if random.one_in(4) => self.spawn("remove the target by force".to_owned(), async |operator| {
                operator.cluster.backups.model.borrow_mut().may_have_removed_target = true;
                operator
                    .change_backups(BackupCommand::RemoveTarget { name: TARGET.to_owned(), force: true })
                    .await;
                // Otherwise the end of the run adds it.
                _ = operator.add_backup_target().await;
            }),
            choice => {
                let mut request = CreateBackupRequest {
                    target,
                    display_name: format!("b{}", random.bits() as u32),
                    ..Default::default()
                };
                match choice {
                    12..14 if !snapshots.is_empty() => {
                        request.snapshot = self.resource_name(*random.pick(&snapshots))
                    }
                    _ => {
                        request.volumes =
                            Vec::from_iter(BTreeSet::from([volume, random.pick(&volumes).clone()]))
                    }
                }
                self.spawn_on_node(format!("{request:?}"), async move |client| {
                    workflows::backups::create_backup(client, &request).await
                });
            }
        }
    }

    /// Releases a snapshot at any stage of its backup, as the leader does when a pool runs short.
    fn release_backup_snapshot(self: &Rc<Self>, state: &State, random: &mut Random) {
        let snapshots = Vec::from_iter(backups::releasable_snapshots(state));
        let Some(&snapshot) = snapshots.get(random.index(snapshots.len().max(1))) else { return };
        let Some(&pool) = state.pools.keys().next() else { return };
        self.spawn(format!("release {snapshot:?}"), async move |operator| {
            operator.cluster.simulation.cover("snapshots of backups released");
            operator.change_backups(BackupCommand::ReleaseSnapshot { snapshot, pool }).await;
        });
    }

    pub(super) fn existing_backups(&self) -> Vec<BackupName> {
        let model = self.cluster.backups.model.borrow();
        Vec::from_iter(
            model.completed.iter().filter(|(_, backup)| !backup.is_deleted).map(|(name, _)| name.clone()),
        )
    }

    fn import_image(self: &Rc<Self>, random: &mut Random) {
        let extents = random.between(1, 3);
        let mut image = Image::default();
        let mut batches = Vec::new();
        for extent in 0..extents {
            let offset =
                extent * EXTENT_BYTES + random.below(self.cluster.settings.blocks) * BLOCK_BYTES as u64;
            let range = offset..offset + BLOCK_BYTES as u64;
            let mut data = vec![0; BLOCK_BYTES];
            Value::new(random).fill(offset / BLOCK_BYTES as u64, &mut data);
            image.apply(range.clone(), &data);
            batches.push(Ok(vec![DataRange { range, data: data.into() }]));
        }
        let size_bytes = extents * EXTENT_BYTES;
        let replica_count = random.between(1, 2) as u32;
        let spec = Some(VolumeSpec { replica_count, ..VolumeSpec::default() });
        let request = CreateVolumeRequest { size_bytes, spec, ..new_volume(random) };
        self.cluster.backups.model.borrow_mut().imports.insert(request.display_name.clone(), image);
        self.spawn_on_node(format!("import {}", request.display_name), async |client| {
            workflows::volumes::import_image(client, request, stream::iter(batches)).await
        });
    }

    fn export_image(self: &Rc<Self>, source: SnapshotRef) {
        let name = self.resource_name(source);
        self.spawn_on_node(format!("export {name}"), async move |client| {
            let mut image = Image::default();
            let mut bytes = 0;
            let cluster = &client.cluster;
            let receive = async |size, batch: Batch| {
                for part in batch.ranges {
                    image.apply(part.range, &part.data);
                }
                bytes = size;
                Ok(())
            };
            workflows::volumes::export_image(client, &name, Authority::Cluster, receive).await?;
            cluster.simulation.cover("exports");
            if let Err(error) = cluster.check_image(source, bytes, &image) {
                cluster.simulation.fail(error);
            }
            Ok(())
        });
    }

    pub(super) async fn change_backups(&self, change: BackupCommand) {
        self.outcome(workflows::backups::change_backups(self, change).await);
    }

    /// Ends one standby, policy or unwanted backup. Returns a description of the first unfinished job, if any.
    async fn end_next_job(&self, state: &State, deletes_all: bool) -> Option<String> {
        if let Some((&id, volume)) =
            state.volumes.iter().find(|(_, volume)| volume.contents.awaits_population())
        {
            self.end_population(id, &volume.contents).await;
            return Some(format!("volume {id} is incomplete: {:?}", volume.contents));
        }
        if let Some(policy) = self.end_next_policy(state).await {
            return Some(policy);
        }
        for (key, series) in &state.backups.series {
            let complete = if deletes_all { state.backups.of(series.id).next() } else { None };
            let failed = series.failed.as_ref().map(|(number, ..)| *number);
            let unwanted = complete.map(|(number, _)| number).or(failed).or(series.damaged.first().copied());
            let key = key.clone();
            let id = series.id;
            let problem = Some(format!("{series:?}"));
            if let Some(number) = unwanted {
                self.cluster.backups.model.borrow_mut().unwanted.insert(format!("{id}.{number}"));
                self.change_backups(BackupCommand::Series {
                    key,
                    id,
                    change: SeriesChange::Delete { number, cause: DeletionCause::Requested },
                })
                .await;
                return problem;
            }
            let is_collected =
                series.garbage_revision == series.collected_revision && series.abandoned_attempt.is_none();
            if !series.pending.is_empty()
                || !is_collected
                || backups::changed_description(state, &key, series).is_some()
            {
                return problem;
            }
        }
        None
    }

    /// Promotes a standby, and deletes a volume whose client is gone, or whose backup is gone or damaged.
    async fn end_population(&self, volume: VolumeId, contents: &Contents) {
        let Some(restore) = contents.restore() else {
            self.delete_volume(volume).await;
            return;
        };
        let is_goal = |name: &BackupName| {
            SeriesId(name.series.id) == restore.series
                && !self.cluster.is_damaged(name)
                && restore.goal.as_ref().is_some_and(|goal| goal.number == name.number)
        };
        if restore.reached.is_some() {
            self.promote(volume, restore.series).await;
        } else if restore.failure.is_some() && !self.existing_backups().iter().any(is_goal) {
            match restore.previous {
                Some(snapshot) => self.revert(SnapshotRef { volume, snapshot }).await,
                None => self.delete_volume(volume).await,
            };
        }
    }
}

impl Harness {
    pub(super) async fn end_jobs(&self, deletes_all: bool) -> Result<(), String> {
        let cluster = &self.cluster;
        let mut last = String::new();
        let ended = async {
            while let Some(problem) = self.operator.end_next_job(&cluster.state(), deletes_all).await {
                last = problem;
                self.operator.pause().await;
            }
        };
        timeout(&cluster.world, FINISH_TIMEOUT, ended)
            .await
            .ok_or_else(|| format!("a backup job has not ended: {last}"))
    }

    /// Waits for all jobs, and deletes the series of earlier control planes. The target must then have only what the
    /// other backups need, and get no further request.
    pub(crate) async fn finish_backups(&self, random: &mut Random) -> Result<(), String> {
        let cluster = &self.cluster;
        let backups = &self.cluster.backups;
        cluster.heal_bucket().await;
        self.resume_backups().await?;
        if random.coin() {
            self.adopt_series().await;
        }
        self.compare_backups_with_volumes().await?;
        self.end_jobs(false).await?;
        self.finish_damage().await?;
        self.end_jobs(random.one_in(4)).await?;
        let own = BTreeSet::from_iter(cluster.state().backups.series.values().map(|series| series.id.0));
        let has_disowned = cluster.versioned_state().revision.incarnation > 1
            || backups.model.borrow().may_have_removed_target;
        for (name, backup) in &mut backups.model.borrow_mut().completed {
            backup.is_deleted |= !own.contains(&name.series.id);
        }
        let series_of = |object: &String| object.split('/').nth(1)?.rsplit('.').next()?.parse().ok();
        let stored = BTreeSet::from_iter(backups.store.objects.borrow().keys().filter_map(series_of));
        let foreign = if has_disowned { &stored - &own } else { BTreeSet::new() };
        for id in foreign {
            let name = format!("backupTargets/{TARGET}/series/{id}");
            let deleted = self
                .operator
                .on_node(async move |client| workflows::backups::delete_series(client, &name).await)
                .await;
            deleted.ok_or_else(|| format!("failed to delete the foreign series {id}"))?;
        }
        let requests = backups.store.requests.get();
        cluster.world.sleep(IDLE_TIME).await;
        if backups.store.requests.get() != requests {
            return Err("an idle cluster has contacted its backup target".to_owned());
        }
        self.check_descriptions()?;
        match self.find_leak() {
            Some(object) => Err(format!("leaked {object} (B4)")),
            None => Ok(()),
        }
    }

    fn find_leak(&self) -> Option<String> {
        let state = self.cluster.state();
        let backups = &self.cluster.backups;
        let model = backups.model.borrow();
        let objects = backups.store.objects.borrow();
        // The next backup extends the newest one, even if that is deleted.
        let parents = state
            .backups
            .series
            .values()
            .filter(|series| series.parent.is_some())
            .filter_map(|series| model.completed.iter().rfind(|(name, _)| name.series.id == series.id.0));
        let kept = BTreeSet::from_iter(
            parents.flat_map(|(_, backup)| &backup.objects).filter(|name| name.contains("/runs/")),
        );
        objects
            .keys()
            .find(|name| {
                // No restore of an intact run reads its list of changes, which stays as long as its index.
                let needed =
                    name.strip_suffix("/changes").map_or((*name).clone(), |run| format!("{run}/index"));
                name.contains('/')
                    && model.user_of(&needed).is_none()
                    && !kept.contains(&needed)
                    && !self.cluster.may_be_uncollectable(name)
                    && !is_record(name)
            })
            .cloned()
    }
}
