//! The state of a host's attachments, for `ashlar status`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ashlar_proto::v1::VolumeHealth;
use futures_util::{StreamExt, TryStreamExt, stream};
use tonic::Status;

use super::holder::{AWAITING_TAKEOVER, is_successor};
use super::reconcile::{RECONCILE_CONCURRENCY, Standing, ended_message};
use super::{Attacher, Cluster, Record};
use crate::host::{Disk, Host};
use crate::mounts::{self, find_mount};
use crate::paths;

/// The kernel's connection to one portal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathStatus {
    Live,
    /// The kernel has a controller, and is reconnecting it.
    Connecting,
    Missing,
}

/// An attachment as the kernel and the cluster see it.
#[derive(Debug, Clone)]
pub struct AttachmentStatus {
    pub record: Record,
    /// Unknown if the API does not report on the attachment.
    pub health: VolumeHealth,
    pub paths: BTreeMap<SocketAddr, PathStatus>,
    /// `None` while no path has been connected.
    pub disk: Option<Disk>,
    /// Where the disk is mounted now, whether or not the record says so.
    pub mount_points: Vec<String>,
    /// The options of `ashlar volume attach` that are in effect. `--shared` and `--read-only` need the API.
    pub options: Vec<String>,
    /// Each with its remedy.
    pub problems: Vec<String>,
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// Returns the state of all attachments by name, or of the one that `volume` names. Changes nothing, and does not
    /// access the volumes.
    pub async fn statuses(&self, volume: Option<&str>) -> Result<Vec<AttachmentStatus>, Status> {
        let mut records = match volume {
            Some(volume) => Vec::from_iter(self.store.find(volume, self.project.as_deref())?),
            None => self.store.records()?,
        };
        records.sort_by(|first, second| first.name.cmp(&second.name));
        stream::iter(records)
            .map(|record| self.status(record))
            .buffered(RECONCILE_CONCURRENCY)
            .try_collect()
            .await
    }

    async fn status(&self, record: Record) -> Result<AttachmentStatus, Status> {
        let mut paths =
            BTreeMap::from_iter(record.addresses.iter().map(|address| (*address, PathStatus::Missing)));
        for controller in paths::of_attachment(&self.host, record.volume, &record.nqn)? {
            let status = if controller.is_live { PathStatus::Live } else { PathStatus::Connecting };
            paths.extend(controller.address.map(|address| (address, status)));
        }
        let disk = paths::disk(&self.host, record.volume)?;
        let table = mounts::list(&self.host)?;
        let own_mounts = table.iter().filter(|mount| disk.as_ref().is_some_and(|disk| mount.uses_disk(disk)));
        let mount_points = own_mounts.map(|mount| mount.mount_point.display().to_string()).collect();

        let mut health = VolumeHealth::Unknown;
        let mut options = self.local_options(&record);
        let mut problems = Vec::new();
        let mut should_connect = false;
        match self.standing(&record.api, &record).await {
            _ if record.is_detaching => {
                problems
                    .push(format!("its detach is incomplete; repeat `ashlar volume detach {}`", record.name));
            }
            Standing::Current(response) => {
                let attachment = response.attachment.unwrap_or_default();
                should_connect = !is_successor(&attachment);
                if !should_connect {
                    problems.push(AWAITING_TAKEOVER.to_owned());
                }
                if attachment.shared {
                    options.push("--shared".to_owned());
                }
                if attachment.read_only {
                    options.push("--read-only".to_owned());
                }
                health = attachment.volume.map_or(health, |volume| volume.health());
            }
            Standing::Refused(refusal) => problems.push(refusal.message),
            Standing::Ended => problems.push(ended_message(&record)),
            Standing::Unknown(status) => {
                should_connect = true;
                problems.push(format!("failed to query the cluster: {}", status.message()));
            }
        }
        if should_connect {
            let down = paths.iter().filter(|(_, status)| **status != PathStatus::Live);
            let down = Vec::from_iter(down.map(|(address, _)| address.to_string()));
            if disk.is_some() && down.len() == paths.len() {
                problems.push(
                    "its I/O waits until a path returns; a reboot of this host would lose unwritten data"
                        .to_owned(),
                );
            }
            if !down.is_empty() {
                problems
                    .push(format!("not connected to {}; see `journalctl -u ashlar-attach`", down.join(", ")));
            }
        }
        if let (Some(mount), Some(disk)) = (&record.mount, &disk) {
            let directory = mount.directory.display();
            match find_mount(&table, &mount.directory).filter(|top| top.uses_disk(disk)) {
                None => {
                    problems.push(format!("not mounted at {directory}; see `systemctl status {directory}`"))
                }
                Some(top) if top.is_filesystem_read_only && !mount.is_read_only => {
                    problems.push(format!("{directory} has become read-only; see `dmesg`"));
                }
                Some(_) => {}
            }
        }
        Ok(AttachmentStatus { record, health, paths, disk, mount_points, options, problems })
    }

    fn local_options(&self, record: &Record) -> Vec<String> {
        let mut options = Vec::new();
        if let Some(mount) = &record.mount {
            options.push(format!("--mount {}", mount.directory.display()));
            if !mount.flags.is_empty() {
                options.push(format!("--mount-options {}", mount.flags.join(",")));
            }
        }
        if self.guest_rules_path(record.volume).exists() {
            options.push("--guest".to_owned());
        }
        options
    }
}
