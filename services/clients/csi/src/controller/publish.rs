//! `ControllerPublishVolume` and `ControllerUnpublishVolume`. Unpublishing fences the host: once it returns, no more
//! I/O from that host can reach the volume.

use ashlar_proto::v1::{GrantHostRequest, Volume};
use tonic::{Code, Status};

use super::Controller;
use crate::access::{self, Sharing};
use crate::attachment::{self, Attachment, active_attachments, attached_nodes, revoking_attachments};
use crate::cluster::is_not_found;
use crate::fields::required;
use ashlar_csi::v1::{ControllerPublishVolumeRequest, ControllerPublishVolumeResponse, VolumeCapability};

/// How often a publish call tries again after losing a race with another controller plugin.
const RETRIES: usize = 2;

/// The access of one host to a volume.
#[derive(Debug, Clone, Copy)]
struct Access {
    sharing: Sharing,
    is_read_only: bool,
}

impl Access {
    fn requested(capability: &VolumeCapability, readonly: bool) -> Result<Self, Status> {
        let is_read_only = readonly || access::is_read_only(capability);
        Ok(Self { sharing: access::sharing(capability)?, is_read_only })
    }

    /// A grant without a recorded access mode, such as a manual one, does not restrict other hosts.
    fn granted(volume: &Volume, host_nqn: &String) -> Self {
        let sharing = Attachment::parse(host_nqn).and_then(|attachment| attachment.sharing());
        let is_read_only = volume.read_only_host_nqns.contains(host_nqn);
        Self { sharing: sharing.unwrap_or(Sharing::Shared), is_read_only }
    }

    fn conflicts_with(self, other: Self) -> bool {
        let modes = [self.sharing, other.sharing];
        let both_write = !self.is_read_only && !other.is_read_only;
        modes.contains(&Sharing::Exclusive) || (both_write && modes.contains(&Sharing::SingleWriter))
    }

    /// Returns the attachment of `node`, if it has one. Fails if this access differs from it or conflicts with that of
    /// another host.
    fn find_attachment(self, volume: &Volume, node: &str) -> Result<Option<Attachment>, Status> {
        let own = Vec::from_iter(active_attachments(volume).into_iter().filter(|found| found.node == node));
        for attachment in &own {
            let is_read_only = volume.read_only_host_nqns.contains(&attachment.host_nqn());
            let difference = if is_read_only != self.is_read_only {
                if is_read_only { "read-only" } else { "read-write" }
            } else if attachment.sharing().is_some_and(|sharing| sharing != self.sharing) {
                "with a different access mode"
            } else {
                continue;
            };
            let id = &volume.uid;
            return Err(Status::already_exists(format!(
                "volume {id} is already published to node {node} {difference}; unpublish it first"
            )));
        }
        for host in &volume.host_nqns {
            let can_conflict = match Attachment::parse(host) {
                Some(attachment) => attachment.node != node,
                // A manual grant can prevent a new attachment, but does not invalidate an existing one.
                None => own.is_empty(),
            };
            if can_conflict && self.conflicts_with(Self::granted(volume, host)) {
                return Err(published_elsewhere(volume));
            }
        }
        Ok(own.into_iter().next())
    }
}

