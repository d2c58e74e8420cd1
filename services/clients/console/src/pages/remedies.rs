//! The forms that remedy an incident. They follow from the kind and the object of its cause, never from its texts.

use ashlar_proto::v1::{Incident, Node, ObjectReference, Volume};

use crate::view::url;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Remedy {
    pub(super) label: String,
    pub(super) url: String,
}

impl Remedy {
    fn new(label: impl Into<String>, action: &str, parameters: &[(&str, &str)]) -> Self {
        Self { label: label.into(), url: url::action(action, parameters) }
    }
}

/// Returns the most direct remedy first. `nodes` is empty for a user who may not change them.
pub(super) fn of(incident: &Incident, nodes: &[Node], volumes: &[Volume]) -> Vec<Remedy> {
    let Some(cause) = &incident.cause else { return Vec::new() };
    let object = cause.object.clone().unwrap_or_default();
    let node = nodes.iter().find(|node| node.uid == object.uid);
    let add_disk = (!nodes.is_empty()).then(|| Remedy::new("Add disk", "add-disk", &[]));
    let remedies = match cause.kind.as_str() {
        "NodeDown" if !incident.planned => [node.and_then(|node| rebuild(node, nodes, volumes)), None],
        "NodeCordoned" => [node.and_then(return_to_service), None],
        "DeviceMissing" | "DeviceFailing" | "DeviceAtRisk" | "DeviceSlow" => {
            [Some(Remedy::new("Replace disk", "replace-disk", &[("device", &object.uid)])), None]
        }
        "PoolFull" | "PoolNearFull" => [extend_pool(&object, nodes), None],
        "SpareCapacityLow" => [add_disk, None],
        "RebuildWithheld" => [add_disk, Some(Remedy::new("Start rebuild", "start-rebuild", &[]))],
        // Without a fault to blame, there is no place for another replica.
        "VolumeDegraded" if cause.caused_by.is_empty() => {
            let label = format!("Change the replicas of {}", object.display_name);
            [add_disk, Some(Remedy::new(label, "edit-volume", &[("volume", &object.uid)]))]
        }
        "BackupsStopped" if !nodes.is_empty() => [Some(Remedy::new("Add target", "add-target", &[])), None],
        _ => [None, None],
    };
    remedies.into_iter().flatten().collect()
}

/// Offers a rebuild if the node has a replica for which another node may be left.
fn rebuild(down: &Node, nodes: &[Node], volumes: &[Volume]) -> Option<Remedy> {
    let usable =
        nodes.iter().filter(|node| !node.unreachable && !node.cordoned && !node.pools.is_empty()).count();
    let prefix = format!("{}/", down.display_name);
    let can_rebuild = |volume: &Volume| {
        let has_replica = volume.replicas.iter().any(|replica| replica.pool.starts_with(&prefix));
        has_replica && (2..=usable).contains(&(volume.spec().replica_count as usize))
    };
    volumes
        .iter()
        .any(can_rebuild)
        .then(|| Remedy::new("Start rebuild", "start-rebuild", &[("node", &down.uid)]))
}

fn return_to_service(node: &Node) -> Option<Remedy> {
    let parameters = [("node", node.uid.as_str())];
    if !node.maintenance_reason.is_empty() {
        return Some(Remedy::new("End maintenance", "end-maintenance", &parameters));
    }
    let is_draining = node.drain.as_ref().is_some_and(|drain| !drain.done);
    let label = if is_draining { "Cancel drain" } else { "Uncordon" };
    node.cordoned.then(|| Remedy::new(label, "uncordon-node", &parameters))
}

/// Names the pool, because the disk could otherwise join another.
fn extend_pool(object: &ObjectReference, nodes: &[Node]) -> Option<Remedy> {
    nodes.iter().find_map(|node| {
        let pool = node.pools.iter().find(|pool| pool.uid == object.uid)?;
        let label = format!("Add disk to {}", object.display_name);
        Some(Remedy::new(label, "add-disk", &[("node", &node.uid), ("pool", &pool.display_name)]))
    })
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::{Condition, Pool, Replica, VolumeSpec};

    use super::*;

    fn incident(kind: &str, uid: &str) -> Incident {
        let object = Some(ObjectReference { uid: uid.to_owned(), ..ObjectReference::default() });
        Incident {
            cause: Some(Condition { kind: kind.to_owned(), object, ..Condition::default() }),
            ..Incident::default()
        }
    }

    fn node(name: &str) -> Node {
        let pool = Pool { uid: format!("pool-{name}"), display_name: "fast".to_owned(), ..Pool::default() };
        Node { uid: name.to_owned(), display_name: name.to_owned(), pools: vec![pool], ..Node::default() }
    }

    fn urls(incident: &Incident, nodes: &[Node], volumes: &[Volume]) -> Vec<String> {
        of(incident, nodes, volumes).into_iter().map(|remedy| remedy.url).collect()
    }

    #[test]
    fn form_is_filled_in_with_the_object_of_the_cause() {
        let nodes = [
            Node { cordoned: true, ..node("a") },
            Node { cordoned: true, maintenance_reason: "reboot".to_owned(), ..node("b") },
        ];
        let cases = [
            ("DeviceMissing", "d", "/actions/replace-disk?device=d"),
            ("PoolFull", "pool-b", "/actions/add-disk?node=b&pool=fast"),
            ("NodeCordoned", "a", "/actions/uncordon-node?node=a"),
            ("NodeCordoned", "b", "/actions/end-maintenance?node=b"),
        ];
        for (kind, uid, expected) in cases {
            assert_eq!(urls(&incident(kind, uid), &nodes, &[]), [expected]);
        }
        assert!(urls(&incident("NoLeader", ""), &nodes, &[]).is_empty());
    }

    #[test]
    fn rebuild_is_offered_only_if_it_can_help_and_the_absence_is_not_planned() {
        let nodes = [node("a"), node("b"), Node { unreachable: true, ..node("c") }];
        let volume = |replica_count, pool: &str| Volume {
            spec: Some(VolumeSpec { replica_count, ..VolumeSpec::default() }),
            replicas: vec![Replica { pool: pool.to_owned(), ..Replica::default() }],
            ..Volume::default()
        };
        let down = incident("NodeDown", "c");
        assert_eq!(urls(&down, &nodes, &[volume(2, "c/fast")]), ["/actions/start-rebuild?node=c"]);
        assert!(
            urls(&down, &nodes, &[volume(3, "c/fast"), volume(1, "c/fast"), volume(2, "cc/fast")]).is_empty()
        );
        assert!(urls(&Incident { planned: true, ..down }, &nodes, &[volume(2, "c/fast")]).is_empty());
    }

    #[test]
    fn project_is_offered_only_what_it_may_change() {
        assert_eq!(urls(&incident("VolumeDegraded", "db"), &[], &[]), ["/actions/edit-volume?volume=db"]);
    }
}
