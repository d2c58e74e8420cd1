//! The command that raises the feature level.

use crate::cluster::FeatureLevel;
use crate::state::{ClusterChange, EventKind, Rejection, State};

/// Raises the feature level. The proposer has checked that all members support it, or knows that the cluster had it
/// before a recovery.
pub(super) fn set(state: &mut State, level: FeatureLevel) -> Result<(), Rejection> {
    let before = state.feature_level;
    if level < before {
        return Err(Rejection::Invalid(format!("cannot lower the feature level from {before}")));
    }
    if level > before {
        state.feature_level = level;
        state.record_event(EventKind::Cluster { change: ClusterChange::Upgraded });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::cluster::ClusterCommand;
    use crate::{Command, Entry, apply};

    #[test]
    fn feature_level_never_decreases() {
        let mut state = State::new(Uuid::nil());
        let next = FeatureLevel(FeatureLevel::NEWEST.0 + 1);
        let mut set = |level| {
            let entry = Entry {
                now_ms: 1,
                request: None,
                command: Command::Cluster(ClusterCommand::SetFeatureLevel { level }),
            };
            let is_done = apply(&mut state, &entry).is_ok();
            (is_done, state.feature_level, state.events.len())
        };
        assert_eq!(set(next), (true, next, 1));
        assert_eq!(set(next), (true, next, 1), "repeating the command records no second event");
        assert_eq!(set(FeatureLevel::NEWEST), (false, next, 1));
    }
}