fn published_elsewhere(volume: &Volume) -> Status {
    let nodes = attached_nodes(volume);
    let hosts = if nodes.is_empty() {
        "a host that was granted access manually or concurrently".to_owned()
    } else {
        nodes.join(", ")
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
        let requested = Access::requested(capability, request.readonly)?;
        attachment::validate_node_id(node)?;
        let _guard = self.locks.try_acquire(id)?;
        let mut attempt = 0;
        loop {
            let volume = self.cluster.volume(id).await?;
            let attachment = match requested.find_attachment(&volume, node)? {
                Some(existing) => Some(existing),
                None => {
                    // The cluster checks an exclusive grant atomically, so only one of several first grants succeeds.
                    let is_first = attempt == 0 && volume.host_nqns.is_empty();
                    let exclusive = is_first || requested.sharing == Sharing::Exclusive;
                    self.attach(&volume, node, requested, exclusive).await?
                }
            };
            match attachment {
                Some(found) => {
                    return Ok(ControllerPublishVolumeResponse { publish_context: found.context() });
                }
                None if attempt == RETRIES => return Err(published_elsewhere(&volume)),
                None => attempt += 1,
            }
        }
    }

    /// Creates an attachment. Returns `None`, and leaves no grant behind, if a concurrent change prevents it.
    async fn attach(
        &self,
        volume: &Volume,
        node: &str,
        requested: Access,
        exclusive: bool,
    ) -> Result<Option<Attachment>, Status> {
        let id = &volume.uid;
        self.cluster.check_node(node).await?;
        // Finish any revocation that an earlier call or an administrator left incomplete.
        for host_nqn in &volume.revoking_host_nqns {
            self.cluster.revoke(id, host_nqn.clone()).await?;
        }
        let host_nqn = Attachment::new(node, requested.sharing).host_nqn();
        let granted = self.cluster.grant(GrantHostRequest {
            name: format!("volumes/{id}"),
            host_nqn: host_nqn.clone(),
            exclusive,
            read_only: requested.is_read_only,
            generate_keys: volume.spec().required_security.is_some(),
            unbound: true,
        });
        let updated = match granted.await {
            // Drop the cluster's message: it contains a host NQN, which is enough to gain access.
            Err(status) if status.code() == Code::FailedPrecondition => {
                return Ok(None);
            }
            other => other?,
        };
        // Of two conflicting grants, at least the later one sees the other here.
        let found = requested.find_attachment(&updated, node);
        if found.is_err() {
            self.cluster.revoke(id, host_nqn).await?;
        }
        match found {
            Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
            other => other,
        }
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
    use super::Sharing::{Exclusive, Shared, SingleWriter};
    use super::*;

    const NEW: Result<bool, Code> = Ok(false);
    const FOUND: Result<bool, Code> = Ok(true);
    const DIFFERENT: Result<bool, Code> = Err(Code::AlreadyExists);
    const CONFLICT: Result<bool, Code> = Err(Code::FailedPrecondition);

    fn find(volume: &Volume, node: &str, sharing: Sharing, is_read_only: bool) -> Result<bool, Code> {
        let found = Access { sharing, is_read_only }.find_attachment(volume, node);
        found.map(|found| found.is_some()).map_err(|status| status.code())
    }

    #[test]
    fn requested_access_must_fit_the_existing_attachment() {
        // Each mode with whether it is read-only, and the modes that another node may then use.
        let modes: [(Sharing, bool, &[usize]); 6] = [
            (Exclusive, false, &[]),
            (Exclusive, true, &[]),
            (SingleWriter, false, &[3, 5]),
            (SingleWriter, true, &[2, 3, 4, 5]),
            (Shared, false, &[3, 4, 5]),
            (Shared, true, &[2, 3, 4, 5]),
        ];
        for (first, (sharing, is_read_only, compatible)) in modes.into_iter().enumerate() {
            let host = Attachment::new("one", sharing).host_nqn();
            let read_only_host_nqns = Vec::from_iter(is_read_only.then(|| host.clone()));
            let volume = Volume { host_nqns: vec![host], read_only_host_nqns, ..Volume::default() };
            for (second, (sharing, is_read_only, _)) in modes.into_iter().enumerate() {
                let case = format!("mode {first}, then mode {second}");
                let on_same_node = if first == second { FOUND } else { DIFFERENT };
                assert_eq!(find(&volume, "one", sharing, is_read_only), on_same_node, "{case}");
                let on_other_node = if compatible.contains(&second) { NEW } else { CONFLICT };
                assert_eq!(find(&volume, "two", sharing, is_read_only), on_other_node, "{case}");
            }
        }
    }

    #[test]
    fn racing_grants_conflict_only_between_nodes() {
        for (other, expected, nodes) in [("one", FOUND, 1), ("two", CONFLICT, 2)] {
            let hosts = ["one", other].map(|node| Attachment::new(node, SingleWriter).host_nqn());
            let volume = Volume { host_nqns: hosts.into(), ..Volume::default() };
            assert_eq!(find(&volume, "one", SingleWriter, false), expected);
            assert_eq!(attached_nodes(&volume).len(), nodes);
        }
    }

    #[test]
    fn grants_without_an_access_mode_stay_valid() {
        let old = "nqn.2026-01.io.ashlar:csi.one.47c4e13d-648a-4739-83f5-b6323569d949";
        let hosts = [old, "nqn.2014-08.org.example:manual"].map(str::to_owned);
        let volume = Volume { host_nqns: hosts.into(), ..Volume::default() };
        for (sharing, expected) in [(Exclusive, CONFLICT), (SingleWriter, CONFLICT), (Shared, NEW)] {
            assert_eq!(find(&volume, "one", sharing, false), FOUND);
            assert_eq!(find(&volume, "two", sharing, false), expected);
        }
    }
}
