//! Receivers that cannot be notified.

use crate::ClusterView;
use crate::health::{Condition, Kind, Object};

/// How long deliveries may fail. By then, every node that takes turns has tried.
const FAILING_AFTER_MS: u64 = 120_000;

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let receivers = view.state.receivers.iter();
    let causes = Vec::from_iter(receivers.filter_map(|(name, receiver)| {
        let cause = receiver.describe_failure(view.state)?;
        let since_ms = receiver.failure.as_ref().map_or(0, |failure| failure.since_ms);
        let has_lasted = view.now_ms.abs_diff(since_ms) >= FAILING_AFTER_MS;
        has_lasted.then(|| format!("notifications to {name} fail: {cause}"))
    }));
    if !causes.is_empty() {
        let remedy =
            "fix the mail server or webhook; `ashlar notification add --replace` sets and tests it again";
        found.push(Kind::ReconcileFailing.on(Object::Cluster, causes.join("; "), remedy));
    }
}
