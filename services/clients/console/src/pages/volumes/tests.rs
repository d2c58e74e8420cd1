//! Selection and rendering of the volume pages, without a cluster.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_proto::v1::{
    Backup, BackupState, Connection, CredentialRole, Device, DeviceHealth, GetIoStatisticsResponse, IoRates,
    LatencyBreakdown, ListBackupsResponse, ListConnectionsResponse, ListTrashResponse,
    MeasureLatencyResponse, Node, PopulationType, Replica, Snapshot, SnapshotState, TrashedVolume, Volume,
    VolumeHealth, VolumePopulation, VolumeSpec,
};
use ashlar_proto::{PVC_NAME_LABEL, PVC_NAMESPACE_LABEL};
use axum::http::Uri;
use prost_types::Timestamp;

use super::selection::{Column, Row, Selection};
use super::topology_graph::{Graph, HostState, PathState, Surroundings};
use super::{attach, detail, history, hosts, latency, list, topology, trash};
use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::names::Names;

const NOW_SECONDS: i64 = 1_000_000;

fn context(role: CredentialRole) -> Context {
    Context {
        now: UNIX_EPOCH + Duration::from_secs(NOW_SECONDS.unsigned_abs()),
        uri: Uri::from_static("/volumes/uid-db"),
        ..Context::example(role)
    }
}

fn replica(pool: &str) -> Replica {
    Replica { pool: pool.to_owned(), segments_in_sync: 1, ..Replica::default() }
}

fn volume(name: &str) -> Volume {
    Volume {
        uid: format!("uid-{name}"),
        display_name: name.to_owned(),
        project: "default".to_owned(),
        subsystem_nqn: format!("nqn.{name}"),
        health: VolumeHealth::Healthy.into(),
        primary_node: "a".to_owned(),
        replicas: vec![replica("a/fast"), replica("b/fast")],
        ..Volume::default()
    }
}

fn labeled(name: &str, labels: &[(&str, &str)]) -> Volume {
    let labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    Volume { spec: Some(VolumeSpec { labels, ..VolumeSpec::default() }), ..volume(name) }
}

fn claimed(name: &str) -> Volume {
    labeled(name, &[(PVC_NAMESPACE_LABEL, "shop"), (PVC_NAME_LABEL, "orders")])
}

fn with_host(nqn: &str) -> Volume {
    Volume { host_nqns: vec![nqn.to_owned()], connected_host_nqns: vec![nqn.to_owned()], ..volume("db") }
}

fn select(volumes: &[Volume], query: &str) -> Vec<String> {
    let listing = Selection::parse(query).apply(volumes.iter().map(|volume| Row::new(volume, None)));
    listing.rows.iter().map(|row| row.volume.display_name.clone()).collect()
}

fn render_list(volumes: &[Volume], query: &str, freshness: Freshness) -> String {
    list::render(volumes, None, &Selection::parse(query), freshness).into_string()
}

#[test]
fn search_covers_names_ids_claims_labels_and_hosts() {
    let volumes = [with_host("nqn.example:Web1"), labeled("log", &[("tier", "gold")]), claimed("pvc-1")];
    let cases = [
        ("q=LOG", "log"),
        ("q=uid-db", "db"),
        ("q=shop%2Forders", "pvc-1"),
        ("q=pvc-1", "pvc-1"),
        ("q=tier%3Dgold", "log"),
        ("q=web1", "db"),
        ("q=gold+log", "log"),
    ];
    for (query, expected) in cases {
        assert_eq!(select(&volumes, query), [expected], "{query}");
    }
    assert!(select(&volumes, "q=gold+web1").is_empty());
}

#[test]
fn filters_combine() {
    let volumes = [
        volume("db"),
        Volume { health: VolumeHealth::Degraded.into(), project: "shop".to_owned(), ..volume("log") },
        Volume { health: 99, replicas: vec![replica("bb/fast")], ..volume("new") },
    ];
    assert_eq!(select(&volumes, "health=degraded"), ["log"]);
    assert_eq!(select(&volumes, "health=unknown"), ["new"]);
    assert_eq!(select(&volumes, "node=a"), ["db", "log", "new"]);
    assert_eq!(select(&volumes, "node=b"), ["db", "log"]);
    assert_eq!(select(&volumes, "node=b&project=default"), ["db"]);
}

