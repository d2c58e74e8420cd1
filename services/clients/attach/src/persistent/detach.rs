//! Detaches a volume: first on the host, where it can still be refused, then in the cluster.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use ashlar_proto::v1::{Attachment, DetachVolumeRequest};
use tonic::Status;
use uuid::Uuid;

use super::holder::{Refusal, is_successor};
use super::reconcile::Standing;
use super::{Attacher, Cluster, Endpoint, MountRecord, Record, resource_name, volume_id, with_hint};
use crate::host::{Disk, Host};
use crate::mounts::{self, find_mount};
use crate::{io_error, paths};

/// Timeout for flushing dirty data before unmounting.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// The arguments of `ashlar volume detach`.
#[derive(Debug, Clone)]
pub struct DetachRequest {
    /// A name or an ID.
    pub volume: String,
    pub endpoint: Endpoint,
    /// The host's own NQN, for a volume of which it has no record.
    pub host_nqn: String,
    /// Do not wait for an unreachable volume or cluster. Unwritten data is lost.
    pub is_forced: bool,
}

/// The result of a successful detach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Detached {
    Completely,
    /// The detach was forced, and the cluster still has the attachment because of this error.
    OnlyOnHost(String),
    /// Another system has a copy of the record, and keeps the attachment.
    LeftToHolder,
    NotAttached,
}

/// What to do with a volume to which data cannot be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unreachable {
    Refuse,
    Discard,
}

/// What to assume about a disconnected holder that has the identity of this machine, but that of another boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EarlierBoot {
    /// This machine may be an exact copy of the holder, which also looks disconnected while the volume is unavailable.
    MayBeRunning,
    HasEnded,
}

fn in_use(users: &str) -> Status {
    Status::failed_precondition(format!("the device is in use: {users}; stop using it, and try again"))
}

