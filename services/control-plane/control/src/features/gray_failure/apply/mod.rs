//! Applies the commands that change the record of gray failures (CONTROL C19, C54).

pub(super) mod dropouts;

use super::{GrayFailureCommand, Impairment};
use crate::ids::{DeviceId, NodeId};
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &GrayFailureCommand) -> Result<(), Rejection> {
    match command {
        GrayFailureCommand::SetImpairment { node, impairment } => set_impairment(state, *node, *impairment),
        GrayFailureCommand::ReleaseNode { node, dropouts } => dropouts::release(state, *node, *dropouts),
        GrayFailureCommand::SetDeviceSlow { device, is_slow } => set_slow(state, *device, *is_slow),
    }
}

fn set_impairment(state: &mut State, id: NodeId, impairment: Option<Impairment>) -> Result<(), Rejection> {
    let node = state.nodes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("node {id}")))?;
    node.impairment = impairment;
    Ok(())
}

fn set_slow(state: &mut State, id: DeviceId, is_slow: bool) -> Result<(), Rejection> {
    let device = state.devices.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("device {id}")))?;
    device.is_slow = is_slow;
    Ok(())
}