#[test]
fn unknown_values_sort_last_and_ties_sort_by_name() {
    let used = |name, used_bytes| Volume { used_bytes, ..volume(name) };
    let mut volumes = [used("a", None), used("c", Some(5)), used("b", Some(5)), used("d", Some(1))];
    for _ in 0..volumes.len() {
        assert_eq!(select(&volumes, "sort=used"), ["d", "b", "c", "a"]);
        assert_eq!(select(&volumes, "sort=-used"), ["b", "c", "d", "a"]);
        volumes.rotate_left(1);
    }
}

#[test]
fn claims_sort_by_the_name_that_is_shown() {
    assert_eq!(select(&[claimed("pvc-1"), volume("queue")], ""), ["queue", "pvc-1"]);
}

#[test]
fn health_sorts_by_urgency() {
    let down = Volume { health: VolumeHealth::Unavailable.into(), ..volume("z") };
    assert_eq!(select(&[volume("a"), down], "sort=health"), ["z", "a"]);
}

#[test]
fn invalid_parameters_are_ignored() {
    let volumes = [volume("b"), volume("a")];
    for query in ["sort=%ff&health=x", "page=-1", "page=0", "page=18446744073709551615", "&&=&q&node=&%"] {
        assert_eq!(select(&volumes, query), ["a", "b"], "{query}");
    }
}

#[test]
fn pages_cover_each_volume_once() {
    let names = Vec::from_iter((0..120).map(|index| format!("v{index:03}")));
    let volumes = Vec::from_iter(names.iter().rev().map(|name| volume(name)));
    let pages = ["page=1", "page=2", "page=3"].map(|query| select(&volumes, query));
    assert_eq!(pages.concat(), names);
    assert_eq!(select(&volumes, "page=9"), pages[2]);
    let markup = render_list(&volumes, "page=2&q=v", Freshness::Fresh);
    for expected in ["51–100 of 120", r#"href="/volumes?q=v""#, r#"href="/volumes?q=v&amp;page=3""#] {
        assert!(markup.contains(expected), "{expected} in {markup}");
    }
}

