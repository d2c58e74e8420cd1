//! Applies the commands that change nodes, pools and devices.

mod devices;
mod lifecycle;
mod pool_move;

use super::NodeCommand;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &NodeCommand) -> Result<(), Rejection> {
    match command {
        NodeCommand::Register { node, name, instance, member, addresses, topology } => {
            lifecycle::register(state, *node, name, *instance, *member, addresses, topology)
        }
        NodeCommand::SetScheduling { node, scheduling } => {
            lifecycle::set_scheduling(state, *node, *scheduling)
        }
        NodeCommand::SetMaintenance { node, start } => {
            lifecycle::set_maintenance(state, *node, start.as_ref())
        }
        NodeCommand::SetDown { node, is_down } => lifecycle::set_down(state, *node, *is_down),
        NodeCommand::Rebuild { node } => lifecycle::give_up(state, *node),
        NodeCommand::AnnounceShutdown { node, instance } => {
            lifecycle::announce_shutdown(state, *node, *instance)
        }
        NodeCommand::Remove { node } => lifecycle::remove(state, *node),
        NodeCommand::SetMetadataCapacity { node, bytes } => {
            lifecycle::set_metadata_capacity(state, *node, *bytes)
        }
        NodeCommand::SetPool { pool, node, name, class, capacity_bytes, is_volatile } => {
            lifecycle::set_pool(state, *pool, *node, name, class, *capacity_bytes, *is_volatile)
        }
        NodeCommand::ReportCache { pool, report } => lifecycle::report_cache(state, *pool, report),
        NodeCommand::MovePool { pool, from, to, name } => pool_move::apply(state, *pool, *from, *to, name),
        NodeCommand::SetDevice {
            device,
            pool,
            path,
            is_missing,
            is_read_only,
            is_volatile,
            capacity_bytes,
        } => {
            let access = devices::DeviceAccess::new(*is_missing, *is_read_only);
            devices::set(state, *device, *pool, path, access, *is_volatile, *capacity_bytes)
        }
        NodeCommand::DrainDevice { device, replicas } => devices::drain(state, *device, replicas.clone()),
        NodeCommand::MarkDeviceLost { device } => devices::mark_lost(state, *device),
        NodeCommand::RemoveDevice { device } => devices::remove(state, *device),
        NodeCommand::ReportReplicaLoss { replicas, loss } => devices::record_loss(state, replicas, *loss),
    }
}
