//! `ashlar cluster check`: prints one line per health problem and exits non-zero if there are any.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_proto::credential::Channel;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{
    CheckMembersRequest, Cluster, Credential, Device, DeviceHealth, GetClusterRequest,
    ListCredentialsRequest, ListDevicesRequest, ListNodesRequest, Member, MemberCheck, Node, Volume,
    VolumeHealth,
};
use serde_json::json;
use tonic::Status;

use crate::api::ApiArgs;
use crate::exit::{Exit, Failure, Outcome};
use crate::output::{self, Format};
use crate::units::format_bytes;
use crate::volume::list::all_volumes;

/// Maximum clock skew. More than this distorts event times and token expiry.
const CLOCK_SKEW_MS_MAX: u64 = 1000;

/// Maximum Raft log lag. Some lag is normal while entries are being proposed.
const LAG_ENTRIES_MAX: u64 = 100;

/// Credentials that expire within this time are reported.
const CREDENTIAL_EXPIRY_WARNING: Duration = Duration::from_hours(14 * 24);

/// Pools with less free space are reported, leaving time to add devices before the pool-full alert fires.
const FREE_PERCENT_MIN: u64 = 10;

/// Delay before rechecking, to filter out transient problems such as a new volume that is still opening.
const RECHECK_DELAY: Duration = Duration::from_secs(2);

/// The resources to check, other than members.
#[derive(Debug, Default)]
struct Resources {
    nodes: Vec<Node>,
    volumes: Vec<Volume>,
    devices: Vec<Device>,
    credentials: Vec<Credential>,
}

impl Resources {
    async fn fetch(channel: Channel, cluster: &Cluster) -> Result<Self, Status> {
        let volumes = all_volumes(channel.clone()).await?;
        let mut devices = DeviceServiceClient::new(channel.clone());
        let devices = devices.list_devices(ListDevicesRequest { local_only: false }).await;
        let devices = devices?.into_inner().devices;
        if cluster.leader_id == 0 {
            // Listing nodes and credentials requires a leader. The missing leader is reported instead.
            return Ok(Self { volumes, devices, ..Self::default() });
        }
        let nodes = NodeServiceClient::new(channel.clone()).list_nodes(ListNodesRequest {}).await?;
        let mut credentials = CredentialServiceClient::new(channel);
        let credentials = credentials.list_credentials(ListCredentialsRequest {}).await?;
        let (nodes, credentials) = (nodes.into_inner().nodes, credentials.into_inner().credentials);
        Ok(Self { nodes, volumes, devices, credentials })
    }

    fn findings(&self, cluster: &Cluster, now_s: i64) -> Vec<String> {
        let nodes = self.nodes.iter().filter_map(|node| check_node(node, cluster));
        let devices = self.devices.iter().filter_map(check_device);
        let credentials =
            self.credentials.iter().filter_map(|credential| check_credential(credential, now_s));
        let volumes = self.volumes.iter().filter_map(check_volume);
        nodes.chain(devices).chain(check_pools(&self.devices)).chain(credentials).chain(volumes).collect()
    }
}

const ACTION: &str = "checking the cluster";

/// Runs all checks once and returns the problems found.
fn run_checks(node: &ApiArgs) -> Outcome<Vec<String>> {
    let (cluster, members, resources) = node.call(ACTION, async |channel| {
        let mut client = ClusterServiceClient::new(channel.clone());
        let cluster = client.get_cluster(GetClusterRequest {}).await?.into_inner().cluster;
        let members = client.check_members(CheckMembersRequest {}).await?.into_inner().members;
        let cluster = cluster.unwrap_or_default();
        let resources = Resources::fetch(channel, &cluster).await?;
        Ok((cluster, members, resources))
    })?;
    let mut findings = check_control_plane(&cluster);
    findings.extend(check_members(&cluster, &members));
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    findings.extend(resources.findings(&cluster, i64::try_from(now_s).unwrap_or(i64::MAX)));
    Ok(findings)
}

