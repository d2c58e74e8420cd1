//! The plugin's client for the cluster management API.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use ashlar_attach::filesystem::FormatProgress;
use ashlar_client::reconnecting::ReconnectingClient;
use ashlar_proto::confirmation::CONFIRM_ANY;
use ashlar_proto::credential::Channel;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    Backup, BindHostRequest, CheckHostRequest, CloneVolumeRequest, CreateBackupRequest,
    CreateSnapshotRequest, CreateVolumeRequest, DeleteBackupRequest, DeleteSnapshotRequest,
    DeleteVolumeRequest, GetBackupRequest, GetCapacityRequest, GetCapacityResponse, GetHostKeysRequest,
    GetSnapshotRequest, GetVolumeRequest, GrantHostRequest, HostKeys, ListBackupsRequest,
    ListChangedRangesRequest, ListChangedRangesResponse, ListSnapshotsRequest, ListSnapshotsResponse,
    ListVolumesRequest, ListVolumesResponse, RecordFormatRequest, RegisterHostRequest, RestoreBackupRequest,
    RevokeHostRequest, Snapshot, UpdateVolumeRequest, Volume,
};
use prost_types::FieldMask;
use tonic::{Code, Response, Status};
use uuid::Uuid;

use crate::node;
use crate::snapshot_id::SnapshotId;

/// A host NQN with no access to any volume. The probe needs one because node plugin credentials may only look up
/// volumes by host.
const PROBE_HOST_NQN: &str = "nqn.2026-01.io.ashlar:nobody";

/// The management API, with the errors that CSI expects.
pub(crate) struct Cluster {
    client: ReconnectingClient,
    /// Empty in the controller plugin.
    worker_key: String,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("client", &self.client).finish_non_exhaustive()
    }
}

/// Converts an API error to a CSI error, keeping the message and dropping the details that the plugin does not need.
fn to_csi_status(status: &Status) -> Status {
    let code = match (status.code(), Reason::from_status(status)) {
        // The connection failed, so the outcome is unknown and the caller should retry.
        (Code::Unknown | Code::Cancelled, _) => Code::Unavailable,
        // The volume has no primary, as during a failover.
        (_, Some(Reason::NotInSync)) => Code::Unavailable,
        // `ResourceExhausted` would report a lack of capacity.
        (_, Some(Reason::RateLimited)) => Code::Unavailable,
        // CSI's code for parameters that are incompatible with the content source.
        (_, Some(Reason::CloneDependency)) => Code::InvalidArgument,
        // The pod of a strictly local claim is on a worker without storage. This code has it scheduled again.
        (_, Some(Reason::UnknownNode)) => Code::ResourceExhausted,
        (code, _) => code,
    };
    Status::new(code, status.message())
}

pub(crate) fn is_not_found(status: &Status) -> bool {
    status.code() == Code::NotFound
}

/// Converts `NOT_FOUND` to `None`.
pub(crate) fn optional<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if is_not_found(&status) => Ok(None),
        result => result.map(Some),
    }
}

impl Cluster {
    /// Creates a client without connecting.
    pub(crate) fn new(api: PathBuf, worker_key: String) -> Self {
        Self { client: ReconnectingClient::new(api), worker_key }
    }

    async fn call<T>(
        &self,
        rpc: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.client.call(rpc).await.map_err(|status| to_csi_status(&status))
    }

    async fn volumes<T>(
        &self,
        rpc: impl AsyncFnOnce(VolumeServiceClient) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.call(async |channel| rpc(VolumeServiceClient::new(channel)).await).await
    }

    async fn snapshots<T>(
        &self,
        rpc: impl AsyncFnOnce(SnapshotServiceClient) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.call(async |channel| rpc(SnapshotServiceClient::new(channel)).await).await
    }

    async fn backups<T>(
        &self,
        rpc: impl AsyncFnOnce(BackupServiceClient) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.call(async |channel| rpc(BackupServiceClient::new(channel)).await).await
    }

    /// Checks connectivity and authorization by looking up a volume that cannot exist.
    pub(crate) async fn probe(&self) -> Result<(), Status> {
        optional(self.get(&Uuid::nil().to_string(), PROBE_HOST_NQN.to_owned()).await).map(drop)
    }

    pub(crate) async fn volume_by_name(&self, name: &str) -> Result<Volume, Status> {
        self.get(name, String::new()).await
    }

