//! `ashlar-csi bootstrap`: runs beside `ashlard` in each storage pod of the Helm chart (design decision 41).
//!
//! It creates or joins the cluster, adds the node's devices, maintains the credential Secrets and the drain guards,
//! and reports the pod's readiness. Each pass starts from a fresh observation, so it can be killed at any point.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ashlar_client::api::ApiArgs;
use ashlar_client::credentials::Role;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::requests::fetch_health;
use ashlar_proto::readiness::{Readiness, node_readiness};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::{
    AddDeviceRequest, Cluster, CreateClusterRequest, CreateJoinTokenRequest, GetClusterRequest,
    JoinClusterRequest, ListDevicesRequest, ListDevicesResponse, RemoveMemberRequest,
};
use clap::Args;
use tonic::Status;

use super::client::{Client, Kind, KubernetesArgs};
use super::control_loop::repeat;
use super::drain_guard::{DrainActivity, DrainGuard};
use super::events::Events;
use super::membership::{self, CONFIG_MAP, Local, ObservedState, Record, Step};
use super::readiness::{self, Stability};
use super::secrets::{CredentialSecret, ensure_metrics_token};

/// Interval between passes while the pod is not ready, or a node is being drained.
const STARTUP_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between passes once the pod is ready.
const STEADY_INTERVAL: Duration = Duration::from_secs(10);

/// Lifetime of a join token. Each attempt creates a new one.
const TOKEN_TTL: prost_types::Duration = prost_types::Duration { seconds: 60, nanos: 0 };

/// Contents of the status file of a ready pod.
const READY: &str = "ready";

/// File beside the status file. Before `ashlard` starts, its container lists there the devices that it can read.
const READABLE_DEVICES: &str = "readable-devices";

/// Where error messages refer to for recovery procedures.
const RECOVERY_GUIDE: &str = "see \"Recover the storage cluster\" in docs/how-to/kubernetes.md";

/// Options of `ashlar-csi bootstrap`.
#[derive(Debug, Clone, Args)]
pub(crate) struct BootstrapArgs {
    /// Name of the Kubernetes node
    #[arg(long)]
    node: String,
    /// Label that selects the storage nodes (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE", required = true)]
    labels: Vec<String>,
    /// Device to add, and to format if it is blank
    #[arg(value_name = "PATH")]
    devices: Vec<String>,
    /// Pool to add the devices to
    #[arg(long)]
    pool: String,
    /// Always log an overwrite even if a device reports power-fail atomic 4 KiB writes
    #[arg(long)]
    non_atomic_writes: bool,
    /// Secret for the credential with which nodes join
    #[arg(long, value_name = "NAME")]
    admin_secret: String,
    /// Secret for the credential of the CSI controller plugin
    #[arg(long, value_name = "NAME")]
    controller_secret: String,
    /// Secret for the credential of the CSI node plugin
    #[arg(long, value_name = "NAME")]
    node_secret: String,
    /// Secret for the credential of the web console
    #[arg(long, value_name = "NAME")]
    console_secret: Option<String>,
    /// Secret for the token with which Prometheus reads the metrics
    #[arg(long, value_name = "NAME")]
    metrics_secret: Option<String>,
    /// Project to which the credentials of both plugins are limited
    #[arg(long, value_name = "NAME")]
    project: String,
    /// File for the readiness probe. Contains `ready`, or the reason why the pod is not
    #[arg(long, value_name = "PATH")]
    status_file: PathBuf,
    #[command(flatten)]
    kubernetes: KubernetesArgs,
    #[command(flatten)]
    api: ApiArgs,
}

/// What the drain guard keeps between passes.
#[derive(Debug, Default)]
struct Drains {
    events: Events,
    is_active: bool,
}

