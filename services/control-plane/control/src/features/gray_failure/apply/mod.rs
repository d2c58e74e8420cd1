//! Applies the commands that change the record of gray failures (CONTROL C19, C54).

pub(super) mod stability;

use super::{GrayFailureCommand, Impairment, queries};
use crate::ids::{DeviceId, NodeId};
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &GrayFailureCommand) -> Result<(), Rejection> {
    match command {
        GrayFailureCommand::SetImpairment { node, impairment } => set_impairment(state, *node, *impairment)?,
        GrayFailureCommand::SetDeviceSlow { device, is_slow } => set_slow(state, *device, *is_slow)?,
        GrayFailureCommand::ReleaseNode { node } => stability::release(state, *node)?,
        GrayFailureCommand::AgeFaults { seconds } => stability::age(state, *seconds),
        GrayFailureCommand::ExcuseOutage {} => stability::excuse_all(state),
    }
    Ok(())
}

fn set_impairment(state: &mut State, id: NodeId, impairment: Option<Impairment>) -> Result<(), Rejection> {
    let was_slow = queries::has_slow_part(state, id);
    let node = state.nodes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("node {id}")))?;
    node.impairment = impairment;
    stability::on_speed_change(state, id, was_slow);
    Ok(())
}

fn set_slow(state: &mut State, id: DeviceId, is_slow: bool) -> Result<(), Rejection> {
    let not_found = || Rejection::NotFound(format!("device {id}"));
    let node = state.devices.get(&id).and_then(|device| state.node_of(device.pool)).ok_or_else(not_found)?;
    let was_slow = queries::has_slow_part(state, node);
    state.devices.get_mut(&id).ok_or_else(not_found)?.is_slow = is_slow;
    stability::on_speed_change(state, node, was_slow);
    Ok(())
}
