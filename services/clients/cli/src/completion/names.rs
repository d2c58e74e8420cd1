//! Fetches the names of objects for completion.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::contexts::Contexts;
use ashlar_client::describe;
use ashlar_client::naming::{Naming, named_volumes};
use ashlar_client::requests::{all_snapshots, all_volumes, fetch_nodes, fetch_projects};
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::notification_service_client::NotificationServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::policy_service_client::PolicyServiceClient;
use ashlar_proto::v1::{
    ListBackupTargetsRequest, ListBackupsRequest, ListCredentialsRequest, ListDevicesRequest,
    ListHostsRequest, ListOperationsRequest, ListPoliciesRequest, ListReceiversRequest, ListSnapshotsRequest,
};
use tonic::Status;

use crate::backup::list::all_backups;
use crate::pool::qualified_name;
use crate::trash::fetch_trash;

/// Longest time for which a Tab may block the shell.
const TIMEOUT: Duration = Duration::from_secs(1);

/// What an argument names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Volume,
    /// A volume, followed by `@` and a name that need not exist.
    VolumePrefix,
    Snapshot,
    VolumeOrSnapshot,
    Backup,
    VolumeOrBackup,
    /// A volume in the trash.
    Trashed,
    Node,
    Pool,
    Device,
    Host,
    Policy,
    Target,
    Receiver,
    Operation,
    Project,
    Credential,
    Context,
}

impl Kind {
    pub(super) fn from_value_name(name: &str) -> Option<Self> {
        Some(match name {
            "VOLUME" => Self::Volume,
            "VOLUME@NAME" => Self::VolumePrefix,
            "SNAPSHOT" | "VOLUME@SNAPSHOT" => Self::Snapshot,
            "VOLUME[@SNAPSHOT]" => Self::VolumeOrSnapshot,
            "BACKUP" => Self::Backup,
            "VOLUME[@BACKUP]" => Self::VolumeOrBackup,
            "TRASHED" => Self::Trashed,
            "NODE" | "NODE[/POOL]" => Self::Node,
            "POOL" => Self::Pool,
            "DEVICE" => Self::Device,
            "HOST" | "NQN" => Self::Host,
            "POLICY" => Self::Policy,
            "TARGET" => Self::Target,
            "RECEIVER" => Self::Receiver,
            "OPERATION" => Self::Operation,
            "PROJECT" => Self::Project,
            "CREDENTIAL" => Self::Credential,
            "CONTEXT" => Self::Context,
            _ => return None,
        })
    }
}

/// Returns the names that start with `typed`, or none if the cluster does not answer within [`TIMEOUT`].
pub(super) fn starting_with(kind: Kind, typed: &str, api: &ApiArgs) -> BTreeSet<String> {
    let names = if kind == Kind::Context {
        Contexts::for_current_user().and_then(|contexts| contexts.names().ok())
    } else {
        fetch_in_time(kind, typed.to_owned(), api.clone())
    };
    names.into_iter().flatten().filter(|name| name.starts_with(typed)).collect()
}

fn fetch_in_time(kind: Kind, typed: String, api: ApiArgs) -> Option<Vec<String>> {
    // The timeout of a call does not cover everything, such as a DNS lookup. The thread ends with the process.
    let (sender, receiver) = mpsc::sync_channel(1);
    let call = move || {
        let names = api.call("completing a name", async |channel| fetch(kind, &typed, channel).await);
        sender.send(names.ok())
    };
    thread::Builder::new().spawn(call).ok()?;
    receiver.recv_timeout(TIMEOUT).ok()?
}

