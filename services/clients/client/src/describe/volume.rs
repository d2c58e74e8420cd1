//! The states of a volume, its replicas and its snapshots.

use std::collections::BTreeMap;

use ashlar_proto::v1::{
    GetIoStatisticsResponse, IoRates, LocalityState, PopulationType, Replica, Snapshot, SnapshotState,
    TrashSettings, Volume, VolumeHealth,
};
use ashlar_proto::volume_claim;

use super::spec;
use crate::display::{format_interval, machine_name};

/// The volume label that holds the name of a disk in Proxmox VE.
pub const PROXMOX_NAME_LABEL: &str = "proxmox-name";

/// Returns the name that Proxmox VE has for a volume, which is the start of the volume's own name.
pub fn proxmox_disk(volume: &Volume) -> Option<&str> {
    let disk = volume.spec().labels.get(PROXMOX_NAME_LABEL)?;
    volume.display_name.strip_prefix(disk)?.starts_with('-').then_some(disk)
}

/// Returns a volume's Kubernetes claim as `NAMESPACE/NAME`.
pub fn claim(volume: &Volume) -> Option<String> {
    let claim = volume_claim(|key| volume.spec().labels.get(key).cloned())?;
    Some(format!("{}/{}", claim.namespace, claim.name))
}

/// Returns whether a primary reports that it serves a volume. If not, the volume's connections, load and replica states
/// are missing or outdated.
pub fn is_served(volume: &Volume) -> bool {
    matches!(volume.health(), VolumeHealth::Healthy | VolumeHealth::Resyncing | VolumeHealth::Degraded)
}

/// Names the hosts that are connected to a volume or have access to it. A Kubernetes worker has the name of its node.
pub fn hosts(volume: &Volume) -> Vec<String> {
    let mut hosts = BTreeMap::<&str, bool>::new();
    for nqn in volume.host_nqns.iter().chain(&volume.connected_host_nqns) {
        *hosts.entry(machine_name(nqn)).or_default() |= volume.connected_host_nqns.contains(nqn);
    }
    let describe = |(name, is_connected): (&str, bool)| {
        if is_connected || !is_served(volume) { name.to_owned() } else { format!("{name} (not connected)") }
    };
    hosts.into_iter().map(describe).collect()
}

/// Returns the replicas that are in sync and those that are desired, such as `1/2`.
pub fn replica_counts(volume: &Volume) -> String {
    let desired = volume.spec().replica_count;
    match volume.health() {
        VolumeHealth::Unspecified | VolumeHealth::Unknown => format!("?/{desired}"),
        _ => format!("{}/{desired}", volume.in_sync_replica_count),
    }
}

/// Returns what keeps hosts from a volume, if anything does.
pub fn activity(volume: &Volume) -> Option<&'static str> {
    if !volume.reverting_to.is_empty() {
        return Some("reverting");
    }
    let population = volume.population.as_ref()?;
    Some(match population.r#type() {
        PopulationType::Import => "importing",
        PopulationType::Restore | PopulationType::Unspecified => "restoring",
        PopulationType::Standby => "standby",
    })
}

/// Returns a volume's current rates, or `None` if they are unknown. `statistics` must select the volume.
pub fn current_rates(volume: &Volume, statistics: &GetIoStatisticsResponse) -> Option<IoRates> {
    // The statistics omit idle volumes, but also those that were not measured.
    let is_measured =
        statistics.current.is_some() && !statistics.unmeasured_nodes.contains(&volume.primary_node);
    statistics.volumes.get(&volume.uid).copied().or_else(|| is_measured.then(IoRates::default))
}

/// Says whether I/O is local, and if not, why.
pub fn locality(volume: &Volume) -> String {
    let status = volume.locality_status.clone().unwrap_or_default();
    let verdict = match status.state() {
        LocalityState::Unspecified => return "unknown".to_owned(),
        LocalityState::NoHost => {
            return format!("no host is connected; the volume {}", spec::locality(volume.spec()));
        }
        LocalityState::Local if !volume.spec().pinned_node.is_empty() => {
            return format!("I/O is local to node {}, to which the volume is pinned", status.host_node);
        }
        LocalityState::Local => return format!("I/O is local to node {}", status.host_node),
        LocalityState::Pending => "I/O is not local yet",
        LocalityState::Blocked | LocalityState::Remote => "I/O is not local",
    };
    if status.host_node.is_empty() && !volume.spec().pinned_node.is_empty() {
        format!("{verdict}: {}; the volume {}", status.reason, spec::locality(volume.spec()))
    } else if status.host_node.is_empty() {
        format!("{verdict}: {}", status.reason)
    } else {
        format!("{verdict}: the host runs on node {}; {}", status.host_node, status.reason)
    }
}