/// Runs until SIGTERM.
pub(crate) fn run(args: &BootstrapArgs) -> Outcome {
    let mut stability = Stability::default();
    let mut logged = String::new();
    let mut drains = Drains::default();
    repeat(&args.kubernetes, |kubernetes| {
        let blocker =
            args.reconcile(kubernetes, &mut drains).unwrap_or_else(|failure| Some(failure.to_string()));
        // The `ashlard` container deletes the file when it starts.
        let was_ready = fs::read_to_string(&args.status_file).is_ok_and(|status| status == READY);
        let blocker = if was_ready {
            stability = Stability::default();
            blocker
        } else {
            stability.update(blocker, Instant::now())
        };
        let status = blocker.as_deref().unwrap_or(READY);
        if !was_ready {
            let written = fs::write(&args.status_file, status);
            written
                .map_err(|error| Failure::file(format!("writing {}", args.status_file.display()), &error))?;
        }
        if status != logged {
            tracing::info!("{status}");
            status.clone_into(&mut logged);
        }
        let is_steady = was_ready && !std::mem::take(&mut drains.is_active);
        Ok(if is_steady { STEADY_INTERVAL } else { STARTUP_INTERVAL })
    })
}

impl BootstrapArgs {
    fn admin_secret(&self) -> CredentialSecret<'_> {
        CredentialSecret { name: &self.admin_secret, role: Role::Admin, project: None }
    }

    fn secrets(&self) -> Vec<CredentialSecret<'_>> {
        let project = Some(self.project.as_str());
        let mut secrets = vec![
            self.admin_secret(),
            CredentialSecret { name: &self.controller_secret, role: Role::CsiController, project },
            CredentialSecret { name: &self.node_secret, role: Role::CsiNode, project },
        ];
        if let Some(name) = &self.console_secret {
            secrets.push(CredentialSecret { name, role: Role::Console, project: None });
        }
        secrets
    }

    /// Runs one pass. Returns why the pod is not ready, if it is not.
    fn reconcile(&self, kubernetes: &Client, drains: &mut Drains) -> Outcome<Option<String>> {
        // The order matters. A report is valid only if the node was observed after the version of the ConfigMap that it
        // replaces.
        let mut config_map = kubernetes.get(Kind::ConfigMap, CONFIG_MAP)?.unwrap_or_default();
        let cluster = fetch_cluster(&self.api)?;
        let observed = self.observe(kubernetes, &config_map["data"], cluster.as_ref())?;
        let progress = match membership::plan(&observed) {
            Step::Done => return self.reconcile_member(kubernetes, &cluster.unwrap_or_default(), drains),
            Step::Wait(reason) => reason,
            Step::Save(record) => {
                config_map["data"] = record.to_data();
                kubernetes.save(Kind::ConfigMap, CONFIG_MAP, config_map)?;
                format!("updated ConfigMap {CONFIG_MAP}: {}", record.to_data())
            }
            Step::Create => {
                self.api.call("creating the cluster", async |channel| {
                    let request = CreateClusterRequest::default();
                    LocalClusterServiceClient::new(channel).create_cluster(request).await
                })?;
                "created the cluster".to_owned()
            }
            Step::Join(uid) => {
                self.join(kubernetes, &uid)?;
                format!("joined cluster {uid}")
            }
        };
        Ok(Some(progress))
    }

    fn observe(
        &self,
        kubernetes: &Client,
        data: &serde_json::Value,
        cluster: Option<&Cluster>,
    ) -> Outcome<ObservedState> {
        let local = match cluster {
            Some(cluster) => Local::Member(cluster.uid.clone()),
            None => {
                // Read the file first, so that the response is not from an earlier start of `ashlard`.
                let readable = fs::read_to_string(self.status_file.with_file_name(READABLE_DEVICES));
                Local::unjoined(self.list_devices()?, &self.devices, &readable.unwrap_or_default())
            }
        };
        let record = Record::from_data(data);
        let mut labeled_nodes = Vec::new();
        let mut secrets = Vec::new();
        if record.cluster.is_none() {
            labeled_nodes = kubernetes.nodes(&self.labels)?.into_iter().map(|node| node.name).collect();
            for CredentialSecret { name, .. } in self.secrets() {
                if kubernetes.get(Kind::Secret, name)?.is_some() {
                    secrets.push(name.to_owned());
                }
            }
        }
        Ok(ObservedState { node: self.node.clone(), local, record, labeled_nodes, secrets })
    }

    /// Lists the node's devices, including missing ones.
    fn list_devices(&self) -> Outcome<ListDevicesResponse> {
        let response = self.api.call("listing devices", async |channel| {
            DeviceServiceClient::new(channel).list_devices(ListDevicesRequest { local_only: true }).await
        })?;
        Ok(response.into_inner())
    }

    /// Joins with a token that it requests with the admin credential.
    fn join(&self, kubernetes: &Client, uid: &str) -> Outcome {
        let action = format!("joining cluster {uid}");
        let remedy = &format!("a running node of the cluster is required; if all are lost, {RECOVERY_GUIDE}");
        let secret = kubernetes.get(Kind::Secret, &self.admin_secret)?;
        let credential = secret.and_then(|secret| self.admin_secret().file(&secret)).ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                &action,
                format!("Secret {} has no credential yet", self.admin_secret),
            )
            .hint(remedy)
        })?;
        let path = self.status_file.with_file_name("admin.json");
        let written = fs::File::create(&path).and_then(|file| Ok(serde_json::to_writer(file, &credential)?));
        written.map_err(|error| Failure::file(format!("writing {}", path.display()), &error))?;
        let token = request_token(&self.api.with_path(path.clone()), uid);
        let _ = fs::remove_file(path);
        let token =
            token.map_err(|failure| Failure::new(failure.exit(), &action, failure.reason()).hint(remedy))?;
        self.api.call(&action, async |channel| {
            // A firewall may admit only workers to the portals, and nobody is here to answer a refusal.
            let request =
                JoinClusterRequest { token, skip_portal_check: true, ..JoinClusterRequest::default() };
            LocalClusterServiceClient::new(channel).join_cluster(request).await.map(drop).map_err(join_error)
        })
    }

    fn reconcile_member(
        &self,
        kubernetes: &Client,
        cluster: &Cluster,
        drains: &mut Drains,
    ) -> Outcome<Option<String>> {
        // Only the leader maintains Kubernetes objects, to avoid conflicts.
        let is_leader = cluster.leader_id == cluster.contacted_id;
        let mut outcomes = Vec::new();
        if is_leader {
            for secret in self.secrets() {
                outcomes.push(secret.reconcile(kubernetes, &self.api, cluster));
            }
            outcomes.extend(self.metrics_secret.as_ref().map(|name| ensure_metrics_token(kubernetes, name)));
            let mut guard = DrainGuard { kubernetes, api: &self.api, events: &mut drains.events };
            match guard.reconcile(&self.labels) {
                Ok(activity) => drains.is_active = activity == DrainActivity::Active,
                Err(failure) => outcomes.push(Err(failure)),
            }
        }
        for member_id in former_members(cluster) {
            outcomes.push(self.remove_former_member(member_id));
        }
        let known = Vec::from_iter(self.list_devices()?.devices.into_iter().map(|device| device.path));
        for path in &self.devices {
            if !known.contains(path) {
                outcomes.push(self.add_device(path));
            }
        }
        // One failure does not prevent the other changes.
        outcomes.into_iter().collect::<Outcome>()?;
        match self.api.call("checking the node", node_readiness)? {
            Readiness::Pending(reason) => Ok(Some(reason)),
            Readiness::Ready(_) => Ok(readiness::blocker(&fetch_health(&self.api)?)),
        }
    }

    fn remove_former_member(&self, member_id: u64) -> Outcome {
        self.api.call(&format!("removing former member {member_id}"), async |channel| {
            ClusterServiceClient::new(channel).remove_member(RemoveMemberRequest { member_id }).await
        })?;
        Ok(())
    }

    fn add_device(&self, path: &str) -> Outcome {
        let request = AddDeviceRequest {
            path: path.to_owned(),
            pool: self.pool.clone(),
            // Never overwrite a device that holds anything.
            force: false,
            non_atomic_writes: self.non_atomic_writes,
            lanes: 0,
        };
        let action = format!("adding device {path}");
        self.api.call(&action, async |channel| {
            DeviceServiceClient::new(channel).add_device(request).await.map_err(device_error)
        })?;
        tracing::info!("added device {path}");
        Ok(())
    }
}

