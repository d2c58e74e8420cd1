//! `ControllerPublishVolume` and `ControllerUnpublishVolume`. Unpublishing fences the host: once it returns, no more
//! I/O from that host can reach the volume.

use ashlar_proto::v1::{GrantHostRequest, Volume};
use tonic::{Code, Status};

use super::Controller;
use crate::access::{self, Sharing};
use crate::attachment::{self, Attachment, active_attachments, revoking_attachments};
use crate::cluster::{is_not_found, is_not_upgraded};
use crate::fields::required;
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::{ControllerPublishVolumeRequest, ControllerPublishVolumeResponse, VolumeCapability};

/// The access that `ControllerPublishVolume` requests for one node.
#[derive(Debug, Clone, Copy)]
struct RequestedAccess {
    sharing: Sharing,
    is_read_only: bool,
    /// Other nodes may read, but not write.
    is_only_writer: bool,
}

impl RequestedAccess {
    fn new(capability: &VolumeCapability, readonly: bool) -> Result<Self, Status> {
        let is_read_only = readonly || access::is_read_only(capability);
        let mode = capability.access_mode.map(|mode| mode.mode());
        let is_only_writer = !is_read_only && mode == Some(Mode::MultiNodeSingleWriter);
        Ok(Self { sharing: access::sharing(capability)?, is_read_only, is_only_writer })
    }

    /// Returns the attachment of `node`, if it has one. Fails if the request conflicts with it or with another writer.
    fn find_attachment(self, volume: &Volume, node: &str) -> Result<Option<Attachment>, Status> {
        let attachments = active_attachments(volume);
        let is_shared = attachments.iter().any(|attachment| attachment.node != node);
        let own = attachments.into_iter().find(|attachment| attachment.node == node);
        let own_nqn = own.as_ref().map(Attachment::host_nqn);
        let is_reader = |host: &String| volume.read_only_host_nqns.contains(host);
        let has_other_writer =
            volume.host_nqns.iter().any(|host| Some(host) != own_nqn.as_ref() && !is_reader(host));
        let is_contested = self.is_only_writer && has_other_writer;
        let Some(own_nqn) = &own_nqn else {
            return if is_contested { Err(published_elsewhere(volume)) } else { Ok(None) };
        };
        let conflict = match is_reader(own_nqn) {
            true if !self.is_read_only => "read-only",
            false if self.is_read_only => "read-write",
            _ if is_contested || is_shared && self.sharing == Sharing::Exclusive => {
                "with a multi-node access mode"
            }
            _ => return Ok(own),
        };
        let id = &volume.uid;
        Err(Status::already_exists(format!(
            "volume {id} is already published to node {node} {conflict}; unpublish it first"
        )))
    }
}

fn published_elsewhere(volume: &Volume) -> Status {
    let nodes = Vec::from_iter(active_attachments(volume).into_iter().map(|attachment| attachment.node));
    let hosts = match nodes.is_empty() {
        true => "a host that was granted access manually or concurrently".to_owned(),
        false => nodes.join(", "),
    };
    Status::failed_precondition(format!("volume {} is published elsewhere: {hosts}", volume.uid))
}

impl Controller {
    pub(super) async fn publish(
        &self,
        request: ControllerPublishVolumeRequest,
    ) -> Result<ControllerPublishVolumeResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let node = required("node_id", &request.node_id)?;
        let capability = required("volume_capability", request.volume_capability.as_ref())?;
        let requested = RequestedAccess::new(capability, request.readonly)?;
        attachment::validate_node_id(node)?;
        let _guard = self.locks.try_acquire(id)?;
        let volume = self.cluster.volume(id).await?;
        if let Some(existing) = requested.find_attachment(&volume, node)? {
            return Ok(ControllerPublishVolumeResponse { publish_context: existing.context() });
        }
        self.cluster.check_node(node).await?;
        // Finish any revocation that an earlier call or an administrator left incomplete.
        for host_nqn in &volume.revoking_host_nqns {
            self.cluster.revoke(id, host_nqn.clone()).await?;
        }
        let granted = self.cluster.grant(GrantHostRequest {
            name: format!("volumes/{id}"),
            host_nqn: Attachment::new(node).host_nqn(),
            exclusive: requested.sharing == Sharing::Exclusive,
            read_only: requested.is_read_only,
        });
        let updated = granted.await.map_err(|status| match status.code() {
            // Replace the cluster's message: it contains the host NQN, which is enough to gain access.
            Code::FailedPrecondition if !is_not_upgraded(&status) => published_elsewhere(&volume),
            _ => status,
        })?;
        // This also detects an older storage node, which ignores `read_only`.
        let new = requested.find_attachment(&updated, node)?;
        let new =
            new.ok_or_else(|| Status::aborted(format!("volume {id} was detached concurrently; retry")))?;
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

#[cfg(test)]
mod tests {
    use ashlar_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume};

    use super::*;

    #[test]
    fn requested_access_must_fit_the_existing_attachments() {
        let [reader, writer] = ["reader", "writer"].map(|node| Attachment::new(node).host_nqn());
        let volume = Volume {
            host_nqns: vec![reader.clone(), writer],
            read_only_host_nqns: vec![reader],
            ..Volume::default()
        };
        for (node, mode, readonly, expected) in [
            ("reader", Mode::MultiNodeReaderOnly, false, Ok(true)),
            ("reader", Mode::MultiNodeMultiWriter, true, Ok(true)),
            ("reader", Mode::MultiNodeMultiWriter, false, Err(Code::AlreadyExists)),
            ("writer", Mode::MultiNodeMultiWriter, true, Err(Code::AlreadyExists)),
            ("writer", Mode::SingleNodeWriter, false, Err(Code::AlreadyExists)),
            ("writer", Mode::MultiNodeSingleWriter, false, Ok(true)),
            ("new", Mode::MultiNodeSingleWriter, false, Err(Code::FailedPrecondition)),
            ("new", Mode::MultiNodeSingleWriter, true, Ok(false)),
            ("new", Mode::MultiNodeMultiWriter, false, Ok(false)),
        ] {
            let capability = VolumeCapability {
                access_type: Some(AccessType::Block(BlockVolume {})),
                access_mode: Some(AccessMode { mode: mode.into() }),
            };
            let requested = RequestedAccess::new(&capability, readonly).expect("valid capability");
            let found = requested.find_attachment(&volume, node);
            let found = found.map(|found| found.is_some()).map_err(|status| status.code());
            assert_eq!(found, expected, "{node} {mode:?} {readonly}");
        }
    }
}
