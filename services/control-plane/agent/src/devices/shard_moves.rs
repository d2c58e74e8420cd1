//! Derives the engine's policy for shard moves and other background I/O from the cluster state (PROTOCOL V5, Q3).

use ashlar_control::Command;
use ashlar_control::ids::VolumeId;
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::rebalance::BackgroundPriority;
use ashlar_control::snapshots::{Access, CopyStage};
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::volumes::Volume;
use ashlar_io::SegmentIndex;
use ashlar_store::SegmentId;
use ashlar_store::qos::BackgroundShare;
use ashlar_volume::{HeadSpace, LayeredSpace, MovePolicy};

use crate::conversions::layout;
use crate::devices::revived_replicas::free_revived_replicas;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::replicas::local::excluded_devices;

/// Returns the space of a segment, unless it is provisioned like that of a plain volume (CONTROL C33).
fn layered_space(volume: &Volume, index: SegmentIndex) -> Option<LayeredSpace> {
    let history = &volume.history;
    let segment = volume.segments.get(index.position())?;
    let is_copying = volume.flatten_stage() == Some(CopyStage::Copying) && segment.parent().is_some();
    let head = match volume.access() {
        None if is_copying => HeadSpace::Thin,
        Some(Access::ReadOnly) | None => HeadSpace::None,
        Some(Access::ReadWrite) if volume.is_plain() => return None,
        Some(Access::ReadWrite) if is_copying && !history.snapshots.is_empty() => HeadSpace::Flattening,
        Some(Access::ReadWrite) if volume.spec.is_thin => HeadSpace::Thin,
        Some(Access::ReadWrite) => HeadSpace::Packed,
    };
    let usage = segment.history.usage;
    let held_bytes = if volume.has_thin_snapshots() {
        usage.excess_bytes
    } else if volume.spec.has_thick_snapshots {
        usage.held_bytes
    } else {
        0
    };
    Some(LayeredSpace { head, held_extents: held_bytes.div_ceil(EXTENT_BYTES) })
}

pub(crate) async fn reconcile_moves<E: Environment>(node: &LocalNode<E>) -> Result<(), AgentError> {
    let state = node.env().read_local().await?.state;
    let local = node.engine().state()?;
    // Until then, the member may still be replaying old log entries.
    if !node.is_registered(&state) {
        return Ok(());
    }
    let share = match state.background_priority {
        BackgroundPriority::Hosts => BackgroundShare::Low,
        BackgroundPriority::Balanced => BackgroundShare::Balanced,
        BackgroundPriority::Recovery => BackgroundShare::High,
    };
    node.engine().lanes().set_background_share(share).await?;
    let mut policy = MovePolicy::default();
    let excluded = excluded_devices(node, &state)?;
    for (id, device) in state.devices.iter().filter(|(id, _)| node.engine().devices().is_attached(**id)) {
        match &device.draining {
            None if !excluded.contains(id) && !node.engine().devices().is_read_only(*id) => {
                policy.destinations.insert(*id);
            }
            Some(replicas) if replicas.is_empty() => {
                policy.evacuating.insert(*id);
            }
            _ => {}
        }
        if device.is_slow {
            policy.slow.insert(*id);
        }
    }
    let volume = |id: &VolumeId| state.volumes.get(id);
    policy.layouts = local.replicas.keys().filter_map(|id| Some((*id, layout(volume(id)?).ok()?))).collect();
    let space = |id: SegmentId| Some((id, layered_space(volume(&id.volume)?, id.index)?));
    policy.layered = local.all_replicas().filter_map(|(id, _)| space(id)).collect();
    for (segment, replica) in policy.evacuating.iter().flat_map(|device| local.replicas_on(*device)) {
        let segment =
            volume(&segment.volume).and_then(|volume| volume.segments.get(segment.index.position()));
        if segment.is_some_and(|segment| segment.in_sync().any(|other| other != replica)) {
            policy.redundant.insert(replica);
        }
    }
    for id in local.replicas.keys() {
        if let Some(acceptance) = volume(id).and_then(|volume| volume.integrity.acceptance.as_ref()) {
            policy
                .accepted
                .insert(*id, acceptance.ranges.iter().map(|range| range.start..range.end).collect());
        }
    }
    policy.is_rebalance_paused = state.rebalance.is_paused;
    let moves = node.engine().mover().reconcile_moves(policy).await;
    start_due_scrubs(node, &state).await?;
    // Their shards belong to no replica, so they cannot move, and would keep their device from being drained.
    free_revived_replicas(node, &state).await?;
    Ok(moves?)
}

/// Has the volumes scrubbed whose damage stops a move (PROTOCOL V1).
async fn start_due_scrubs<E: Environment>(node: &LocalNode<E>, state: &State) -> Result<(), AgentError> {
    for volume in node.engine().move_tracker().due_scrubs() {
        if state.volumes.contains_key(&volume) {
            node.commit(Command::Integrity(IntegrityCommand::StartScrub { volume })).await?;
        }
        node.engine().move_tracker().forget_due_scrub(volume);
    }
    Ok(())
}
