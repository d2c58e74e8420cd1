//! Nodes that carry a control plane together.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ashlar_control_server::connect_to_join;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{
    AddMemberRequest, BackupClusterRequest, Cluster, CordonNodeRequest, CreateClusterRequest,
    CreateJoinTokenRequest, GetClusterRequest, JoinClusterRequest, ListNodesRequest, Node,
    RemoveMemberRequest, RestoreClusterRequest,
};
use ashlar_tests::ports::free_port;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::devices::api;
use crate::exposition::value;
use crate::running::{Daemon, SETTINGS, run, write};
use crate::volumes::folder;

/// What takes a second or two may take long on a busy machine.
pub(crate) const LIMIT: Duration = ashlar_tests::command::LIMIT;

/// A node of a cluster: its folder, its configuration, and its process if it runs.
pub(crate) struct Member {
    pub(crate) place: PathBuf,
    pub(crate) config: String,
    pub(crate) daemon: Option<Daemon>,
}

impl Member {
    pub(crate) fn start(place: &Path, name: &str, more: &str) -> Self {
        let place = place.join(name);
        // It must be found at the same place when it is started again.
        let port = free_port().expect("a port");
        let config = format!(
            "{SETTINGS}[state]\ndirectory = \"{}\"\n[cluster]\nlisten = \"{port}\"\ninsecure = false\nname = \"{name}\"\n{more}",
            place.join("state").display(),
        );
        let daemon = Some(Daemon::start(&config));
        Self { place, config, daemon }
    }

    pub(crate) fn kill(&mut self) {
        // Dropped, it is killed.
        self.daemon = None;
    }

    pub(crate) fn start_again(&mut self) {
        self.daemon = Some(Daemon::start(&self.config));
    }

    pub(crate) fn found(&self) -> Result<Cluster, Status> {
        api(&self.place, async |channel| {
            let answer =
                LocalClusterServiceClient::new(channel).create_cluster(CreateClusterRequest {}).await?;
            Ok(answer.into_inner().cluster.unwrap_or_default())
        })
    }

    pub(crate) fn status(&self) -> Result<Cluster, Status> {
        api(&self.place, async |channel| {
            let answer = ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await?;
            Ok(answer.into_inner().cluster.unwrap_or_default())
        })
    }

    pub(crate) fn token(&self) -> Result<String, Status> {
        api(&self.place, async |channel| {
            let request = CreateJoinTokenRequest { ttl: None };
            Ok(ClusterServiceClient::new(channel).create_join_token(request).await?.into_inner().token)
        })
    }

    pub(crate) fn join(&self, token: &str) -> Result<u64, Status> {
        self.join_leaving(token, false)
    }

    fn join_leaving(&self, token: &str, leave_former: bool) -> Result<u64, Status> {
        api(&self.place, async |channel| {
            let request = JoinClusterRequest { token: token.to_owned(), leave_former };
            Ok(LocalClusterServiceClient::new(channel).join_cluster(request).await?.into_inner().member_id)
        })
    }

    pub(crate) fn remove(&self, member_id: u64) -> Result<(), Status> {
        api(&self.place, async |channel| {
            let request = RemoveMemberRequest { member_id };
            ClusterServiceClient::new(channel).remove_member(request).await.map(drop)
        })
    }

