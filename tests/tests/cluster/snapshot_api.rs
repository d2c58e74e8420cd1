//! Snapshots, clones and reverts through the CLI and the API: names, listings, changed ranges and refusals.

use std::collections::BTreeSet;

use ashlar_proto::credential::connect;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CloneVolumeRequest, CreateVolumeRequest, ListChangedRangesRequest, ListSnapshotsRequest,
};
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{TIMEOUT, wait_until};
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;

/// Runs commands whose arguments are separated by spaces.
struct Cli {
    cluster: Cluster,
}

impl Cli {
    fn run(&self, command: &str) -> String {
        self.cluster.run(&Vec::from_iter(command.split(' ')))
    }

    /// Repeats a command that fails until a grant has reached the nodes, or during a failover.
    fn retry(&self, command: &str) {
        let mut process = self.cluster.command(&Vec::from_iter(command.split(' ')));
        wait_until(command, || process.output().expect("run command").status.success());
    }

    fn query(&self, command: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{command} -o json"))).expect("parse JSON")
    }

    fn refuses(&self, command: &str, code: i32, expected: &str) {
        let error = self.cluster.expect_failure(&Vec::from_iter(command.split(' ')), code);
        assert!(error.contains(expected), "{command}: {error}");
    }

    /// Writes 1 MiB at an offset in MiB, then takes a snapshot.
    fn change(&self, volume: &str, offset: u64, snapshot: &str) {
        self.cluster.wait_until_healthy(volume);
        self.retry(&format!(
            "io verify --volume {volume} --offset {offset}m --length 1m --seed 1 --phase write"
        ));
        self.cluster.snapshot(snapshot, &[volume]);
    }

    /// Asserts that the ranges are 1 MiB at each of these offsets in MiB.
    fn assert_diff(&self, args: &str, offsets: &[u64]) {
        let expected =
            Value::from_iter(offsets.iter().map(|at| json!({ "offset": at * MIB, "length": MIB })));
        let command = format!("snapshot diff {args} -o json");
        let mut stdout = Vec::new();
        wait_until("all primaries respond", || {
            let output =
                self.cluster.command(&Vec::from_iter(command.split(' '))).output().expect("run command");
            stdout = output.stdout;
            output.status.code() != Some(6)
        });
        assert_eq!(
            serde_json::from_slice::<Value>(&stdout).expect("parse JSON")["ranges"],
            expected,
            "{args}"
        );
    }

    fn names(&self, command: &str, collection: &str) -> Vec<Value> {
        let listing = self.query(command);
        listing[collection]
            .as_array()
            .expect("listing is an array")
            .iter()
            .map(|item| item["display_name"].clone())
            .collect()
    }
}

#[test]
#[ignore = "make test-long: make test has snapshots_and_clones_keep_their_data"]
fn snapshots_keep_their_names_and_ranges_across_reverts_clones_and_deletions() {
    let cli = Cli { cluster: Cluster::start(2) };
    cli.run("volume create db --size 16m --allow-any-host");
    cli.change("db", 0, "one");
    cli.change("db", 2, "two");
    assert_eq!(cli.query("snapshot create db@one")["already_existed"], true);
    // Both writes are in the first extent.
    wait_until("the space is measured", || {
        cli.query("snapshot show two")["space"] == json!({ "exclusive_bytes": 0, "shared_bytes": 4 * MIB })
    });
    check_revert(&cli);
    check_clones(&cli);
    check_groups_and_policies(&cli);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("create runtime").block_on(check_pages_and_retries(&cli));

    assert!(cli.run("volume delete db --yes --force --purge").contains("snapshots remain"));
    cli.refuses("volume show db", 3, "not found");
    assert_eq!(cli.query("snapshot show db@three")["volume_deleted"], true);
    cli.assert_diff("three --base two", &[2, 4]);
    let uid = cli.query("snapshot show one")["volume_uid"].take();
    let hidden = &format!("db~{:.8}", uid.as_str().expect("snapshot has a volume"));
    cli.cluster.wait_until_healthy(hidden);
    cli.refuses(&format!("volume delete {hidden} --yes"), 5, "only for its snapshots");
    cli.run("volume create db --size 16m --allow-any-host");
    cli.refuses("volume revert db@one --yes", 3, "belongs to a deleted volume");
    cli.run("volume delete db --yes --force --purge");
    cli.run("volume delete large --yes --force --purge");
    for name in ["one", "two", "three", "four"] {
        cli.run(&format!("snapshot delete {name} --yes"));
    }
    cli.refuses(&format!("volume show {hidden}"), 3, "not found");
    cli.refuses("snapshot list db", 3, "volume db not found");
}

