//! Loses and alters objects of the target, and checks what the cluster makes of that (BACKUP B18).
//!
//! No backup may depend on an object that was lost before its request, and a verification must find all other damage.
//! A backup whose objects are intact must never be marked, whatever faults the target has.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_backup::BackupName;
use ashlar_control::backups::{Authority, BackupCommand};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_io::BLOCK_BYTES;
use ashlar_proto::v1::RestoreBackupRequest;
use ashlar_sim::Random;
use ashlar_sim::model::Model;
use ashlar_sim::value::Value;
use ashlar_workflows as workflows;
use ashlar_workflows::backups::BackupLimits;

use super::TARGET;
use super::model::BackupModel;
use super::operations::{new_volume, resource_name};
use crate::cluster::Cluster;
use crate::harness::Harness;
use crate::operator::Operator;
use crate::rpc::timeout;
use crate::snapshot_operations::RECORDS_MAX;

/// Time for two passes over all series.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(240);

/// What happens to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Harm {
    Lose,
    Truncate,
    FlipBit,
}

impl Cluster {
    fn harm_object(&self, name: &str, harm: Harm) {
        self.simulation.note(format!("bucket: {harm:?} {name}"));
        self.simulation.cover("damaged objects of backups");
        let store = &self.backups.store;
        let mut objects = store.objects.borrow_mut();
        let mut bytes = objects.remove(name).expect("the object exists");
        store.originals.borrow_mut().entry(name.to_owned()).or_insert_with(|| bytes.clone());
        let middle = bytes.len() / 2;
        match harm {
            Harm::Lose => return,
            Harm::Truncate => bytes.truncate(middle),
            Harm::FlipBit => bytes[middle] ^= 1,
        }
        objects.insert(name.to_owned(), bytes);
    }

    /// Returns the objects of runs that are gone or too short. A late request may have stored one again.
    fn lost_objects(&self) -> BTreeSet<String> {
        let store = &self.backups.store;
        let objects = store.objects.borrow();
        let originals = store.originals.borrow();
        let lost = originals.iter().filter(|(name, original)| {
            name.contains("/runs/") && objects.get(*name).is_none_or(|bytes| bytes.len() != original.len())
        });
        lost.map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether a backup that has been complete needs an object that is now missing or altered.
    pub(super) fn is_damaged(&self, backup: &BackupName) -> bool {
        let store = &self.backups.store;
        let model = self.backups.model.borrow();
        let objects = store.objects.borrow();
        let originals = store.originals.borrow();
        let needed = &model.completed[backup].objects;
        originals.iter().any(|(name, original)| needed.contains(name) && objects.get(name) != Some(original))
    }

    /// Returns whether an object is in a chain with a damaged index, which a collection needs to tell its runs from
    /// those of abandoned attempts.
    pub(super) fn may_be_uncollectable(&self, object: &str) -> bool {
        let chain = |name: &str| {
            let (series, run) = name.split_once("/runs/")?;
            Some(format!("{series}/{}", run.split('-').next()?))
        };
        let originals = self.backups.store.originals.borrow();
        originals.keys().any(|name| name.ends_with("/index") && chain(name) == chain(object))
    }

    /// Checks the complete backups of the latest state, which the model must have.
    pub(super) fn observe_damage(&self, state: &State, model: &mut BackupModel) {
        let lost = self.lost_objects();
        let originals = self.backups.store.originals.borrow();
        for series in state.backups.series.values() {
            for pending in &series.pending {
                model.lost_before.entry((series.id.0, pending.number)).or_insert_with(|| lost.clone());
            }
            for (name, backup) in model.completed.iter().filter(|(name, _)| name.series.id == series.id.0) {
                let before = model.lost_before.remove(&(series.id.0, name.number)).unwrap_or_default();
                if let Some(object) =
                    before.intersection(&lost).find(|object| backup.objects.contains(*object))
                {
                    self.simulation
                        .fail(format!("backup {name} depends on {object}, which was lost before (B18)"));
                }
                if series.damaged.contains(&name.number) {
                    self.simulation.cover("backups marked as damaged");
                    if !backup.objects.iter().any(|object| originals.contains_key(object)) {
                        self.simulation.fail(format!("the intact backup {name} is marked as damaged (B18)"));
                    }
                }
            }
        }
    }

    /// Zeroes what the restore of a volume has left out in its model, which has the contents of the backup.
    pub(super) fn observe_unrestored(&self, volume: &Volume, head: &mut Model) {
        let Some(unrestored) = &volume.integrity.unrestored else { return };
        self.simulation.cover("restores that have skipped damage");
        if self.backups.store.originals.borrow().is_empty() {
            self.simulation
                .fail(format!("a restore has skipped parts of an intact backup: {unrestored:?} (B18)"));
        }
        let is_listed =
            |block: &u64| unrestored.ranges.iter().any(|range| range.contains(&(block * BLOCK_BYTES as u64)));
        let blocks = Vec::from_iter(head.addresses().into_iter().filter(is_listed));
        let write = head.write(blocks.into_iter().map(|block| (block, Value::Zero)));
        if unrestored.is_widened {
            head.mark_in_doubt(write);
        } else {
            head.acknowledge_durable(write);
        }
    }
}

impl Operator {
    /// Damages an object, and may restore what is left of a backup that needs it. Or changes the verification.
    pub(crate) fn act_on_damage(self: &Rc<Self>, random: &mut Random) {
        if random.one_in(4) {
            let interval_s = *random.pick(&[0, 5]);
            return self.spawn(format!("verify every {interval_s} s"), async move |operator| {
                operator.set_verify_interval(interval_s).await;
            });
        }
        let cluster = &self.cluster;
        let mut names = cluster.backups.store.below("volumes");
        names.retain(|name| !cluster.backups.store.originals.borrow().contains_key(name));
        names.retain(|name| name.contains("/runs/") || name.contains("/manifests/"));
        let Some(name) = names.get(random.index(names.len().max(1))) else { return };
        cluster.harm_object(name, *random.pick(&[Harm::Lose, Harm::Lose, Harm::Truncate, Harm::FlipBit]));
        let user = cluster.backups.model.borrow().user_of(name).map(BackupName::uid);
        // The oracle does not know which blocks of a new volume a damaged drive may lose.
        let may_add =
            cluster.state().volumes.len() < RECORDS_MAX && !cluster.settings.faults.damages_drives();
        if may_add && let Some(uid) = user {
            self.spawn(format!("restore what is left of {uid}"), async move |operator| {
                operator.salvage(&uid).await;
            });
        }
    }

