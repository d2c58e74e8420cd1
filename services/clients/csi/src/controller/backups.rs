//! CSI snapshots that are backups. Their IDs are the API's resource names, `backupTargets/TARGET/backups/UID`.

use std::time::Duration;

use ashlar_csi::v1 as csi;
use ashlar_proto::RESTORED_FROM_LABEL;
use ashlar_proto::v1::{
    Backup, BackupState, CreateBackupRequest, CreateVolumeRequest, RestoreBackupRequest, Volume,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::Controller;
use super::names::snapshot_name;
use crate::capacity::{requested, signed};
use crate::cluster::optional;
use crate::fields::required;

/// How long `CreateVolume` waits for a restore before it asks the caller to repeat it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(4);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether a snapshot ID names a backup. A name instead of the UID could later select another one.
pub(super) fn is_backup(id: &str) -> bool {
    let Some(path) = id.strip_prefix("backupTargets/") else { return false };
    let Some((_target, uid)) = path.split_once("/backups/") else { return false };
    let Some((series, number)) = uid.split_once('.') else { return false };
    uuid::Uuid::parse_str(series).is_ok() && number.parse::<u64>().is_ok()
}

/// Converts a backup. A pending one has been cut, and becomes ready to use with the end of its upload.
pub(super) fn backup_to_csi(backup: Backup) -> Result<csi::Snapshot, Status> {
    if backup.state() == BackupState::Failed {
        return Err(Status::data_loss(format!("backup {} has failed: {}", backup.name, backup.error)));
    }
    if backup.state() == BackupState::Damaged {
        return Err(Status::data_loss(format!("backup {} is damaged; use another one", backup.name)));
    }
    Ok(csi::Snapshot {
        ready_to_use: backup.state() == BackupState::Complete,
        size_bytes: signed(requested(backup.size_bytes, backup.padding_bytes)),
        snapshot_id: backup.name,
        source_volume_id: backup.volume_uid,
        creation_time: backup.create_time,
        group_snapshot_id: String::new(),
    })
}

impl Controller {
    /// Starts a backup of a volume, unless it has one of this name.
    pub(super) async fn back_up(
        &self,
        name: &str,
        volume: &str,
        target: &str,
    ) -> Result<csi::Snapshot, Status> {
        let display_name = snapshot_name(required("name", name)?);
        let target = format!("backupTargets/{target}");
        let _guard = self.snapshot_locks.try_acquire(name)?;
        // The API would replace a failed backup, but the caller keeps the first ID that it has seen. A repeated call
        // must also succeed if the volume has since been deleted.
        let namesakes = self.cluster.backups_named(&display_name).await?;
        if let Some(existing) =
            namesakes.iter().rfind(|backup| backup.volume_uid.eq_ignore_ascii_case(volume))
        {
            return backup_to_csi(existing.clone());
        }
        let volume = self.cluster.volume(volume).await?;
        // CSI names are unique, although the API allows each volume to reuse them.
        if let Some(other) = namesakes.first() {
            return Err(Status::already_exists(format!(
                "snapshot {name} already exists for volume {} in backup target {}",
                other.volume_uid, other.target
            )));
        }
        if let Some(other) = self.cluster.group_members(&display_name).await?.first() {
            let reason = format!("snapshot {name} already exists for volume {}", other.volume_uid);
            return Err(Status::already_exists(reason));
        }
        // A recovery of the control plane has made earlier backups foreign.
        let existing =
            self.cluster.backup(format!("{target}/backups/{}@{display_name}", volume.display_name)).await;
        if let Some(existing) = optional(existing)?
            && existing.volume_uid == volume.uid
        {
            return backup_to_csi(existing);
        }
        let volumes = vec![format!("volumes/{}", volume.uid)];
        let request = CreateBackupRequest { target, display_name, volumes, snapshot: String::new() };
        backup_to_csi(self.cluster.create_backup(request).await?)
    }

    /// Returns a volume once it has been restored from the backup `id`. Creates it unless it is `existing`.
    pub(super) async fn restore(
        &self,
        id: &str,
        request: CreateVolumeRequest,
        existing: Option<Volume>,
    ) -> Result<Volume, Status> {
        let name = request.display_name.clone();
        let request =
            RestoreBackupRequest { source: id.to_owned(), volume: Some(request), ..Default::default() };
        let mut volume = match existing {
            Some(existing) => existing,
            None => self.cluster.restore(request).await?,
        };
        let backup_uid = id.rsplit('/').next();
        let restored_from = volume.spec().labels.get(RESTORED_FROM_LABEL).map(String::as_str);
        if restored_from != backup_uid {
            return Err(Status::already_exists(format!(
                "volume {name} already exists with a different source"
            )));
        }
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        while let Some(restore) = &volume.population {
            if Instant::now() >= deadline {
                let progress = format!("{} of {} bytes", restore.done_bytes, restore.total_bytes);
                let state = if restore.error.is_empty() { &progress } else { &restore.error };
                return Err(Status::aborted(format!("volume {name} is being restored: {state}")));
            }
            sleep(POLL_INTERVAL).await;
            volume = self.cluster.volume(&volume.uid).await?;
        }
        Ok(volume)
    }
}
