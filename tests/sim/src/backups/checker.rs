//! Restores each backup when it completes, compares it with its snapshot, and records the objects that this has read.
//! None of them may change until the backup is deleted. Also gives the models of new volumes their contents.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use ashlar_backup::{BackupError, BackupName, Destination, MERGE_BYTES, Repository, SeriesName};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::snapshots::SnapshotRef;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::{Contents as VolumeContents, Volume};
use ashlar_sim::model::Model;
use ashlar_store::EXTENT_BLOCKS;
use futures_util::{FutureExt as _, TryStreamExt as _};

use super::bucket::SimBucket;
use super::model::{BackupModel, Completed, Contents, Image};
use crate::cluster::Cluster;
use crate::snapshot_model::SnapshotModel;

fn set_contents(contents: &Contents, snapshots: &SnapshotModel, head: &mut Model) {
    match contents {
        Contents::Snapshot(source) => snapshots.copy(*source, head),
        Contents::Image(Image(blocks)) => {
            let write = head
                .write(blocks.iter().map(|(block, value)| (*block, value.clone().expect("image is valid"))));
            head.acknowledge(write);
            let flush = head.flush();
            head.flushed(flush);
        }
    }
}

impl Cluster {
    /// Records a committed volume record, before the snapshot model does.
    pub(crate) fn observe_population(&self, id: VolumeId, volume: &Volume, head: &mut Model) {
        let mut model = self.backups.model.borrow_mut();
        let snapshots = self.snapshots.borrow();
        let history = &volume.history;
        let incarnation = self.incarnation();
        let in_place = model.in_place.remove(&id);
        let contents = match &volume.contents {
            // A revert has canceled the restore, or a recovered control plane has lost it before its first write.
            VolumeContents::Complete | VolumeContents::Reverting(_)
                if in_place.is_some_and(|seen| seen != incarnation || volume.contents.revert().is_some()) =>
            {
                model.populating.remove(&id);
                return;
            }
            // The snapshot model follows the revert of a promotion.
            VolumeContents::Promoting { .. } => {
                model.populating.remove(&id);
                return;
            }
            VolumeContents::Importing => Contents::Image(model.imports[&volume.name].clone()),
            VolumeContents::Restoring(restore) => {
                if restore.partial.is_some() {
                    self.simulation.cover("restores committed within a pass");
                }
                if let Some((reached, _)) = &restore.reached {
                    model.reached.insert(id, reached.number);
                }
                let goal = restore.goal.as_ref().or(restore.reached.as_ref().map(|(reached, _)| reached));
                Contents::Snapshot(
                    model.sources[&(restore.series.0, goal.expect("restore has a backup").number)],
                )
            }
            VolumeContents::Complete | VolumeContents::Reverting(_) => {
                let Some(contents) = model.populating.remove(&id) else { return };
                let is_import = matches!(contents, Contents::Image(_));
                self.simulation.cover(if is_import { "imports" } else { "restores" });
                set_contents(&contents, &snapshots, head);
                return self.observe_unrestored(volume, head);
            }
        };
        if volume.contents.before_restore().is_some() {
            self.simulation.cover("restores in place");
            model.in_place.insert(id, incarnation);
        } else if let Some(new) =
            history.snapshots.values().find(|snapshot| !model.checkpoints.contains(&snapshot.id))
        {
            model.checkpoints.insert(new.id);
            self.simulation.cover("backups applied by standbys");
            set_contents(&contents, &snapshots, head);
        }
        model.populating.insert(id, contents);
    }

