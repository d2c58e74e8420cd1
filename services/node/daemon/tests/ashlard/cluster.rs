//! Control plane membership: bootstrap, join, removal, quorum loss and recovery.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ashlar_control_server::connect_to_join;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::{
    AddMemberRequest, BackupClusterRequest, Cluster, CordonNodeRequest, CreateClusterRequest,
    CreateJoinTokenRequest, GetClusterRequest, JoinClusterRequest, ListNodesRequest, Node, RebalanceSettings,
    RemoveMemberRequest, RestoreClusterRequest, UpdateRebalanceSettingsRequest,
};
use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::ports::free_port;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::devices::api;
use crate::exposition::value;
use crate::process::{Daemon, SETTINGS, run, write};
use crate::volumes::temp_dir;

/// Generous, to tolerate a loaded machine.
pub(crate) const TIMEOUT: Duration = ashlar_tests::command::TIMEOUT;

/// A cluster node under test. `daemon` is `None` while the node is down.
pub(crate) struct Member {
    pub(crate) dir: PathBuf,
    pub(crate) config: String,
    pub(crate) daemon: Option<Daemon>,
}

impl Member {
    pub(crate) fn start(dir: &Path, name: &str, extra: &str) -> Self {
        let dir = dir.join(name);
        // The address must stay the same across restarts.
        let port = free_port().expect("reserve port");
        let config = format!(
            "{SETTINGS}[state]\ndirectory = \"{}\"\n[cluster]\nlisten = \"{port}\"\ninsecure = false\n\
             name = \"{name}\"\n{NO_GRAY_FAILURE_DETECTION}{extra}",
            dir.join("state").display(),
        );
        let daemon = Some(Daemon::start(&config));
        Self { dir, config, daemon }
    }

    pub(crate) fn kill(&mut self) {
        // Dropping the daemon kills it.
        self.daemon = None;
    }

    pub(crate) fn restart(&mut self) {
        self.daemon = Some(Daemon::start(&self.config));
    }

    pub(crate) fn init_cluster(&self) -> Result<Cluster, Status> {
        api(&self.dir, async |channel| {
            let response = LocalClusterServiceClient::new(channel.clone())
                .create_cluster(CreateClusterRequest::default())
                .await?;
            // Replicas and primaries stay where a test puts them, however long it takes.
            let request = UpdateRebalanceSettingsRequest {
                settings: Some(RebalanceSettings { paused: true, ..RebalanceSettings::default() }),
                update_mask: Some(prost_types::FieldMask { paths: vec!["paused".to_owned()] }),
            };
            OperationServiceClient::new(channel).update_rebalance_settings(request).await?;
            Ok(response.into_inner().cluster.unwrap_or_default())
        })
    }

    pub(crate) fn status(&self) -> Result<Cluster, Status> {
        api(&self.dir, async |channel| {
            let response = ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await?;
            Ok(response.into_inner().cluster.unwrap_or_default())
        })
    }

    pub(crate) fn token(&self) -> Result<String, Status> {
        api(&self.dir, async |channel| {
            let request = CreateJoinTokenRequest { ttl: None };
            Ok(ClusterServiceClient::new(channel).create_join_token(request).await?.into_inner().token)
        })
    }

    pub(crate) fn join(&self, token: &str) -> Result<u64, Status> {
        self.join_with(token, false)
    }

    pub(crate) fn join_with(&self, token: &str, leave_current: bool) -> Result<u64, Status> {
        api(&self.dir, async |channel| {
            let request = JoinClusterRequest { token: token.to_owned(), leave_current, ..Default::default() };
            Ok(LocalClusterServiceClient::new(channel).join_cluster(request).await?.into_inner().member_id)
        })
    }

    pub(crate) fn remove(&self, member_id: u64) -> Result<(), Status> {
        api(&self.dir, async |channel| {
            let request = RemoveMemberRequest { member_id };
            ClusterServiceClient::new(channel).remove_member(request).await.map(drop)
        })
    }

    /// Returns a backup of the control plane.
    fn back_up(&self) -> Vec<u8> {
        let backup = api(&self.dir, async |channel| {
            let mut pieces = ClusterServiceClient::new(channel)
                .backup_cluster(BackupClusterRequest {})
                .await?
                .into_inner();
            let mut backup = Vec::new();
            while let Some(piece) = pieces.message().await? {
                backup.extend(piece.data);
            }
            Ok(backup)
        });
        backup.expect("back up cluster")
    }

