//! The command that sets whether a volume follows its host (CONTROL C72).

use super::{Rejection, paths, records};
use crate::ids::VolumeId;
use crate::state::{Locality, State};

pub(super) fn check_level(state: &State) -> Result<(), Rejection> {
    if !state.feature_level.allows_io() {
        let message = "cannot configure locality before `ashlar cluster finalize-upgrade`";
        return Err(Rejection::Invalid(message.to_owned()));
    }
    Ok(())
}

/// Also ends the effect of `ashlar volume move`, which would otherwise outrank the setting.
pub(super) fn set(state: &mut State, id: VolumeId, locality: Locality) -> Result<(), Rejection> {
    check_level(state)?;
    records::find(state, id)?.locality = locality;
    paths::clear_request(state, id);
    Ok(())
}
