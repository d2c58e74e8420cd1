//! Applies the commands that change volumes.

use super::{Rejection, atomically, filesystems, reservations, volume_creation, volume_update, volumes};
use crate::command::VolumeCommand;
use crate::state::State;

/// Applies a command. A rejected one has no effect.
pub(super) fn apply(state: &mut State, command: &VolumeCommand) -> Result<(), Rejection> {
    match command {
        VolumeCommand::Create(request) => atomically(state, |next| volume_creation::create(next, request)),
        VolumeCommand::Update(request) => atomically(state, |next| volume_update::update(next, request)),
        VolumeCommand::Delete { volume, deletion } => volumes::delete(state, *volume, *deletion),
        VolumeCommand::RecordFormat { volume, host, format } => {
            filesystems::record(state, *volume, host, format)
        }
        VolumeCommand::SetReservations { volume, primary, primary_epoch, record } => {
            reservations::set(state, *volume, *primary, *primary_epoch, record)
        }
        VolumeCommand::ClearReservations { volume } => reservations::clear(state, *volume),
        VolumeCommand::ClearTombstones { pool, replicas } => {
            volumes::clear_tombstones(state, *pool, replicas)
        }
    }
}