pub(super) fn run(node: &ApiArgs, format: Format) -> Outcome {
    let mut findings = run_checks(node)?;
    if !findings.is_empty() {
        std::thread::sleep(RECHECK_DELAY);
        findings = run_checks(node)?;
    }
    match format {
        Format::Table if findings.is_empty() => output::print("cluster is healthy\n")?,
        Format::Table => output::print(&format!("{}\n", findings.join("\n")))?,
        Format::Structured => output::print_document(&json!({ "findings": findings }))?,
    }
    match findings.len() {
        0 => Ok(()),
        1 => Err(Failure::new(Exit::Failed, ACTION, "1 problem found")),
        count => Err(Failure::new(Exit::Failed, ACTION, format!("{count} problems found"))),
    }
}

fn check_control_plane(cluster: &Cluster) -> Vec<String> {
    let mut findings = Vec::new();
    if cluster.leader_id == 0 {
        findings.push("control plane: no leader; changes are blocked".to_owned());
    } else if cluster.tolerated_failures == 0 && cluster.members.len() > 1 {
        // A single node has no control plane redundancy by design.
        findings.push("control plane: losing one more voter would block all changes".to_owned());
    }
    if !super::is_upgraded(cluster) {
        findings.push("control plane: upgrade is not finalized; see docs/how-to/upgrade.md".to_owned());
    }
    if !cluster.pending_nodes.is_empty() {
        let (volumes, nodes) = (cluster.pending_volumes, cluster.pending_nodes.join(", "));
        findings.push(format!(
            "control plane: recovery is waiting for {nodes}; changes to {volumes} volumes are blocked"
        ));
    }
    findings
}

/// Returns a label for a member: its node name if known, otherwise its ID.
fn member_label(member: &Member) -> String {
    if member.node.is_empty() { format!("member {}", member.id) } else { format!("node {}", member.node) }
}

fn check_members(cluster: &Cluster, checked: &[MemberCheck]) -> Vec<String> {
    let mut findings = Vec::new();
    let mut versions: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for member in &cluster.members {
        let name = member_label(member);
        let is_successor = |other: &&Member| other.id > member.id && other.address == member.address;
        if let Some(successor) = cluster.members.iter().find(is_successor) {
            findings.push(format!(
                "{name}: rejoined as member {}; remove the stale member with `ashlar cluster remove {}`",
                successor.id, member.id
            ));
            continue;
        }
        let Some(check) = checked.iter().find(|check| check.id == member.id) else {
            findings.push(format!("{name}: unreachable"));
            continue;
        };
        // Without a leader, `unreachable` comes from an earlier probe, which this response supersedes.
        if member.unreachable && cluster.leader_id != 0 {
            findings.push(format!("{name}: reachable from this node but not from the control plane leader"));
        }
        if member.diverged {
            findings.push(format!(
                "{name}: control plane state has diverged from the leader's, so one of them is corrupt; \
                 see docs/runbooks/AshlarMemberFailed.md"
            ));
        }
        if let Some(lag) = member.lag_entries.filter(|lag| *lag > LAG_ENTRIES_MAX) {
            findings.push(format!("{name}: Raft log is {lag} entries behind the leader"));
        }
        if check.clock_offset_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
            let (skew_ms, is_ahead) =
                (check.clock_offset_ms.unsigned_abs(), check.clock_offset_ms.is_positive());
            let direction = if is_ahead { "ahead of" } else { "behind" };
            findings.push(format!("{name}: clock is {skew_ms} ms {direction} the contacted node"));
        }
        versions.entry(&check.version).or_default().insert(name);
    }
    if versions.len() > 1 {
        let describe = |(version, names): (&&str, &BTreeSet<String>)| {
            format!("{version} on {}", Vec::from_iter(names.clone()).join(", "))
        };
        findings.push(format!(
            "version mismatch: {}",
            versions.iter().map(describe).collect::<Vec<_>>().join("; ")
        ));
    }
    findings
}

fn check_node(node: &Node, cluster: &Cluster) -> Option<String> {
    let name = &node.display_name;
    let has_member = cluster.members.iter().any(|member| member.id == node.member_id);
    let problem = match &node.drain {
        // Already reported by the member or control plane checks.
        _ if node.unreachable && (has_member || cluster.pending_nodes.contains(name)) => return None,
        _ if node.unreachable => {
            return Some(format!(
                "node {name}: no longer a member; run `ashlar node remove {name}` if it is permanently \
                 lost, or run `ashlar cluster join TOKEN --leave-current` on it to rejoin"
            ));
        }
        Some(drain) if !drain.blocked_reason.is_empty() => {
            format!("drain is blocked: {}", drain.blocked_reason)
        }
        Some(drain) if !drain.done => "draining".to_owned(),
        _ if node.cordoned => format!("cordoned; run `ashlar node uncordon {name}` to allow new replicas"),
        _ => return None,
    };
    Some(format!("node {name}: {problem}"))
}

