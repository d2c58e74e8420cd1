//! Applies the commands that change nodes, pools and devices.

use super::{Rejection, devices, nodes, pool_move};
use crate::command::NodeCommand;
use crate::state::State;

/// Applies a command. A rejected one has no effect.
pub(super) fn apply(state: &mut State, command: &NodeCommand) -> Result<(), Rejection> {
    match command {
        NodeCommand::Register { node, name, instance, member, addresses, topology } => {
            nodes::register(state, *node, name, *instance, *member, addresses, topology)
        }
        NodeCommand::SetScheduling { node, scheduling } => nodes::set_scheduling(state, *node, *scheduling),
        NodeCommand::SetMaintenance { node, start } => nodes::set_maintenance(state, *node, start.as_ref()),
        NodeCommand::SetDown { node, is_down } => nodes::set_down(state, *node, *is_down),
        NodeCommand::Rebuild { node } => nodes::give_up(state, *node),
        NodeCommand::AnnounceShutdown { node, instance } => nodes::announce_shutdown(state, *node, *instance),
        NodeCommand::Remove { node } => nodes::remove(state, *node),
        NodeCommand::SetPool { pool, node, name, class, capacity_bytes, is_volatile } => {
            nodes::set_pool(state, *pool, *node, name, class, *capacity_bytes, *is_volatile)
        }
        NodeCommand::ReportCache { pool, report } => nodes::report_cache(state, *pool, report),
        NodeCommand::SetOvercommit { pool, percent } => nodes::set_overcommit(state, *pool, *percent),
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