    /// Checks the backups that the latest state has completed, and notes those that it has deleted.
    pub(crate) fn observe_backups(self: &Rc<Self>) {
        let versioned = self.versioned_state();
        let mut model = self.backups.model.borrow_mut();
        let backups = &versioned.state.backups;
        let incarnation = versioned.revision.incarnation;
        let mut current = BTreeSet::new();
        for series in backups.series.values() {
            for (number, backup) in backups.all_of(series) {
                model.sources.insert((series.id.0, number), backup.snapshot);
            }
            for (number, backup) in backups.of(series.id) {
                let series =
                    SeriesName { volume: series.volume_name.clone(), id: series.id.0, renamed_to: None };
                let name = BackupName { series, number, name: backup.name.clone() };
                let completed = model.completed.entry(name.clone()).or_insert_with(|| {
                    let (objects, image) =
                        self.check_backup(&name, backup.snapshot).unwrap_or_else(|error| {
                            self.simulation.fail(format!("backup {name}: {error}"));
                            Default::default()
                        });
                    match (&backup.policy, backup.group_size) {
                        (None, _) => {}
                        (Some(_), 1) => self.simulation.cover("backups by policies"),
                        (Some(_), _) => self.simulation.cover("backups of groups by policies"),
                    }
                    Completed { objects, image, incarnation, is_deleted: false }
                });
                // A later control plane may have adopted it.
                completed.incarnation = incarnation;
                current.insert(name);
            }
        }
        let restores = versioned.state.volumes.values().filter_map(|volume| volume.contents.restore());
        let goals = BTreeSet::from_iter(
            restores.filter_map(|restore| Some((restore.series.0, restore.goal.as_ref()?.number))),
        );
        let in_use = &goals & &model.goals;
        model.goals = goals;
        let BackupModel { completed, unwanted, .. } = &mut *model;
        for (name, backup) in completed.iter_mut().filter(|(_, backup)| backup.incarnation == incarnation) {
            let is_deleted = !current.contains(name);
            if is_deleted && !backup.is_deleted && in_use.contains(&(name.series.id, name.number)) {
                self.simulation.fail(format!("backup {name} was deleted during its restore (B4)"));
            }
            // The forced removal of a target forgets whole series.
            let has_series = || backups.find(SeriesId(name.series.id)).is_some();
            if is_deleted && !backup.is_deleted && !unwanted.contains(&name.uid()) && has_series() {
                self.simulation.cover("backups deleted by retention");
                let is_newer =
                    |other: &BackupName| other.series.id == name.series.id && other.number > name.number;
                if !current.iter().any(is_newer) {
                    self.simulation.fail(format!("retention has deleted {name} without a successor (B19)"));
                }
            }
            backup.is_deleted = is_deleted;
        }
        self.observe_damage(&versioned.state, &mut model);
    }

    /// Restores a backup and compares it with its snapshot. Returns the objects that it needs, and its contents.
    fn check_backup(
        self: &Rc<Self>,
        name: &BackupName,
        source: SnapshotRef,
    ) -> Result<(BTreeSet<String>, Image), String> {
        let reads = Rc::default();
        let bucket = SimBucket { cluster: Rc::clone(self), reads: Some(Rc::clone(&reads)) };
        let repository = Repository::new(bucket, self.backups.key());
        let mut image = Image::default();
        let manifest = {
            let mut restore = pin!(async {
                let manifest = repository.manifest(name).await?;
                for pass in repository.passes_after(&name.series, None, &manifest.head, MERGE_BYTES).await? {
                    let replay = repository.replay(&name.series, &pass, 0, Destination::Written);
                    for step in replay.try_collect::<Vec<_>>().await? {
                        for (range, data) in step.chunk.into_ranges() {
                            image.apply(range, &data);
                        }
                    }
                }
                Ok::<_, BackupError>(manifest)
            });
            // A checker's requests never wait, so polling alone finishes the restore.
            loop {
                if let Some(result) = restore.as_mut().now_or_never() {
                    break result;
                }
            }
        };
        let manifest = manifest.map_err(|error| error.to_string())?;
        self.simulation.cover(if manifest.full { "full backups" } else { "incremental backups" });
        if self.snapshots.borrow().is_clone(source.volume) {
            self.simulation.cover("backups of clones");
        }
        if self.snapshots.borrow().was_reverted(source.volume) {
            self.simulation.cover("backups of reverted volumes");
        }
        self.check_image(source, manifest.size_bytes, &image)?;
        Ok((reads.take(), image))
    }

    /// Compares an image of `bytes` with the model of a snapshot, which does not know the accepted blocks.
    pub(super) fn check_image(&self, source: SnapshotRef, bytes: u64, image: &Image) -> Result<(), String> {
        let firsts = (0..bytes / EXTENT_BYTES).map(|extent| extent * u64::from(EXTENT_BLOCKS));
        let used = firsts.flat_map(|first| first..=first + self.settings.blocks);
        for block in BTreeSet::from_iter(used.chain(image.0.keys().copied())) {
            let possible = || Vec::from_iter(self.snapshots.borrow().possible(source, block));
            if !self.is_accepted(source.volume, block, possible) {
                let value = image.get(block).map_err(|_| format!("block {block} is garbage"))?;
                self.snapshots.borrow_mut().check_block(source, block, value)?;
            }
        }
        Ok(())
    }
}