fn check_device(device: &Device) -> Option<String> {
    let problem = match device.health() {
        // Health is unspecified if the node is unreachable, which the member check reports.
        DeviceHealth::Healthy | DeviceHealth::Unspecified => return None,
        DeviceHealth::Damaged => "is damaged",
        DeviceHealth::Missing => "is missing",
    };
    let reason = if device.reason.is_empty() { String::new() } else { format!(": {}", device.reason) };
    Some(format!("node {}: device {} {problem}{reason}", device.node, device.path))
}

fn check_pools(devices: &[Device]) -> Vec<String> {
    let mut pools: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for device in devices {
        let (free, total) = pools.entry((&device.node, &device.pool)).or_default();
        *free += device.free_bytes;
        *total += device.free_bytes + device.used_bytes;
    }
    let check_pool = |((node, pool), (free, total)): (&(&str, &str), &(u64, u64))| {
        (*free < *total / 100 * FREE_PERCENT_MIN).then(|| {
            format!("node {node}: pool {pool} has {} of {} free", format_bytes(*free), format_bytes(*total))
        })
    };
    pools.iter().filter_map(check_pool).collect()
}

fn check_credential(credential: &Credential, now_s: i64) -> Option<String> {
    let expiry = credential.expire_time.as_ref()?;
    let name = &credential.display_name;
    match u64::try_from(expiry.seconds - now_s) {
        Err(_) => Some(format!(
            "credential {name}: expired at {expiry}; replace it on its clients, or run `ashlar credential \
             delete {name}`"
        )),
        Ok(remaining_s) if remaining_s < CREDENTIAL_EXPIRY_WARNING.as_secs() => {
            Some(format!("credential {name}: expires at {expiry}"))
        }
        Ok(_) => None,
    }
}

