//! Attachments that survive a reboot, as made by `ashlar volume attach` (design decision 76).
//!
//! The cluster grants the attachment, and the host keeps a [`Record`] of it with everything needed to connect. From
//! then on, these things work without a command, and none of them needs the API:
//!
//! - a service keeps the paths connected ([`Attacher::reconcile`]);
//! - a udev rule gives the device a link with the volume's name;
//! - systemd mounts the file system whenever the device appears;
//! - another service disconnects the volume when the host shuts down ([`Attacher::shut_down`]).
//!
//! Only [`Attacher::attach`] asks for access, so a host that returns after its volume was given to another stays out.

mod attach;
mod detach;
mod duplicates;
mod guest;
mod holder;
mod reconcile;
mod shutdown;
mod status;
mod store;
mod system;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use ashlar_proto::v1::{
    AttachVolumeRequest, AttachVolumeResponse, Attachment, DetachVolumeRequest, GetAttachmentRequest,
    GetAttachmentResponse, RecordFormatRequest,
};
use tonic::{Code, Status};
use uuid::Uuid;

pub use self::attach::{AttachRequest, Attached, Mkfs};
pub use self::detach::{DetachRequest, Detached};
pub use self::status::{AttachmentStatus, PathStatus};
use self::store::Store;
pub use self::store::{Keys, Lifetime, MountRecord, Record};
pub use self::system::link_by_name;
use crate::host::{Disk, Host, boot_host_id};
use crate::{io_error, paths};

/// The cluster as a host sees it. `api` is the path of a socket or a credential file.
pub trait Cluster {
    fn attach(
        &self,
        api: &Path,
        request: AttachVolumeRequest,
    ) -> impl Future<Output = Result<AttachVolumeResponse, Status>>;

    fn get(
        &self,
        api: &Path,
        request: GetAttachmentRequest,
    ) -> impl Future<Output = Result<GetAttachmentResponse, Status>>;

    fn detach(&self, api: &Path, request: DetachVolumeRequest) -> impl Future<Output = Result<(), Status>>;

    fn record_format(
        &self,
        api: &Path,
        request: RecordFormatRequest,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Returns the addresses that the discovery logs of `portals` list for an attachment, ignoring failures.
    fn discover(
        &self,
        record: &Record,
        portals: BTreeSet<SocketAddr>,
    ) -> impl Future<Output = BTreeSet<SocketAddr>>;
}

/// How a command reaches the cluster.
#[derive(Debug, Clone)]
pub enum Endpoint {
    /// The socket or credential file that the user has chosen.
    Chosen(PathBuf),
    /// The socket of the local node. A host that has installed the package has such a socket without belonging to a
    /// cluster, and uses a credential that it has stored instead.
    Default(PathBuf),
}

/// Manages the persistent attachments of one host.
#[derive(Debug)]
pub struct Attacher<H, C> {
    host: H,
    cluster: C,
    store: Store,
    /// The root directory, under which units and rules are written.
    root: PathBuf,
    /// The project that the calls of `cluster` select.
    project: Option<String>,
}

fn resource_name(volume: impl std::fmt::Display) -> String {
    format!("volumes/{volume}")
}

fn volume_id(attachment: &Attachment) -> Result<Uuid, Status> {
    let id = attachment.volume.as_ref().and_then(|volume| Uuid::parse_str(&volume.uid).ok());
    id.ok_or_else(|| Status::internal("the cluster returned an attachment without a volume ID"))
}

/// Appends a remedy to the message of an error.
fn with_hint(status: &Status, hint: &str) -> Status {
    Status::new(status.code(), format!("{}; {hint}", status.message()))
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// `root` is `/`, except in tests.
    pub fn new(host: H, cluster: C, root: PathBuf) -> Self {
        Self { host, cluster, store: Store::new(&root), root, project: None }
    }

    /// Looks up the names of attached volumes in `project`, like the cluster does for a caller that has selected it.
    #[must_use]
    pub fn in_project(self, project: Option<String>) -> Self {
        Self { project, ..self }
    }

    /// Returns the block device of a volume, unless it is not connected.
    pub fn disk(&self, volume: Uuid) -> Result<Option<Disk>, Status> {
        paths::disk(&self.host, volume)
    }

    /// Returns whether this host has attached a volume with this credential file, or with any.
    pub fn has_credential(&self, file: Option<&Path>) -> Result<bool, Status> {
        self.store.has_credential(file)
    }

    /// Returns the socket or credential file for a command that names `volume`.
    async fn select_api(&self, endpoint: &Endpoint, volume: &str, host_nqn: &str) -> Result<PathBuf, Status> {
        let socket = match endpoint {
            Endpoint::Chosen(path) => return Ok(path.clone()),
            Endpoint::Default(socket) => socket,
        };
        let project = self.project.as_deref();
        if let Some(record) = self.store.find(volume, project)? {
            return Ok(record.api);
        }
        let attached = self.store.records()?.into_iter().map(|record| record.api).find(|api| api != socket);
        let stored = self.store.credential_of_detached(volume, project).or(attached);
        let Some(stored) = stored.or_else(|| self.store.latest_credential()) else {
            return Ok(socket.clone());
        };
        // The host may have become a storage node since it got the credential.
        let is_node = socket.exists() && self.query(socket, volume, host_nqn, None).await.is_ok();
        Ok(if is_node { socket.clone() } else { stored })
    }

    /// Returns the attachment that the cluster has for a host, if there is one. Given the attachment's UUID, the
    /// response says whether this boot holds it.
    async fn query(
        &self,
        api: &Path,
        volume: &str,
        host_nqn: &str,
        attachment_id: Option<&str>,
    ) -> Result<Option<GetAttachmentResponse>, Status> {
        let boot = attachment_id.map(|id| boot_host_id(&self.host, id, &self.host.machine_identity()));
        let boot = boot.transpose().map_err(io_error("read the boot ID"))?;
        let request = GetAttachmentRequest {
            name: resource_name(volume),
            host_nqn: host_nqn.to_owned(),
            include_usage: false,
            boot_host_id: boot.map(|id| id.to_string()).unwrap_or_default(),
        };
        match self.cluster.get(api, request).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            response => response.map(Some),
        }
    }
}
