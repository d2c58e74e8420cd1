//! A storage entry: its credential, its capacity and the volumes that are its disks.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ashlar_client::api::is_outcome_unknown;
use ashlar_client::describe::volume::is_served;
use ashlar_client::naming::argument;
use ashlar_client::reconnecting::{Endpoint, ReconnectingClient};
use ashlar_client::requests::{all_volumes, fetch_volume};
use ashlar_proto::credential::Channel;
use ashlar_proto::names::Name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CredentialRole, GetCallerRequest, GetCapacityRequest, GetSnapshotRequest, GetVolumeRequest, Snapshot,
    Volume, VolumeHealth, VolumeSpec,
};
use serde::Serialize;
use tokio::sync::OnceCell;
use tonic::{Code, Status};

use crate::names::{DiskName, StorageId};
use crate::node::Node;

/// The label with the storage entry that a disk belongs to.
const STORAGE_LABEL: &str = "proxmox-storage";

/// The label with Proxmox's name of a disk.
const NAME_LABEL: &str = ashlar_client::describe::volume::PROXMOX_NAME_LABEL;

/// The label with the name of the template that a linked clone was made from.
const PARENT_LABEL: &str = "proxmox-parent";

/// All labels that this plugin sets. An administrator may add others.
pub(crate) const LABELS: [&str; 3] = [STORAGE_LABEL, NAME_LABEL, PARENT_LABEL];

/// Timeout for one call. The cluster gives up on a snapshot after 50 s, and Proxmox on its storage lock after 60 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(55);

/// Timeout for the status. Proxmox asks all storage entries in turn, every 10 s.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to look for a member that has a quorum. It covers an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the first member may take to respond before the next is tried. Later attempts get more time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a volume that was just created or is failing over may take to open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval for polling the cluster.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The space of a storage entry in bytes, as the sizes of disks count it: without replicas, and whether written or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Capacity {
    pub total: u64,
    pub available: u64,
    pub used: u64,
}

/// A disk as Proxmox lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DiskInfo {
    /// The name, which for a linked clone follows that of its template: `base-100-disk-0/vm-101-disk-0`.
    pub volname: String,
    pub name: String,
    pub vmid: u32,
    /// In bytes.
    pub size: u64,
    /// The template of a linked clone.
    pub parent: Option<String>,
    /// Bytes allocated in one replica, if they were measured.
    pub used: Option<u64>,
}

/// A volume that belongs to a storage entry.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub(crate) name: DiskName,
    pub(crate) parent: Option<DiskName>,
    pub(crate) volume: Volume,
}

impl Disk {
    /// Returns `None` unless the volume is a disk of `storage`. Without a label for its entry, it is one of each entry.
    fn recognize(storage: &StorageId, volume: Volume) -> Option<Self> {
        let labels = &volume.spec().labels;
        if labels.get(STORAGE_LABEL).is_some_and(|owner| owner != storage.as_str()) {
            return None;
        }
        let label = |key: &str| labels.get(key)?.parse::<DiskName>().ok();
        // A backup that is restored under another name has the labels of its original.
        match label(NAME_LABEL).filter(|name| volume.display_name == storage.volume_name(name, None)) {
            Some(name) => Some(Self { name, parent: label(PARENT_LABEL), volume }),
            None => Some(Self { name: storage.disk_name(&volume.display_name)?, parent: None, volume }),
        }
    }

    /// Returns whether the volume's name has no hash yet.
    pub(crate) fn has_short_name(&self) -> bool {
        self.volume.display_name == self.name.to_string()
    }

    /// Returns the resource name of the snapshot that has this name in Ashlar.
    pub(crate) fn snapshot_resource(&self, name: &str) -> String {
        format!("{}/snapshots/{name}", self.volume.name)
    }

    pub(crate) fn info(&self) -> DiskInfo {
        DiskInfo {
            volname: match &self.parent {
                Some(parent) => format!("{parent}/{}", self.name),
                None => self.name.to_string(),
            },
            name: self.name.to_string(),
            vmid: self.name.guest(),
            size: self.volume.size_bytes,
            parent: self.parent.as_ref().map(DiskName::to_string),
            used: self.volume.used_bytes,
        }
    }
}

/// Says how to use a new volume in Proxmox, if it has the labels of a disk, as a restored backup of one does.
pub fn next_step(volume: &Volume) -> Option<String> {
    let storage: StorageId = volume.spec().labels.get(STORAGE_LABEL)?.parse().ok()?;
    Some(match Disk::recognize(&storage, volume.clone()) {
        Some(Disk { name, .. }) => format!(
            "in Proxmox VE, it is the disk {}:{name}, unless another has that name; add it to guest {} with `qm disk \
             rescan` or `pct rescan`",
            storage.as_str(),
            name.guest()
        ),
        None => format!(
            "to use it in Proxmox VE, give it an unused disk name with `ashlar volume rename {} vm-VMID-disk-N`",
            argument(volume)
        ),
    })
}

