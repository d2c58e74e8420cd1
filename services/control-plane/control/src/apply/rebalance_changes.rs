//! Applies the commands that change the planned moves of replicas (CONTROL C22).

use super::{Rejection, rebalance};
use crate::command::RebalanceCommand;
use crate::state::State;

/// Applies a command. A rejected one has no effect.
pub(super) fn apply(state: &mut State, command: &RebalanceCommand) -> Result<(), Rejection> {
    match command {
        RebalanceCommand::SetMoves { moves } => rebalance::set_moves(state, moves),
    }
}