    /// Starts a restore that skips damage.
    pub(crate) async fn salvage(&self, backup: &str) -> Option<VolumeId> {
        let request = RestoreBackupRequest {
            source: resource_name(backup),
            volume: Some(new_volume(&mut self.cluster.simulation.random())),
            skip_damaged: true,
            ..Default::default()
        };
        self.on_node(async |client| {
            workflows::backups::restore_backup(client, request, Authority::Cluster).await
        })
        .await
    }

    async fn set_verify_interval(&self, interval_s: u32) {
        self.change_backups(BackupCommand::UpdateTarget {
            foreign_readers: None,
            name: TARGET.to_owned(),
            bandwidth_limit: None,
            verify_interval_s: Some(interval_s),
            projects: None,
        })
        .await;
    }
}

impl Harness {
    /// Makes each restore take one pass per backup.
    pub(crate) fn disable_merging(&self) {
        let limits = &self.cluster.backups.limits;
        limits.update(|limits| limits.map(|limits| BackupLimits { merge_bytes: 0, ..limits }));
    }

    /// Damages the first chunk of the runs that the backup with a UID has added.
    pub(crate) fn harm_backup(&self, uid: &str, harm: Harm) {
        let model = self.cluster.backups.model.borrow();
        let mut earlier = BTreeSet::new();
        for (name, backup) in &model.completed {
            if name.uid() == uid {
                let chunk = backup.objects.difference(&earlier).find(|object| object.ends_with("/0"));
                return self.cluster.harm_object(chunk.expect("the backup has a chunk"), harm);
            }
            earlier.extend(backup.objects.iter().cloned());
        }
        panic!("there is no backup {uid}");
    }

    /// Loses the index of the run at `position` of `chain`.
    pub(crate) fn lose_index(&self, chain: u64, position: u64) {
        let run = format!("/runs/{chain}-{position}-");
        let is_index = |name: &&String| name.contains(&run) && name.ends_with("/index");
        let index = self.cluster.backups.store.objects.borrow().keys().find(is_index).cloned();
        self.cluster.harm_object(&index.expect("the run has an index"), Harm::Lose);
    }

    async fn verify_every(&self, interval_s: u32) {
        let current =
            || self.cluster.state().backups.targets.get(TARGET).and_then(|target| target.verify_interval_s);
        while current() != Some(interval_s) {
            self.operator.set_verify_interval(interval_s).await;
            self.operator.pause().await;
        }
    }

    /// Waits for a verification of all series, after which every damaged backup must be marked. Then deletes those,
    /// acknowledges what restores have left out, and turns the verification off.
    pub(crate) async fn finish_damage(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        let verification = async {
            self.verify_every(1).await;
            let start_ms = cluster.state().now_ms;
            let is_verified = |state: State| {
                state.backups.series.iter().all(|(key, series)| {
                    let verified_ms = series.verification.as_ref().and_then(|done| done.verified_ms);
                    verified_ms > Some(start_ms) || state.backups.verify_interval_ms(key, series).is_none()
                })
            };
            while !is_verified(cluster.state()) {
                self.operator.pause().await;
            }
            self.verify_every(0).await;
            while let Some(volume) = incomplete_volume(&cluster.state()) {
                self.operator.change_backups(BackupCommand::AcknowledgeUnrestored { volume }).await;
                self.operator.pause().await;
            }
        };
        timeout(&cluster.world, VERIFY_TIMEOUT, verification)
            .await
            .ok_or("the verification has not ended")?;
        let state = cluster.state();
        for name in self.operator.existing_backups() {
            let series = state.backups.find(SeriesId(name.series.id));
            if series.is_some_and(|(_, series)| !series.damaged.contains(&name.number))
                && cluster.is_damaged(&name)
            {
                return Err(format!("the verification has not found the damage of backup {name} (B18)"));
            }
        }
        self.end_jobs(false).await
    }
}

fn incomplete_volume(state: &State) -> Option<VolumeId> {
    state.volumes.iter().find(|(_, volume)| volume.integrity.unrestored.is_some()).map(|(id, _)| *id)
}