/// Returns the labels that make a volume a disk of `storage`.
pub(crate) fn labels(
    storage: &StorageId,
    name: &DiskName,
    parent: Option<&DiskName>,
) -> HashMap<String, String> {
    let mut labels = HashMap::from([
        (STORAGE_LABEL.to_owned(), storage.as_str().to_owned()),
        (NAME_LABEL.to_owned(), name.to_string()),
    ]);
    labels.extend(parent.map(|parent| (PARENT_LABEL.to_owned(), parent.to_string())));
    labels
}

/// Turns the error for a missing resource into `None`.
pub(crate) fn if_found<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// An entry of Proxmox's `storage.cfg`, as one node uses it.
#[derive(Debug)]
pub struct Storage<N> {
    pub(crate) id: StorageId,
    pub(crate) node: N,
    client: ReconnectingClient,
    /// Set once `client` has reached a member with a quorum.
    quorum_found: OnceCell<()>,
}

impl<N: Node> Storage<N> {
    /// Does not connect yet. The credential determines the project.
    pub fn new(id: StorageId, credential: PathBuf, node: N) -> Self {
        let client = ReconnectingClient::for_all_projects(Endpoint::Path(credential));
        Self { id, node, client, quorum_found: OnceCell::new() }
    }

    pub(crate) async fn call<T>(
        &self,
        rpc: impl AsyncFnOnce(Channel) -> Result<T, Status>,
    ) -> Result<T, Status> {
        self.quorum_found.get_or_try_init(|| Box::pin(self.find_quorum())).await?;
        self.client.call_as(None, CALL_TIMEOUT, |channel| rpc(channel)).await
    }

    /// Moves the connection to a member that has a quorum. Each command is a new process that starts with the first
    /// member, so one that is cut off would otherwise fail them all, and a change cannot be repeated elsewhere.
    async fn find_quorum(&self) -> Result<(), Status> {
        let start = Instant::now();
        while let Some(left) = QUORUM_TIMEOUT.checked_sub(start.elapsed()) {
            // It takes a quorum even to learn that a volume does not exist. After a failure or a timeout, the client
            // connects to the next member.
            let probe = self.client.call_as(None, CALL_TIMEOUT, |channel| fetch_volume(channel, "probe"));
            let limit = left.min(PROBE_TIMEOUT + start.elapsed() / 2);
            match tokio::time::timeout(limit, probe).await {
                Ok(Err(status)) if Reason::from_status(&status) == Some(Reason::NoLeader) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                // The next call reports any other error, such as an expired credential.
                Ok(_) => return Ok(()),
                Err(_) => {}
            }
        }
        Err(Status::unavailable(format!(
            "no node with a quorum responded within {QUORUM_TIMEOUT:?}; check the network and `ashlar cluster status`"
        )))
    }

    /// Checks that the credential may manage the volumes of one project and no others. Returns that project.
    pub async fn check(&self) -> Result<String, Status> {
        let caller = self
            .call(async |channel| CredentialServiceClient::new(channel).get_caller(GetCallerRequest {}).await)
            .await?
            .into_inner();
        if caller.project.is_empty() || caller.role() != CredentialRole::Admin {
            return Err(Status::failed_precondition(format!(
                "credential {} must have the admin role and be limited to a project; create one with `ashlar \
                 credential create NAME FILE --role admin --project PROJECT`",
                caller.display_name
            )));
        }
        Ok(caller.project)
    }

    /// Returns the size of this entry's disks, and the room for more within the pools and the project's quota.
    pub async fn capacity(&self, spec: &VolumeSpec) -> Result<Capacity, Status> {
        let request = GetCapacityRequest { spec: Some(spec.clone()) };
        let measure = async {
            let room =
                self.call(async |channel| VolumeServiceClient::new(channel).get_capacity(request).await);
            let available = room.await?.into_inner().available_bytes;
            let used =
                self.disks().await?.iter().map(|disk| disk.volume.size_bytes).fold(0, u64::saturating_add);
            Ok(Capacity { total: available.saturating_add(used), available, used })
        };
        tokio::time::timeout(STATUS_TIMEOUT, measure).await.unwrap_or_else(|_| {
            Err(Status::deadline_exceeded(format!("the cluster did not respond within {STATUS_TIMEOUT:?}")))
        })
    }

    /// Lists the disks, with one call for each 1,000 volumes of the project. It does not measure their usage.
    pub async fn list(&self) -> Result<Vec<DiskInfo>, Status> {
        Ok(self.disks().await?.iter().map(Disk::info).collect())
    }

    /// Describes a disk, with its usage if the nodes report it.
    pub async fn info(&self, name: &DiskName) -> Result<DiskInfo, Status> {
        let mut disk = self.disk(name).await?;
        let request =
            GetVolumeRequest { name: disk.volume.name.clone(), include_usage: true, ..Default::default() };
        let response = self.call(async |channel| VolumeServiceClient::new(channel).get_volume(request).await);
        disk.volume = response.await?.into_inner().volume.unwrap_or_default();
        Ok(disk.info())
    }

