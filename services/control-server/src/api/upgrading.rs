//! Feature levels: what members may use of what their version brought.

use ashlar_control::ids::MemberId;
use ashlar_control::state::State;
use ashlar_control::{Command, Level};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::MemberCheck;
use tonic::Status;

use crate::plane::ControlPlane;

/// A member as its cluster knows it, by the name of its node if that has registered.
fn called(state: &State, id: MemberId) -> String {
    state.node_with(id).map_or_else(|| format!("member {id}"), |(_, node)| format!("node {}", node.name))
}

/// The level that all members understand, if there is a newer one than the cluster has.
fn next(state: &State, checked: &[MemberCheck]) -> Result<Option<Level>, Status> {
    let wanted = Level::NEWEST;
    if state.level >= wanted {
        return Ok(None);
    }
    let obstacle = |id: MemberId| match checked.iter().find(|check| check.id == id.0) {
        None => Some(format!("{} does not answer", called(state, id))),
        Some(check) if check.level < wanted.0 => {
            Some(format!("{} runs version {}", called(state, id), check.version))
        }
        Some(_) => None,
    };
    let obstacles: Vec<String> = state.members.keys().filter_map(|id| obstacle(*id)).collect();
    if obstacles.is_empty() {
        return Ok(Some(wanted));
    }
    let text = format!(
        "all nodes must run version {} or later: {}. Upgrade them, or remove those that are gone for good",
        env!("CARGO_PKG_VERSION"),
        obstacles.join(", ")
    );
    Err(Reason::NotUpgraded.status(text))
}

impl ControlPlane {
    /// Raises the cluster's feature level to what all members understand, and returns it.
    ///
    /// # Errors
    /// One of them runs an earlier version or does not answer, or no quorum does.
    pub(super) async fn finalize_upgrade(&self) -> Result<Level, Status> {
        let checked = self.greet_members().await?;
        let (next, before) = self.read(move |state| (next(state, &checked), state.level)).await?;
        let Some(level) = next? else { return Ok(before) };
        let set = self.propose(Command::SetLevel { level }).await?;
        set.map_err(|refusal| Reason::InvalidField.status(refusal.to_string()))?;
        tracing::info!(%level, "the upgrade is finalized");
        Ok(level)
    }

    /// A node that joins understands all that the cluster uses.
    pub(super) async fn check_newcomer(&self, level: u32) -> Result<(), Status> {
        let (knows, needed) = (Level(level), self.read(|state| state.level).await?);
        if knows >= needed {
            return Ok(());
        }
        let text = format!(
            "the node runs an earlier version than the cluster needs: install version {} there, as here",
            env!("CARGO_PKG_VERSION")
        );
        Err(Reason::NotUpgraded.status(text))
    }

    /// A command that earlier versions do not know waits until there are none.
    pub(crate) async fn check_level(&self, command: &Command) -> Result<(), Status> {
        let needed = command.level();
        if needed == Level::FIRST {
            return Ok(());
        }
        let level = self.read(|state| state.level).await?;
        if needed <= level {
            return Ok(());
        }
        let text = "the cluster is being upgraded, and nodes with the version before would not understand this: when all \
                    have the new one, `ashlar cluster finalize-upgrade` allows it";
        Err(Reason::NotUpgraded.status(text))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_control::ids::DiskId;
    use ashlar_control::state::ControlMember;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn an_upgrade_is_finalized_when_every_member_has_the_new_version() {
        let previous = Level(1);
        let mut state = State { level: previous, ..State::new(Uuid::nil()) };
        for id in [1, 2] {
            let member = ControlMember { disk: DiskId(Uuid::from_u128(id.into())), address: String::new() };
            state.members.insert(MemberId(id), member);
        }
        let check = |id, level: Level| MemberCheck {
            id,
            version: format!("0.{level}"),
            clock_ahead_ms: 0,
            level: level.0,
        };
        let refused = |checked: &[MemberCheck]| {
            next(&state, checked).expect_err("not all have it").message().to_owned()
        };
        let silent = refused(&[check(1, Level::NEWEST)]);
        assert!(silent.contains("member 2 does not answer"), "{silent}");
        let old = refused(&[check(1, previous), check(2, Level::NEWEST)]);
        assert!(old.contains("member 1 runs version 0.1."), "{old}");
        let all = [check(1, Level::NEWEST), check(2, Level::NEWEST)];
        assert_eq!(next(&state, &all).expect("all have it"), Some(Level::NEWEST));
        state.level = Level::NEWEST;
        assert_eq!(next(&state, &[]).expect("it was done"), None);
    }
}
