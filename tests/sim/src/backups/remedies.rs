//! The remedies for lost data and a lost control plane, as they meet backups, clones and standbys (BACKUP B15).
//!
//! Random faults rarely leave a volume with only a stale replica while it has backups, so the operator provokes that.
//! The models cannot know the contents of accepted blocks, so each run ends by comparing backups with their snapshots
//! byte for byte.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_backup::BackupName;
use ashlar_control::backups::{Authority, BackupCommand};
use ashlar_control::ids::{NodeId, SeriesId, VolumeId};
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::volumes::{Segment, Volume};
use ashlar_io::World;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{CreateBackupRequest, CreateVolumeRequest, RestoreBackupRequest, VolumeSpec};
use ashlar_sim::Random;
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;
use ashlar_workflows as workflows;
use ashlar_workflows::transfer::Batch;

use super::TARGET;
use super::model::Image;
use super::operations::{new_volume, resource_name};
use crate::cluster::Machine;
use crate::harness::Harness;
use crate::host;
use crate::operator::Operator;
use crate::remedies::complete_replicas;
use crate::rpc::{run_in, timeout, wait_until};
use crate::snapshot_operations::RECORDS_MAX;

/// How long a step may take. It includes a failover and the longest backoff of a job.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

/// How long a write or backup is tried while a node is down. Its volume may have no other replica.
const DEGRADED_TIMEOUT: Duration = Duration::from_secs(8);

/// Time in which a standby usually applies a new backup.
const STANDBY_TIME: Duration = Duration::from_secs(3);

/// Returns the volumes that hosts can write and that can be backed up.
fn writable_volumes(state: &State) -> Vec<VolumeId> {
    let is_writable = |volume: &Volume| volume.is_writable() && !volume.contents.awaits_population();
    state.volumes.iter().filter(|(_, volume)| is_writable(volume)).map(|(id, _)| *id).collect()
}

/// Returns whether a segment has its latest data only on one node.
fn depends_on(state: &State, segment: &Segment, node: NodeId) -> bool {
    let mut members = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
    members.all(|replica| state.node_of(replica.pool) == Some(node))
}

impl Operator {
    /// Backs up a volume. Returns the backup if it is complete within `limit`.
    pub(crate) async fn back_up(&self, volume: VolumeId, limit: Duration) -> Option<BackupName> {
        let world = &self.cluster.world;
        let name = format!("b{}", world.random() as u32);
        let request = CreateBackupRequest {
            target: format!("backupTargets/{TARGET}"),
            display_name: name.clone(),
            volumes: vec![format!("volumes/{volume}")],
            ..Default::default()
        };
        let find = || self.existing_backups().into_iter().find(|backup| backup.name == name);
        let completed = async {
            self.on_node(async move |client| workflows::backups::create_backup(client, &request).await)
                .await?;
            wait_until(world, || find().is_some()).await;
            find()
        };
        timeout(world, limit, completed).await?
    }

    /// Starts to restore a backup to a volume with two replicas, which is a standby unless `poll_seconds` is 0.
    pub(crate) async fn restore(&self, backup: &BackupName, poll_seconds: u32) -> Option<VolumeId> {
        let spec = Some(VolumeSpec { replica_count: 2, ..VolumeSpec::default() });
        let volume = CreateVolumeRequest { spec, ..new_volume(&mut self.cluster.simulation.random()) };
        let request = RestoreBackupRequest {
            source: resource_name(&backup.uid()),
            volume: Some(volume),
            poll_seconds,
            skip_damaged: false,
        };
        self.on_node(async |client| {
            workflows::backups::restore_backup(client, request, Authority::Cluster).await
        })
        .await
    }

    /// Returns whether a backup is known to have been deleted.
    pub(crate) async fn delete_backup(&self, backup: &BackupName) -> bool {
        let name = resource_name(&backup.uid());
        self.cluster.backups.model.borrow_mut().unwanted.insert(backup.uid());
        self.on_node(async move |client| workflows::backups::delete_backup(client, &name).await)
            .await
            .is_some()
    }

    /// Promotes a standby, which must then have the newest backup of its series. Uses force only if that is refused.
    pub(super) async fn promote(&self, volume: VolumeId, series: SeriesId) {
        let cluster = &self.cluster;
        if !cluster.state().volumes.get(&volume).is_some_and(|standby| standby.contents.is_populating()) {
            return;
        }
        let before = self.existing_backups();
        let name = format!("volumes/{volume}");
        if self
            .on_node(async move |client| workflows::backups::promote_standby(client, &name, false).await)
            .await
            .is_none()
        {
            return self.change_backups(BackupCommand::Promote { volume, must_be_idle: false }).await;
        }
        cluster.simulation.cover("promotions without force");
        let reached = cluster.backups.model.borrow().reached[&volume];
        let is_missed = |backup: &&BackupName| {
            backup.series.id == series.0
                && backup.number > reached
                && before.contains(backup)
                && self.has_record_of(backup)
        };
        if let Some(missed) = self.existing_backups().iter().find(is_missed) {
            cluster.simulation.fail(format!("standby {volume} was promoted without backup {missed} (B9)"));
        }
    }