    pub(crate) async fn disks(&self) -> Result<Vec<Disk>, Status> {
        let volumes = self.call(all_volumes).await?;
        let mut disks =
            Vec::from_iter(volumes.into_iter().filter_map(|volume| Disk::recognize(&self.id, volume)));
        // As in `disk`, a volume with a short name never takes the place of a disk that a guest may be using.
        let established = disks.iter().filter(|disk| !disk.has_short_name());
        let taken: HashSet<String> = established.map(|disk| disk.name.to_string()).collect();
        disks.retain(|disk| !taken.contains(&disk.volume.display_name));
        Ok(disks)
    }

    /// Fetches a volume by its name in Ashlar, or by its ID.
    pub(crate) async fn volume(&self, name: &str) -> Result<Volume, Status> {
        self.call(async |channel| fetch_volume(channel, name).await).await
    }

    pub(crate) async fn disk(&self, name: &DiskName) -> Result<Disk, Status> {
        let candidates = [self.id.volume_name(name, None), name.to_string()];
        for candidate in candidates.iter().filter(|candidate| Name::parse(candidate).is_ok()) {
            let volume = if_found(self.volume(candidate).await)?;
            let disk = volume.and_then(|volume| Disk::recognize(&self.id, volume));
            if let Some(disk) = disk.filter(|disk| disk.name == *name) {
                return Ok(disk);
            }
        }
        Err(Status::not_found(format!("storage {} has no disk {name}", self.id.as_str())))
    }

    /// Fetches a snapshot by its name in Ashlar.
    pub(crate) async fn snapshot(&self, disk: &Disk, name: &str) -> Result<Snapshot, Status> {
        let request = GetSnapshotRequest { name: disk.snapshot_resource(name), include_space: false };
        let response =
            self.call(async |channel| SnapshotServiceClient::new(channel).get_snapshot(request).await);
        Ok(response.await?.into_inner().snapshot.unwrap_or_default())
    }

    /// Polls a volume until `condition` holds, also through an election. Returns whether it did within `limit`.
    pub(crate) async fn wait_for(
        &self,
        volume: &Volume,
        limit: Duration,
        condition: impl Fn(&Volume) -> bool,
    ) -> Result<bool, Status> {
        let start = Instant::now();
        while start.elapsed() < limit {
            match self.volume(&volume.uid).await {
                Ok(current) if condition(&current) => return Ok(true),
                Err(status) if !is_outcome_unknown(&status) => return Err(status),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        Ok(false)
    }

    /// Gives a volume time to open. If it does not, the next step fails with the cluster's own explanation.
    pub(crate) async fn wait_until_open(&self, volume: &Volume) -> Result<(), Status> {
        if !is_served(volume) {
            self.wait_for(volume, OPEN_TIMEOUT, is_served).await?;
        }
        Ok(())
    }

    /// Fails unless a volume serves I/O. A guest would otherwise hang at its first read, until Proxmox stops it.
    pub(crate) fn check_open(&self, volume: &Volume) -> Result<(), Status> {
        if is_served(volume) {
            return Ok(());
        }
        // Another member may have a report from the primary.
        if volume.health() == VolumeHealth::Unknown {
            self.client.leave_member();
        }
        let reason = if volume.reason.is_empty() { "no node has reported it open" } else { &volume.reason };
        Err(Status::unavailable(format!("volume {} is unavailable: {reason}", volume.display_name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_recognized_by_its_name_unless_it_belongs_to_another_entry() {
        let storage: StorageId = "fast".parse().expect("ID is valid");
        let name: DiskName = "vm-101-disk-0".parse().expect("name is valid");
        let parent: DiskName = "base-100-disk-0".parse().expect("name is valid");
        let volume = Volume {
            display_name: storage.volume_name(&name, None),
            spec: Some(VolumeSpec {
                labels: labels(&storage, &name, Some(&parent)),
                ..VolumeSpec::default()
            }),
            ..Volume::default()
        };
        let disk = Disk::recognize(&storage, volume.clone()).expect("volume is a disk");
        assert_eq!(disk.info().volname, "base-100-disk-0/vm-101-disk-0");
        assert_eq!(disk.info().vmid, 101);

        assert!(Disk::recognize(&"slow".parse().expect("ID is valid"), volume.clone()).is_none());

        let slow: StorageId = "slow".parse().expect("ID is valid");
        let snapshot = "monday".parse().expect("name is valid");
        for (display_name, spec, expected) in [
            ("restored".to_owned(), &volume.spec, None),
            ("vm-102-disk-1".to_owned(), &volume.spec, Some("vm-102-disk-1")),
            ("vm-102-disk-1".to_owned(), &None, Some("vm-102-disk-1")),
            (storage.volume_name(&name, None), &None, Some("vm-101-disk-0")),
            (storage.volume_name(&name, Some(&snapshot)), &None, None),
            (slow.volume_name(&name, None), &None, None),
        ] {
            let copy = Volume { display_name, spec: spec.clone(), ..Volume::default() };
            let volname = Disk::recognize(&storage, copy.clone()).map(|disk| disk.info().volname);
            assert_eq!(volname.as_deref(), expected, "{}", copy.display_name);
        }
    }
}