/// Replaces the remedy for a refused device with one that applies to the chart.
fn device_error(status: Status) -> Status {
    let cause = status.message().trim_end_matches("; use --force to overwrite it");
    let check_path = "check the path in the chart's `storage` values";
    match Reason::from_status(&status) {
        Some(reason @ Reason::DeviceNotEmpty) => reason.status(format!(
            "{cause}; {check_path} or, if the contents are not needed, erase them with `blkdiscard --zeroout`"
        )),
        // The device may hold volume data.
        Some(reason @ Reason::DeviceUnusable) => reason.status(format!("{cause}; {check_path}")),
        _ => status,
    }
}

/// Replaces the remedy for a refused join with one that applies to the chart.
fn join_error(status: Status) -> Status {
    match Reason::from_status(&status) {
        // The node has a membership, although it has reported that it is not in a cluster.
        Some(reason @ Reason::AlreadyInCluster) => reason.status(format!(
            "this node's control plane has failed, or the node was removed; the ashlard log says which. To add a \
             removed node again, first delete its state directory and erase its devices; {RECOVERY_GUIDE}"
        )),
        Some(reason @ Reason::NameTaken) => reason.status(format!(
            "the cluster already has a node with this name, but with other devices; if this machine replaces it, \
             remove that node first; {RECOVERY_GUIDE}"
        )),
        _ => status,
    }
}