#[test]
#[ignore = "make test-long: waits for two intervals of a policy"]
fn policy_replaces_its_own_snapshots_within_minutes() {
    let cli = Cli { cluster: Cluster::start(2) };
    cli.run("volume create db --size 16m --allow-any-host");
    cli.change("db", 0, "manual");
    cli.run("policy set db@often --snapshots --every 1m --window 0s --keep 1");
    let mut seen = BTreeSet::new();
    wait_until("the policy has replaced a snapshot", || {
        let names = cli.names("snapshot list db", "snapshots");
        assert_eq!(names[0], "manual");
        seen.extend(names[1..].iter().map(Value::to_string));
        seen.len() > 1 && names.len() == 2
    });
}

#[test]
fn only_a_thick_snapshot_needs_room_for_a_rewrite() {
    let cli = Cli { cluster: Cluster::start(1) };
    cli.run("volume create db --size 512m --replicas 1 --allow-any-host --snapshot-provisioning thick");
    cli.cluster.wait_until_healthy("db");
    cli.refuses("snapshot create db@one", 5, "to stay fully writable");
    assert!(cli.names("snapshot list db", "snapshots").is_empty());
    assert_eq!(cli.query("volume set db --snapshot-provisioning thin")["spec"]["thick_snapshots"], false);
    cli.cluster.snapshot("one", &["db"]);
}

#[test]
#[ignore = "make test-long: creates 20 clones in sequence"]
fn long_chain_of_clones_needs_no_manual_flatten() {
    let cli = Cli { cluster: Cluster::start(1) };
    cli.run("volume create v0 --size 24m --replicas 1 --allow-any-host --provisioning thin");
    for depth in 0..20 {
        cli.change(&format!("v{depth}"), depth, &format!("s{depth}"));
        cli.run(&format!("volume clone v{depth}@s{depth} v{} --allow-any-host", depth + 1));
    }
    cli.cluster.wait_until_healthy("v20");
    for offset in 0..20 {
        cli.run(&format!("io verify --volume v20 --offset {offset}m --length 1m --seed 1 --phase check"));
    }
}

fn check_revert(cli: &Cli) {
    let before = cli.cluster.volume("db");
    cli.refuses("volume revert db@one --yes", 5, "ashlar volume revoke db --all");
    cli.refuses("volume revert db@one --yes", 5, "any host has access");
    cli.retry("volume revoke db --all");
    cli.refuses("volume revert db@none --yes", 3, "snapshot none of volume db not found");
    let after = cli.query("volume revert db@one --yes");
    for field in ["name", "uid", "subsystem_nqn"] {
        assert_eq!(after[field], before[field]);
    }
    assert_eq!(cli.names("volume list", "volumes"), ["db"]);
    let events = cli.query("events")["events"].take();
    let mut events = events.as_array().expect("listing is an array").iter();
    assert!(
        events.any(
            |event| event["type"] == "EVENT_TYPE_VOLUME_REVERTED" && event["volume_uid"] == before["uid"]
        )
    );
    // The primary confirms a revocation under the NQN of the first record.
    cli.run("volume grant db nqn.2014-08.org.example:host");
    cli.retry("volume revoke db nqn.2014-08.org.example:host");
    cli.run("volume grant db --allow-any-host");
    cli.change("db", 4, "three");
    cli.assert_diff("two --base one", &[2]);
    cli.assert_diff("three", &[0, 2, 4]);
    cli.assert_diff("two --base three", &[2, 4]);
}