    fn restore(&self, data: Vec<u8>) -> Result<(), Status> {
        let request = RestoreClusterRequest { data, ..RestoreClusterRequest::default() };
        api(&self.dir, async |channel| {
            let pieces = tokio_stream::once(request);
            LocalClusterServiceClient::new(channel).restore_cluster(pieces).await.map(drop)
        })
    }

    pub(crate) fn nodes(&self) -> Result<Vec<Node>, Status> {
        api(&self.dir, async |channel| {
            Ok(NodeServiceClient::new(channel)
                .list_nodes(ListNodesRequest::default())
                .await?
                .into_inner()
                .nodes)
        })
    }

    /// Waits for a leader and returns its index.
    pub(crate) fn leader(&self) -> usize {
        let led = self.wait("a leader is elected", |cluster| cluster.leader_id > 0);
        usize::try_from(led.leader_id).expect("member ID fits in usize") - 1
    }

    /// Waits until this node's view of the cluster satisfies `predicate`.
    fn wait(&self, description: &str, predicate: impl Fn(&Cluster) -> bool) -> Cluster {
        let start_time = Instant::now();
        loop {
            let seen = self.status();
            match seen {
                Ok(cluster) if predicate(&cluster) => return cluster,
                seen => assert!(start_time.elapsed() < TIMEOUT, "{description}: {seen:#?}"),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Starts a cluster of three voters.
pub(crate) fn three_voters(dir: &Path) -> [Member; 3] {
    three_voters_with(dir, |_| String::new())
}

/// Like `three_voters`, with extra configuration for each node.
pub(crate) fn three_voters_with(dir: &Path, extra: impl Fn(&str) -> String) -> [Member; 3] {
    let [one, two, three] = ["a", "b", "c"].map(|name| Member::start(dir, name, &extra(name)));
    let cluster = one.init_cluster().expect("create cluster");
    assert_eq!(cluster.members.len(), 1);
    assert_eq!(cluster.tolerated_failures, 0);
    let first_token = one.token().expect("create join token");
    let second_token = one.token().expect("create join token");
    assert_eq!(two.join(&first_token).expect("join cluster"), 2);
    let rejection = three.join(&first_token).expect_err("tokens are single-use");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::BadToken), "{rejection}");
    assert_eq!(three.join(&second_token).expect("join cluster"), 3);
    for member in [&one, &two, &three] {
        member.wait("there are three voters", |cluster| {
            cluster.tolerated_failures == 1 && cluster.leader_id > 0
        });
    }
    [one, two, three]
}

#[test]
fn cluster_calls_fail_until_the_node_is_in_a_cluster() {
    let dir = temp_dir();
    let node = Member::start(dir.path(), "a", "");
    for rejection in [node.status().map(drop), node.token().map(drop), node.nodes().map(drop)] {
        let rejection = rejection.expect_err("the node is not in a cluster");
        assert_eq!(Reason::from_status(&rejection), Some(Reason::NotInCluster), "{rejection}");
        assert!(rejection.message().contains("ashlar cluster init"), "{rejection}");
        assert!(
            rejection.message().contains("ashlar cluster restore"),
            "the error must also suggest a restore: {rejection}"
        );
    }
    for bad in ["", "nonsense", "127.0.0.1:1/secret"] {
        assert!(node.join(bad).is_err(), "{bad:?} is not a valid token");
    }
    node.init_cluster().expect("create cluster");
    let rejection = node.init_cluster().expect_err("the node is already in a cluster");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::AlreadyInCluster), "{rejection}");
}

