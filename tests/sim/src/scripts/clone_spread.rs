//! Clones that leave the pools of their source (CONTROL C48).

use ashlar_control::operator::Request;
use ashlar_control::placement::pending_segments;
use ashlar_control::snapshots::Access;
use ashlar_control::volumes::{Segment, SpecPatch, VolumePatch};

use crate::harness::Harness;

/// The primary of a copy loses power. The copy then moves, and its clone outlives the original.
pub(super) async fn clone_inherits_from_a_copy(h: &Harness) {
    h.overwrite().await;
    let original = h.volume_id();
    let source = h.snapshot().await;
    h.overwrite().await;
    let pools = h.volume().pools();
    let node = h.primary().await;
    let copy = h.retry("copy a snapshot", async || h.operator.copy_snapshot(source, 2).await).await;
    h.sleep_ms(h.random().below(500)).await;
    h.cut_power(node);
    h.start(node);
    let is_ready = || {
        let state = h.cluster.state();
        state.volumes[&copy].depth() == 0 && pending_segments(&state, &state.volumes[&copy]) == 0
    };
    h.wait("the copy", is_ready).await;
    let clone = h.clone_snapshot(source, Access::ReadWrite).await;
    h.select(clone);
    let parents = Vec::from_iter(h.volume().segments.iter().filter_map(Segment::parent));
    h.ensure(parents == [copy] && h.volume().pools() != pools, "the clone does not use the copy").await;
    h.verify().await;
    h.delete_snapshot(source).await;
    h.select(original);
    h.delete_volume().await;
    h.select(clone);
    h.verify().await;
    h.wait("the end of the copy", || h.cluster.state().volumes.len() == 1).await;
    h.verify().await;
}

/// A clone gets more replicas than its source has, and is read from the new one.
pub(super) async fn clone_outgrows_its_source(h: &Harness) {
    h.overwrite().await;
    let [.., spare] = h.roles::<3>().await;
    h.select(h.clone_snapshot(h.snapshot().await, Access::ReadWrite).await);
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
    h.execute(Request::UpdateVolume { volume: h.volume_id(), patch }).await;
    h.overwrite().await;
    h.wait("the third replica", || h.is_in_sync(spare)).await;
    h.switch_over(spare).await;
    h.verify().await;
}
