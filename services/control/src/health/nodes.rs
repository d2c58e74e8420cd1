//! Conditions of nodes.

use super::{Condition, Kind, Object};
use crate::ClusterView;
use crate::reconcile::drain::{DrainProgress, node_progress};
use crate::state::SchedulingState;

pub(super) fn check(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for (&id, node) in &view.state.nodes {
        let mut raise =
            |kind: Kind, cause: &str, remedy: &str| found.push(kind.on(Object::Node(id), cause, remedy));
        let name = &node.name;
        let if_lost = format!("if it is permanently lost, run `ashlar node remove {name}`");
        match view.report(id).map(|report| report.summary.clock_offset_ms) {
            _ if !view.state.members.contains_key(&node.member) => raise(
                Kind::NodeDown,
                "no longer a member",
                &format!("run `ashlar cluster join TOKEN --leave-current` on it; {if_lost}"),
            ),
            _ if !view.is_live(id) => {
                raise(Kind::NodeDown, "unreachable", "start ashlard on it, or check its log and its network")
            }
            None => raise(
                Kind::NodeStatusUnknown,
                "no current status report",
                "check its log, its CPU load and its link to the contacted node",
            ),
            Some(0) => {}
            Some(offset_ms) => raise(
                Kind::ClockSkew,
                &format!("clock differs from the cluster time by {offset_ms:+} ms"),
                "synchronize the clocks with NTP",
            ),
        }
        if node.scheduling != SchedulingState::Ready {
            let cause = match view.state.is_draining(id).then(|| node_progress(view, id)) {
                None => "cordoned".to_owned(),
                Some(DrainProgress { is_done: true, .. }) => "drained".to_owned(),
                Some(DrainProgress { blocked: Some(error), .. }) => format!("drain is blocked: {error}"),
                Some(progress) if progress.missing_paths.is_empty() => "draining".to_owned(),
                Some(_) => format!("drain is waiting for hosts that `ashlar node show {name}` lists"),
            };
            raise(
                Kind::NodeCordoned,
                &cause,
                &format!("run `ashlar node uncordon {name}` after the maintenance"),
            );
        }
        let failures = view.state.node_failures(id);
        if !failures.is_empty() {
            raise(
                Kind::ReconcileFailing,
                &failures.join("; "),
                "fix the cause; the task is retried automatically",
            );
        }
    }
}