    /// A backup of its cluster.
    fn back_up(&self) -> Vec<u8> {
        let backup = api(&self.place, async |channel| {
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
        backup.expect("somebody leads")
    }

    fn restore(&self, data: Vec<u8>) -> Result<(), Status> {
        let request = RestoreClusterRequest { data, ..RestoreClusterRequest::default() };
        api(&self.place, async |channel| {
            let pieces = tokio_stream::once(request);
            LocalClusterServiceClient::new(channel).restore_cluster(pieces).await.map(drop)
        })
    }

    pub(crate) fn nodes(&self) -> Result<Vec<Node>, Status> {
        api(&self.place, async |channel| {
            Ok(NodeServiceClient::new(channel).list_nodes(ListNodesRequest {}).await?.into_inner().nodes)
        })
    }

    /// Which of the members leads.
    pub(crate) fn leader(&self) -> usize {
        let led = self.wait("somebody leads", |cluster| cluster.leader_id > 0);
        usize::try_from(led.leader_id).expect("a small number") - 1
    }

    /// Waits until the cluster, as this node sees it, is so.
    fn wait(&self, what: &str, is_so: impl Fn(&Cluster) -> bool) -> Cluster {
        let begin = Instant::now();
        loop {
            let seen = self.status();
            match seen {
                Ok(cluster) if is_so(&cluster) => return cluster,
                seen => assert!(begin.elapsed() < LIMIT, "{what}: {seen:#?}"),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Three members that all vote.
fn three(place: &Path) -> [Member; 3] {
    three_with(place, |_| String::new())
}

/// The same, with more in the configuration of each.
pub(crate) fn three_with(place: &Path, more: impl Fn(&str) -> String) -> [Member; 3] {
    let [one, two, three] = ["a", "b", "c"].map(|name| Member::start(place, name, &more(name)));
    let cluster = one.found().expect("it is in none");
    assert_eq!((cluster.members.len(), cluster.tolerated_failures), (1, 0));
    let tokens = [one.token(), one.token()].map(|token| token.expect("it leads"));
    assert_eq!(two.join(&tokens[0]).expect("the token is good"), 2);
    let refused = three.join(&tokens[0]).expect_err("it was used");
    assert_eq!(Reason::of(&refused), Some(Reason::BadToken), "{refused}");
    assert_eq!(three.join(&tokens[1]).expect("the token is good"), 3);
    for member in [&one, &two, &three] {
        member.wait("three vote", |cluster| cluster.tolerated_failures == 1 && cluster.leader_id > 0);
    }
    [one, two, three]
}

#[test]
fn a_node_is_asked_to_be_in_a_cluster_first() {
    let place = folder();
    let node = Member::start(place.path(), "a", "");
    for refused in [node.status().map(drop), node.token().map(drop), node.nodes().map(drop)] {
        let refused = refused.expect_err("it is in none");
        assert_eq!(Reason::of(&refused), Some(Reason::NotInCluster), "{refused}");
        assert!(refused.message().contains("ashlar cluster init"), "{refused}");
        assert!(refused.message().contains("ashlar cluster restore"), "it may be lost: {refused}");
    }
    for bad in ["", "nonsense", "127.0.0.1:1/secret"] {
        assert!(node.join(bad).is_err(), "{bad:?} is no token");
    }
    node.found().expect("it is in none");
    let refused = node.found().expect_err("it is in one");
    assert_eq!(Reason::of(&refused), Some(Reason::AlreadyInCluster), "{refused}");
}

#[test]
fn a_node_does_not_join_under_the_name_of_another() {
    let place = folder();
    let elsewhere = place.path().join("elsewhere");
    std::fs::create_dir(&elsewhere).expect("a folder");
    let one = Member::start(place.path(), "a", "");
    one.found().expect("it is in none");
    let has_node = |cluster: &Cluster| cluster.members[0].node == "a";
    one.wait("its node is known", has_node);
    let token = one.token().expect("it leads");
    let mut other = Member::start(&elsewhere, "a", "");
    let refused = other.join(&token).expect_err("the name is taken");
    assert_eq!(Reason::of(&refused), Some(Reason::NameTaken), "{refused}");
    assert!(refused.message().contains("ashlar cluster remove 1"), "{refused}");
    assert_eq!(one.status().expect("it answers").members.len(), 1);
    other.kill();
    other.config = other.config.replace("name = \"a\"", "name = \"b\"");
    other.start_again();
    assert_eq!(other.join(&token).expect("the token is still good"), 2);
    // Later it takes the name all the same, and is known as before.
    one.wait("its node is known", |cluster| cluster.members.iter().any(|one| one.node == "b"));
    other.kill();
    other.config = other.config.replace("name = \"b\"", "name = \"a\"");
    let before = one.nodes().expect("it answers").into_iter().find(|node| node.display_name == "b");
    other.config.push_str("topology = { zone = \"z\" }\n");
    other.start_again();
    let begin = Instant::now();
    loop {
        let nodes = one.nodes().expect("it answers");
        if nodes.iter().any(|node| node.display_name == "b" && node.topology.contains_key("zone")) {
            assert_eq!((nodes.len(), before.is_some()), (2, true));
            break;
        }
        assert!(begin.elapsed() < LIMIT, "{nodes:#?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_cluster_goes_on_without_its_leader_and_takes_it_back() {
    let place = folder();
    let mut members = three(place.path());
    let index = members[0].leader();
    let leader = index as u64 + 1;
    members[index].kill();
    let other = &members[(index + 1) % 3];
    // It waits for the next leader.
    other.token().expect("two of three are enough");
    other.wait("the old leader is missed", |cluster| {
        cluster.leader_id != leader && cluster.members.iter().any(|one| one.id == leader && one.silent)
    });
    members[index].start_again();
    members[index].wait("it is back", |cluster| {
        cluster.leader_id > 0
            && cluster.members.iter().all(|one| !one.silent && one.missing_entries.unwrap_or(0) == 0)
    });
    members[index].token().expect("it passes on what it is asked");
}

#[test]
fn without_a_quorum_nothing_is_changed_and_everything_comes_back() {
    let place = folder();
    let mut members = three(place.path());
    members[1].kill();
    members[2].kill();
    members[0].wait("nobody leads", |cluster| cluster.leader_id == 0);
    let refused = members[0].token().expect_err("one of three");
    assert_eq!(
        (refused.code(), Reason::of(&refused)),
        (Code::Unavailable, Some(Reason::NoLeader)),
        "{refused}"
    );
    members[0].kill();
    members.iter_mut().for_each(Member::start_again);
    members[0].token().expect("all are back");
}

#[test]
fn a_recovery_that_was_cut_short_is_ended_by_doing_it_again() {
    let place = folder();
    let mut members = three(place.path());
    let config = write(place.path(), &members[0].config);
    let recover = |more: &[&str]| {
        let command = ["control", "recover", "--config", config.to_str().expect("text")];
        let output = run(&[&command, more].concat());
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&text).into_owned())
    };
    members[0].kill();
    members[1].wait("two go on", |cluster| cluster.leader_id > 1);
    let (done, text) = recover(&["--yes"]);
    assert!(!done && text.contains("the control plane lives"), "{text}");
    members[1].kill();
    members[2].kill();
    let state = members[0].place.join("state");
    let control = state.join("control");
    let new = control.with_extension("new");
    let put = |from: &Path, to: &Path| std::fs::rename(from, to).expect("it can be renamed");
    let before = || {
        let all = std::fs::read_dir(&state).expect("a folder").flatten();
        let mut all = all.filter(|entry| entry.file_name().to_string_lossy().starts_with("control.before-"));
        all.next().expect("what was there is kept").path()
    };
    let (done, text) = recover(&["--yes"]);
    assert!(done, "{text}");
    // It ended before the new folder had everything.
    put(&control, &new);
    put(&before(), &control);
    std::fs::remove_file(new.join("member.json")).expect("it is there");
    let (done, text) = recover(&["--yes"]);
    assert!(done, "{text}");
    // Before the old one was taken away.
    put(&control, &new);
    put(&before(), &control);
    let (done, text) = recover(&["--yes"]);
    assert!(done, "{text}");
    // Before the new one took its place.
    put(&control, &new);
    let (done, text) = recover(&[]);
    assert!(!done && text.contains("cut short"), "{text}");
    members[0].start_again();
    let refused = members[0].status().expect_err("it has no member");
    assert!(refused.message().contains("ashlard control recover --yes"), "{refused}");
    members[0].found().expect_err("another cluster would take its place");
    members[0].kill();
    let (done, text) = recover(&["--yes"]);
    assert!(done && text.contains(before().to_str().expect("text")), "{text}");
    // After that.
    let (done, text) = recover(&["--yes"]);
    assert!(!done && text.contains("nothing to recover"), "{text}");
    members[0].start_again();
    members[0].wait("it leads alone", |cluster| cluster.members.len() == 1 && cluster.leader_id > 0);
}

#[test]
fn members_are_removed_the_leader_too() {
    let place = folder();
    let members = three(place.path());
    let leader = members[0].leader() as u64 + 1;
    let others: Vec<&Member> =
        (1..).zip(&members).filter(|(id, _)| *id != leader).map(|(_, one)| one).collect();
    others[0].remove(leader).expect("another one leads then");
    let left = others[0].wait("two are left", |cluster| cluster.members.len() == 2 && cluster.leader_id > 0);
    assert!(left.members.iter().all(|member| member.id != leader));
    others[1].remove(leader).expect("done again it is done");
    let refused = others[1].remove(99).expect_err("there is none");
    assert_eq!(Reason::of(&refused), Some(Reason::NoSuchResource), "{refused}");
}

#[test]
fn a_member_that_was_removed_says_so_and_changes_nothing_any_more() {
    let place = folder();
    let members = three(place.path());
    let leader = members[0].leader();
    let (id, removed) =
        (1..).zip(&members).find(|(id, _)| *id != leader as u64 + 1).expect("two do not lead");
    let leading = &members[leader];
    leading.remove(id).expect("the others are enough");
    let begin = Instant::now();
    while !removed.token().is_err_and(|refused| refused.message().contains("was removed from the cluster")) {
        assert!(begin.elapsed() < LIMIT, "{:?}", removed.token());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn the_quorum_is_not_given_away() {
    let place = folder();
    let mut members = three(place.path());
    let leader = members[0].leader();
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    members[others[0]].kill();
    let leading = &members[leader];
    leading.wait("one is missed", |cluster| cluster.tolerated_failures == 0);
    let refused = leading.remove(others[1] as u64 + 1).expect_err("only the leader would be left of two");
    assert_eq!(Reason::of(&refused), Some(Reason::QuorumLost), "{refused}");
    leading.remove(others[0] as u64 + 1).expect("it is the one that is lost");
    leading.token().expect("two of two are there");
}

#[test]
fn an_older_copy_of_a_members_folder_is_noticed() {
    let place = folder();
    let mut node = Member::start(place.path(), "a", "");
    node.found().expect("it is in none");
    node.kill();
    let (control, copy) = (node.place.join("state/control"), place.path().join("copy"));
    copy_folder(&control, &copy);
    let mark = node.place.join("state/control.mark");
    let noted = || -> u64 {
        let text = std::fs::read_to_string(&mark).unwrap_or_default();
        text.split_whitespace().last().and_then(|last| last.parse().ok()).unwrap_or(0)
    };
    let before = noted();
    node.start_again();
    let begin = Instant::now();
    // The copy may have some entries more than were noted.
    while noted() < before + 20 {
        assert!(begin.elapsed() < LIMIT, "it notes how far it is");
        node.token().expect("it leads");
    }
    node.kill();
    std::fs::remove_dir_all(&control).expect("it can be deleted");
    copy_folder(&copy, &control);
    node.start_again();
    let refused = node.status().expect_err("it has forgotten what it promised");
    assert!(refused.message().contains("older than it was"), "{refused}");
    assert!(refused.message().contains("ashlar cluster remove"), "{refused}");
}

pub(crate) fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for entry in std::fs::read_dir(from).expect("it is there") {
        let entry = entry.expect("an entry");
        let (to, kind) = (to.join(entry.file_name()), entry.file_type().expect("it has one"));
        if kind.is_dir() {
            copy_folder(&entry.path(), &to);
        } else if kind.is_file() {
            std::fs::copy(entry.path(), to).expect("a copy");
        }
    }
}

#[test]
fn a_member_that_is_reached_elsewhere_is_found_again() {
    let place = folder();
    let mut members = three(place.path());
    members[2].kill();
    let port = free_port().expect("a port");
    let at = members[2].config.find("[cluster]\nlisten = \"").expect("it is there");
    let (before, rest) = members[2].config.split_at(at);
    let rest = rest.split_once("name =").expect("it follows").1;
    members[2].config = format!("{before}[cluster]\nlisten = \"{port}\"\ninsecure = false\nname ={rest}");
    members[2].start_again();
    let address = port.to_string();
    members[0].wait("all know its new address", |cluster| {
        cluster.tolerated_failures == 1 && cluster.members.iter().any(|member| member.address == address)
    });
}

#[test]
fn a_backup_founds_no_second_cluster_beside_the_first() {
    let place = folder();
    let [first, other] = ["a", "b"].map(|name| Member::start(place.path(), name, ""));
    first.found().expect("it is in none");
    let refused = other.restore(first.back_up()).expect_err("the first lives");
    assert_eq!(Reason::of(&refused), Some(Reason::ClusterLives), "{refused}");
}

#[test]
fn a_node_leaves_its_cluster_only_when_another_one_takes_it_in() {
    let place = folder();
    let [first, other] = ["a", "b"].map(|name| Member::start(place.path(), name, ""));
    first.found().expect("it is in none");
    other.found().expect("it is in none");
    let token = first.token().expect("it leads");
    let cluster = |member: &Member| member.status().map(|cluster| cluster.uid).expect("it is in one");
    let before = cluster(&other);
    // As if it was typed wrongly, or too late.
    let (address, secret) = token.split_once('/').expect("it has two parts");
    let wrong = format!("{address}/{}", secret.chars().rev().collect::<String>());
    other.join_leaving(&wrong, true).expect_err("nobody knows that token");
    assert_eq!(cluster(&other), before);
    other.join_leaving(&token, true).expect("the token is good");
    assert_eq!(cluster(&other), cluster(&first));
}

/// Those that answer where its members were are new nodes, and one of them is the node itself.
#[test]
fn a_cluster_that_lost_every_disk_comes_back_from_its_backup() {
    let place = folder();
    let mut members = ["a", "b"].map(|name| Member::start(place.path(), name, ""));
    members[0].found().expect("it is in none");
    let token = members[0].token().expect("it leads");
    members[1].join(&token).expect("it is in none");
    let backup = members[0].back_up();
    for member in &mut members {
        member.kill();
        std::fs::remove_dir_all(member.place.join("state")).expect("it is there");
        member.start_again();
    }
    members[0].restore(backup).expect("nobody leads what was lost");
    members[0].wait("it leads", |cluster| cluster.leader_id != 0);
}

/// More than a member writes into its log by itself while they are made.
const GUESSES: u128 = 100;

#[test]
fn strangers_on_the_network_change_nothing() {
    let place = folder();
    let node = Member::start(place.path(), "a", "");
    node.found().expect("it is in none");
    let token = node.token().expect("it leads");
    let (address, secret) = token.split_once('/').expect("it has an address");
    let (_, authority) = secret.split_once('.').expect("it says by what members are known");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let ask = async |channel| {
        let mut stranger = ClusterServiceClient::new(channel);
        [
            stranger.create_join_token(CreateJoinTokenRequest { ttl: None }).await.map(drop),
            stranger.remove_member(RemoveMemberRequest { member_id: 1 }).await.map(drop),
            stranger.get_cluster(GetClusterRequest {}).await.map(drop),
        ]
        .map(|refused| refused.expect_err("it is a stranger").code())
    };
    let plain = || Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
    runtime.block_on(async {
        assert!(ask(plain()).await.iter().all(|code| *code != Code::PermissionDenied), "nobody listens");
        let joining = connect_to_join(address, authority).await.expect("it may have a token");
        assert_eq!(ask(joining).await, [Code::PermissionDenied; 3]);
    });

    // Nor do they fill the log with secrets that they have made up.
    let applied = |node: &Member| {
        let page = node.daemon.as_ref().expect("it runs").metrics();
        value(&page, "ashlar_control_applied_index", &[]).expect("it is a member")
    };
    let before = applied(&node);
    runtime.block_on(async {
        let mut stranger = ClusterServiceClient::new(
            connect_to_join(address, authority).await.expect("it may have a token"),
        );
        for number in 0..GUESSES {
            let disk = uuid::Uuid::from_u128(number).to_string();
            let (secret, address) = (format!("guess {number}"), "192.0.2.1:1".to_owned());
            let request = AddMemberRequest { secret, disk, address, ..AddMemberRequest::default() };
            let refused = stranger.add_member(request).await.expect_err("it is made up");
            assert_eq!(Reason::of(&refused), Some(Reason::BadToken), "{refused}");
        }
    });
    assert!(applied(&node) - before < GUESSES as f64, "each guess is in the log");

    let other = Member::start(place.path(), "b", "");
    other.join(&token).expect("the token is good");
    other.wait("they hear each other", |cluster| {
        cluster.members.len() == 2 && cluster.leader_id == 1 && cluster.members.iter().all(|one| !one.silent)
    });
}

#[test]
fn nodes_say_what_they_offer_and_can_be_cordoned() {
    let place = folder();
    let plain = Member::start(place.path(), "b", "");
    let pool = "[[pool]]\nname = \"fast\"\n[[device]]\npath = \"memory:1 GiB\"\npool = \"fast\"\n";
    let node = Member::start(place.path(), "a", pool);
    node.found().expect("it is in none");
    plain.join(&node.token().expect("it leads")).expect("the token is good");
    let wait = |what: &str, is_so: fn(&Node) -> bool| {
        let begin = Instant::now();
        while !node.nodes().expect("it leads").iter().any(is_so) {
            assert!(begin.elapsed() < LIMIT, "{what}: {:#?}", node.nodes());
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    wait("its pool is known", |node| {
        node.display_name == "a" && node.pools.len() == 1 && node.pools[0].capacity_bytes > 1 << 29
    });
    wait("one without pools is known, too", |node| {
        node.display_name == "b" && node.pools.is_empty() && !node.silent && node.member_id == 2
    });
    let cordoned = api(&node.place, async |channel| {
        let request = CordonNodeRequest { name: "nodes/a".to_owned() };
        NodeServiceClient::new(channel).cordon_node(request).await
    });
    cordoned.expect("there is one of this name");
    wait("it is cordoned", |node| node.cordoned);
}
