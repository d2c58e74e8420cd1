//! Everything that pages read from the API.

use std::collections::HashMap;
use std::fmt::Debug;
use std::time::Duration;

use ashlar_client::requests::{all_volumes_with_usage, fetch_available_bytes, fetch_projects};
use ashlar_proto::credential::Channel;
use ashlar_proto::v1;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::notification_service_client::NotificationServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::policy_service_client::PolicyServiceClient;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::statistics_service_client::StatisticsServiceClient;
use ashlar_proto::v1::trash_service_client::TrashServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use tonic::Status;

use super::answer::{Answer, Basis};
use super::entry::Pace;

/// Longer than the 3 s for which a node waits for a quorum before it answers from its own state.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long a page waits for a query that takes seconds, or that it can do without. A later poll shows the result.
pub(super) const SLOW_PATIENCE: Duration = Duration::from_millis(400);

/// For what shows a failure first.
const URGENT: Pace = Pace { interval: Duration::from_millis(500), patience: PATIENCE };

/// As often as browsers poll.
const LIVE: Pace = Pace { interval: Duration::from_secs(1), patience: PATIENCE };

/// For what changes rarely unless the user changes it.
const SETTLED: Pace = Pace { interval: Duration::from_secs(3), patience: PATIENCE };

/// Maximum number of pages that are fetched of a list: 10,000 backups, or 20,000 snapshots or operations.
const PAGES_MAX: usize = 20;

/// The number of recent events that the console shows.
const EVENTS_MAX: u32 = 200;

/// The kinds of conditions with which a node reports that it answers without a quorum.
const NO_QUORUM_KINDS: [&str; 2] = [NO_LEADER_KIND, "MemberFailed"];

pub(crate) const NO_LEADER_KIND: &str = "NoLeader";

type Fetched<T> = Result<Answer<T>, Status>;

/// A read whose result is cached. Its `Debug` output identifies it, so it must include all arguments.
pub(crate) trait Query: Debug + Clone + Send + Sync + 'static {
    type Output: Send + Sync + 'static;

    const PACE: Pace;

    fn fetch(self, channel: Channel) -> impl Future<Output = Fetched<Self::Output>> + Send + 'static;
}

fn too_many(what: &str) -> Status {
    Status::resource_exhausted(format!(
        "there are too many {what} to show; list them with the `ashlar` command"
    ))
}

/// Its interval bounds how long a revoked credential can read from the cache.
#[derive(Debug, Clone)]
pub(crate) struct Caller;

impl Query for Caller {
    type Output = v1::GetCallerResponse;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::GetCallerRequest {};
        let response = CredentialServiceClient::new(channel).get_caller(request).await?.into_inner();
        Ok(Basis::Observation.of(response))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Health;

impl Query for Health {
    type Output = v1::Health;

    const PACE: Pace = URGENT;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::GetHealthRequest {};
        let response = ClusterServiceClient::new(channel).get_health(request).await?.into_inner();
        let health = response.health.unwrap_or_default();
        let is_stale = NO_QUORUM_KINDS.iter().any(|kind| health.counts.contains_key(*kind));
        Ok(Basis::from_stale(is_stale).of(health))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Cluster;

impl Query for Cluster {
    type Output = v1::Cluster;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::GetClusterRequest {};
        let response = ClusterServiceClient::new(channel).get_cluster(request).await?.into_inner();
        let cluster = response.cluster.unwrap_or_default();
        let basis = if cluster.leader_id == 0 { Basis::NoQuorum } else { Basis::LocalState };
        Ok(basis.of(cluster))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Nodes;

impl Query for Nodes {
    type Output = Vec<v1::Node>;

    const PACE: Pace = URGENT;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListNodesRequest { allow_stale: true };
        let response = NodeServiceClient::new(channel).list_nodes(request).await?.into_inner();
        Ok(Basis::from_stale(response.stale).of(response.nodes))
    }
}

/// Why a node must not be stopped. Needs a quorum, for which pages do not wait.
#[derive(Debug, Clone)]
pub(crate) struct StopBlockers {
    /// The UID.
    pub(crate) node: String,
}

impl Query for StopBlockers {
    type Output = Vec<String>;

    const PACE: Pace = Pace { patience: SLOW_PATIENCE, ..LIVE };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::CheckStopRequest { names: vec![format!("nodes/{}", self.node)] };
        let response = NodeServiceClient::new(channel).check_stop(request).await?.into_inner();
        Ok(Basis::LocalState.of(response.blockers))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Devices;

impl Query for Devices {
    type Output = Vec<v1::Device>;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListDevicesRequest::default();
        let response = DeviceServiceClient::new(channel).list_devices(request).await?.into_inner();
        Ok(Basis::LocalState.of(response.devices))
    }
}

/// With their usage.
#[derive(Debug, Clone)]
pub(crate) struct Volumes;

impl Query for Volumes {
    type Output = Vec<v1::Volume>;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        Ok(Basis::LocalState.of(all_volumes_with_usage(channel).await?))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Volume {
    pub(crate) uid: String,
}

impl Query for Volume {
    type Output = v1::Volume;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::GetVolumeRequest {
            name: format!("volumes/{}", self.uid),
            allow_stale: true,
            include_usage: true,
            ..Default::default()
        };
        let response = VolumeServiceClient::new(channel).get_volume(request).await?.into_inner();
        Ok(Basis::LocalState.of(response.volume.unwrap_or_default()))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Snapshots {
    /// The UID.
    pub(crate) volume: String,
}

impl Query for Snapshots {
    type Output = Vec<v1::Snapshot>;

