//! Content sources in `CreateVolume`: snapshots, other volumes and backups.

use ashlar_proto::RESTORED_FROM_LABEL;
use ashlar_proto::v1::{CloneVolumeRequest, CreateVolumeRequest, Volume};
use tonic::Status;
use uuid::Uuid;

use super::Controller;
use super::backups::is_backup;
use crate::capacity;
use crate::cluster::optional;
use crate::fields::required;
use crate::snapshot_id::SnapshotId;
use ashlar_csi::v1::volume_content_source::Type;
use ashlar_csi::v1::{CapacityRange, VolumeContentSource};

/// The source of a volume's initial contents.
#[derive(Debug, Clone, Copy)]
pub(super) enum ContentSource<'a> {
    Backup(&'a str),
    Snapshot(SnapshotId),
    Volume(Uuid),
}

impl<'a> ContentSource<'a> {
    pub(super) fn parse(source: &'a VolumeContentSource) -> Result<Self, Status> {
        match required("volume_content_source.type", source.r#type.as_ref())? {
            Type::Snapshot(source) => {
                let id = required("volume_content_source.snapshot_id", &source.snapshot_id)?;
                if is_backup(id) { Ok(Self::Backup(id)) } else { SnapshotId::parse(id).map(Self::Snapshot) }
            }
            Type::Volume(source) => {
                let id = required("volume_content_source.volume_id", &source.volume_id)?;
                id.parse().map(Self::Volume).map_err(|_| Status::not_found(format!("volume {id} not found")))
            }
        }
    }
}

/// The size of a source or a clone.
#[derive(Debug, Clone, Copy)]
struct Size {
    bytes: u64,
    /// The part of `bytes` that was not requested.
    padding_bytes: u64,
}

impl Size {
    /// Returns the size of a clone. Its claim can be smaller than a source that was expanded outside Kubernetes, and
    /// that difference is not padding.
    fn of_clone(self, range: Option<CapacityRange>, min_bytes: u64) -> Result<Self, Status> {
        let bytes = capacity::clone_size(range, self.bytes.max(min_bytes))?;
        let claimed_bytes = capacity::bounds(range)?.min.unwrap_or(0);
        let requested_bytes = capacity::requested(self.bytes, self.padding_bytes).max(claimed_bytes);
        Ok(Self { bytes, padding_bytes: bytes - requested_bytes })
    }
}

/// Returns whether a volume's contents came from another volume, as opposed to a revert.
pub(super) fn is_clone(volume: &Volume) -> bool {
    volume.origin.as_ref().is_some_and(|origin| origin.volume_uid != volume.uid)
        || volume.spec().labels.contains_key(RESTORED_FROM_LABEL)
}

impl Controller {
    /// Creates a clone of at least `min_bytes`, or returns the clone of `source` that already has the name.
    pub(super) async fn create_clone(
        &self,
        source: ContentSource<'_>,
        request: CreateVolumeRequest,
        range: Option<CapacityRange>,
        min_bytes: u64,
    ) -> Result<Volume, Status> {
        let existing = optional(self.cluster.volume_by_name(&request.display_name).await)?;
        let size = match &existing {
            // The source may have been expanded or deleted since the first call.
            Some(existing) => Size { bytes: existing.size_bytes, padding_bytes: existing.padding_bytes },
            None => self.source_size(source).await?.of_clone(range, min_bytes)?,
        };
        let volume =
            CreateVolumeRequest { size_bytes: size.bytes, padding_bytes: size.padding_bytes, ..request };
        let source = match source {
            ContentSource::Backup(id) => return self.restore(id, volume, existing).await,
            ContentSource::Snapshot(id) => id.to_string(),
            ContentSource::Volume(uid) => format!("volumes/{uid}"),
        };
        self.cluster.clone_volume(CloneVolumeRequest { source, volume: Some(volume), read_only: false }).await
    }

    async fn source_size(&self, source: ContentSource<'_>) -> Result<Size, Status> {
        Ok(match source {
            ContentSource::Backup(id) => {
                let backup = self.cluster.backup(id.to_owned()).await?;
                Size { bytes: backup.size_bytes, padding_bytes: backup.padding_bytes }
            }
            ContentSource::Snapshot(id) => {
                let snapshot = self.cluster.snapshot(id).await?;
                Size { bytes: snapshot.size_bytes, padding_bytes: snapshot.padding_bytes }
            }
            ContentSource::Volume(uid) => {
                let volume = self.cluster.volume(&uid.to_string()).await?;
                Size { bytes: volume.size_bytes, padding_bytes: volume.padding_bytes }
            }
        })
    }
}
