//! Behavior of the node agent when it cannot make progress.

use ashlar_proto::v1::{DeviceHealth, EventType, Node};
use tonic::Status;

use crate::cluster::Member;
use crate::cluster_devices::devices;
use crate::events;
use crate::replication::{Overwrite, cluster, cluster_of, create, eventually, use_volume};
use crate::volumes::temp_dir;

fn reconcile_errors(nodes: &Result<Vec<Node>, Status>) -> Option<String> {
    let conditions = nodes.as_ref().ok()?.iter().flat_map(|node| &node.conditions);
    let failing = conditions.filter(|condition| condition.kind == "ReconcileFailing");
    Some(failing.map(|condition| condition.cause.as_str()).collect())
}

fn has_event(member: &Member, kind: EventType) -> bool {
    events::list(member, 100, String::new()).events.iter().any(|event| event.r#type() == kind)
}

#[test]
fn persistent_failure_appears_in_log_events_and_status() {
    let dir = temp_dir();
    let [observer, _, mut failing] = cluster(dir.path(), "");
    let valid = failing.config.clone();
    failing.kill();
    failing.config = valid.replacen("name = \"c\"", "name = \"a\"", 1);
    failing.restart();
    failing.daemon.as_mut().expect("daemon is running").log_line_ever("failed to register node");
    let errors = || reconcile_errors(&observer.nodes());
    eventually("the status has the error", errors, |errors| {
        errors.as_ref().is_some_and(|errors| errors.contains("node name a is already in use"))
    });
    eventually("an event is recorded", || has_event(&observer, EventType::ReconcileFailed), |found| *found);
    failing.kill();
    failing.config = valid;
    failing.restart();
    eventually("the error is cleared", errors, |errors| errors.as_deref() == Some(""));
}

/// Evicting the replicas of a failed device needs a quorum, and must not block the handling of other devices.
#[test]
fn device_failures_are_detected_without_a_quorum() {
    let dir = temp_dir();
    let mut members = cluster_of(dir.path(), "", &["one", "two"]);
    let created = create(&members[0], 3).expect("create volume");
    let primary = use_volume(&members, &created.subsystem_nqn, Overwrite::any(1));
    members[(primary + 1) % 3].kill();
    members[(primary + 2) % 3].kill();
    for device in ["one", "two"] {
        let path = dir.path().join(format!("{}.{device}", ["a", "b", "c"][primary]));
        std::fs::remove_file(&path).expect("remove device file");
        eventually(
            "the device is missing",
            || devices(&members[primary]),
            |devices| {
                let mut devices = devices.iter().flatten();
                devices.any(|device| path.ends_with(&device.path) && device.health() == DeviceHealth::Missing)
            },
        );
    }
}