#[test]
fn duplicate_node_name_is_rejected() {
    let dir = temp_dir();
    let elsewhere = dir.path().join("elsewhere");
    std::fs::create_dir(&elsewhere).expect("create directory");
    let one = Member::start(dir.path(), "a", "");
    one.init_cluster().expect("create cluster");
    let has_node = |cluster: &Cluster| cluster.members[0].node == "a";
    one.wait("the node is registered", has_node);
    let token = one.token().expect("create join token");
    let mut other = Member::start(&elsewhere, "a", "");
    let rejection = other.join(&token).expect_err("the name is taken");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::NameTaken), "{rejection}");
    assert!(rejection.message().contains("ashlar cluster remove a"), "{rejection}");
    assert_eq!(one.status().expect("call API").members.len(), 1);
    other.kill();
    other.config = other.config.replace("name = \"a\"", "name = \"b\"");
    other.restart();
    assert_eq!(other.join(&token).expect("join with the unused token"), 2);
    // A node that is later configured with a taken name keeps its previous name.
    one.wait("the node is registered", |cluster| cluster.members.iter().any(|member| member.node == "b"));
    other.kill();
    other.config = other.config.replace("name = \"b\"", "name = \"a\"");
    let before = one.nodes().expect("call API").into_iter().find(|node| node.display_name == "b");
    other.config.push_str("topology = { zone = \"z\" }\n");
    other.restart();
    let start_time = Instant::now();
    loop {
        let nodes = one.nodes().expect("call API");
        if nodes.iter().any(|node| node.display_name == "b" && node.topology.contains_key("zone")) {
            assert_eq!(nodes.len(), 2);
            assert!(before.is_some());
            break;
        }
        assert!(start_time.elapsed() < TIMEOUT, "{nodes:#?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn interrupted_recovery_completes_when_rerun() {
    let dir = temp_dir();
    let mut members = three_voters(dir.path());
    let config = write(dir.path(), &members[0].config);
    let recover = |extra: &[&str]| {
        let command = ["control", "recover", "--config", config.to_str().expect("valid UTF-8")];
        let output = run(&[&command, extra].concat());
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&text).into_owned())
    };
    members[0].kill();
    members[1].wait("the other two have a leader", |cluster| cluster.leader_id > 1);
    let (succeeded, text) = recover(&["--yes"]);
    assert!(!succeeded && text.contains("the control plane is still running"), "{text}");
    members[1].kill();
    members[2].kill();
    let state = members[0].dir.join("state");
    let control = state.join("control");
    let new = control.with_extension("new");
    let rename = |from: &Path, to: &Path| std::fs::rename(from, to).expect("rename directory");
    let before = || {
        let all = std::fs::read_dir(&state).expect("list directory").flatten();
        let mut all = all.filter(|entry| entry.file_name().to_string_lossy().starts_with("control.before-"));
        all.next().expect("the previous state is preserved").path()
    };
    let (succeeded, text) = recover(&["--yes"]);
    assert!(succeeded, "{text}");
    // Interrupted while writing the new directory.
    rename(&control, &new);
    rename(&before(), &control);
    std::fs::remove_file(new.join("member.json")).expect("remove file");
    let (succeeded, text) = recover(&["--yes"]);
    assert!(succeeded, "{text}");
    // Interrupted before the old directory was moved aside.
    rename(&control, &new);
    rename(&before(), &control);
    let (succeeded, text) = recover(&["--yes"]);
    assert!(succeeded, "{text}");
    // Interrupted before the new directory was moved into place.
    rename(&control, &new);
    let (succeeded, text) = recover(&[]);
    assert!(!succeeded && text.contains("was interrupted"), "{text}");
    members[0].restart();
    let rejection = members[0].status().expect_err("the Raft member is not running");
    assert!(rejection.message().contains("ashlard control recover --yes"), "{rejection}");
    members[0].init_cluster().expect_err("a new cluster would overwrite the recovery");
    members[0].kill();
    let (succeeded, text) = recover(&["--yes"]);
    assert!(succeeded && text.contains(before().to_str().expect("valid UTF-8")), "{text}");
    // Repeated after completion.
    let (succeeded, text) = recover(&["--yes"]);
    assert!(!succeeded && text.contains("nothing to recover"), "{text}");
    members[0].restart();
    members[0]
        .wait("the only member is the leader", |cluster| cluster.members.len() == 1 && cluster.leader_id > 0);
}

#[test]
fn leader_can_be_removed() {
    let dir = temp_dir();
    let members = three_voters(dir.path());
    let leader = members[0].leader() as u64 + 1;
    let others: Vec<&Member> =
        (1..).zip(&members).filter(|(id, _)| *id != leader).map(|(_, member)| member).collect();
    others[0].remove(leader).expect("remove the leader");
    let left =
        others[0].wait("two members remain", |cluster| cluster.members.len() == 2 && cluster.leader_id > 0);
    assert!(left.members.iter().all(|member| member.id != leader));
    others[1].remove(leader).expect("removal is idempotent");
    let rejection = others[1].remove(99).expect_err("no such member");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::NoSuchResource), "{rejection}");
}

