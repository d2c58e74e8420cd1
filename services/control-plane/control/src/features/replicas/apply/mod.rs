//! Applies the commands that change primaries, replicas and in-sync sets.

pub(super) mod data_loss;
pub(super) mod membership;
mod removals;
mod unflushed;
mod unwritten;

use super::ReplicaCommand;
use crate::state::{Outcome, Rejection, State};

/// Applies a command. A rejected one has no effect. Those with a list succeed or fail per item.
pub(crate) fn apply(state: &mut State, command: &ReplicaCommand) -> Result<Outcome, Rejection> {
    match command {
        ReplicaCommand::ChangePrimaries { moves } => return membership::change_primaries(state, moves),
        ReplicaCommand::ChangeInSyncSets { primary, changes } => {
            return membership::change_in_sync_sets(state, *primary, changes);
        }
        ReplicaCommand::ReplaceUnwrittenSets { volume, primary, primary_epoch, sets } => {
            unwritten::replace_sets(state, *volume, *primary, *primary_epoch, sets)?;
        }
        ReplicaCommand::Place { segment, epoch, new, old } => {
            membership::place(state, *segment, *epoch, *new, *old)?;
        }
        ReplicaCommand::Remove { segment, epoch, replica } => {
            membership::remove(state, *segment, *epoch, *replica)?;
        }
        ReplicaCommand::RequestRemovals { removals } => return removals::request(state, removals),
        ReplicaCommand::CancelRemovals { removals } => return removals::cancel(state, removals),
        ReplicaCommand::ConfirmRemovals { proposer, removals } => {
            return removals::confirm(state, *proposer, removals);
        }
        ReplicaCommand::AcceptDataLoss { volume, epoch, from, lost, failed_pools } => {
            data_loss::accept_data_loss(state, *volume, *epoch, *from, lost, failed_pools)?;
        }
        ReplicaCommand::ChangeUnflushed { change } => unflushed::change(state, change)?,
    }
    Ok(Outcome::Done)
}
