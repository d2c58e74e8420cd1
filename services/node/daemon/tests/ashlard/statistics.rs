//! I/O statistics and listings, with all nodes, after a failover, and without a quorum.

use ashlar_proto::reason::Reason;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::policy_service_client::PolicyServiceClient;
use ashlar_proto::v1::statistics_service_client::StatisticsServiceClient;
use ashlar_proto::v1::{
    GetIoStatisticsRequest, GetIoStatisticsResponse, GetPolicyRequest, IoRates, ListEventsRequest,
    ListNodesRequest, ListOperationsRequest, NodeLoad,
};

use crate::cluster::Member;
use crate::devices::api;
use crate::replication::{Overwrite, cluster, create, create_named, eventually, use_volume};
use crate::volumes::temp_dir;

const NAMES: [&str; 3] = ["a", "b", "c"];

fn statistics(member: &Member, volume: &str) -> GetIoStatisticsResponse {
    let request =
        GetIoStatisticsRequest { volume: volume.to_owned(), include_nodes: true, ..Default::default() };
    fetch(member, request)
}

fn device_statistics(member: &Member, node: &str) -> GetIoStatisticsResponse {
    fetch(
        member,
        GetIoStatisticsRequest { node: format!("nodes/{node}"), devices: true, ..Default::default() },
    )
}

fn fetch(member: &Member, request: GetIoStatisticsRequest) -> GetIoStatisticsResponse {
    let response = api(&member.dir, async |channel| {
        StatisticsServiceClient::new(channel).get_io_statistics(request).await
    });
    response.expect("get statistics").into_inner()
}

fn has_writes(rates: &IoRates) -> bool {
    rates.write_iops > 0.0 && rates.write_bytes_per_second > 0.0 && rates.write_latency_seconds.is_some()
}

fn has_past_writes(statistics: &GetIoStatisticsResponse) -> bool {
    statistics.samples.iter().filter_map(|sample| sample.rates.as_ref()).any(has_writes)
}

#[test]
fn statistics_and_stale_listings_outlast_the_primary_and_the_quorum() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let db = create(&members[0], 3).expect("create volume");
    create_named(&members[0], "idle", 3).expect("create volume");
    let write = |members: &[Member]| use_volume(members, &db.subsystem_nqn, Overwrite::any(1));
    let primary = write(&members);
    let other = (primary + 1) % 3;
    eventually("another node has the history", || statistics(&members[other], "volumes/db"), has_past_writes);
    assert!(has_past_writes(&statistics(&members[other], "")));
    assert!(!has_past_writes(&statistics(&members[other], "volumes/idle")));
    let of_replica = || device_statistics(&members[other], NAMES[other]);
    eventually("a node that only has a replica counts its device's writes", of_replica, has_past_writes);
    let is_complete = |node: &NodeLoad| {
        let cores: u32 = node.threads.iter().map(|thread| thread.cores).sum();
        cores == 2 && node.links.iter().filter(|link| link.connected).count() == 2
    };
    eventually(
        "all nodes report their cores and links",
        || statistics(&members[other], ""),
        |seen| seen.nodes.len() == 3 && seen.nodes.iter().all(is_complete),
    );

    members[primary].kill();
    let write_and_measure = || {
        write(&members);
        statistics(&members[other], "")
    };
    eventually("the new primary counts writes", write_and_measure, |seen| {
        seen.volumes.get(&db.uid).is_some_and(has_writes) && seen.unreachable_nodes == [NAMES[primary]]
    });

    members[(primary + 2) % 3].kill();
    let survivor = &members[other];
    assert_eq!(statistics(survivor, "volumes/db").unreachable_nodes.len(), 2);
    assert_eq!(statistics(survivor, "").nodes.len(), 1);
    let listed = api(&survivor.dir, async |channel| {
        let request = ListNodesRequest { allow_stale: true };
        let nodes = NodeServiceClient::new(channel.clone()).list_nodes(request).await?.into_inner();
        assert!(nodes.stale && nodes.nodes.len() == 3, "{nodes:?}");
        let request = ListEventsRequest { allow_stale: true, ..Default::default() };
        let events = EventServiceClient::new(channel.clone()).list_events(request).await?.into_inner();
        assert!(events.stale && !events.events.is_empty(), "{events:?}");
        let request = ListOperationsRequest { allow_stale: true, ..Default::default() };
        assert!(
            OperationServiceClient::new(channel.clone()).list_operations(request).await?.into_inner().stale
        );
        let request =
            GetPolicyRequest { name: "policies/missing".to_owned(), allow_stale: true, target: None };
        let error = PolicyServiceClient::new(channel).get_policy(request).await.expect_err("no such policy");
        assert_eq!(Reason::from_status(&error), Some(Reason::NoLeader), "absence needs a quorum: {error}");
        Ok(())
    });
    listed.expect("list without a quorum");
}

#[test]
#[ignore = "make test-long: waits for three steps of the history"]
fn history_outlasts_the_node_that_has_measured_it() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let db = create(&members[0], 3).expect("create volume");
    let primary = use_volume(&members, &db.subsystem_nqn, Overwrite::any(1));
    let other = (primary + 1) % 3;
    // No client can tell when a copy is complete, but each step has an update.
    let steps = || statistics(&members[other], "volumes/db").samples;
    eventually("two steps have followed the writes", steps, |steps| {
        steps.iter().rev().skip(2).filter_map(|sample| sample.rates.as_ref()).any(has_writes)
    });

    members[primary].kill();
    let history = || statistics(&members[other], "volumes/db");
    eventually("the volume's history remains", history, |seen| {
        seen.unreachable_nodes == [NAMES[primary]] && has_past_writes(seen)
    });
    let of_devices = || device_statistics(&members[other], NAMES[primary]);
    eventually("the history of the primary's devices remains", of_devices, has_past_writes);
}
