//! Applies the commands that change the members, the settings and the feature level of the cluster.

mod feature_level;
mod join_tokens;
mod settings;

use super::ClusterCommand;
use crate::apply::atomically;
use crate::state::{Rejection, State};

/// Applies a command. A rejected one has no effect.
pub(crate) fn apply(state: &mut State, command: &ClusterCommand) -> Result<(), Rejection> {
    match command {
        ClusterCommand::AddToken { hash, expires_at_ms, creator } => {
            join_tokens::add(state, hash, *expires_at_ms, creator.as_ref())
        }
        ClusterCommand::UseToken { hash, disk } => join_tokens::redeem(state, hash, *disk),
        ClusterCommand::SetAddress { member, disk, address, fallback_addresses, previous, token } => {
            join_tokens::set_address(state, *member, *disk, address, fallback_addresses, *previous, *token)
        }
        ClusterCommand::Update { update } => atomically(state, |next| settings::update(next, update)),
        ClusterCommand::SetFeatureLevel { level } => feature_level::set(state, *level),
    }
}
