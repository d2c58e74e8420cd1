//! A primary's report on its volumes: replicas, scrub and connected hosts.

use std::collections::BTreeMap;

use ashlar_control::ids::VolumeId;
use ashlar_control::volumes::subsystem;
use ashlar_proto::v1::{BlockCounts, Replica, Resync, Scrub, ScrubStage, Volume};
use ashlar_volume::status::{self, ReplicaStatus, ScrubProgress, VolumeStatus};

use crate::context::target_view::TargetView;
use crate::convert::timestamp;

/// Converts the status of locally served volumes to API form, including their connected hosts.
pub(crate) async fn with_hosts(volumes: Vec<VolumeStatus>, target: &dyn TargetView) -> Vec<Volume> {
    if volumes.is_empty() {
        // Avoid a round trip to the cores.
        return Vec::new();
    }
    let mut hosts_by_subsystem = BTreeMap::<String, Vec<String>>::new();
    // Unresponsive cores are reported by the health check.
    for connected in target.connected().await.unwrap_or_default() {
        let hosts = hosts_by_subsystem.entry(connected.subsystem.to_string()).or_default();
        hosts.push(connected.host.to_string());
    }
    let mut volumes = Vec::from_iter(volumes.into_iter().map(status_to_proto));
    for volume in &mut volumes {
        if let Ok(id) = volume.uid.parse().map(VolumeId)
            && let Some(mut hosts) = hosts_by_subsystem.remove(&subsystem(id))
        {
            // A host is listed once for each of its controllers.
            hosts.dedup();
            volume.connected_host_nqns = hosts;
        }
    }
    volumes
}

fn status_to_proto(volume: VolumeStatus) -> Volume {
    Volume {
        uid: volume.id,
        replicas: volume.replicas.into_iter().map(replica).collect(),
        blocks: Some(BlockCounts {
            corrupted: volume.corrupted_blocks,
            repaired: volume.repaired_blocks,
            lost: volume.lost_blocks,
            copied: volume.copied_blocks,
        }),
        scrub: Some(scrub(volume.scrub)),
        ..Volume::default()
    }
}

fn replica(replica: ReplicaStatus) -> Replica {
    let resync = Resync {
        done_bytes: replica.done_bytes,
        total_bytes: replica.total_bytes,
        bytes_per_second: replica.bytes_per_s as u64,
        remaining: replica.eta_s.map(|seconds| prost_types::Duration { seconds: seconds as i64, nanos: 0 }),
    };
    Replica {
        pool: replica.pool,
        segments_in_sync: replica.in_sync,
        segments_resyncing: replica.resyncing,
        segments_offline: replica.offline,
        resync: (replica.resyncing > 0).then_some(resync),
        reason: replica.reason.unwrap_or_default(),
    }
}

fn scrub(scrub: ScrubProgress) -> Scrub {
    let stage = match scrub.stage {
        status::ScrubStage::Running => ScrubStage::Running,
        status::ScrubStage::Interrupted => ScrubStage::Interrupted,
        status::ScrubStage::Waiting => ScrubStage::Waiting,
    };
    Scrub {
        stage: stage.into(),
        done_bytes: scrub.done_bytes,
        verified_bytes: scrub.verified_bytes,
        bad_blocks: scrub.bad_blocks,
        divergent_blocks: scrub.divergent_blocks,
        lost_blocks: scrub.lost_blocks,
        unread_blocks: scrub.unread_blocks,
        start_time: scrub.started_s.map(timestamp),
        end_time: scrub.ended_s.map(timestamp),
    }
}
