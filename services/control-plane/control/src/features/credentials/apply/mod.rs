//! Applies the commands that change the credentials of the management API.

mod logins;
mod records;

pub(crate) use self::records::check_creator;
use super::CredentialCommand;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &CredentialCommand) -> Result<(), Rejection> {
    match command {
        CredentialCommand::Add { name, credential } => records::add(state, name, credential),
        CredentialCommand::Update { name, add, remove } => records::update(state, name, add, remove),
        CredentialCommand::Renew { name, certificate, expires_at_ms, has_chosen_ttl } => {
            records::renew(state, name, certificate, *expires_at_ms, *has_chosen_ttl)
        }
        CredentialCommand::Remove { name, successor } => records::remove(state, name, successor.as_deref()),
        CredentialCommand::AddLogin(new) => logins::add(state, new),
        CredentialCommand::RedeemLogin { code_hash, secret_hash, certificate } => {
            logins::redeem(state, code_hash, secret_hash, certificate)
        }
    }
}