    const PACE: Pace = SETTLED;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        list_snapshots(channel, &self.volume, v1::ListSnapshotsRequest::default()).await
    }
}

/// The space of a volume's snapshots, by their UIDs. Its primary has to measure it, so the list does not wait for that.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotSpace {
    /// The UID.
    pub(crate) volume: String,
}

impl Query for SnapshotSpace {
    type Output = HashMap<String, v1::SnapshotSpace>;

    const PACE: Pace = Pace { interval: Duration::from_secs(10), patience: SLOW_PATIENCE };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListSnapshotsRequest { include_space: true, ..Default::default() };
        let snapshots = list_snapshots(channel, &self.volume, request).await?.value;
        let measured = snapshots.into_iter().filter_map(|snapshot| Some((snapshot.uid, snapshot.space?)));
        Ok(Basis::Observation.of(measured.collect()))
    }
}

async fn list_snapshots(
    channel: Channel,
    volume: &str,
    mut request: v1::ListSnapshotsRequest,
) -> Fetched<Vec<v1::Snapshot>> {
    let mut client = SnapshotServiceClient::new(channel);
    request.volume = format!("volumes/{volume}");
    request.allow_stale = true;
    let mut all = Basis::Quorum.of(Vec::new());
    for _ in 0..PAGES_MAX {
        let page = client.list_snapshots(request.clone()).await?.into_inner();
        all.value.extend(page.snapshots);
        if page.stale {
            all.basis = Basis::NoQuorum;
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(all);
        }
    }
    Err(too_many("snapshots"))
}

/// The list is incomplete if `next_page_token` is set. Fetching it sends requests to the targets, which may charge.
#[derive(Debug, Clone)]
pub(crate) struct Backups;

impl Query for Backups {
    type Output = v1::ListBackupsResponse;

    const PACE: Pace = Pace { interval: Duration::from_secs(10), patience: SLOW_PATIENCE };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        list_backups(channel, v1::ListBackupsRequest::default()).await
    }
}

/// The backups that this cluster has made of all volumes. Unlike [`Backups`], it contacts no target.
#[derive(Debug, Clone)]
pub(crate) struct OwnBackups;

impl Query for OwnBackups {
    type Output = v1::ListBackupsResponse;

    const PACE: Pace = Pace { patience: SLOW_PATIENCE, ..SETTLED };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        list_backups(channel, v1::ListBackupsRequest { skip_foreign: true, ..Default::default() }).await
    }
}

