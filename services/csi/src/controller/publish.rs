//! `ControllerPublishVolume` and `ControllerUnpublishVolume`. Unpublishing fences the host: once it returns, no more
//! I/O from that host can reach the volume.

use tonic::{Code, Status};

use super::{Controller, required};
use crate::access::{self, Sharing};
use crate::attachment::{self, Attachment, active_attachments, revoking_attachments};
use crate::cluster::is_not_found;
use ashlar_csi::v1::{ControllerPublishVolumeRequest, ControllerPublishVolumeResponse};

impl Controller {
    pub(super) async fn publish(
        &self,
        request: ControllerPublishVolumeRequest,
    ) -> Result<ControllerPublishVolumeResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let node = required("node_id", &request.node_id)?;
        let Some(capability) = &request.volume_capability else {
            return Err(Status::invalid_argument("volume_capability: required field is missing"));
        };
        let sharing = access::sharing(capability)?;
        if request.readonly {
            return Err(Status::invalid_argument("readonly: read-only attachments are not supported"));
        }
        attachment::validate_node_id(node)?;
        let _guard = self.locks.try_acquire(id)?;
        let volume = self.cluster.volume(id).await?;
        let attachments = active_attachments(&volume);
        if let Some(existing) = attachments.iter().find(|attachment| attachment.node == node) {
            return Ok(ControllerPublishVolumeResponse { publish_context: existing.context() });
        }
        // Finish any revocation that an earlier call or an administrator left incomplete.
        for host_nqn in &volume.revoking_host_nqns {
            self.cluster.revoke(id, host_nqn.clone()).await?;
        }
        let new = Attachment::new(node);
        let granted = self.cluster.grant(id, new.host_nqn(), sharing == Sharing::Exclusive).await;
        granted.map_err(|status| match status.code() {
            Code::FailedPrecondition => {
                // Replace the cluster's message: it contains the host NQN, which is enough to gain access.
                let unknown = || "a host that was granted access manually or concurrently".to_owned();
                let others: Vec<_> = attachments.iter().map(|attachment| attachment.node.as_str()).collect();
                let hosts = if others.is_empty() { unknown() } else { others.join(", ") };
                Status::failed_precondition(format!("volume {id} is published elsewhere: {hosts}"))
            }
            _ => status,
        })?;
        Ok(ControllerPublishVolumeResponse { publish_context: new.context() })
    }

    /// Detaches a volume from `node`, or from all nodes if `node` is empty.
    pub(super) async fn unpublish(&self, id: &str, node: &str) -> Result<(), Status> {
        let _guard = self.locks.try_acquire(required("volume_id", id)?)?;
        let volume = match self.cluster.volume(id).await {
            Err(status) if is_not_found(&status) => return Ok(()),
            other => other?,
        };
        let all = active_attachments(&volume).into_iter().chain(revoking_attachments(&volume));
        for attachment in all.filter(|attachment| node.is_empty() || attachment.node == node) {
            match self.cluster.revoke(id, attachment.host_nqn()).await {
                Err(status) if is_not_found(&status) => return Ok(()),
                other => other?,
            }
        }
        Ok(())
    }
}
