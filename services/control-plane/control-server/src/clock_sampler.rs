//! Samples the members' clocks, from which [`crate::clock`] derives the cluster time.

use std::sync::Weak;
use std::time::Duration;

use ashlar_control::cluster::VOTERS_MAX;
use ashlar_control::raft::Identity;

use crate::clock::record_sample;
use crate::plane::ControlPlane;
use crate::raft_driver::RaftHandle;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// The interval while no majority responds.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the member stops.
pub(crate) async fn run(plane: Weak<ControlPlane>, raft: Weak<RaftHandle>, local: Identity) {
    while raft.strong_count() > 0
        && let Some(plane) = plane.upgrade()
    {
        let members = plane.probe_some(VOTERS_MAX).await.unwrap_or_default();
        let member_count =
            plane.read_local(|state| state.members.len().min(VOTERS_MAX)).await.unwrap_or_default();
        drop(plane);
        let others = members.iter().filter(|member| member.id != local.id.0);
        record_sample(others.map(|member| member.clock_offset_ms));
        let has_majority = member_count > 0 && members.len() > member_count / 2;
        tokio::time::sleep(if has_majority { SAMPLE_INTERVAL } else { RETRY_INTERVAL }).await;
    }
}