fn check_clones(cli: &Cli) {
    let clone = "volume clone --allow-any-host";
    cli.refuses(&format!("{clone} db@two large --size 8m"), 2, "at least 16 MiB");
    cli.refuses(&format!("{clone} db@two large --replicas 3 --read-only"), 5, "cannot have more replicas");
    cli.refuses(&format!("{clone} db large --size 30g"), 5, "add a device");
    cli.run(&format!("{clone} db@three large --size 32m"));
    cli.refuses(&format!("{clone} db@one large"), 4, "volume large already exists");
    cli.change("large", 20, "four");
    cli.assert_diff("four --base two", &[2, 4, 20]);
    cli.assert_diff("two --base four", &[2, 4]);
    assert_eq!(cli.query("volume flatten large")["origin"]["dependent"], false);
    assert!(cli.run("volume flatten large").contains("nothing to flatten"));
    cli.assert_diff("four", &[0, 4, 20]);
    cli.run("volume clone db@two view --read-only --allow-any-host");
    cli.refuses("snapshot create view@five", 5, "read-only clone");
    cli.run("volume delete view --yes --force --purge");
}

fn check_groups_and_policies(cli: &Cli) {
    cli.refuses("snapshot create db@one large@one", 4, "choose another name");
    cli.cluster.snapshot("one", &["large"]);
    cli.refuses("snapshot delete one --yes", 2, "is ambiguous; specify one of db@one");
    cli.run("snapshot delete large@one --yes");
    cli.cluster.snapshot("both", &["db", "large"]);
    cli.refuses("snapshot show both", 2, "db@both");
    cli.refuses("snapshot delete both", 2, "volumes db, large");
    cli.assert_diff("three --base both", &[]);
    assert!(cli.run("snapshot create db@one db@one").contains("of db already exists"));
    cli.retry("volume revoke large --all");
    let revert =
        cli.cluster.command(&["volume", "revert", "large@both", "--yes"]).output().expect("run command");
    let notes = String::from_utf8_lossy(&revert.stderr);
    assert!(revert.status.success() && notes.contains("taken of 2 volumes together"), "{notes}");
    cli.run("snapshot delete db@both --yes");
    assert_eq!(cli.query("snapshot show both")["volume"], "large");
    cli.run("snapshot delete both --yes");
    cli.refuses("policy set db@rare --snapshots --every 1s --keep 2", 2, "at least 60 seconds");
    // This policy is first due in 2070.
    cli.run("policy set db@rare --snapshots --every 100y --keep 2");
    assert_eq!(cli.query("policy show db@rare")["policy"]["keep"]["last"], 2);
    assert_eq!(cli.names("policy list db", "policies"), ["rare"]);
    assert!(cli.names("policy list large", "policies").is_empty());
    cli.run("policy delete db@rare --yes");
    cli.refuses("policy delete db@rare", 3, "not found");
}

async fn check_pages_and_retries(cli: &Cli) {
    let socket = cli.cluster.nodes[1].directory().join("state").join(ashlar_proto::SOCKET);
    let channel = connect(&socket, TIMEOUT).await.expect("connect to node");
    let mut volumes = VolumeServiceClient::new(channel.clone());
    let mut snapshots = SnapshotServiceClient::new(channel);
    for is_retry in [false, true] {
        let volume = Some(CreateVolumeRequest { display_name: "copy".to_owned(), ..Default::default() });
        let request = CloneVolumeRequest { source: "volumes/db".to_owned(), volume, read_only: false };
        assert_eq!(
            volumes.clone_volume(request).await.expect("clone volume").get_ref().already_existed,
            is_retry
        );
    }
    cli.run("volume delete copy --yes --purge");

    let mut request = ListSnapshotsRequest { page_size: 3, ..Default::default() };
    for expected in [&["one", "two", "three"][..], &["four"]] {
        let page = snapshots.list_snapshots(request.clone()).await.expect("list snapshots").into_inner();
        assert_eq!(Vec::from_iter(page.snapshots.iter().map(|item| &item.display_name)), expected);
        request.page_token = page.next_page_token;
    }
    assert_eq!(request.page_token, "");

    for (start_offset, first, next) in [(4097, 4096, Some(2 * MIB)), (4 * MIB, 4 * MIB, None)] {
        let name = "volumes/db/snapshots/three".to_owned();
        let request = ListChangedRangesRequest { name, start_offset, page_size: 1, ..Default::default() };
        let page = snapshots.list_changed_ranges(request).await.expect("list ranges").into_inner();
        assert_eq!(page.ranges.len(), 1);
        assert_eq!(page.ranges[0].offset, first);
        assert_eq!(page.next_offset, next);
    }
}
