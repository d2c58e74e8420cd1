//! Tests of the summary and its text, with made-up responses.

use ashlar_proto::v1::{Condition, Incident, IoRates, Member, OperationType, Pool, Severity, VolumeHealth};

use super::*;

fn measured(rates: IoRates) -> GetIoStatisticsResponse {
    GetIoStatisticsResponse { current: Some(rates), ..GetIoStatisticsResponse::default() }
}

/// Returns the responses of a healthy cluster without nodes or volumes.
fn responses() -> Responses {
    Responses {
        health: Ok(Health { status: Severity::Ok.into(), ..Health::default() }),
        cluster: Ok(Cluster { leader_id: 1, ..Cluster::default() }),
        nodes: Ok(Vec::new()),
        available_bytes: Ok(5 << 30),
        volumes: Ok(Vec::new()),
        statistics: Ok(measured(IoRates::default())),
        operations: Ok(Vec::new()),
        trash: Ok(Vec::new()),
        own_project: None,
    }
}

fn screen(responses: Responses) -> String {
    render::screen(&Summary::new(responses))
}

#[test]
fn large_cluster_with_many_problems_fits_one_screen() {
    let incident = |index: usize| Incident {
        summary: format!("node {index} is down"),
        remedy: "start it".to_owned(),
        ..Incident::default()
    };
    let incidents = (0..20).map(incident).collect();
    let health = Health { status: Severity::Critical.into(), incidents, ..Health::default() };
    let node = |index: usize| Node {
        display_name: format!("node-{index}"),
        unreachable: index < 20,
        pools: vec![Pool {
            capacity_bytes: 1 << 40,
            used_bytes: (index >= 20).then_some(0),
            ..Pool::default()
        }],
        ..Node::default()
    };
    let volume = Volume { health: VolumeHealth::Degraded.into(), ..Volume::default() };
    let rates = IoRates { write_iops: 1000.0, write_bytes_per_second: 1_024_000.0, ..IoRates::default() };
    let mut operations = vec![Operation { message: "syncing".to_owned(), ..Operation::default() }; 1000];
    operations[999].blocked_reason = "no space".to_owned();
    let text = screen(Responses {
        health: Ok(health),
        nodes: Ok((0..128).map(node).collect()),
        volumes: Ok(vec![volume; 1000]),
        statistics: Ok(measured(rates)),
        operations: Ok(operations),
        trash: Ok(vec![TrashedVolume { provisioned_bytes: 1 << 30, ..TrashedVolume::default() }; 256]),
        ..responses()
    });
    assert!(output::wrap(&text, 80).lines().count() <= 24, "{text}");
    for expected in [
        "node 0 is down",
        "remedy: start it",
        "more; `ashlar cluster check`",
        "108 ready, 20 unreachable (node-0,",
        "5 GiB available for new volumes",
        "unknown for 20 pools",
        "1000 degraded",
        "256 volumes, 256 GiB",
        "1000 KiB/s",
        "blocked: no space",
    ] {
        assert!(text.contains(expected), "{expected} in\n{text}");
    }
}

#[test]
fn long_remedies_and_operations_give_way_to_fit_one_screen() {
    let incident = |index: usize| Incident {
        summary: format!("node {index} is down"),
        cause: Some(Condition { cause: "long cause ".repeat(9), ..Condition::default() }),
        remedy: "long remedy ".repeat(14),
        ..Incident::default()
    };
    let health = Health { incidents: (0..3).map(incident).collect(), ..Health::default() };
    let operation = Operation { message: "long message ".repeat(8), ..Operation::default() };
    let text = screen(Responses { health: Ok(health), operations: Ok(vec![operation; 3]), ..responses() });
    assert!(output::wrap(&text, 80).lines().count() < 24, "{text}");
    for expected in ["remedy: long", "node 2 is down\n  `ashlar cluster check`", "and 2 more"] {
        assert!(text.contains(expected), "{expected} in\n{text}");
    }
}

#[test]
fn maintenance_looks_planned_and_its_resyncs_are_not_called_blocked() {
    let incident = Incident { severity: Severity::Warning.into(), planned: true, ..Incident::default() };
    let health = Health { status: Severity::Warning.into(), incidents: vec![incident], ..Health::default() };
    let resync = Operation {
        r#type: OperationType::SyncReplicas.into(),
        blocked_reason: "its node is unreachable".to_owned(),
        ..Operation::default()
    };
    let text = screen(Responses { health: Ok(health), operations: Ok(vec![resync; 7]), ..responses() });
    for expected in ["warning (planned)", "[planned]", "7 resyncs waiting"] {
        assert!(text.contains(expected), "{expected} in\n{text}");
    }
    assert!(!text.contains("blocked"), "{text}");
}

#[test]
fn what_is_unknown_does_not_look_healthy_or_idle() {
    let members = vec![Member { node: "b".to_owned(), unreachable: true, ..Member::default() }];
    let summary = Summary::new(Responses {
        health: Err(Status::unavailable("no answer")),
        cluster: Ok(Cluster { members, ..Cluster::default() }),
        nodes: Err(Status::unavailable("no leader")),
        available_bytes: Err(Status::unavailable("no leader")),
        volumes: Ok(vec![Volume::default(); 2]),
        statistics: Ok(GetIoStatisticsResponse::default()),
        operations: Err(Status::unavailable("no answer")),
        trash: Err(Status::unavailable("no answer")),
        own_project: None,
    });
    let text = render::screen(&summary);
    for expected in
        ["unknown: no answer", "no quorum", "1 unreachable (b)", "2 unknown", "unknown: not all nodes"]
    {
        assert!(text.contains(expected), "{expected} in\n{text}");
    }
    for misleading in [" ok", "healthy", "idle", "empty", "no disks", "next:"] {
        assert!(!text.contains(misleading), "{misleading} in\n{text}");
    }
    let document = summary.to_json().expect("convert to JSON");
    assert_eq!(document["capacity"], json!({ "unknown": "no leader" }));
    assert_eq!(document["volumes"]["by_health"], json!({ "unknown": 2 }));
}

#[test]
fn new_cluster_is_told_what_comes_next() {
    assert!(render_unjoined(Format::Table).expect("render").contains("ashlar cluster init"));
    assert!(screen(responses()).contains("ashlar device scan"));
    let nodes = Ok(vec![Node { pools: vec![Pool::default()], ..Node::default() }]);
    assert!(screen(Responses { nodes, ..responses() }).contains("ashlar volume create"));
}