#[test]
fn removed_member_rejects_changes() {
    let dir = temp_dir();
    let members = three_voters(dir.path());
    let leader = members[0].leader();
    let (id, removed) =
        (1..).zip(&members).find(|(id, _)| *id != leader as u64 + 1).expect("find a follower");
    let leading = &members[leader];
    leading.remove(id).expect("remove a follower");
    let start_time = Instant::now();
    while !removed
        .token()
        .is_err_and(|rejection| rejection.message().contains("was removed from the cluster"))
    {
        assert!(start_time.elapsed() < TIMEOUT, "{:?}", removed.token());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn removal_that_would_break_quorum_is_rejected() {
    let dir = temp_dir();
    let mut members = three_voters(dir.path());
    let leader = members[0].leader();
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    members[others[0]].kill();
    let leading = &members[leader];
    leading.wait("one member is unreachable", |cluster| cluster.tolerated_failures == 0);
    let rejection = leading.remove(others[1] as u64 + 1).expect_err("the removal would break quorum");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::QuorumLost), "{rejection}");
    leading.remove(others[0] as u64 + 1).expect("remove the dead member");
    leading.token().expect("the two remaining members have quorum");
}

pub(crate) fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("create directory");
    for entry in std::fs::read_dir(from).expect("list directory") {
        let entry = entry.expect("read directory entry");
        let to = to.join(entry.file_name());
        let kind = entry.file_type().expect("get file type");
        if kind.is_dir() {
            copy_directory(&entry.path(), &to);
        } else if kind.is_file() {
            std::fs::copy(entry.path(), to).expect("copy file");
        }
    }
}

#[test]
fn restore_is_rejected_while_the_original_cluster_runs() {
    let dir = temp_dir();
    let [first, other] = ["a", "b"].map(|name| Member::start(dir.path(), name, ""));
    first.init_cluster().expect("create cluster");
    let rejection = other.restore(first.back_up()).expect_err("the original cluster is still running");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::ClusterLives), "{rejection}");
}

#[test]
fn failed_join_does_not_leave_the_current_cluster() {
    let dir = temp_dir();
    let [first, other] = ["a", "b"].map(|name| Member::start(dir.path(), name, ""));
    first.init_cluster().expect("create cluster");
    other.init_cluster().expect("create cluster");
    let token = first.token().expect("create join token");
    let cluster = |member: &Member| member.status().map(|cluster| cluster.uid).expect("get cluster");
    let before = cluster(&other);
    // Simulate a mistyped or expired token.
    let (address, secret) = token.split_once('/').expect("token has an address and a secret");
    let wrong = format!("{address}/{}", secret.chars().rev().collect::<String>());
    other.join_with(&wrong, true).expect_err("the token is invalid");
    assert_eq!(cluster(&other), before);
    other.join_with(&token, true).expect("join cluster");
    assert_eq!(cluster(&other), cluster(&first));
}

/// The old members' addresses now belong to blank nodes, including the restoring node itself.
#[test]
fn cluster_is_restored_after_losing_all_state() {
    let dir = temp_dir();
    let mut members = ["a", "b"].map(|name| Member::start(dir.path(), name, ""));
    members[0].init_cluster().expect("create cluster");
    let token = members[0].token().expect("create join token");
    members[1].join(&token).expect("join cluster");
    let backup = members[0].back_up();
    for member in &mut members {
        member.kill();
        std::fs::remove_dir_all(member.dir.join("state")).expect("remove state directory");
        member.restart();
    }
    members[0].restore(backup).expect("restore cluster");
    members[0].wait("a leader is elected", |cluster| cluster.leader_id != 0);
}

/// More than the number of log entries that a member appends by itself during the test.
const GUESSES: u128 = 100;

