//! Applies the commands that change what the choice of a primary depends on.

pub(super) mod paths;

use super::FailoverCommand;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &FailoverCommand) -> Result<(), Rejection> {
    match command {
        FailoverCommand::ReportPaths { node, changes } => paths::report(state, *node, changes),
        FailoverCommand::RequestPrimary { volume, node, paths } => {
            paths::request(state, *volume, *node, *paths)
        }
    }
}
