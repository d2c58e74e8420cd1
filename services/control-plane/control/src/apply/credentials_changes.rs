//! Applies the commands that change the credentials of the management API.

use super::{Rejection, credentials};
use crate::command::CredentialCommand;
use crate::state::State;

/// Applies a command. A rejected one has no effect.
pub(super) fn apply(state: &mut State, command: &CredentialCommand) -> Result<(), Rejection> {
    match command {
        CredentialCommand::Add { name, credential } => credentials::add(state, name, credential),
        CredentialCommand::Update { name, add, remove } => credentials::update(state, name, add, remove),
        CredentialCommand::Remove { name } => credentials::remove(state, name),
    }
}
