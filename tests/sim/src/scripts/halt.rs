//! Members that halt on a violated invariant (CONTROL C4).

use ashlar_control::operator::Request;
use ashlar_control::volumes::VolumePatch;
use ashlar_io::Bug;
use ashlar_volume::task::until;

use crate::harness::Harness;

/// Long enough for every lease and failure detector to expire, if it depended on the control plane.
const OUTAGE_S: u64 = 30;

/// All members have a bug that a resize triggers. They halt instead of applying it, hosts notice nothing, and the
/// resize takes effect once the nodes run a version without the bug.
pub(super) async fn io_continues_after_violated_invariant(h: &Harness) {
    restart_with(h, Some(Bug::GrowWithoutProvisioning)).await;
    let primary = h.primary().await;
    let before = h.volume();

    let patch = VolumePatch { bytes: Some(before.bytes + before.segment_bytes), ..VolumePatch::default() };
    let resize = Request::UpdateVolume { volume: h.volume_id(), patch };
    let is_acknowledged = until(h.sleep_ms(5_000), h.operator.execute(&resize)).await == Some(true);
    h.ensure(!is_acknowledged, "the resize was acknowledged (C4)").await;
    // The last member may never learn of the commit. It is left without a quorum.
    h.wait("a majority of the members to halt", || halted_members(h) >= 2).await;

    for _ in 0..OUTAGE_S {
        h.write(primary, 0).await;
        h.read(primary, 0).await;
        h.sleep_ms(1_000).await;
    }
    h.ensure(h.volume().bytes == before.bytes, "a member has published an invalid state (C4)").await;

    restart_with(h, None).await;
    h.ensure(h.volume().bytes > before.bytes, "a committed resize was lost (C4)").await;
}

/// Restarts all nodes, as if with another version.
async fn restart_with(h: &Harness, bug: Option<Bug>) {
    h.cluster.settings.halting_bug.set(bug);
    for machine in h.cluster.machines() {
        h.kill(machine.index);
    }
    h.settle().await;
}

fn halted_members(h: &Harness) -> usize {
    h.cluster.processes().iter().filter(|process| process.environment.raft.is_halted.get()).count()
}
