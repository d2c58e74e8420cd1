//! Applies the commands that change primaries, replicas and in-sync sets.

use super::{Outcome, Rejection, data_loss, rebalance, replicas, unflushed, unwritten};
use crate::command::ReplicaCommand;
use crate::state::State;

/// Applies a command. A rejected one has no effect. Primary and in-sync changes succeed or fail per item.
pub(super) fn apply(state: &mut State, command: &ReplicaCommand) -> Result<Outcome, Rejection> {
    match command {
        ReplicaCommand::ChangePrimaries { moves } => return replicas::change_primaries(state, moves),
        ReplicaCommand::ChangeInSyncSets { primary, changes } => {
            return replicas::change_in_sync_sets(state, *primary, changes);
        }
        ReplicaCommand::ReplaceUnwrittenSets { volume, primary, primary_epoch, sets } => {
            unwritten::replace_sets(state, *volume, *primary, *primary_epoch, sets)?;
        }
        ReplicaCommand::Place { segment, epoch, new, old } => {
            replicas::place(state, *segment, *epoch, *new, *old)?;
        }
        ReplicaCommand::Remove { segment, epoch, replica } => {
            replicas::remove(state, *segment, *epoch, *replica)?;
            rebalance::complete_move(state, *replica);
        }
        ReplicaCommand::AcceptDataLoss { volume, epoch, from, lost, failed_pools } => {
            data_loss::accept(state, *volume, *epoch, *from, lost, failed_pools)?;
        }
        ReplicaCommand::ChangeUnflushed { change } => unflushed::change(state, change)?,
    }
    Ok(Outcome::Done)
}
