//! Volumes whose policies are behind or cannot run (BACKUP B19).

use super::{Assignment, Calendar, Policies, PolicyScope, queries};
use crate::backups::describe_age;
use crate::health::{Condition, Kind, Object};
use crate::ids::VolumeId;
use crate::reconcile::Reconciler;
use crate::state::State;
use crate::volumes::Volume;
use crate::{ClusterView, snapshots};

const RETRY_REMEDY: &str = "remove the cause; the run is retried automatically";

/// Returns what is wrong with one policy of a volume.
pub fn policy_condition<'a>(
    state: &State,
    calendar: &mut Calendar<'a>,
    id: VolumeId,
    volume: &Volume,
    assignment: &'a Assignment,
) -> Option<Condition> {
    if volume.contents.awaits_population() {
        return None;
    }
    let now_ms = calendar.now_ms();
    let policy = assignment.policy.as_ref();
    let name = policy.full_name(&volume.name);
    let object = Object::Volume(id);
    if let Some(obstacle) =
        policy.target.as_ref().and_then(|target| queries::backup_obstacle(state, volume, target))
    {
        let cause = format!("policy {name} cannot back it up: {obstacle}");
        let is_lost =
            policy.target.as_ref().is_some_and(|target| !state.backups.targets.contains_key(target));
        let remedy = if is_lost && policy.scope == PolicyScope::Own {
            format!("remove the cause, or delete the policy with `ashlar backup dismiss {}`", volume.name)
        } else {
            format!("remove the cause, or change or delete policy {name}")
        };
        return Some(Kind::BackupFailing.on(object, cause, remedy));
    }
    let kind = if policy.target.is_some() { Kind::BackupOverdue } else { Kind::SnapshotOverdue };
    let runs = match calendar.runs(policy, id, volume) {
        Ok(runs) => runs,
        Err(error) => {
            return Some(kind.on(
                object,
                format!("policy {name} cannot run: {error}"),
                "set the policy again",
            ));
        }
    };
    let protected_ms = queries::protected_ms(state, id, assignment, now_ms);
    let failure = state.failures.get(&Policies::failure_key(Some(id)));
    let failure = failure.filter(|text| text.starts_with(&format!("policy {name} ")));
    if protected_ms.unwrap_or(0).max(assignment.since_ms) >= runs.expected_ms(now_ms) {
        return failure.map(|text| Kind::ReconcileFailing.on(object, text, RETRY_REMEDY));
    }
    let item = match &policy.target {
        Some(target) => format!("backup in target {target}"),
        None => "snapshot".to_owned(),
    };
    let age = |ms: u64| describe_age(now_ms.saturating_sub(ms) / 1000);
    let mut cause = match protected_ms {
        Some(ms) => format!("policy {name} is behind: the newest {item} is {} old", age(ms)),
        None => {
            format!("policy {name} is behind: there is no {item} after {}", age(assignment.since_ms))
        }
    };
    let remedy = match failure {
        Some(failure) => {
            cause += &format!("; {failure}");
            RETRY_REMEDY
        }
        None if policy.target.is_some() => {
            "check the volume and `ashlar operation list`; if uploads are too slow, run the policy less often"
        }
        None => "check the volume with `ashlar volume show`",
    };
    Some(kind.on(object, cause, remedy))
}

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let mut calendar = Calendar::new(view.now_ms);
    for (&id, volume) in &view.state.volumes {
        for assignment in &volume.policies {
            let condition = policy_condition(view.state, &mut calendar, id, volume, assignment);
            // The volume's own conditions include its failing tasks.
            let condition = condition.filter(|condition| condition.kind != Kind::ReconcileFailing);
            found.extend(condition.map(|condition| blame_short_pools(view, volume, condition)));
        }
    }
}

/// Names the pools for whose sake the runs of an overdue snapshot policy are skipped (CONTROL C33).
fn blame_short_pools(view: ClusterView<'_>, volume: &Volume, mut condition: Condition) -> Condition {
    if condition.kind != Kind::SnapshotOverdue {
        return condition;
    }
    let pools = snapshots::short_pools(view, volume);
    let Some(first) = pools.first() else { return condition };
    condition.cause +=
        &format!("; runs are skipped while pool {} is low on space", view.state.pool_name(*first));
    "free space in the pool, or add a device; the run then takes place".clone_into(&mut condition.remedy);
    condition.caused_by(pools.into_iter().map(Object::Pool))
}
