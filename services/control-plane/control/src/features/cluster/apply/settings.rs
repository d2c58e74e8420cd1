//! Changes the settings of the cluster.

use crate::cluster::ClusterUpdate;
use crate::state::{Rejection, State};
use crate::{encryption, rebalance};

/// Applies an update. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(super) fn update(state: &mut State, update: &ClusterUpdate) -> Result<(), Rejection> {
    if let Some(priority) = update.background_priority {
        rebalance::set_priority(state, priority);
    }
    if let Some(update) = &update.rebalance {
        rebalance::update_settings(state, update)?;
    }
    if let Some(settings) = update.trash {
        state.trash = settings;
    }
    if let Some(is_default) = update.encrypts_by_default {
        encryption::set_default(state, is_default)?;
    }
    Ok(())
}
