//! Applies the commands that change volumes.

mod create;
mod delete;
mod filesystems;
pub(super) mod records;
mod reservations;
mod update;

use super::VolumeCommand;
use crate::apply::atomically;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &VolumeCommand) -> Result<(), Rejection> {
    match command {
        VolumeCommand::Create(request) => atomically(state, |next| create::create(next, request)),
        VolumeCommand::Update(request) => atomically(state, |next| update::update(next, request)),
        VolumeCommand::Delete { volume, deletion } => delete::delete(state, *volume, *deletion),
        VolumeCommand::RecordFormat { volume, host, format } => {
            filesystems::record(state, *volume, host, format)
        }
        VolumeCommand::SetReservations { volume, primary, primary_epoch, record } => {
            reservations::set(state, *volume, *primary, *primary_epoch, record)
        }
        VolumeCommand::ClearReservations { volume } => reservations::clear(state, *volume),
        VolumeCommand::ClearTombstones { pool, replicas } => delete::clear_tombstones(state, *pool, replicas),
    }
}