/// Describes the source of a clone, or a revert in progress.
pub fn origin(volume: &Volume) -> Option<String> {
    if !volume.reverting_to.is_empty() {
        return Some(format!("being reverted to snapshot {}", volume.reverting_to));
    }
    let origin = volume.origin.as_ref()?;
    let source = match (origin.volume.as_str(), origin.snapshot.as_str()) {
        ("", _) => "a deleted volume".to_owned(),
        (volume, "") => format!("an earlier state of {volume}"),
        (volume, snapshot) => format!("{volume}@{snapshot}"),
    };
    let relation = if volume.read_only { "read-only clone of" } else { "clone of" };
    let dependency = if !origin.dependent {
        "independent"
    } else if origin.flattening {
        "being flattened"
    } else {
        "shares its data"
    };
    Some(format!("{relation} {source} ({dependency})"))
}

pub fn replica_state(replica: &Replica) -> String {
    match (replica.segments_offline, replica.segments_resyncing) {
        (0, 0) if replica.reason.is_empty() => "in sync".to_owned(),
        (0, 0) => format!("unavailable: {}", replica.reason),
        (0, _) => "resyncing".to_owned(),
        _ if replica.reason.is_empty() => "offline".to_owned(),
        _ => format!("offline: {}", replica.reason),
    }
}

pub fn snapshot_state(snapshot: &Snapshot) -> &'static str {
    match snapshot.state() {
        SnapshotState::Unspecified => "unknown",
        SnapshotState::Pending => "pending",
        SnapshotState::Ready => "ready",
    }
}

pub fn trash_settings(settings: TrashSettings) -> String {
    if settings.retention_seconds == 0 {
        return "the trash is turned off, so every deletion is permanent".to_owned();
    }
    format!(
        "the trash keeps volumes for {}, or for at least {} if their space is needed",
        format_interval(settings.retention_seconds),
        format_interval(settings.minimum_seconds)
    )
}

/// Explains that the volume `name` has been undeleted without its reservation.
pub fn lost_reservation(name: &str) -> String {
    format!(
        "its reservation no longer fits, so the volume is thin now, and writes fail if a pool fills up; free space, and \
         run `ashlar volume set {name} --provisioning reserved`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_named_once_and_marked_only_if_known_to_be_disconnected() {
        let attached =
            "nqn.2026-01.io.ashlar:host.web1.0123456789abcdef.8329ea62-dee9-8004-916a-b36cca7c3201";
        // A viewer gets redacted NQNs.
        let [old_pod, new_pod] =
            ["1", "2"].map(|id| format!("nqn.2026-01.io.ashlar:csi.worker.example.{id}…"));
        let mut volume = Volume {
            health: VolumeHealth::Healthy.into(),
            host_nqns: vec![attached.to_owned(), new_pod.clone(), old_pod],
            connected_host_nqns: vec![new_pod, "nqn.2026-01.com.example:any".to_owned()],
            ..Volume::default()
        };
        assert_eq!(hosts(&volume), ["nqn.2026-01.com.example:any", "web1 (not connected)", "worker.example"]);
        volume.set_health(VolumeHealth::Unknown);
        volume.connected_host_nqns.clear();
        assert_eq!(hosts(&volume), ["web1", "worker.example"]);
    }

    #[test]
    fn in_sync_replica_on_failed_storage_is_shown_as_unavailable() {
        let mut replica = Replica { segments_in_sync: 1, ..Replica::default() };
        assert_eq!(replica_state(&replica), "in sync");
        replica.reason = "a device is missing".to_owned();
        assert_eq!(replica_state(&replica), "unavailable: a device is missing");
    }
}
