//! Applies the commands that change the planned moves of replicas (CONTROL C22).

pub(super) mod moves;

use super::RebalanceCommand;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &RebalanceCommand) -> Result<(), Rejection> {
    match command {
        RebalanceCommand::SetMoves { moves } => moves::set_moves(state, moves),
    }
}