#[test]
fn sorting_keeps_the_filters_and_returns_to_the_first_page() {
    let selection = Selection::parse("q=a%26b&sort=-size&page=3");
    assert_eq!(selection.sort_url(Column::Size), "/volumes?q=a%26b&sort=size");
    assert_eq!(selection.sort_url(Column::Iops), "/volumes?q=a%26b&sort=-iops");
    assert_eq!(selection.sort_url(Column::Name), "/volumes?q=a%26b");
    let markup = render_list(&[volume("db")], "sort=-size", Freshness::Fresh);
    assert_eq!(markup.matches("aria-sort").count(), 1);
    assert!(markup.contains(r#"aria-sort="descending"><a id="sort-size""#), "{markup}");
}

#[test]
fn idle_volume_has_zero_iops_only_if_its_primary_was_measured() {
    let rates = IoRates { read_iops: 3.0, write_iops: 4.0, ..IoRates::default() };
    let statistics = GetIoStatisticsResponse {
        current: Some(rates),
        volumes: [("uid-busy".to_owned(), rates)].into(),
        unmeasured_nodes: vec!["c".to_owned()],
        ..GetIoStatisticsResponse::default()
    };
    let volumes = [volume("busy"), volume("idle"), Volume { primary_node: "c".to_owned(), ..volume("lost") }];
    let iops = volumes.each_ref().map(|volume| Row::new(volume, Some(&statistics)).iops);
    assert_eq!(iops, [Some(7.0), Some(0.0), None]);
}

#[test]
fn filter_without_a_match_can_be_seen_and_cleared() {
    let markup = render_list(&[volume("db")], "node=gone", Freshness::Fresh);
    for expected in ["No volume matches", r#"<option value="gone" selected>"#, "Show all volumes"] {
        assert!(markup.contains(expected), "{expected} in {markup}");
    }
}

#[test]
fn stale_or_unreported_volume_does_not_look_good() {
    let draw = |volume: &Volume, freshness| {
        topology::render(volume, Surroundings::default(), freshness).into_string()
    };
    let looks_good = |markup: String| markup.contains("badge good") || markup.contains("line-active");
    let mut volume = with_host("web1");
    assert!(looks_good(draw(&volume, Freshness::Fresh)));
    assert!(!looks_good(draw(&volume, Freshness::Stale)));
    assert!(!looks_good(render_list(std::slice::from_ref(&volume), "", Freshness::Stale)));
    for health in [VolumeHealth::Unknown, VolumeHealth::Unavailable] {
        volume.set_health(health);
        assert!(!looks_good(draw(&volume, Freshness::Fresh)), "{health:?}");
    }
}

#[test]
fn host_without_a_path_to_the_primary_stands_out() {
    let volume = with_host("web1");
    let connection = |host: &str, node: &str, subsystem: &str| Connection {
        host_nqn: host.to_owned(),
        node: node.to_owned(),
        subsystem_nqn: subsystem.to_owned(),
        ..Connection::default()
    };
    let mut response = ListConnectionsResponse {
        connections: vec![connection("web1", "b", "nqn.db"), connection("web2", "a", "nqn.other")],
        unreachable_nodes: Vec::new(),
    };
    let graph = Graph::new(&volume, Surroundings { connections: Some(&response), ..Surroundings::default() });
    assert_eq!(Vec::from_iter(graph.hosts.iter().map(|host| host.state)), [HostState::NoPathToPrimary]);
    let paths = Vec::from_iter(graph.paths.iter().map(|path| (path.node, path.state)));
    assert_eq!(paths, [("a", PathState::Active), ("b", PathState::Standby)]);

    response.unreachable_nodes.push("a".to_owned());
    let graph = Graph::new(&volume, Surroundings { connections: Some(&response), ..Surroundings::default() });
    assert_eq!(graph.hosts[0].state, HostState::Connected);
}

#[test]
fn replica_on_an_unreachable_node_does_not_look_good() {
    let volume = Volume { replicas: vec![replica("b/fast")], ..volume("db") };
    let nodes =
        [Node { uid: "7".to_owned(), display_name: "b".to_owned(), unreachable: true, ..Node::default() }];
    let devices = ["fast", "slow"].map(|pool| Device {
        node: "b".to_owned(),
        pool: pool.to_owned(),
        path: format!("/dev/{pool}0"),
        health: DeviceHealth::Healthy.into(),
        ..Device::default()
    });
    let surroundings = Surroundings { nodes: &nodes, devices: &devices, connections: None };
    let markup = topology::render(&volume, surroundings, Freshness::Fresh).into_string();
    let (_, replicas) = markup.split_once("<h3>Replicas").expect("the drawing has replicas");
    for expected in ["Node unreachable", "/nodes/7", "fast0"] {
        assert!(replicas.contains(expected), "{expected} in {replicas}");
    }
    assert!(!replicas.contains("badge good") && !replicas.contains("slow0"), "{replicas}");
}

#[test]
fn drawing_of_many_pools_shows_the_failed_one_and_needs_no_nodes() {
    let mut replicas = Vec::from_iter((0..39).map(|index| replica(&format!("n{index}/fast"))));
    replicas.push(Replica { segments_offline: 3, ..replica("z/fast") });
    let volume = Volume { replicas, ..volume("db") };
    let markup = topology::render(&volume, Surroundings::default(), Freshness::Fresh).into_string();
    let (drawing, rest) = markup.split_once("<details").expect("the other pools are listed");
    for expected in ["z/fast", "Offline", "1 of 4 segments in sync", "and 35 more"] {
        assert!(drawing.contains(expected), "{expected} in {drawing}");
    }
    assert_eq!(rest.matches("In sync").count(), 35);
    assert!(!markup.contains("/nodes/"), "{markup}");
}

#[test]
fn latency_bars_share_a_scale_and_omit_unknown_parts() {
    let reads = LatencyBreakdown { total_ns: 500, ..LatencyBreakdown::default() };
    let writes = LatencyBreakdown { total_ns: 1000, queue_ns: Some(250), device_ns: Some(750), ..reads };
    let response = MeasureLatencyResponse { reads: Some(reads), writes: Some(writes), ..Default::default() };
    let markup = latency::render(&Names::default(), &response, Freshness::Fresh).into_string();
    for expected in [r#"part-unknown" width="50.0%""#, r#"part-device" x="25.0%" width="75.0%""#] {
        assert!(markup.contains(expected), "{expected} in {markup}");
    }
    assert_eq!(markup.matches(">unknown<").count(), 4, "{markup}");
}

fn hours_ago(hours: i64) -> Option<Timestamp> {
    Some(Timestamp { seconds: NOW_SECONDS - hours * 3600, nanos: 0 })
}

fn snapshot(name: &str, age_hours: i64) -> Snapshot {
    Snapshot {
        uid: format!("uid-{name}"),
        display_name: name.to_owned(),
        state: SnapshotState::Ready.into(),
        create_time: hours_ago(age_hours),
        ..Snapshot::default()
    }
}

fn backup(name: &str) -> Backup {
    Backup {
        name: format!("backupTargets/nas/backups/{name}"),
        display_name: name.to_owned(),
        volume: "db".to_owned(),
        volume_uid: "uid-db".to_owned(),
        state: BackupState::Complete.into(),
        create_time: hours_ago(1),
        ..Backup::default()
    }
}

fn render_history(cx: &Context, snapshots: Vec<Snapshot>, backups: Vec<Backup>) -> String {
    let backups = Reading::Fresh(Arc::new(ListBackupsResponse { backups, ..ListBackupsResponse::default() }));
    let list = Reading::Fresh(Arc::new(snapshots));
    history::render(cx, &volume("db"), &history::Snapshots { list: &list, space: None }, &backups)
        .into_string()
}

#[test]
fn snapshot_and_backup_with_one_name_have_their_own_markers_and_actions() {
    let cx = context(CredentialRole::Admin);
    let markup = render_history(&cx, vec![snapshot("daily", 4)], vec![backup("daily")]);
    let (snapshots, backups) = markup.split_once(r#"id="backups""#).expect("backups have a section");
    for expected in [r#"cx="0.0%""#, r#" x="75.0%""#, "revert-volume?volume=uid-db&amp;snapshot=uid-daily"] {
        assert!(snapshots.contains(expected), "{expected} in {snapshots}");
    }
    assert!(backups.contains("restore-backup?backup=backupTargets%2Fnas%2Fbackups%2Fdaily"), "{backups}");
    assert!(!snapshots.contains("restore-backup") && !backups.contains("revert-volume"), "{markup}");
    assert!(!markup.contains("delete-volume"), "{markup}");
}

#[test]
fn only_complete_backups_of_this_volume_can_be_restored() {
    let namesake = Backup { volume_uid: "uid-deleted".to_owned(), ..backup("namesake") };
    let damaged = Backup { state: BackupState::Damaged.into(), ..backup("weekly") };
    let markup = render_history(&context(CredentialRole::Admin), Vec::new(), vec![namesake, damaged]);
    assert!(markup.contains("weekly"), "{markup}");
    assert!(!markup.contains("namesake") && !markup.contains("restore-backup"), "{markup}");
}

#[test]
fn snapshot_of_a_backup_says_that_it_is_one() {
    let backup = Backup { snapshot_uid: "uid-held".to_owned(), ..backup("weekly") };
    let snapshots = vec![snapshot("held", 1), snapshot("other", 2)];
    let markup = render_history(&context(CredentialRole::Admin), snapshots, vec![backup]);
    assert_eq!(markup.matches("the snapshot from which backup weekly is made").count(), 1, "{markup}");
}

#[test]
fn old_snapshots_are_listed_on_request() {
    let mut cx = context(CredentialRole::Admin);
    let snapshots = Vec::from_iter((0..30).map(|age| snapshot(&format!("s{age}"), age)));
    let markup = render_history(&cx, snapshots.clone(), Vec::new());
    assert!(markup.contains("snapshot-uid-s0") && !markup.contains("snapshot-uid-s29"), "{markup}");
    assert!(markup.contains("?history=all#snapshots"), "{markup}");
    cx.uri = Uri::from_static("/volumes/uid-db?history=all");
    assert!(render_history(&cx, snapshots, Vec::new()).contains("snapshot-uid-s29"));
}

fn render_hosts(cx: &Context, volume: &Volume, connections: Option<&ListConnectionsResponse>) -> String {
    let sources = hosts::Sources { credentials: &Reading::Fresh(Arc::default()), connections };
    hosts::card(cx, volume, &sources, Freshness::Fresh).into_string()
}

#[test]
fn host_shows_its_own_paths_and_not_the_nqn_of_its_attachment() {
    let nqn = "nqn.2026-01.io.ashlar:host.web1.0123.secret";
    let connection = |node: &str, volume: &str| Connection {
        node: node.to_owned(),
        host_nqn: nqn.to_owned(),
        subsystem_nqn: format!("nqn.{volume}"),
        ..Connection::default()
    };
    let connections = vec![connection("b", "db"), connection("a", "db"), connection("c", "logs")];
    let all = ListConnectionsResponse { connections, unreachable_nodes: Vec::new() };
    let cx = context(CredentialRole::Admin);
    let markup = render_hosts(&cx, &with_host(nqn), Some(&all));
    for expected in ["Active</span></span> node a", "Standby</span></span> node b", "host=web1"] {
        assert!(markup.contains(expected), "{expected} in {markup}");
    }
    assert!(!markup.contains("node c") && !markup.contains("secret"), "{markup}");
    let silent = ListConnectionsResponse { connections: Vec::new(), unreachable_nodes: vec!["a".to_owned()] };
    for connections in [None, Some(&silent)] {
        let markup = render_hosts(&cx, &with_host(nqn), connections);
        assert!(markup.contains("unknown") && !markup.contains("not connected"), "{markup}");
    }
}

#[test]
fn viewers_see_no_actions() {
    let trash = ListTrashResponse { volumes: vec![TrashedVolume::default()], ..ListTrashResponse::default() };
    let offers_actions = |role| {
        let cx = context(role);
        let parts = [
            detail::actions(&cx, &volume("db")).into_string(),
            render_history(&cx, vec![snapshot("daily", 1)], vec![backup("daily")]),
            trash::render(&cx, &trash, Freshness::Fresh).into_string(),
            render_hosts(&cx, &with_host("nqn.web"), None),
        ];
        parts.map(|markup| markup.contains("/actions/"))
    };
    assert_eq!(offers_actions(CredentialRole::Admin), [true; 4]);
    assert_eq!(offers_actions(CredentialRole::Viewer), [false; 4]);
}

#[test]
fn attach_commands_fit_the_volume() {
    let render = |volume: Volume| attach::render(&volume).into_string();
    let markup = render(Volume { project: "shop".to_owned(), ..volume("db") });
    assert!(markup.contains("ashlar volume attach shop/db --mount /data --mkfs"), "{markup}");
    assert!(!render(Volume { read_only: true, ..volume("db") }).contains("--mkfs"));
    assert!(!render(Volume { allow_any_host: true, ..volume("db") }).contains("--host"));
    assert!(!render(claimed("pvc-1")).contains("ashlar volume"));
    let standby = VolumePopulation { r#type: PopulationType::Standby.into(), ..VolumePopulation::default() };
    assert!(!render(Volume { population: Some(standby), ..volume("db") }).contains("ashlar volume"));
}

#[test]
fn text_from_hosts_and_users_is_escaped() {
    let attack = r#""><script>alert(1)</script>"#;
    let cx = context(CredentialRole::Admin);
    let volume = Volume { spec: labeled("db", &[("note", attack)]).spec, ..with_host(attack) };
    let parts = [
        render_list(std::slice::from_ref(&volume), "", Freshness::Fresh),
        render_list(&[], &format!("q={attack}&node={attack}"), Freshness::Fresh),
        detail::facts(&cx, &volume).into_string(),
        topology::render(&volume, Surroundings::default(), Freshness::Fresh).into_string(),
        render_history(&cx, Vec::new(), vec![Backup { error: attack.to_owned(), ..backup(attack) }]),
    ];
    for markup in parts {
        assert!(markup.contains("&lt;script&gt;") && !markup.contains("<script"), "{markup}");
    }
}
