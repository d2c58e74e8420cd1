//! Feature level checks and upgrade finalization.

use ashlar_control::cluster::ClusterCommand;
use ashlar_control::ids::MemberId;
use ashlar_control::state::State;
use ashlar_control::{Command, FeatureLevel, recovery};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::MemberCheck;
use tonic::Status;

use crate::plane::ControlPlane;

/// Returns a member's display name: its node's name if registered, otherwise its ID.
fn display_name(state: &State, id: MemberId) -> String {
    state
        .node_of_member(id)
        .map_or_else(|| format!("node number {id}"), |(_, node)| format!("node {}", node.name))
}

/// Returns why a member keeps the upgrade from being finalized, if it does.
fn member_blocker(state: &State, id: MemberId, checked: &[MemberCheck]) -> Option<String> {
    let name = display_name(state, id);
    let Some(check) = checked.iter().find(|check| check.id == id.0) else {
        let node = state.node_of_member(id).map_or_else(|| id.to_string(), |(_, node)| node.name.clone());
        return Some(format!(
            "{name} is unreachable; start it, or run `ashlar cluster remove {node}` if it is permanently lost"
        ));
    };
    let is_behind = check.feature_level < FeatureLevel::NEWEST.0;
    is_behind.then(|| format!("{name} runs version {}; upgrade it", check.version))
}

/// Returns the level to raise the cluster to, if any. Fails unless every node is ready for it.
fn next_level(state: &State, checked: &[MemberCheck]) -> Result<Option<FeatureLevel>, Status> {
    if state.feature_level >= FeatureLevel::NEWEST {
        return Ok(None);
    }
    let mut blockers =
        Vec::from_iter(state.members.keys().filter_map(|id| member_blocker(state, *id, checked)));
    // A restored control plane has only the members that have rejoined it.
    for (id, node) in &state.nodes {
        if recovery::awaits_report(state, *id) && !state.members.contains_key(&node.member) {
            let name = &node.name;
            blockers.push(format!(
                "node {name} has not rejoined; join it, or run `ashlar node mark-lost {name}` if it is permanently lost"
            ));
        }
    }
    if blockers.is_empty() {
        return Ok(Some(FeatureLevel::NEWEST));
    }
    Err(Reason::NotUpgraded.status(format!("not all nodes are ready: {}", blockers.join(". "))))
}

impl ControlPlane {
    /// Raises the cluster to this version's feature level and returns the resulting level.
    ///
    /// # Errors
    /// Fails if a member is unreachable or does not support that level, or there is no quorum.
    pub async fn finalize_upgrade(&self) -> Result<FeatureLevel, Status> {
        let checked = self.probe_members().await?;
        let state = self.read(State::clone).await?;
        let Some(level) = next_level(&state, &checked)? else { return Ok(state.feature_level) };
        let set = self.propose(Command::Cluster(ClusterCommand::SetFeatureLevel { level })).await?;
        set.map_err(|rejection| Reason::InvalidField.status(rejection.to_string()))?;
        tracing::info!(%level, "upgrade finalized");
        Ok(level)
    }

    /// Checks that a joining node supports the cluster's feature level.
    pub async fn check_joining_node(&self, level: u32) -> Result<(), Status> {
        check_support(FeatureLevel(level), self.read(|state| state.feature_level).await?)
    }
}

fn check_support(supported: FeatureLevel, needed: FeatureLevel) -> Result<(), Status> {
    if supported >= needed {
        return Ok(());
    }
    Err(Reason::NotUpgraded.status(format!(
        "the joining node supports feature levels up to {supported}, but the cluster is at level {needed}; install \
         the cluster's version of Ashlar on it (docs/how-to/upgrade.md)"
    )))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use ashlar_control::cluster::ControlMember;
    use ashlar_control::ids::{DiskId, Instance, NodeId};
    use ashlar_control::nodes::NodeCommand;
    use ashlar_control::recovery::{self, RecoveryCommand};
    use ashlar_control::state::ClusterChange;
    use ashlar_control::{Entry, apply};
    use uuid::Uuid;

    use super::*;

    const PREVIOUS: FeatureLevel = FeatureLevel(FeatureLevel::NEWEST.0 - 1);

    /// Nodes n1 and n2, which are ready to leave the previous level.
    struct Fixture {
        state: State,
        checked: Vec<MemberCheck>,
    }

    fn uuid(number: u64) -> Uuid {
        Uuid::from_u128(number.into())
    }

    fn member(number: u64) -> ControlMember {
        ControlMember::new(DiskId(uuid(number)), String::new())
    }

    impl Fixture {
        fn new() -> Self {
            let state = State { feature_level: PREVIOUS, ..State::new(Uuid::nil()) };
            let mut fixture = Self { state, checked: Vec::new() };
            for id in [1, 2] {
                fixture.state.members.insert(MemberId(id), member(id));
                fixture.register(id);
                let feature_level = FeatureLevel::NEWEST.0;
                fixture.checked.push(MemberCheck { id, feature_level, ..MemberCheck::default() });
            }
            fixture
        }

        fn apply(&mut self, command: Command) {
            apply(&mut self.state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
        }

        fn register(&mut self, id: u64) {
            self.apply(Command::Node(NodeCommand::Register {
                node: NodeId(uuid(id)),
                name: format!("n{id}"),
                instance: Instance(uuid(id)),
                member: MemberId(id),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            }));
        }

        fn next_level(&self) -> Result<Option<FeatureLevel>, String> {
            next_level(&self.state, &self.checked).map_err(|status| status.message().to_owned())
        }

        #[track_caller]
        fn assert_refused(&self, expected: &str) {
            let message = self.next_level().expect_err("a node is not ready");
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn joining_node_must_support_the_level_of_the_cluster() {
        check_support(FeatureLevel::NEWEST, FeatureLevel::NEWEST).expect("the versions are equal");
        check_support(FeatureLevel::NEWEST, PREVIOUS).expect("the upgrade is not finalized");
        let refused = check_support(PREVIOUS, FeatureLevel::NEWEST).expect_err("the node is behind");
        assert_eq!(Reason::from_status(&refused), Some(Reason::NotUpgraded));
    }

    #[test]
    fn finalization_requires_all_members_upgraded() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.next_level(), Ok(Some(FeatureLevel::NEWEST)));
        fixture.checked[0].feature_level = PREVIOUS.0;
        fixture.checked[0].version = "1.2.3".to_owned();
        fixture.assert_refused("node n1 runs version 1.2.3");
        fixture.checked.pop();
        fixture.assert_refused("node n2 is unreachable; start it, or run `ashlar cluster remove n2`");
        fixture.state.feature_level = FeatureLevel::NEWEST;
        assert_eq!(fixture.next_level(), Ok(None));
    }

    #[test]
    fn finalization_after_a_restore_waits_for_the_nodes_of_the_backup() {
        let mut fixture = Fixture::new();
        recovery::reset_for_recovery(&mut fixture.state, 1, MemberId(1), member(1), ClusterChange::Restored);
        fixture.register(1);
        fixture.assert_refused("node n2 has not rejoined");
        fixture.apply(Command::Recovery(RecoveryCommand::MarkNodeLost { node: NodeId(uuid(2)) }));
        assert_eq!(fixture.next_level(), Ok(Some(FeatureLevel::NEWEST)));
    }
}
