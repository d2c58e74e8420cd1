//! Applies the commands that change hosts, their keys and their access to volumes.

use super::{Rejection, atomically, attachments, host_bindings, host_keys, host_registry, hosts};
use crate::command::HostCommand;
use crate::state::State;

/// Applies a command. A rejected one has no effect.
pub(super) fn apply(state: &mut State, command: &HostCommand) -> Result<(), Rejection> {
    match command {
        HostCommand::Grant(grant) => atomically(state, |next| hosts::grant(next, grant)),
        HostCommand::Attach { attachment } => atomically(state, |next| attachments::attach(next, attachment)),
        HostCommand::Bind { volume, host, binding, keys } => {
            atomically(state, |next| host_bindings::bind(next, *volume, host, binding, keys))
        }
        HostCommand::Register { name } => host_registry::register(state, name),
        HostCommand::Change { nqn, change } => host_keys::change(state, nqn, change),
        HostCommand::Revoke { volume, host } => hosts::revoke(state, *volume, host),
        HostCommand::CompleteRevocation { volume, host } => hosts::complete_revocation(state, *volume, host),
    }
}
