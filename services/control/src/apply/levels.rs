//! What all members understand.

use super::Refusal;
use crate::level::Level;
use crate::state::{ClusterChange, Happening, State};

/// Whoever proposes it has asked all members.
pub(super) fn set(state: &mut State, level: Level) -> Result<(), Refusal> {
    let before = state.level;
    if level < before {
        return Err(Refusal::Invalid(format!("the feature level is {before}, and never falls")));
    }
    if level > before {
        state.level = level;
        state.note(Happening::Cluster { change: ClusterChange::Upgraded });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{Command, Entry, apply};

    #[test]
    fn the_level_only_rises() {
        let mut state = State { level: Level::FIRST, ..State::new(Uuid::nil()) };
        let next = Level(Level::FIRST.0 + 1);
        let mut set = |level| {
            let entry = Entry { now_ms: 1, request: None, command: Command::SetLevel { level } };
            let is_done = apply(&mut state, &entry).is_ok();
            (is_done, state.level, state.events.len())
        };
        assert_eq!(set(next), (true, next, 1));
        assert_eq!(set(next), (true, next, 1), "nothing happens twice");
        assert_eq!(set(Level::FIRST), (false, next, 1));
    }
}