/// Returns the cluster of the contacted node, or `None` only if the node says that it has none.
fn fetch_cluster(api: &ApiArgs) -> Outcome<Option<Cluster>> {
    api.call("getting cluster status", async |channel| {
        match ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await {
            Err(status) if Reason::from_status(&status) == Some(Reason::NotInCluster) => Ok(None),
            response => Ok(Some(response?.into_inner().cluster.unwrap_or_default())),
        }
    })
}

fn request_token(remote: &ApiArgs, uid: &str) -> Outcome<String> {
    let action = "creating a join token";
    if fetch_cluster(remote)?.is_none_or(|cluster| cluster.uid != uid) {
        return Err(Failure::new(Exit::Conflict, action, "the admin credential is for another cluster"));
    }
    let response = remote.call(action, async |channel| {
        ClusterServiceClient::new(channel)
            .create_join_token(CreateJoinTokenRequest { ttl: Some(TOKEN_TTL) })
            .await
    })?;
    Ok(response.into_inner().token)
}

/// Returns the members that the contacted node was before it lost its state directory and joined again.
fn former_members(cluster: &Cluster) -> Vec<u64> {
    let own = cluster.members.iter().find(|member| member.id == cluster.contacted_id);
    // Until the node has registered its new member ID, removing the former member would remove the node.
    let Some(own) = own.filter(|own| !own.node.is_empty()) else { return Vec::new() };
    let former = cluster.members.iter().filter(|member| member.id < own.id && member.address == own.address);
    former.filter(|member| member.node.is_empty()).map(|member| member.id).collect()
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Member;
    use ashlar_store::device::{FormatError, Signature};

    use super::*;

    #[test]
    fn only_devices_with_foreign_data_are_suggested_for_erasure() {
        let text = |reason: Reason, error: FormatError| {
            device_error(reason.status(error.to_string())).message().to_owned()
        };
        let not_empty = || FormatError::NotEmpty(Signature::AshlarUnreadable);
        assert!(text(Reason::DeviceNotEmpty, not_empty()).contains("blkdiscard --zeroout"));
        let unusable = text(Reason::DeviceUnusable, not_empty());
        assert!(!unusable.contains("erase") && !unusable.contains("--"), "{unusable}");
    }

    #[test]
    fn former_member_has_the_same_address_and_no_node() {
        let former = |members: [(&str, &str); 3]| {
            let members = members.into_iter().zip(1..).map(|((address, node), id)| Member {
                id,
                address: address.to_owned(),
                node: node.to_owned(),
                ..Member::default()
            });
            former_members(&Cluster { contacted_id: 3, members: members.collect(), ..Cluster::default() })
        };
        assert_eq!(former([("a:1", ""), ("b:1", ""), ("a:1", "a")]), [1]);
        assert!(former([("a:1", ""), ("a:1", "a"), ("a:1", "")]).is_empty());
        assert!(former([("a:1", "b"), ("c:1", "c"), ("a:1", "a")]).is_empty());
    }
}