fn check_volume(volume: &Volume) -> Option<String> {
    let problem = match volume.health() {
        VolumeHealth::Healthy => return None,
        VolumeHealth::Unavailable => format!("unavailable: {}", volume.reason),
        VolumeHealth::Resyncing => "a replica is resyncing".to_owned(),
        VolumeHealth::Degraded | VolumeHealth::Unspecified => {
            let is_in_sync = |replica: &&ashlar_proto::v1::Replica| {
                replica.segments_offline + replica.segments_resyncing == 0
            };
            let (actual, desired) = (volume.replicas.len(), volume.replica_count as usize);
            match volume.replicas.iter().filter(is_in_sync).count() {
                0 | 1 => "degraded, no redundancy left".to_owned(),
                count if count == actual && actual < desired => {
                    format!("{actual} of {desired} replicas exist")
                }
                count => format!("{count} of {} replicas are in sync", actual.max(desired)),
            }
        }
    };
    Some(format!("volume {}: {problem}", volume.display_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_problems_are_reported_and_healthy_cluster_is_not() {
        let member =
            |id| Member { id, node: format!("n{id}"), address: format!("n{id}:4421"), ..Member::default() };
        let check = |id| MemberCheck { id, version: "1".to_owned(), clock_offset_ms: 20, feature_level: 1 };
        let cluster = Cluster {
            leader_id: 1,
            tolerated_failures: 1,
            members: vec![member(1), member(2), member(3)],
            ..Cluster::default()
        };
        let healthy = [check(1), check(2), check(3)];
        assert_eq!((check_control_plane(&cluster), check_members(&cluster, &healthy)), (vec![], vec![]));
        let late = MemberCheck { clock_offset_ms: -5000, version: "2".to_owned(), ..check(2) };
        let found = check_members(&cluster, &[check(1), late]).join("\n");
        for expected in ["n2: clock is 5000 ms behind", "n3: unreachable", "1 on node n1; 2 on node n2"] {
            assert!(found.contains(expected), "{expected} in {found}");
        }
        assert!(check_control_plane(&Cluster::default())[0].contains("no leader"));
        let former = Member { id: 0, unreachable: true, ..member(3) };
        let rejoined = Cluster { members: vec![former, member(1), member(3)], ..cluster.clone() };
        let found = check_members(&rejoined, &healthy);
        assert!(matches!(&found[..], [only] if only.contains("`ashlar cluster remove 0`")), "{found:?}");
        let partitioned = Cluster { members: vec![Member { unreachable: true, ..member(1) }], ..cluster };
        assert!(
            check_members(&partitioned, &healthy)[0]
                .contains("n1: reachable from this node but not from the control plane leader")
        );
        // Without a leader, a member that responds is not reported.
        assert!(check_members(&Cluster { leader_id: 0, ..partitioned }, &healthy).is_empty());
    }

    #[test]
    fn node_device_pool_and_credential_problems_are_reported() {
        let now_s = 1_000_000;
        let node = |name: &str, cordoned| Node { display_name: name.to_owned(), cordoned, ..Node::default() };
        let unreachable = |name: &str, member_id| Node { unreachable: true, member_id, ..node(name, false) };
        let cluster = Cluster {
            members: vec![Member { id: 7, ..Member::default() }],
            pending_nodes: vec!["d".to_owned()],
            ..Cluster::default()
        };
        let device = |path: &str, health: DeviceHealth, used_bytes, free_bytes| Device {
            path: path.to_owned(),
            health: health.into(),
            pool: path.to_owned(),
            used_bytes,
            free_bytes,
            ..Device::default()
        };
        let credential = |name: &str, days: i64| Credential {
            display_name: name.to_owned(),
            expire_time: Some(prost_types::Timestamp { seconds: now_s + days * 86_400, nanos: 0 }),
            ..Credential::default()
        };
        let resources = Resources {
            // Nodes c and d are covered by the member and control plane checks.
            nodes: vec![
                node("a", false),
                node("b", true),
                unreachable("c", 7),
                unreachable("d", 2),
                unreachable("e", 3),
            ],
            devices: vec![
                device("/x", DeviceHealth::Healthy, 50 << 30, 50 << 30),
                device("/y", DeviceHealth::Missing, 0, 0),
                device("/z", DeviceHealth::Healthy, 95 << 30, 5 << 30),
            ],
            credentials: vec![credential("old", -1), credential("soon", 3), credential("late", 300)],
            ..Resources::default()
        };
        let found = resources.findings(&cluster, now_s);
        let expected = [
            "node b: cordoned",
            "`ashlar node remove e`",
            "device /y is missing",
            "pool /z has 5 GiB of",
            "credential old: expired",
            "credential soon:",
        ];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (found, expected) in found.iter().zip(expected) {
            assert!(found.contains(expected), "{expected} in {found}");
        }
    }

    #[test]
    fn missing_fault_tolerance_is_not_reported_for_a_single_node() {
        let cluster =
            |count| Cluster { leader_id: 1, members: vec![Member::default(); count], ..Cluster::default() };
        assert!(check_control_plane(&cluster(1)).is_empty());
        assert_eq!(check_control_plane(&cluster(2)).len(), 1);
    }

    #[test]
    fn degraded_volume_is_reported() {
        let replica = |offline| ashlar_proto::v1::Replica { segments_offline: offline, ..Default::default() };
        let volume = |health: VolumeHealth| Volume {
            display_name: "db".to_owned(),
            health: health.into(),
            replicas: vec![replica(0), replica(1)],
            ..Volume::default()
        };
        assert_eq!(check_volume(&volume(VolumeHealth::Healthy)), None);
        let finding = check_volume(&volume(VolumeHealth::Degraded)).expect("degraded volume is reported");
        assert_eq!(finding, "volume db: degraded, no redundancy left");
        let under_replicated = Volume {
            replica_count: 3,
            replicas: vec![replica(0), replica(0)],
            ..volume(VolumeHealth::Degraded)
        };
        assert_eq!(
            check_volume(&under_replicated).expect("missing replica is reported"),
            "volume db: 2 of 3 replicas exist"
        );
    }
}