    /// Returns false if a recovered control plane has forgotten a backup, and the target has lost its manifest too.
    fn has_record_of(&self, backup: &BackupName) -> bool {
        let state = self.cluster.state();
        let manifest = format!("{}/manifests/{:010}.", backup.series.id, backup.number);
        state.backups.of(SeriesId(backup.series.id)).any(|(number, _)| number == backup.number)
            || self.cluster.backups.store.objects.borrow().keys().any(|object| object.contains(&manifest))
    }

    /// Asks once for the promotion of a standby, and returns the reason for which it is refused.
    pub(crate) async fn request_promotion(&self, volume: VolumeId, force: bool) -> Option<Option<Reason>> {
        self.on_node(async move |client| {
            let result =
                workflows::backups::promote_standby(client, &format!("volumes/{volume}"), force).await;
            Ok(result.err().and_then(|status| Reason::from_status(&status)))
        })
        .await
    }

    /// Recovers a volume whose latest data is on node `last` from the stale replicas on node `from`.
    async fn fall_back(&self, id: VolumeId, from: NodeId, last: NodeId) {
        let state = self.cluster.state();
        let Some(volume) = state.volumes.get(&id) else { return };
        let stranded =
            Vec::from_iter(volume.segments.iter().filter(|segment| depends_on(&state, segment, last)));
        let has_replica = |segment: &&Segment| {
            complete_replicas(volume, segment).any(|replica| state.node_of(replica.pool) == Some(from))
        };
        if stranded.is_empty() || !stranded.iter().all(has_replica) {
            return;
        }
        if let Some(first) = stranded.iter().flat_map(|segment| segment.history.missed.values()).min() {
            for (_, snapshot) in volume.history.snapshots.range(first..) {
                self.cluster.snapshots.borrow_mut().allow_deletion(snapshot.id, Some(id));
            }
        }
        self.recover_volume(id, from).await;
        let alteration = self.cluster.state().volumes.get(&id).and_then(|volume| volume.integrity.alteration);
        if alteration != volume.integrity.alteration {
            self.cluster.simulation.cover(match volume.contents.restore() {
                Some(_) => "forced recoveries of standbys",
                None if volume.ancestors().is_empty() => "forced recoveries beside backups",
                None => "forced recoveries of clones",
            });
        }
    }
}

impl Harness {
    /// Adds the target again if it was removed or lost, which must clear `BackupsStopped`.
    pub(super) async fn resume_backups(&self) -> Result<(), String> {
        let added = async {
            while self.cluster.state().backups.targets.is_empty() {
                _ = self.operator.add_backup_target().await;
                self.operator.pause().await;
            }
        };
        timeout(&self.cluster.world, STEP_TIMEOUT, added).await.ok_or("failed to add the target again")?;
        Ok(())
    }

    /// Writes a block in each extent of each volume, and backs the volumes up, as far as they are available.
    async fn write_and_back_up(&self, block: u64, random: &mut Random) {
        let cluster = &self.cluster;
        for volume in writable_volumes(&cluster.state()) {
            let extents =
                cluster.state().volumes.get(&volume).map_or(0, |record| record.bytes / EXTENT_BYTES);
            let deadline = cluster.world.now() + DEGRADED_TIMEOUT;
            for first in (0..extents).map(|extent| extent * u64::from(EXTENT_BLOCKS) + block) {
                while cluster.world.now() < deadline {
                    if let Some(path) = host::path_to(cluster, volume) {
                        // A write can wait until the node returns, so it runs as a task of its own.
                        let value = Value::new(random);
                        let write =
                            run_in(&cluster.world, async move { path.write(first..first + 1, value).await });
                        if let Some(Some(Ok(()))) = timeout(&cluster.world, DEGRADED_TIMEOUT, write).await {
                            break;
                        }
                    }
                    self.operator.pause().await;
                }
            }
            self.operator.back_up(volume, DEGRADED_TIMEOUT).await;
        }
        cluster.world.sleep(STANDBY_TIME).await;
    }