    /// Looks up a volume. Unless `host_nqn` is empty, that host must have access to it.
    async fn get(&self, name: &str, host_nqn: String) -> Result<Volume, Status> {
        let request = GetVolumeRequest { name: format!("volumes/{name}"), host_nqn, ..Default::default() };
        let response = self.volumes(async |mut client| client.get_volume(request).await).await?;
        Ok(response.volume.unwrap_or_default())
    }

    /// Looks up a volume by ID.
    pub(crate) async fn volume(&self, id: &str) -> Result<Volume, Status> {
        let not_found = || Status::not_found(format!("volume {id} not found"));
        let uid = Uuid::parse_str(id).map_err(|_| not_found())?;
        let volume = self.volume_by_name(id).await?;
        // Exclude a volume whose name merely looks like this ID.
        if volume.uid == uid.to_string() { Ok(volume) } else { Err(not_found()) }
    }

    /// Creates a volume. Returns `None` if the name is taken.
    pub(crate) async fn create(&self, request: CreateVolumeRequest) -> Result<Option<Volume>, Status> {
        match self.volumes(async |mut client| client.create_volume(request).await).await {
            Err(status) if status.code() == Code::AlreadyExists => Ok(None),
            created => Ok(Some(created?.volume.unwrap_or_default())),
        }
    }

