//! Feature level checks and upgrade finalization.

use ashlar_control::ids::MemberId;
use ashlar_control::state::State;
use ashlar_control::{Command, FeatureLevel};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::MemberCheck;
use tonic::Status;

use crate::plane::ControlPlane;

/// Returns a member's display name: its node's name if registered, otherwise its ID.
fn display_name(state: &State, id: MemberId) -> String {
    state.node_of_member(id).map_or_else(|| format!("member {id}"), |(_, node)| format!("node {}", node.name))
}

/// Returns the level to raise the cluster to, if any. Fails unless every member supports it.
fn next_level(state: &State, checked: &[MemberCheck]) -> Result<Option<FeatureLevel>, Status> {
    let newest = FeatureLevel::NEWEST;
    if state.feature_level >= newest {
        return Ok(None);
    }
    let blocker = |id: MemberId| match checked.iter().find(|check| check.id == id.0) {
        None => Some(format!("{} is unreachable", display_name(state, id))),
        Some(check) if check.feature_level < newest.0 => {
            Some(format!("{} runs version {}", display_name(state, id), check.version))
        }
        Some(_) => None,
    };
    let blockers: Vec<String> = state.members.keys().filter_map(|id| blocker(*id)).collect();
    if blockers.is_empty() {
        return Ok(Some(newest));
    }
    let text = format!(
        "all nodes must run version {} or later: {}. Upgrade them, or remove those that are permanently lost",
        env!("CARGO_PKG_VERSION"),
        blockers.join(", ")
    );
    Err(Reason::NotUpgraded.status(text))
}

impl ControlPlane {
    /// Raises the cluster to this version's feature level and returns the resulting level.
    ///
    /// # Errors
    /// Fails if a member is unreachable or runs an older version, or there is no quorum.
    pub async fn finalize_upgrade(&self) -> Result<FeatureLevel, Status> {
        let checked = self.probe_members().await?;
        let (next, before) =
            self.read(move |state| (next_level(state, &checked), state.feature_level)).await?;
        let Some(level) = next? else { return Ok(before) };
        let set = self.propose(Command::SetFeatureLevel { level }).await?;
        set.map_err(|rejection| Reason::InvalidField.status(rejection.to_string()))?;
        tracing::info!(%level, "upgrade finalized");
        Ok(level)
    }

    /// Checks that a joining node supports the cluster's feature level.
    pub async fn check_joining_node(&self, level: u32) -> Result<(), Status> {
        let supported = FeatureLevel(level);
        let needed = self.read(|state| state.feature_level).await?;
        if supported >= needed {
            return Ok(());
        }
        let text = format!(
            "the joining node does not support the cluster's feature level; install version {} on it",
            env!("CARGO_PKG_VERSION")
        );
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
    fn finalization_requires_all_members_upgraded() {
        let previous = FeatureLevel::OLDEST;
        let mut state = State { feature_level: previous, ..State::new(Uuid::nil()) };
        for id in [1, 2] {
            let member = ControlMember { disk: DiskId(Uuid::from_u128(id.into())), address: String::new() };
            state.members.insert(MemberId(id), member);
        }
        let check = |id, level: FeatureLevel| MemberCheck {
            id,
            version: format!("0.{level}"),
            clock_offset_ms: 0,
            feature_level: level.0,
        };
        let rejection = |checked: &[MemberCheck]| {
            next_level(&state, checked).expect_err("not all members are upgraded").message().to_owned()
        };
        let unreachable = rejection(&[check(1, FeatureLevel::NEWEST)]);
        assert!(unreachable.contains("member 2 is unreachable"), "{unreachable}");
        let old = rejection(&[check(1, previous), check(2, FeatureLevel::NEWEST)]);
        assert!(old.contains("member 1 runs version 0.13."), "{old}");
        let all = [check(1, FeatureLevel::NEWEST), check(2, FeatureLevel::NEWEST)];
        assert_eq!(next_level(&state, &all).expect("all members are upgraded"), Some(FeatureLevel::NEWEST));
        state.feature_level = FeatureLevel::NEWEST;
        assert_eq!(next_level(&state, &[]).expect("upgrade is already finalized"), None);
    }
}