/// Fetches the names of a kind. Of hosts and operations, only the first page is read.
async fn fetch(kind: Kind, typed: &str, channel: Channel) -> Result<Vec<String>, Status> {
    let volume = typed.split_once('@').map(|(volume, _)| volume);
    Ok(match kind {
        Kind::Volume => volumes(channel).await?,
        Kind::VolumePrefix => volumes(channel).await?.into_iter().map(|name| name + "@").collect(),
        Kind::VolumeOrSnapshot | Kind::VolumeOrBackup if volume.is_none() => volumes(channel).await?,
        Kind::Snapshot | Kind::VolumeOrSnapshot => {
            let naming = Naming::fetch(channel.clone()).await;
            let filter = volume.map(|name| format!("volumes/{name}")).unwrap_or_default();
            let request = ListSnapshotsRequest { volume: filter, ..Default::default() };
            let mut names = Vec::new();
            for snapshot in all_snapshots(channel, request).await?.snapshots {
                let own = naming.name(&snapshot.project, &snapshot.volume);
                names.push(format!("{}@{}", volume.unwrap_or(&own), snapshot.display_name));
            }
            names
        }
        Kind::Backup | Kind::VolumeOrBackup => {
            let naming = Naming::fetch(channel.clone()).await;
            let request =
                ListBackupsRequest { volume: volume.unwrap_or_default().to_owned(), ..Default::default() };
            let mut names = Vec::new();
            for backup in all_backups(channel, request).await?.backups {
                let own = naming.name(&backup.project, &backup.volume);
                let typed = volume.filter(|name| name.contains('/'));
                names.push(format!("{}@{}", typed.unwrap_or(&own), backup.display_name));
            }
            names
        }
        Kind::Trashed => {
            let naming = Naming::fetch(channel.clone()).await;
            let trash = fetch_trash(channel).await?;
            trash.volumes.iter().map(|item| naming.name(&item.project, &item.display_name)).collect()
        }
        Kind::Node => fetch_nodes(channel).await?.nodes.into_iter().map(|node| node.display_name).collect(),
        Kind::Pool => {
            let nodes = fetch_nodes(channel).await?.nodes;
            let pools =
                nodes.iter().flat_map(|node| node.pools.iter().map(move |pool| qualified_name(node, pool)));
            pools.collect()
        }
        Kind::Device => {
            let all = DeviceServiceClient::new(channel).list_devices(ListDevicesRequest::default()).await?;
            let devices = all.into_inner().devices.into_iter();
            devices.flat_map(|device| [format!("{}:{}", device.node, device.path), device.uid]).collect()
        }
        Kind::Host => {
            let all = HostServiceClient::new(channel.clone()).list_hosts(ListHostsRequest::default()).await?;
            let granted = all_volumes(channel).await?.into_iter().flat_map(|volume| volume.host_nqns);
            all.into_inner().hosts.into_iter().map(|host| host.nqn).chain(granted).collect()
        }
        Kind::Policy => {
            let all = PolicyServiceClient::new(channel).list_policies(ListPoliciesRequest::default()).await?;
            all.get_ref().policies.iter().map(describe::policy::full_name).collect()
        }
        Kind::Target => {
            let all = BackupServiceClient::new(channel)
                .list_backup_targets(ListBackupTargetsRequest::default())
                .await?;
            all.into_inner().targets.into_iter().map(|target| target.display_name).collect()
        }
        Kind::Receiver => {
            let all = NotificationServiceClient::new(channel).list_receivers(ListReceiversRequest {}).await?;
            all.into_inner().receivers.into_iter().map(|receiver| receiver.display_name).collect()
        }
        Kind::Operation => {
            let all = OperationServiceClient::new(channel)
                .list_operations(ListOperationsRequest::default())
                .await?;
            let operations = all.get_ref().operations.iter();
            operations.map(|operation| operation.name.trim_start_matches("operations/").to_owned()).collect()
        }
        Kind::Project => {
            fetch_projects(channel).await?.projects.into_iter().map(|project| project.display_name).collect()
        }
        Kind::Credential => {
            let all =
                CredentialServiceClient::new(channel).list_credentials(ListCredentialsRequest {}).await?;
            all.into_inner().credentials.into_iter().map(|credential| credential.display_name).collect()
        }
        Kind::Context => unreachable!("contexts are local"),
    })
}

async fn volumes(channel: Channel) -> Result<Vec<String>, Status> {
    Ok(named_volumes(channel).await?.into_iter().map(|volume| volume.display_name).collect())
}
