//! Prepares the file system of a volume for staging.

use ashlar_attach::filesystem::{self, FormatAction, FormatProgress};
use ashlar_attach::host::{Disk, Host};
use ashlar_proto::v1::Volume;
use tonic::Status;
use uuid::Uuid;

use super::{Cluster, Node};

impl<M: Host, C: Cluster> Node<M, C> {
    /// Checks that a write-protected disk, which can be neither formatted nor repaired, has the requested file system.
    pub(super) async fn require_filesystem(
        &self,
        volume: &Volume,
        disk: &Disk,
        requested: &str,
    ) -> Result<(), Status> {
        match filesystem::format_action(&self.host, volume, disk, requested).await? {
            FormatAction::UseExisting => Ok(()),
            FormatAction::Format => Err(Status::failed_precondition(format!(
                "volume {} is attached read-only and has no file system; attach it read-write once to format it",
                volume.uid
            ))),
        }
    }

    /// Formats a blank disk, or checks its existing file system.
    pub(super) async fn prepare_filesystem(
        &self,
        id: Uuid,
        host_nqn: &str,
        volume: &Volume,
        disk: &Disk,
        requested: &str,
    ) -> Result<(), Status> {
        if filesystem::format_action(&self.host, volume, disk, requested).await? == FormatAction::UseExisting
        {
            return filesystem::check(&self.host, disk, requested).await;
        }
        self.cluster.record_format(id, host_nqn, requested, FormatProgress::Started).await?;
        filesystem::create(&self.host, disk, requested).await?;
        self.cluster.record_format(id, host_nqn, requested, FormatProgress::Finished).await
    }
}
