//! The part of `ashlar volume show` that is shown only for a single volume: its identity, usage, hosts and snapshots.

use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::display::{age, host_name, percent};
use ashlar_client::exit::Outcome;
use ashlar_client::naming::Naming;
use ashlar_client::requests::all_snapshots;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{GetVolumeRequest, ListSnapshotsRequest, Snapshot, Volume, VolumeHealth};

/// Time for listing the snapshots, which unlike the volume needs a quorum.
const SNAPSHOTS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a volume with its usage, and its snapshots if they can be listed.
pub(super) fn fetch(api: &ApiArgs, name: &str) -> Outcome<(Volume, Option<Vec<Snapshot>>)> {
    api.call(&format!("getting volume {name}"), async |channel| {
        let name = format!("volumes/{name}");
        let request = GetVolumeRequest { name, allow_stale: true, include_usage: true, ..Default::default() };
        let response = VolumeServiceClient::new(channel.clone()).get_volume(request).await?;
        let volume = response.into_inner().volume.unwrap_or_default();
        let request =
            ListSnapshotsRequest { volume: format!("volumes/{}", volume.uid), ..Default::default() };
        let listing = tokio::time::timeout(SNAPSHOTS_TIMEOUT, all_snapshots(channel, request)).await;
        Ok((volume, listing.ok().and_then(Result::ok).map(|listing| listing.snapshots)))
    })
}

/// Renders one line for each property. They are not wrapped, so that NQNs can be copied.
pub(super) fn render(volume: &Volume, snapshots: Option<&[Snapshot]>, latency: &str) -> String {
    let used = |bytes| format!("{} per replica ({})", format_bytes(bytes), percent(bytes, volume.size_bytes));
    let snapshots = snapshots.map(|all| match all.last() {
        Some(newest) => {
            format!("{}; the newest is {}, {}", all.len(), newest.display_name, age(newest.create_time))
        }
        None => "none".to_owned(),
    });
    let unknown = || "unknown".to_owned();
    let lines = [
        ("ID", volume.uid.clone()),
        ("NQN", volume.subsystem_nqn.clone()),
        ("replicas", format!("{} in sync", describe::volume::replica_counts(volume))),
        ("block size", format!("{} bytes", volume.spec().block_size)),
        ("write cache", describe::spec::write_cache(volume.spec()).to_owned()),
        ("used", volume.used_bytes.map_or_else(unknown, used)),
        ("latency", latency.to_owned()),
        ("snapshots", snapshots.unwrap_or_else(unknown)),
        ("locality", describe::volume::locality(volume)),
        ("hosts", hosts(volume).join(&format!("\n{:13}", ""))),
    ];
    let mut text = "\n".to_owned();
    let project =
        (!Naming::default().is_implied(&volume.project)).then(|| ("project", volume.project.clone()));
    for (name, value) in project.into_iter().chain(lines) {
        text += &format!(" {name:11} {value}\n");
    }
    text
}

fn hosts(volume: &Volume) -> Vec<String> {
    let is_known = !matches!(volume.health(), VolumeHealth::Unknown | VolumeHealth::Unavailable);
    let unlisted = volume.connected_host_nqns.iter().filter(|host| !volume.host_nqns.contains(host));
    let describe = |host: &String| {
        let connection = if volume.connected_host_nqns.contains(host) {
            "connected"
        } else if is_known {
            "not connected"
        } else {
            "connection unknown"
        };
        let access = if volume.read_only_host_nqns.contains(host) { ", read-only" } else { "" };
        format!("{} ({connection}{access})", host_name(host))
    };
    let mut hosts = Vec::new();
    if volume.allow_any_host {
        hosts.push("any host may connect".to_owned());
    }
    hosts.extend(volume.host_nqns.iter().chain(unlisted).map(describe));
    if hosts.is_empty() { vec!["none has access".to_owned()] } else { hosts }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn degraded_volume_shows_how_many_replicas_it_should_have() {
        let mut volume = Volume { in_sync_replica_count: 1, ..Volume::default() };
        volume.spec.get_or_insert_default().replica_count = 3;
        volume.set_health(VolumeHealth::Degraded);
        assert!(render(&volume, None, "idle").contains("1/3 in sync"));
    }

    #[test]
    fn what_cannot_be_observed_is_shown_as_unknown() {
        let mut volume = Volume { host_nqns: vec!["h".to_owned()], size_bytes: 1 << 30, ..Volume::default() };
        volume.set_health(VolumeHealth::Unavailable);
        assert_eq!(render(&volume, None, "idle").matches("unknown").count(), 4);
        volume.set_health(VolumeHealth::Healthy);
        volume.used_bytes = Some(1 << 28);
        volume.connected_host_nqns = vec!["other".to_owned()];
        let text = render(&volume, Some(&[]), "idle");
        for expected in ["256 MiB per replica (25.0 %)", "h (not connected)", "other (connected)", " none\n"]
        {
            assert!(text.contains(expected), "{expected} in {text}");
        }
    }
}