#[test]
fn unauthenticated_clients_cannot_change_the_cluster() {
    let dir = temp_dir();
    let node = Member::start(dir.path(), "a", "");
    node.init_cluster().expect("create cluster");
    let token = node.token().expect("create join token");
    let (address, secret) = token.split_once('/').expect("token contains an address");
    let (_, ca_fingerprint) = secret.split_once('.').expect("token contains the CA fingerprint");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
    let try_calls = async |channel| {
        let mut client = ClusterServiceClient::new(channel);
        [
            client.create_join_token(CreateJoinTokenRequest { ttl: None }).await.map(drop),
            client.remove_member(RemoveMemberRequest { member_id: 1 }).await.map(drop),
            client.get_cluster(GetClusterRequest {}).await.map(drop),
        ]
        .map(|rejection| rejection.expect_err("the caller is unauthenticated").code())
    };
    let plain = || Endpoint::from_shared(format!("http://{address}")).expect("valid address").connect_lazy();
    runtime.block_on(async {
        assert!(
            try_calls(plain()).await.iter().all(|code| *code != Code::PermissionDenied),
            "plaintext calls must not reach the API"
        );
        let joining = connect_to_join(address, ca_fingerprint).await.expect("connect as a joining node");
        assert_eq!(try_calls(joining).await, [Code::PermissionDenied; 3]);
    });

    // Guessed tokens must not create Raft log entries.
    let applied = |node: &Member| {
        let page = node.daemon.as_ref().expect("daemon is running").metrics();
        value(&page, "ashlar_control_applied_index", &[]).expect("metric is exported")
    };
    let before = applied(&node);
    runtime.block_on(async {
        let mut client = ClusterServiceClient::new(
            connect_to_join(address, ca_fingerprint).await.expect("connect as a joining node"),
        );
        for number in 0..GUESSES {
            let disk = uuid::Uuid::from_u128(number).to_string();
            let secret = format!("guess {number}");
            let address = "192.0.2.1:1".to_owned();
            let request = AddMemberRequest { secret, disk, address, ..AddMemberRequest::default() };
            let rejection = client.add_member(request).await.expect_err("the token is invalid");
            assert_eq!(Reason::from_status(&rejection), Some(Reason::BadToken), "{rejection}");
        }
    });
    assert!(applied(&node) - before < GUESSES as f64, "guessed tokens were appended to the log");

    let other = Member::start(dir.path(), "b", "");
    other.join(&token).expect("join cluster");
    other.wait("both members are reachable", |cluster| {
        cluster.members.len() == 2
            && cluster.leader_id == 1
            && cluster.members.iter().all(|member| !member.unreachable)
    });
}

#[test]
fn nodes_register_their_pools_and_can_be_cordoned() {
    let dir = temp_dir();
    let plain = Member::start(dir.path(), "b", "");
    let pool = "[[pool]]\nname = \"fast\"\n[[device]]\npath = \"memory:1 GiB\"\npool = \"fast\"\n";
    let node = Member::start(dir.path(), "a", pool);
    node.init_cluster().expect("create cluster");
    plain.join(&node.token().expect("create join token")).expect("join cluster");
    let wait = |description: &str, predicate: fn(&Node) -> bool| {
        let start_time = Instant::now();
        while !node.nodes().expect("list nodes").iter().any(predicate) {
            assert!(start_time.elapsed() < TIMEOUT, "{description}: {:#?}", node.nodes());
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    wait("the pool is registered", |node| {
        node.display_name == "a" && node.pools.len() == 1 && node.pools[0].capacity_bytes > 1 << 29
    });
    wait("the node without pools is registered", |node| {
        node.display_name == "b" && node.pools.is_empty() && !node.unreachable && node.member_id == 2
    });
    let cordoned = api(&node.dir, async |channel| {
        let request = CordonNodeRequest { name: "nodes/a".to_owned() };
        NodeServiceClient::new(channel).cordon_node(request).await
    });
    cordoned.expect("cordon node");
    wait("the node is cordoned", |node| node.cordoned);
}

#[test]
fn new_node_starts_before_its_cluster_address_exists() {
    let dir = temp_dir();
    let state = dir.path().join("state");
    let config =
        format!("{SETTINGS}[state]\ndirectory = {state:?}\n[cluster]\nlisten = \"203.0.113.77:0\"\n");
    let mut daemon = Daemon::start(&config);
    let warning = daemon.log_line_ever("no interface has this listen address");
    assert_eq!(crate::process::text(&warning, "address"), "203.0.113.77:0");
}