    /// Lets node `stale` miss writes and backups, and then recovers from it whatever only node `last` had.
    pub(crate) async fn force_recoveries(
        &self,
        stale: &Rc<Machine>,
        last: &Rc<Machine>,
    ) -> Result<(), String> {
        let cluster = &self.cluster;
        let mut random = self.random();
        let from = stale.node(&cluster.state()).ok_or("a node is not registered")?;
        let lost = last.node(&cluster.state()).ok_or("a node is not registered")?;
        let instance = cluster.state().nodes[&from].instance;
        self.operator.note(format!("let {} become stale, and give up {}", stale.name, last.name));
        cluster.kill(stale);
        self.write_and_back_up(0, &mut random).await;
        cluster.kill(last);
        cluster.start(stale);
        let has_swapped = || {
            let state = cluster.state();
            state.nodes[&from].instance != instance
                && !state.nodes[&from].is_down
                && state.nodes[&lost].is_down
        };
        let swapped = timeout(&cluster.world, STEP_TIMEOUT, wait_until(&cluster.world, has_swapped)).await;
        swapped.ok_or("the stale node has not returned")?;
        // Clones are recovered first (PROTOCOL R33).
        let mut volumes =
            Vec::from_iter(cluster.state().volumes.iter().map(|(id, volume)| (Reverse(volume.depth()), *id)));
        volumes.sort();
        for (_, id) in volumes {
            self.operator.fall_back(id, from, lost).await;
        }
        cluster.start(last);
        self.converge(Duration::ZERO).await?;
        self.write_and_back_up(1, &mut random).await;
        self.converge(Duration::ZERO).await
    }

    /// Calls [`Self::force_recoveries`] for the nodes of a random mirror, if the cluster keeps its quorum without one.
    pub(crate) async fn force_random_recoveries(&self, random: &mut Random) -> Result<(), String> {
        let cluster = &self.cluster;
        let machines = cluster.machines();
        if machines.len() < 3 {
            return Ok(());
        }
        cluster.heal_bucket().await;
        self.resume_backups().await?;
        let volumes = writable_volumes(&cluster.state());
        // The oracle does not know which blocks of a new volume a damaged drive may lose.
        let may_add =
            cluster.state().volumes.len() < RECORDS_MAX && !cluster.settings.faults.damages_drives();
        if may_add
            && !volumes.is_empty()
            && let Some(backup) = self.operator.back_up(*random.pick(&volumes), STEP_TIMEOUT).await
        {
            self.operator.restore(&backup, 1).await;
            cluster.world.sleep(STANDBY_TIME).await;
        }
        self.converge(Duration::ZERO).await?;
        let state = cluster.state();
        let mut mirrors = Vec::new();
        for segment in state.volumes.values().flat_map(|volume| &volume.segments) {
            let nodes =
                BTreeSet::from_iter(segment.replicas.values().map(|replica| state.node_of(replica.pool)));
            let holders =
                Vec::from_iter(machines.iter().filter(|machine| nodes.contains(&machine.node(&state))));
            if let [first, second] = holders[..] {
                mirrors.extend([[first, second], [second, first]]);
            }
        }
        if mirrors.is_empty() {
            return Ok(());
        }
        let [stale, last] = *random.pick(&mirrors);
        self.force_recoveries(stale, last).await
    }

    /// Makes another backup of each volume that has some, and compares it with an export of its snapshot.
    pub(super) async fn compare_backups_with_volumes(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        for volume in writable_volumes(&cluster.state()) {
            if cluster.state().backups.series_of(volume).next().is_none() {
                continue;
            }
            // The pool may be too full for a snapshot. A job that never ends fails the run later.
            let Some(backup) = self.operator.back_up(volume, STEP_TIMEOUT).await else { continue };
            let source = cluster.backups.model.borrow().sources[&(backup.series.id, backup.number)];
            let name = self.operator.resource_name(source);
            let exported = self.operator.on_node(async move |client| {
                let mut image = Image::default();
                let receive = async |_, batch: Batch| {
                    for part in batch.ranges {
                        image.apply(part.range, &part.data);
                    }
                    Ok(())
                };
                workflows::volumes::export_image(client, &name, Authority::Cluster, receive).await?;
                Ok(image)
            });
            // A scheduled backup may have replaced the snapshot.
            let Some(exported) = exported.await else { continue };
            let model = cluster.backups.model.borrow();
            let stored = &model.completed[&backup].image;
            let mut blocks = stored.0.keys().chain(exported.0.keys());
            if let Some(block) = blocks.find(|block| stored.get(**block) != exported.get(**block)) {
                return Err(format!("block {block} of backup {backup} differs from its volume (B15)"));
            }
            let is_altered = cluster
                .state()
                .volumes
                .get(&volume)
                .is_some_and(|record| record.integrity.alteration.is_some());
            cluster.simulation.cover(if is_altered {
                "backups compared after a remedy"
            } else {
                "backups compared"
            });
        }
        Ok(())
    }
}
