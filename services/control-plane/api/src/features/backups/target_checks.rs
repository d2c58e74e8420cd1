//! Has every node read each backup target, so that one without access is known before it becomes the primary of a
//! volume (BACKUP B14).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::backups::BackupTarget;
use ashlar_control::report::TargetCheck;
use ashlar_control::revision::StateRevision;
use ashlar_control::state::State;
use ashlar_control::{ClusterView, FeatureLevel};
use ashlar_workflows::DataClient;
use ashlar_workflows::backups::check_target;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::context::Api;

/// Time between two checks of a target that works. Each is a request to S3, or may wake the disks of a NAS.
const INTERVAL: Duration = Duration::from_hours(1);

/// Delay after the first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Time between two looks at the local state, or at the reports.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the addition of a target waits for the other nodes.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The settings of each target, and the revision at which this node first saw them.
type Targets = BTreeMap<String, (BackupTarget, StateRevision)>;

/// Checks all targets for as long as it is polled. One that hangs does not delay the others.
pub(crate) async fn run(client: &impl DataClient, api: &Api) {
    let mut targets = Targets::new();
    let checks = RefCell::new(BTreeMap::new());
    loop {
        let watching = join_all(
            targets.iter().map(|(name, (_, revision))| watch(client, api, name, *revision, &checks)),
        );
        let changed = tokio::select! {
            _ = watching, if !targets.is_empty() => continue,
            changed = next_change(client, &targets) => changed,
        };
        checks.borrow_mut().retain(|name, _| changed.get(name) == targets.get(name));
        publish(api, &checks).await;
        targets = changed;
    }
}

/// Waits until the state has other targets than `known`, and returns those.
async fn next_change(client: &impl DataClient, known: &Targets) -> Targets {
    loop {
        let Ok(state) = client.read_local().await else {
            sleep(BACKOFF_MIN).await;
            continue;
        };
        let current = Targets::from_iter(state.backups.targets.iter().map(|(name, target)| {
            let unchanged = known.get(name).filter(|(old, _)| old == target);
            (name.clone(), (target.clone(), unchanged.map_or(state.revision, |(_, revision)| *revision)))
        }));
        if current != *known {
            return current;
        }
        client.wait_for_change(state.revision).await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn watch(
    client: &impl DataClient,
    api: &Api,
    name: &str,
    revision: StateRevision,
    checks: &RefCell<BTreeMap<String, TargetCheck>>,
) {
    let mut backoff = Duration::ZERO;
    loop {
        let result = async { check_target(client, &client.read_local().await?, name).await }.await;
        backoff = if result.is_ok() { Duration::ZERO } else { (backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX) };
        let error = result.err().map(|status| status.message().to_owned());
        checks.borrow_mut().insert(name.to_owned(), TargetCheck { revision, error });
        publish(api, checks).await;
        sleep(if backoff.is_zero() { INTERVAL } else { backoff }).await;
    }
}

async fn publish(api: &Api, checks: &RefCell<BTreeMap<String, TargetCheck>>) {
    let checks = checks.borrow().clone();
    // Fails only during a shutdown.
    let _ = api.agent.report_backup_targets(checks).await;
}

/// Waits until the other storage nodes have checked a target that was set after `before`. Returns a message for each
/// that cannot read it.
pub(super) async fn wait_for_other_nodes(api: &Api, before: &State, name: &str) -> Vec<String> {
    // Older nodes do not check.
    if before.feature_level < FeatureLevel::V0_7 {
        return Vec::new();
    }
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let observed = api.plane.query(|view| results_of_others(api, view, before, name)).await;
        let results = observed.unwrap_or_default();
        if Instant::now() >= deadline || results.values().all(Option::is_some) {
            let describe = |(node, check): (String, Option<TargetCheck>)| match check {
                Some(check) => check.error.map(|error| format!("node {node} cannot read {error}")),
                None => Some(format!("node {node} has not read target {name} within {WAIT_MAX:?}")),
            };
            return results.into_iter().filter_map(describe).collect();
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the check of the current settings by each other storage node that is up, if it has reported one.
fn results_of_others(
    api: &Api,
    view: ClusterView<'_>,
    before: &State,
    name: &str,
) -> BTreeMap<String, Option<TargetCheck>> {
    let is_unchanged = before.backups.targets.get(name) == view.state.backups.targets.get(name);
    let mut nodes = BTreeSet::from_iter(view.state.pools.values().map(|pool| pool.node));
    nodes.remove(&api.agent.local().node);
    let reports = nodes.into_iter().filter(|node| !view.state.is_down(*node)).map(|node| {
        let check = view.report(node).and_then(|report| report.summary.backup_targets.get(name));
        let current = check.filter(|check| is_unchanged || check.revision > before.revision);
        (view.state.node_name(node), current.cloned())
    });
    reports.collect()
}