async fn list_backups(
    channel: Channel,
    mut request: v1::ListBackupsRequest,
) -> Fetched<v1::ListBackupsResponse> {
    let mut client = BackupServiceClient::new(channel);
    let mut all = v1::ListBackupsResponse::default();
    for _ in 0..PAGES_MAX {
        let page = client.list_backups(request.clone()).await?.into_inner();
        all.backups.extend(page.backups);
        all.target_errors.extend(page.target_errors);
        all.next_page_token.clone_from(&page.next_page_token);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    all.target_errors.sort();
    all.target_errors.dedup();
    Ok(Basis::Observation.of(all))
}

/// Fetching a foreign backup sends requests to its target.
#[derive(Debug, Clone)]
pub(crate) struct Backup {
    /// The resource name.
    pub(crate) name: String,
}

impl Query for Backup {
    type Output = v1::Backup;

    const PACE: Pace = Pace { interval: Duration::from_secs(10), patience: PATIENCE };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::GetBackupRequest { name: self.name };
        let response = BackupServiceClient::new(channel).get_backup(request).await?.into_inner();
        Ok(Basis::Observation.of(response.backup.unwrap_or_default()))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct BackupTargets;

impl Query for BackupTargets {
    type Output = Vec<v1::BackupTarget>;

    const PACE: Pace = SETTLED;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListBackupTargetsRequest { allow_stale: true };
        let response = BackupServiceClient::new(channel).list_backup_targets(request).await?.into_inner();
        Ok(Basis::from_stale(response.stale).of(response.targets))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Policies;

impl Query for Policies {
    type Output = v1::ListPoliciesResponse;

    const PACE: Pace = SETTLED;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListPoliciesRequest { allow_stale: true, ..Default::default() };
        let response = PolicyServiceClient::new(channel).list_policies(request).await?.into_inner();
        Ok(Basis::from_stale(response.stale).of(response))
    }
}

/// Only for administrators of the whole cluster. Each call is recorded in the audit log.
#[derive(Debug, Clone)]
pub(crate) struct Receivers;

impl Query for Receivers {
    type Output = Vec<v1::Receiver>;

    const PACE: Pace = Pace { interval: Duration::from_secs(30), patience: PATIENCE };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListReceiversRequest {};
        let response = NotificationServiceClient::new(channel).list_receivers(request).await?.into_inner();
        Ok(Basis::LocalState.of(response.receivers))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Trash;

impl Query for Trash {
    type Output = v1::ListTrashResponse;

    const PACE: Pace = SETTLED;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListTrashRequest {};
        let response = TrashServiceClient::new(channel).list_trash(request).await?.into_inner();
        Ok(Basis::LocalState.of(response))
    }
}

/// The total size in bytes of the volumes with the default settings that still fit.
#[derive(Debug, Clone)]
pub(crate) struct AvailableBytes;

impl Query for AvailableBytes {
    type Output = u64;

    const PACE: Pace = SETTLED;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        Ok(Basis::Quorum.of(fetch_available_bytes(channel).await?))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Projects;

impl Query for Projects {
    type Output = v1::ListProjectsResponse;

    const PACE: Pace = SETTLED;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        Ok(Basis::LocalState.of(fetch_projects(channel).await?))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Operations;

impl Query for Operations {
    type Output = Vec<v1::Operation>;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let mut client = OperationServiceClient::new(channel);
        let mut request = v1::ListOperationsRequest { allow_stale: true, ..Default::default() };
        let mut all = Basis::Quorum.of(Vec::new());
        for _ in 0..PAGES_MAX {
            let page = client.list_operations(request.clone()).await?.into_inner();
            all.value.extend(page.operations);
            if page.stale {
                all.basis = Basis::NoQuorum;
            }
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(all);
            }
        }
        Err(too_many("operations"))
    }
}

/// Newest first.
#[derive(Debug, Clone)]
pub(crate) struct Events;

impl Query for Events {
    type Output = Vec<v1::Event>;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request =
            v1::ListEventsRequest { page_size: EVENTS_MAX, allow_stale: true, ..Default::default() };
        let response = EventServiceClient::new(channel).list_events(request).await?.into_inner();
        Ok(Basis::from_stale(response.stale).of(response.events))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Connections;

impl Query for Connections {
    type Output = v1::ListConnectionsResponse;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListConnectionsRequest {};
        let response = HostServiceClient::new(channel).list_connections(request).await?.into_inner();
        Ok(Basis::Observation.of(response))
    }
}

/// The credentials with which hosts attach volumes, including those that have recently expired.
#[derive(Debug, Clone)]
pub(crate) struct HostCredentials;

impl Query for HostCredentials {
    type Output = Vec<v1::Credential>;

    const PACE: Pace = SETTLED;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ListCredentialsRequest {};
        let mut all =
            CredentialServiceClient::new(channel).list_credentials(request).await?.into_inner().credentials;
        all.retain(|credential| credential.role() == v1::CredentialRole::Host);
        Ok(Basis::Quorum.of(all))
    }
}

/// The usable disks. Each scan opens the disks of all nodes and is recorded in the audit log.
#[derive(Debug, Clone)]
pub(crate) struct Disks;

impl Query for Disks {
    type Output = v1::ScanDisksResponse;

    const PACE: Pace = Pace { interval: Duration::from_secs(60), patience: SLOW_PATIENCE };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::ScanDisksRequest::default();
        let response = DeviceServiceClient::new(channel).scan_disks(request).await?.into_inner();
        Ok(Basis::Observation.of(response))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Latency {
    /// The UID.
    pub(crate) volume: String,
}

impl Query for Latency {
    type Output = v1::MeasureLatencyResponse;

    const PACE: Pace = Pace { patience: SLOW_PATIENCE, ..SETTLED };

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let request = v1::MeasureLatencyRequest { name: format!("volumes/{}", self.volume), interval: None };
        let response = VolumeServiceClient::new(channel).measure_latency(request).await?.into_inner();
        Ok(Basis::Observation.of(response))
    }
}

/// Whose I/O is counted. Volumes and nodes are identified by their UIDs.
#[derive(Debug, Clone)]
pub(crate) enum Subject {
    Cluster,
    Volume(String),
    /// Like `Cluster`, with the load of each node.
    Nodes,
    /// Includes the load of the node.
    Node(String),
    /// The devices of a node, instead of host commands.
    Devices(String),
}

#[derive(Debug, Clone)]
pub(crate) struct IoStatistics {
    pub(crate) subject: Subject,
}

impl Query for IoStatistics {
    type Output = v1::GetIoStatisticsResponse;

    const PACE: Pace = LIVE;

    async fn fetch(self, channel: Channel) -> Fetched<Self::Output> {
        let mut request = v1::GetIoStatisticsRequest::default();
        match self.subject {
            Subject::Cluster => {}
            Subject::Volume(uid) => request.volume = format!("volumes/{uid}"),
            Subject::Nodes => request.include_nodes = true,
            Subject::Node(uid) => {
                request.node = format!("nodes/{uid}");
                request.include_nodes = true;
            }
            Subject::Devices(uid) => {
                request.node = format!("nodes/{uid}");
                request.devices = true;
            }
        }
        let response = StatisticsServiceClient::new(channel).get_io_statistics(request).await?.into_inner();
        Ok(Basis::Observation.of(response))
    }
}
