//! Restores into existing volumes (BACKUP B17).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::hosts::ANY_HOST;
use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::SnapshotRef;
use ashlar_control::volumes::VolumePatch;
use ashlar_proto::v1::RestoreBackupInPlaceRequest;
use ashlar_sim::Random;
use ashlar_workflows as workflows;

use super::operations::resource_name;
use crate::operator::Operator;
use crate::rpc::{timeout, wait_until};

impl Operator {
    /// Returns the snapshot that preceded the restore in place that a volume has.
    fn before_restore(&self, volume: VolumeId) -> Option<SnapshotRef> {
        let snapshot = self.cluster.state().volumes.get(&volume)?.contents.before_restore()?;
        Some(SnapshotRef { volume, snapshot })
    }

    /// Detaches a volume, restores the backup with a UID into it, and attaches it again. Cancels the restore if it
    /// takes longer than `patience`. Returns whether it was started.
    pub(crate) async fn restore_in_place(&self, volume: VolumeId, backup: &str, patience: Duration) -> bool {
        self.propose(Command::update_volume(
            volume,
            VolumePatch { hosts: Some(BTreeSet::new()), ..VolumePatch::default() },
        ))
        .await;
        let request = RestoreBackupInPlaceRequest {
            source: resource_name(backup),
            volume: format!("volumes/{volume}"),
            skip_damaged: false,
        };
        let started = self
            .on_node(async move |client| workflows::backups::restore_in_place(client, &request).await)
            .await;
        let world = &self.cluster.world;
        timeout(world, patience, wait_until(world, || self.before_restore(volume).is_none())).await;
        if let Some(previous) = self.before_restore(volume) {
            self.cluster.simulation.cover("restores in place canceled");
            self.revert(previous).await;
        }
        self.propose(Command::update_volume(
            volume,
            VolumePatch { hosts: Some([ANY_HOST.to_owned()].into()), ..VolumePatch::default() },
        ))
        .await;
        started.is_some()
    }

    /// Restores a random backup into the volume that it was made of.
    pub(super) fn restore_random_in_place(self: &Rc<Self>, random: &mut Random) {
        let existing = self.existing_backups();
        let Some(backup) = existing.get(random.index(existing.len().max(1))) else { return };
        let volume = self.cluster.backups.model.borrow().sources[&(backup.series.id, backup.number)].volume;
        let uid = backup.uid();
        let patience = Duration::from_millis(*random.pick(&[0, 300, 10_000, 10_000]));
        self.spawn(format!("restore {uid} in place"), async move |operator| {
            operator.restore_in_place(volume, &uid, patience).await;
        });
    }
}