/// Explains the failure to unmount a directory.
fn busy(status: &Status, directory: &Path) -> Status {
    let hint = format!("stop the processes that `fuser -vm {}` lists", directory.display());
    Status::failed_precondition(format!("{}; {hint}", status.message().trim_end_matches('.')))
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// Detaches a volume, or completes an earlier attempt.
    pub async fn detach(&self, request: &DetachRequest) -> Result<Detached, Status> {
        let _commands = self.store.lock_commands()?;
        let detached = self.detach_volume(request).await?;
        self.store.remove_unused_credentials()?;
        if self.store.volumes()?.is_empty() {
            self.remove_service().await?;
        }
        Ok(detached)
    }

    async fn detach_volume(&self, request: &DetachRequest) -> Result<Detached, Status> {
        let api = self.select_api(&request.endpoint, &request.volume, &request.host_nqn).await?;
        let named = self.store.find(&request.volume, self.project.as_deref())?;
        let host_nqn = named.as_ref().map_or(&request.host_nqn, |record| &record.host_nqn);
        // The cluster's name is preferred, because the record of a renamed volume lags behind.
        let current = self.query(&api, &request.volume, host_nqn, None).await;
        let current = current.map(|response| response.and_then(|response| response.attachment));
        let volume = match (&current, &named) {
            (Ok(Some(attachment)), _) => volume_id(attachment)?,
            (_, Some(record)) => record.volume,
            (Ok(None), None) => return Ok(Detached::NotAttached),
            (Err(status), None) => return Err(status.clone()),
        };

        let _volume = self.store.lock_volume(volume)?;
        let Some(mut record) = self.store.load(volume)? else {
            // An attach was interrupted before it saved its record, or another machine has the same NQN.
            if let Ok(Some(attachment)) = &current {
                self.check_not_held(&api, attachment, host_nqn).await?;
            }
            self.release(&api, &volume.to_string(), host_nqn).await?;
            return Ok(Detached::Completely);
        };
        if !request.is_forced {
            self.take_over_to_detach(&Record { api: api.clone(), ..record.clone() }).await?;
        }
        let unreachable = if request.is_forced { Unreachable::Discard } else { Unreachable::Refuse };
        self.disconnect(&mut record, unreachable).await?;
        let detached = match self.release_recorded(&api, &record, EarlierBoot::MayBeRunning).await {
            Ok(detached) => detached,
            Err(status) if request.is_forced => Detached::OnlyOnHost(status.message().to_owned()),
            Err(status) => {
                let hint = "the volume is disconnected, but the cluster still reserves it for this host: repeat the \
                    command, with --api if the credential has expired, or add --force";
                return Err(with_hint(&status, hint));
            }
        };
        self.store.keep_credential(&record)?;
        self.store.remove(volume)?;
        Ok(detached)
    }

    /// Fails if an attachment of which this host has no record may belong to another machine.
    async fn check_not_held(
        &self,
        api: &Path,
        attachment: &Attachment,
        host_nqn: &str,
    ) -> Result<(), Status> {
        let volume = volume_id(attachment)?.to_string();
        let response = self.query(api, &volume, host_nqn, Some(&attachment.host_id)).await?;
        let current = response.and_then(|response| response.attachment).unwrap_or_default();
        if current.connected || Refusal::of(&current).is_some() {
            return Err(Status::failed_precondition(
                "the volume is attached to another system with this NQN, and this one has no record of it; detach it \
                 there, or run `ashlar volume revoke` as an administrator",
            ));
        }
        Ok(())
    }

    /// Gives up an attachment that was to last until a reboot. Leaves it for a later call while a command runs, which
    /// may be attaching the volume again.
    pub(super) async fn expire(&self, volume: Uuid) -> Result<(), Status> {
        let Some(_commands) = self.store.try_lock_commands()? else { return Ok(()) };
        let Some(_volume) = self.store.try_lock_volume(volume)? else { return Ok(()) };
        let Some(mut record) = self.store.load(volume)?.filter(|record| self.store.is_expired(record)) else {
            return Ok(());
        };
        // The host comes first, because it refuses a device that is in use. The cluster would fail that device's I/O.
        self.disconnect(&mut record, Unreachable::Refuse).await?;
        self.release_recorded(&record.api, &record, EarlierBoot::HasEnded).await?;
        self.store.remove(volume)?;
        self.store.remove_unused_credentials()
    }

    /// Ends the attachment that the cluster has for a host.
    pub(super) async fn release(&self, api: &Path, volume: &str, host_nqn: &str) -> Result<(), Status> {
        let request = DetachVolumeRequest { name: resource_name(volume), host_nqn: host_nqn.to_owned() };
        self.cluster.detach(api, request).await
    }

    /// Like [`Self::release`], but spares an attachment that another system has made with the same NQN, or holds.
    async fn release_recorded(
        &self,
        api: &Path,
        record: &Record,
        earlier_boot: EarlierBoot,
    ) -> Result<Detached, Status> {
        match self.standing(api, record).await {
            Standing::Current(response) => {
                let is_held_by_earlier_boot = response.attachment.as_ref().is_some_and(is_successor);
                if is_held_by_earlier_boot && earlier_boot == EarlierBoot::MayBeRunning {
                    return Err(Status::unavailable(
                        "another boot with the identity of this system still holds it",
                    ));
                }
                self.release(api, &record.volume.to_string(), &record.host_nqn).await?;
                Ok(Detached::Completely)
            }
            Standing::Refused(_) => Ok(Detached::LeftToHolder),
            Standing::Ended => Ok(Detached::Completely),
            Standing::Unknown(status) => Err(status),
        }
    }

    /// Unmounts a volume, unless something else uses it. The caller holds the volume's lock.
    pub(super) async fn release_device(
        &self,
        record: &Record,
        unreachable: Unreachable,
    ) -> Result<(), Status> {
        let controllers = paths::of_attachment(&self.host, record.volume, &record.nqn)?;
        if unreachable == Unreachable::Discard && !controllers.iter().any(|controller| controller.is_live) {
            // Processes that wait for I/O cannot be stopped before it fails.
            paths::disconnect(&self.host, &controllers).await?;
        }
        if let Some(mount) = &record.mount {
            mounts::remove_stale_mount(&self.host, &mount.directory)
                .await
                .map_err(|status| busy(&status, &mount.directory))?;
        }
        if let Some(disk) = paths::disk(&self.host, record.volume)? {
            self.stop_using(record, &disk, unreachable).await?;
        }
        Ok(())
    }

    /// Removes an attachment from the host, except for its record. The caller holds the volume's lock.
    pub(super) async fn disconnect(
        &self,
        record: &mut Record,
        unreachable: Unreachable,
    ) -> Result<(), Status> {
        self.release_device(record, unreachable).await?;
        record.is_detaching = true;
        self.store.save(record)?;
        if let Some(mount) = &record.mount {
            self.remove_mount(record.volume, mount).await?;
        }
        paths::disconnect(&self.host, &paths::of_attachment(&self.host, record.volume, &record.nqn)?).await?;
        record.mount = None;
        record.has_link = false;
        self.remove_guest_rules(record.volume)?;
        self.apply_link(record).await?;
        self.store.save(record)
    }

    /// Unmounts the recorded mount. Fails, and leaves it mounted, if anything else uses the disk.
    async fn stop_using(&self, record: &Record, disk: &Disk, unreachable: Unreachable) -> Result<(), Status> {
        self.settle_udev().await;
        let directory = record.mount.as_ref().map(|mount| mount.directory.as_path());
        let table = mounts::list(&self.host)?;
        let mut users =
            self.host.users(disk).map_err(io_error(format!("find the users of {}", disk.path())))?;
        for mount in &table {
            if mount.uses_disk(disk) && Some(mount.mount_point.as_path()) != directory {
                users.push(format!("mounted at {}", mount.mount_point.display()));
            }
        }
        if !users.is_empty() {
            return Err(in_use(&users.join(", ")));
        }

        let is_mounted = |mount: &&MountRecord| {
            find_mount(&table, &mount.directory).is_some_and(|top| top.uses_disk(disk))
        };
        let mounted = record.mount.as_ref().filter(is_mounted);
        if let Some(mount) = mounted {
            self.unmount(record, &mount.directory, unreachable).await?;
        }
        // A forced unmount may have removed the disk.
        if self.host.has_disk(&disk.number)
            && self.host.is_claimed(disk).await.map_err(io_error(format!("open {}", disk.path())))?
        {
            if let Some(mount) = mounted {
                self.mount(disk, mount).await?;
            }
            return Err(in_use("mounted in a container, or used as swap or by another kernel driver"));
        }
        Ok(())
    }

    async fn unmount(
        &self,
        record: &Record,
        directory: &Path,
        unreachable: Unreachable,
    ) -> Result<(), Status> {
        // Flush first: once the mount is detached, a retry could not tell that writeback is still in progress. After
        // any other error, the file system has failed and has nothing more to write.
        let flushed = self.host.flush(directory, FLUSH_TIMEOUT).await;
        if flushed.is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
            if unreachable == Unreachable::Refuse {
                return Err(Status::unavailable(
                    "the file system is still writing, or the volume is unreachable; try again, or add --force to \
                     discard unwritten data",
                ));
            }
            paths::disconnect(&self.host, &paths::of_attachment(&self.host, record.volume, &record.nqn)?)
                .await?;
            return mounts::unmount_with_retry(&self.host, directory).await;
        }
        mounts::unmount_all(&self.host, directory).await.map_err(|status| busy(&status, directory))
    }
}
