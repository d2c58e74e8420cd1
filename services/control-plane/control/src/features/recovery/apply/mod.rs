//! Applies the commands that change what a restored control plane knows about its nodes (PROTOCOL R10).

pub(super) mod adoption;
mod deletions;
mod snapshot_adoption;

use super::RecoveryCommand;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &RecoveryCommand) -> Result<(), Rejection> {
    match command {
        RecoveryCommand::ReportVolumes { node, volumes, is_last } => {
            adoption::report_volumes(state, *node, volumes, *is_last)
        }
        RecoveryCommand::ReportLedger { node, ledger } => deletions::report_ledger(state, *node, ledger),
        RecoveryCommand::MarkNodeLost { node } => adoption::mark_lost(state, *node),
    }
}