    /// Creates a clone, or returns the one that has this name and source.
    pub(crate) async fn clone_volume(&self, request: CloneVolumeRequest) -> Result<Volume, Status> {
        let response = self.volumes(async |mut client| client.clone_volume(request).await).await?;
        Ok(response.volume.unwrap_or_default())
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<(), Status> {
        let request = DeleteVolumeRequest { name: format!("volumes/{id}"), force: false, purge: false };
        self.volumes(async |mut client| client.delete_volume(request).await).await.map(drop)
    }

    /// Atomically sets a volume's `fields` to their values in `desired`.
    pub(crate) async fn update(&self, id: &str, desired: Volume, fields: &[&str]) -> Result<Volume, Status> {
        let volume = Volume { name: format!("volumes/{id}"), ..desired };
        let update_mask = Some(FieldMask { paths: fields.iter().map(|field| (*field).to_owned()).collect() });
        // Kubernetes has no way to ask, and has accepted the change.
        let request =
            UpdateVolumeRequest { volume: Some(volume), update_mask, confirmation: CONFIRM_ANY.to_owned() };
        let response = self.volumes(async |mut client| client.update_volume(request).await).await?;
        Ok(response.volume.unwrap_or_default())
    }

    /// Fails with `NOT_FOUND` unless a node plugin has registered this node ID.
    pub(crate) async fn check_node(&self, node: &str) -> Result<(), Status> {
        let request = CheckHostRequest { host: node.to_owned() };
        self.volumes(async |mut client| client.check_host(request).await).await.map(drop)
    }

    /// Grants a host access, and returns the updated volume.
    pub(crate) async fn grant(&self, request: GrantHostRequest) -> Result<Volume, Status> {
        let response = self.volumes(async |mut client| client.grant_host(request).await).await?;
        Ok(response.volume.unwrap_or_default())
    }

    /// Revokes a host's access and returns once the host is fenced.
    pub(crate) async fn revoke(&self, id: &str, host_nqn: String) -> Result<(), Status> {
        let request = RevokeHostRequest { name: format!("volumes/{id}"), host_nqn };
        self.volumes(async |mut client| client.revoke_host(request).await).await.map(drop)
    }

    /// Lists one page of volumes.
    pub(crate) async fn list_volumes(
        &self,
        request: ListVolumesRequest,
    ) -> Result<ListVolumesResponse, Status> {
        self.volumes(async |mut client| client.list_volumes(request).await).await
    }

    pub(crate) async fn capacity(&self, request: GetCapacityRequest) -> Result<GetCapacityResponse, Status> {
        self.volumes(async |mut client| client.get_capacity(request).await).await
    }

    /// Takes a snapshot, and returns that of each volume once all are ready.
    pub(crate) async fn create_snapshot(
        &self,
        request: CreateSnapshotRequest,
    ) -> Result<Vec<Snapshot>, Status> {
        Ok(self.snapshots(async |mut client| client.create_snapshot(request).await).await?.snapshots)
    }

    pub(crate) async fn snapshot(&self, id: SnapshotId) -> Result<Snapshot, Status> {
        let request = GetSnapshotRequest { name: id.to_string(), include_space: false };
        let response = self.snapshots(async |mut client| client.get_snapshot(request).await).await?;
        Ok(response.snapshot.unwrap_or_default())
    }

    /// Lists one page of snapshots.
    pub(crate) async fn list_snapshots(
        &self,
        request: ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse, Status> {
        self.snapshots(async |mut client| client.list_snapshots(request).await).await
    }

    /// Returns the snapshots that have this UID or display name, ordered by volume. A group always fits in one page.
    pub(crate) async fn group_members(&self, group: &str) -> Result<Vec<Snapshot>, Status> {
        let request = ListSnapshotsRequest { snapshot: group.to_owned(), ..Default::default() };
        let mut members = self.list_snapshots(request).await?.snapshots;
        members.sort_by(|member, other| member.volume_uid.cmp(&other.volume_uid));
        Ok(members)
    }

    /// Deletes the snapshot or group with this resource name, if it exists.
    pub(crate) async fn delete_snapshot(&self, name: String) -> Result<(), Status> {
        let request = DeleteSnapshotRequest { name };
        optional(self.snapshots(async |mut client| client.delete_snapshot(request).await).await).map(drop)
    }

    /// Starts the backup of one volume, and returns it once its snapshot is ready.
    pub(crate) async fn create_backup(&self, request: CreateBackupRequest) -> Result<Backup, Status> {
        let mut response = self.backups(async |mut client| client.create_backup(request).await).await?;
        Ok(response.backups.pop().unwrap_or_default())
    }

    pub(crate) async fn backup(&self, name: String) -> Result<Backup, Status> {
        let response =
            self.backups(async |mut client| client.get_backup(GetBackupRequest { name }).await).await?;
        Ok(response.backup.unwrap_or_default())
    }

    /// Returns the first page of the backups with this display name, without foreign ones.
    pub(crate) async fn backups_named(&self, name: &str) -> Result<Vec<Backup>, Status> {
        let request =
            ListBackupsRequest { display_name: name.to_owned(), skip_foreign: true, ..Default::default() };
        Ok(self.backups(async |mut client| client.list_backups(request).await).await?.backups)
    }

    /// Deletes or cancels a backup, if it exists.
    pub(crate) async fn delete_backup(&self, name: String) -> Result<(), Status> {
        let request = DeleteBackupRequest { name };
        optional(self.backups(async |mut client| client.delete_backup(request).await).await).map(drop)
    }

    /// Starts a restore.
    pub(crate) async fn restore(&self, request: RestoreBackupRequest) -> Result<Volume, Status> {
        let response = self.backups(async |mut client| client.restore_backup(request).await).await?;
        Ok(response.volume.unwrap_or_default())
    }

    /// Lists one page of changed ranges.
    pub(crate) async fn changed_ranges(
        &self,
        request: ListChangedRangesRequest,
    ) -> Result<ListChangedRangesResponse, Status> {
        self.snapshots(async |mut client| client.list_changed_ranges(request).await).await
    }
}

impl node::Cluster for Arc<Cluster> {
    async fn attached_volume(&self, id: Uuid, host: &str) -> Result<Volume, Status> {
        self.get(&id.to_string(), host.to_owned()).await
    }

    async fn bind(&self, request: BindHostRequest) -> Result<(), Status> {
        let request = BindHostRequest { worker_key: self.worker_key.clone(), ..request };
        self.volumes(async |mut client| client.bind_host(request).await).await.map(drop)
    }

    async fn host_keys(&self, host: &str) -> Result<HostKeys, Status> {
        let request = GetHostKeysRequest { host_nqn: host.to_owned(), worker_key: self.worker_key.clone() };
        let response =
            self.call(async |channel| HostServiceClient::new(channel).get_host_keys(request).await);
        Ok(response.await?.keys.unwrap_or_default())
    }

    async fn register(&self, node: &str) -> Result<(), Status> {
        let request = RegisterHostRequest { host: node.to_owned() };
        self.volumes(async |mut client| client.register_host(request).await).await.map(drop)
    }

    async fn record_format(
        &self,
        id: Uuid,
        host: &str,
        filesystem: &str,
        progress: FormatProgress,
    ) -> Result<(), Status> {
        let name = format!("volumes/{id}");
        let host_nqn = host.to_owned();
        let filesystem = filesystem.to_owned();
        let done = progress == FormatProgress::Finished;
        let request =
            RecordFormatRequest { name, host_nqn, filesystem, done, worker_key: self.worker_key.clone() };
        self.volumes(async |mut client| client.record_format(request).await).await.map(drop)
    }
}
