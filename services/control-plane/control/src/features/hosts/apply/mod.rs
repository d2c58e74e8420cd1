//! Applies the commands that change hosts, their keys and their access to volumes.

mod attachments;
mod bindings;
pub(super) mod grants;
mod holders;
pub(super) mod keys;
pub(super) mod registry;

use super::HostCommand;
use crate::apply::atomically;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &HostCommand) -> Result<(), Rejection> {
    match command {
        HostCommand::Grant(grant) => atomically(state, |next| grants::grant(next, grant)),
        HostCommand::Attach { attachment } => atomically(state, |next| attachments::attach(next, attachment)),
        HostCommand::Bind { volume, host, binding, keys, claim } => atomically(state, |next| {
            bindings::bind(next, *volume, host, binding, keys)?;
            claim.as_ref().map_or(Ok(()), |claim| bindings::claim(next, *volume, host, claim))
        }),
        HostCommand::SetHolder(request) => holders::set_holder(state, request),
        HostCommand::PinHolder(request) => holders::pin_holder(state, request),
        HostCommand::Register { name } => registry::register(state, name),
        HostCommand::Change { nqn, change } => keys::change(state, nqn, change),
        HostCommand::Revoke { volume, host } => grants::revoke(state, *volume, host),
        HostCommand::CompleteRevocation { volume, host } => grants::complete_revocation(state, *volume, host),
    }
}
