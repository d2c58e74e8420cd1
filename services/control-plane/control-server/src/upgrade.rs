//! Feature level checks and upgrade finalization.

use std::collections::BTreeSet;

use ashlar_control::ids::MemberId;
use ashlar_control::state::State;
use ashlar_control::{ClusterView, Command, FeatureLevel};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::MemberCheck;
use tonic::Status;

use crate::clock::now_ms;
use crate::plane::ControlPlane;

/// Returns a member's display name: its node's name if registered, otherwise its ID.
fn display_name(state: &State, id: MemberId) -> String {
    state
        .node_of_member(id)
        .map_or_else(|| format!("node number {id}"), |(_, node)| format!("node {}", node.name))
}

/// Returns why a member keeps the upgrade from being finalized, if it does.
fn member_blocker(view: ClusterView<'_>, id: MemberId, checked: &[MemberCheck]) -> Option<String> {
    let name = display_name(view.state, id);
    let Some(check) = checked.iter().find(|check| check.id == id.0) else {
        let node =
            view.state.node_of_member(id).map_or_else(|| id.to_string(), |(_, node)| node.name.clone());
        return Some(format!(
            "{name} is unreachable; start it, or run `ashlar cluster remove {node}` if it is permanently lost"
        ));
    };
    if check.feature_level < FeatureLevel::NEWEST.0 {
        return Some(format!("{name} runs version {}; upgrade it", check.version));
    }
    let Some(report) = view.state.node_of_member(id).and_then(|(node, _)| view.report(node)) else {
        return Some(format!("{name} has not reported its devices yet; try again"));
    };
    let devices = &report.summary.upgrade_blockers;
    (!devices.is_empty()).then(|| format!("{name}: {}", devices.join("; ")))
}

/// Returns the level to raise the cluster to, if any. Fails unless every node is ready for it.
fn next_level(view: ClusterView<'_>, checked: &[MemberCheck]) -> Result<Option<FeatureLevel>, Status> {
    let state = view.state;
    if state.feature_level >= FeatureLevel::NEWEST {
        return Ok(None);
    }
    let mut blockers =
        Vec::from_iter(state.members.keys().filter_map(|id| member_blocker(view, *id, checked)));
    // A restored control plane has only the members that have rejoined it.
    for (id, node) in &state.nodes {
        if state.awaits_report(*id) && !state.members.contains_key(&node.member) {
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
    /// Fails if a member is unreachable, runs an older version or cannot convert a device, or there is no quorum.
    pub async fn finalize_upgrade(&self) -> Result<FeatureLevel, Status> {
        let checked = self.probe_members().await?;
        let state = self.read(State::clone).await?;
        let reports = self.reports().await;
        let view =
            ClusterView { state: &state, live_nodes: &BTreeSet::new(), reports: &reports, now_ms: now_ms() };
        let Some(level) = next_level(view, &checked)? else { return Ok(state.feature_level) };
        let set = self.propose(Command::SetFeatureLevel { level }).await?;
        set.map_err(|rejection| Reason::InvalidField.status(rejection.to_string()))?;
        tracing::info!(%level, "upgrade finalized");
        Ok(level)
    }

    /// Returns the names of the other nodes that are running version 0.4, beside which this version must not start.
    pub async fn incompatible_nodes(&self) -> Vec<String> {
        let Ok(state) = self.read_local(State::clone).await else { return Vec::new() };
        if state.feature_level.allows_io() {
            return Vec::new();
        }
        let checked = self.probe_members().await.unwrap_or_default();
        let old = checked.iter().filter(|check| !FeatureLevel(check.feature_level).allows_io());
        old.map(|check| display_name(&state, MemberId(check.id))).collect()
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
    use std::collections::BTreeMap;

    use ashlar_control::ids::{DiskId, Instance, NodeId};
    use ashlar_control::report::{NodeReport, Reports};
    use ashlar_control::state::{ClusterChange, ControlMember};
    use ashlar_control::{Entry, apply};
    use uuid::Uuid;

    use super::*;

    /// Nodes n1 and n2, which are ready to leave the oldest level.
    struct Fixture {
        state: State,
        reports: Reports,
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
            let state = State { feature_level: FeatureLevel::OLDEST, ..State::new(Uuid::nil()) };
            let mut fixture = Self { state, reports: Reports::default(), checked: Vec::new() };
            for id in [1, 2] {
                fixture.state.members.insert(MemberId(id), member(id));
                fixture.register(id);
                fixture.report(id, Vec::new());
                let feature_level = FeatureLevel::NEWEST.0;
                fixture.checked.push(MemberCheck { id, feature_level, ..MemberCheck::default() });
            }
            fixture
        }

        fn apply(&mut self, command: Command) {
            apply(&mut self.state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
        }

        fn register(&mut self, id: u64) {
            self.apply(Command::RegisterNode {
                node: NodeId(uuid(id)),
                name: format!("n{id}"),
                instance: Instance(uuid(id)),
                member: MemberId(id),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            });
        }

        fn report(&mut self, id: u64, blockers: Vec<String>) {
            let mut report = NodeReport::default();
            report.summary.instance = Some(Instance(uuid(id)));
            report.summary.upgrade_blockers = blockers;
            self.reports.insert(NodeId(uuid(id)), report);
        }

        fn next_level(&self) -> Result<Option<FeatureLevel>, String> {
            let live_nodes = &BTreeSet::new();
            let view = ClusterView { state: &self.state, live_nodes, reports: &self.reports, now_ms: 0 };
            next_level(view, &self.checked).map_err(|status| status.message().to_owned())
        }

        #[track_caller]
        fn assert_refused(&self, expected: &str) {
            let message = self.next_level().expect_err("a node is not ready");
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn finalization_requires_all_members_upgraded() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.next_level(), Ok(Some(FeatureLevel::NEWEST)));
        fixture.checked[0].feature_level = FeatureLevel::OLDEST.0;
        fixture.checked[0].version = "0.4.0".to_owned();
        fixture.assert_refused("node n1 runs version 0.4.0");
        fixture.checked.pop();
        fixture.assert_refused("node n2 is unreachable; start it, or run `ashlar cluster remove n2`");
        fixture.state.feature_level = FeatureLevel::NEWEST;
        assert_eq!(fixture.next_level(), Ok(None));
    }

    #[test]
    fn finalization_requires_that_all_devices_have_passed_the_check() {
        let mut fixture = Fixture::new();
        fixture.reports = Reports::default();
        fixture.report(1, Vec::new());
        fixture.assert_refused("node n2 has not reported");
        fixture.report(2, vec!["device /dev/b: unclean".to_owned()]);
        fixture.assert_refused("node n2: device /dev/b: unclean");
    }

    #[test]
    fn finalization_after_a_restore_waits_for_the_nodes_of_the_backup() {
        let mut fixture = Fixture::new();
        fixture.state.reset_for_recovery(1, MemberId(1), member(1), ClusterChange::Restored);
        fixture.register(1);
        fixture.assert_refused("node n2 has not rejoined");
        fixture.apply(Command::MarkNodeLost { node: NodeId(uuid(2)) });
        assert_eq!(fixture.next_level(), Ok(Some(FeatureLevel::NEWEST)));
    }
}
