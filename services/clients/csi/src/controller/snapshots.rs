//! `CreateSnapshot`, `DeleteSnapshot`, `GetSnapshot` and `ListSnapshots`.

use std::collections::BTreeSet;

use ashlar_proto::v1::{self, Snapshot, SnapshotState};
use futures_util::future::try_join_all;
use tonic::Status;
use uuid::Uuid;

use super::Controller;
use super::backups::{backup_to_csi, is_backup};
use super::list::restart_on_invalid_token;
use super::names::snapshot_name;
use crate::capacity::{requested, signed};
use crate::cluster::optional;
use crate::fields::{non_negative, required};
use crate::snapshot_id::SnapshotId;
use ashlar_csi::v1::list_snapshots_response::Entry;
use ashlar_csi::v1::{self as csi, ListSnapshotsRequest, ListSnapshotsResponse};

fn is_ready(snapshot: &Snapshot) -> bool {
    snapshot.state() == SnapshotState::Ready
}

pub(super) fn to_csi_snapshot(snapshot: Snapshot) -> csi::Snapshot {
    csi::Snapshot {
        ready_to_use: is_ready(&snapshot),
        size_bytes: signed(requested(snapshot.size_bytes, snapshot.padding_bytes)),
        snapshot_id: snapshot.name,
        source_volume_id: snapshot.volume_uid,
        creation_time: snapshot.create_time,
        group_snapshot_id: if snapshot.group_size > 1 { snapshot.uid } else { String::new() },
    }
}

impl Controller {
    /// Takes a snapshot of `volumes` at one instant, unless they have one of this name.
    ///
    /// Never returns a pending snapshot: the caller would resume a quiesced application before the cut.
    pub(super) async fn take_snapshot(
        &self,
        name: &str,
        volumes: BTreeSet<&str>,
    ) -> Result<Vec<Snapshot>, Status> {
        let display_name = snapshot_name(required("name", name)?);
        let _guard = self.snapshot_locks.try_acquire(name)?;
        // A repeated call must succeed even if a volume has since been deleted.
        let existing = self.cluster.group_members(&display_name).await?;
        let ready_volumes: BTreeSet<&str> = existing
            .iter()
            .filter(|member| is_ready(member))
            .map(|member| member.volume_uid.as_str())
            .collect();
        if volumes == ready_volumes {
            return Ok(existing);
        }
        let sources = try_join_all(volumes.into_iter().map(|id| self.cluster.volume(id))).await?;
        // CSI names are unique in the cluster, although the API allows each volume to reuse them.
        if let Some(other) =
            existing.iter().find(|member| sources.iter().all(|own| own.uid != member.volume_uid))
        {
            let reason = format!("snapshot {name} already exists for volume {}", other.volume_uid);
            return Err(Status::already_exists(reason));
        }
        let volumes = sources.iter().map(|volume| format!("volumes/{}", volume.uid)).collect();
        self.cluster.create_snapshot(v1::CreateSnapshotRequest { display_name, volumes }).await
    }

    pub(super) async fn remove_snapshot(&self, id: &str) -> Result<(), Status> {
        let _guard = self.snapshot_locks.try_acquire(required("snapshot_id", id)?)?;
        if is_backup(id) {
            return self.cluster.delete_backup(id.to_owned()).await;
        }
        let Ok(id) = SnapshotId::parse(id) else { return Ok(()) };
        self.cluster.delete_snapshot(id.to_string()).await
    }

    pub(super) async fn snapshot(&self, id: &str) -> Result<Snapshot, Status> {
        self.cluster.snapshot(SnapshotId::parse(required("snapshot_id", id)?)?).await
    }

    pub(super) async fn snapshot_or_backup(&self, id: &str) -> Result<csi::Snapshot, Status> {
        if is_backup(id) {
            backup_to_csi(self.cluster.backup(id.to_owned()).await?)
        } else {
            self.snapshot(id).await.map(to_csi_snapshot)
        }
    }

    /// Lists a backup only if its ID is requested.
    pub(super) async fn snapshots(
        &self,
        request: ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse, Status> {
        let ListSnapshotsRequest { max_entries, starting_token, source_volume_id, snapshot_id } = request;
        let page_size = non_negative("max_entries", max_entries)?;
        if is_backup(&snapshot_id) {
            let mut entries = Vec::new();
            if let Some(backup) = optional(self.snapshot_or_backup(&snapshot_id).await)?
                && (source_volume_id.is_empty() || backup.source_volume_id == source_volume_id)
            {
                entries.push(Entry { snapshot: Some(backup) });
            }
            return Ok(ListSnapshotsResponse { entries, next_token: String::new() });
        }
        let (snapshots, next_token) = if snapshot_id.is_empty() {
            let volume = match Uuid::parse_str(&source_volume_id) {
                Ok(uid) => format!("volumes/{uid}"),
                Err(_) if source_volume_id.is_empty() => String::new(),
                Err(_) => return Ok(ListSnapshotsResponse::default()),
            };
            let request = v1::ListSnapshotsRequest {
                page_size,
                page_token: starting_token,
                volume,
                ..Default::default()
            };
            let page = self.cluster.list_snapshots(request).await.map_err(restart_on_invalid_token)?;
            (page.snapshots, page.next_page_token)
        } else {
            (Vec::from_iter(optional(self.snapshot(&snapshot_id).await)?), String::new())
        };
        // The specification excludes snapshots that have not been cut.
        let is_listed = |snapshot: &Snapshot| {
            is_ready(snapshot) && (source_volume_id.is_empty() || snapshot.volume_uid == source_volume_id)
        };
        let entry = |snapshot| Entry { snapshot: Some(to_csi_snapshot(snapshot)) };
        let entries = snapshots.into_iter().filter(is_listed).map(entry).collect();
        Ok(ListSnapshotsResponse { entries, next_token })
    }
}
