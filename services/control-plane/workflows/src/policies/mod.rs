//! Validates and sets policies (BACKUP B19).
//!
//! [`set_policy`] converts a policy from its API form and commits it. Nothing here runs a policy: the leader of the
//! control plane does.

mod edit;
mod selection;

use std::collections::BTreeSet;

use ashlar_control::ids::VolumeId;
use ashlar_control::policies::{self, Policy, PolicyCommand, PolicyRef, PolicyScope, Retention, Timing};
use ashlar_control::projects::{QualifiedName, is_project_name};
use ashlar_control::state::State;
use ashlar_control::{Command, FeatureLevel};
use ashlar_proto::names::{check_label, check_snapshot_name};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1;
use tonic::Status;

use self::edit::Mask;
pub use self::selection::{find_own, select};
use crate::backups::select_writable;
use crate::client::Client;
use crate::execution::submit;
use crate::lookup::{check_adopted, resolve_in};
use crate::scope::Scope;
use crate::volumes::spec::{LABEL_KEY_BYTES_MAX, parse_labels, parse_name};

/// Long enough for the leader to request the snapshots of several thousand volumes without a queue.
const DEFAULT_WINDOW_S: u32 = 600;

/// Maximum length of a cron expression. The record of each covered volume has a copy.
const CRON_BYTES_MAX: usize = 128;

fn invalid(text: impl ToString) -> Status {
    Reason::InvalidField.status(text.to_string())
}

/// Returns the scope of a default policy.
fn default_scope(state: &State, yields: bool) -> PolicyScope {
    if yields || state.feature_level < FeatureLevel::V0_7 { PolicyScope::Default } else { PolicyScope::All }
}

fn parse_scope(
    state: &State,
    policy: &v1::Policy,
    resolve: impl Fn(&str) -> Result<String, Status>,
) -> Result<PolicyScope, Status> {
    let has_owner = !policy.owner_volume.is_empty();
    match (has_owner, !policy.volumes.is_empty(), !policy.labels.is_empty(), policy.cluster_default) {
        (true, false, false, false) => Ok(PolicyScope::Own),
        (false, true, false, false) => {
            let mut names = BTreeSet::new();
            for name in &policy.volumes {
                names.insert(resolve(name)?);
            }
            Ok(PolicyScope::Volumes(names))
        }
        (false, false, true, false) => Ok(PolicyScope::Labels(parse_labels(policy.labels.clone())?)),
        (false, false, false, true) => Ok(default_scope(state, policy.yields)),
        _ => Err(invalid("specify exactly one of owner_volume, volumes, labels and cluster_default")),
    }
}

/// Validates a request, whose `mask` names what changes in the policy that it finds, if any.
fn parse_policy(
    state: &State,
    caller: &Scope,
    volume: Option<VolumeId>,
    mut policy: v1::Policy,
    mask: Option<Mask<'_>>,
    now_ms: u64,
) -> Result<Policy, Status> {
    policy.yields = false;
    if policy.project.is_empty() && policy.owner_volume.is_empty() {
        policy.project = caller.project().unwrap_or_default().to_owned();
    }
    // A project's policy reaches no further than its credentials would.
    let mut owner = caller.clone();
    if !policy.project.is_empty() {
        caller.check_project(&policy.project)?;
        owner = Scope::Limited(policy.project.clone());
    }
    let mut kept_scope = None;
    if let Some(mask) = mask
        && let Some(current) = mask.find_edited(state, volume, &policy)?
    {
        policy = mask.merge(current, policy);
        // The volumes that it names need not exist any more.
        kept_scope = (!mask.names_scope()).then(|| current.scope.clone());
    }
    let scope = match kept_scope {
        Some(PolicyScope::Default) => default_scope(state, false),
        Some(scope) => scope,
        None => parse_scope(state, &policy, |name| Ok(state.volume_name(resolve_in(state, &owner, name)?)))?,
    };
    let target = match policy.target.as_str() {
        "" => None,
        name => Some(select_writable(state, &owner, name)?),
    };
    parse_settings(policy, scope, target, now_ms)
}

/// Returns the volume that a policy belongs to, unless it is shared.
fn resolve_owner(state: &State, caller: &Scope, policy: &v1::Policy) -> Result<Option<VolumeId>, Status> {
    if policy.owner_volume.is_empty() {
        return Ok(None);
    }
    let id = resolve_in(state, caller, &policy.owner_volume)?;
    check_adopted(state, id)?;
    Ok(Some(id))
}

/// Validates a policy that is recovered from `target`. The volumes that it names need not exist yet.
pub(crate) fn parse_recovered(
    state: &State,
    policy: v1::Policy,
    target: &str,
    now_ms: u64,
) -> Result<Policy, Status> {
    let scope = parse_scope(state, &policy, |name| {
        let QualifiedName { project, name } = QualifiedName::parse(name);
        parse_name(project, name)
    })?;
    let target = match policy.target.strip_prefix("backupTargets/") {
        None if policy.target.is_empty() => None,
        Some(name) if name == target => Some(name.to_owned()),
        _ => return Err(invalid(format!("a recovered policy must take snapshots or use target {target}"))),
    };
    parse_settings(policy, scope, target, now_ms)
}

/// Puts single spaces between the fields, and spells the step `N/STEP` of Quartz and Kubernetes as a range. Programs
/// disagree on where that range ends for weekdays, so it stays invalid there.
fn normalize_cron(expression: &str) -> String {
    let mut ends = [59, 23, 31, 12].into_iter();
    let fields = expression.split_whitespace().map(|field| {
        let end = ends.next();
        let parts = field.split(',').map(|part| match (part.split_once('/'), end) {
            (Some((start, step)), Some(end)) if start.parse::<u8>().is_ok() => {
                format!("{start}-{end}/{step}")
            }
            _ => part.to_owned(),
        });
        Vec::from_iter(parts).join(",")
    });
    Vec::from_iter(fields).join(" ")
}

fn parse_settings(
    policy: v1::Policy,
    scope: PolicyScope,
    target: Option<String>,
    now_ms: u64,
) -> Result<Policy, Status> {
    check_snapshot_name(&policy.display_name).map_err(invalid)?;
    let timing = match (policy.interval_seconds, policy.cron.len()) {
        (seconds, 0) => Timing::Interval(seconds),
        (0, 1..=CRON_BYTES_MAX) => Timing::Cron(normalize_cron(&policy.cron)),
        (0, _) => return Err(invalid(format!("cron: must have at most {CRON_BYTES_MAX} bytes"))),
        _ => return Err(invalid("specify only one of interval_seconds and cron")),
    };
    let group_by = Some(policy.group_by).filter(|key| !key.is_empty());
    if let Some(key) = &group_by {
        check_label(key, LABEL_KEY_BYTES_MAX).map_err(|error| invalid(format!("group_by: {error}")))?;
    }
    let project = Some(policy.project).filter(|project| !project.is_empty());
    if project.as_ref().is_some_and(|project| !is_project_name(project) || scope == PolicyScope::Own) {
        return Err(invalid("project: must be the name of a project, and empty if owner_volume is set"));
    }
    let v1::Retention { last, daily, weekly, monthly } = policy.keep.unwrap_or_default();
    let mut parsed = Policy {
        name: policy.display_name,
        project,
        scope,
        target,
        timing,
        time_zone: if policy.time_zone.is_empty() { "UTC".to_owned() } else { policy.time_zone },
        window_s: policy.window_seconds.unwrap_or(DEFAULT_WINDOW_S),
        retention: Retention { last, daily, weekly, monthly },
        group_by,
        updated_ms: 0,
    };
    policies::check_timing(&parsed, now_ms).map_err(invalid)?;
    if policy.keep.is_none() {
        parsed.retention = policies::default_retention(&parsed, now_ms).map_err(invalid)?;
    }
    Ok(parsed)
}

/// Converts the settings of a policy. Volumes have their stored names. `owner_volume` is used only if the policy
/// belongs to a volume.
pub fn policy_to_proto(policy: &Policy, owner_volume: &str) -> v1::Policy {
    let Retention { last, daily, weekly, monthly } = policy.retention;
    let mut converted = v1::Policy {
        display_name: policy.name.clone(),
        project: policy.project.clone().unwrap_or_default(),
        target: policy.target.as_ref().map(|name| format!("backupTargets/{name}")).unwrap_or_default(),
        time_zone: policy.time_zone.clone(),
        window_seconds: Some(policy.window_s),
        keep: Some(v1::Retention { last, daily, weekly, monthly }),
        group_by: policy.group_by.clone().unwrap_or_default(),
        ..v1::Policy::default()
    };
    match &policy.timing {
        Timing::Interval(seconds) => converted.interval_seconds = *seconds,
        Timing::Cron(expression) => converted.cron.clone_from(expression),
    }
    match &policy.scope {
        PolicyScope::Own => owner_volume.clone_into(&mut converted.owner_volume),
        PolicyScope::Volumes(names) => converted.volumes.extend(names.iter().cloned()),
        PolicyScope::Labels(labels) => converted.labels.extend(labels.clone()),
        PolicyScope::Default | PolicyScope::All => converted.cluster_default = true,
    }
    converted.yields = policy.scope == PolicyScope::Default;
    converted
}

/// Commits a change that needs no planning.
///
/// # Errors
/// Fails if the change is rejected or there is no quorum.
pub async fn change_policies(client: &impl Client, change: PolicyCommand) -> Result<(), Status> {
    submit(client, Command::Policy(Box::new(change))).await
}

/// Creates a policy, or changes the fields in `mask`. Without a mask, all settings are replaced.
///
/// # Errors
/// Fails if a setting is invalid, or the target or a named volume does not exist.
pub async fn set_policy(
    client: &impl Client,
    policy: v1::Policy,
    mask: Option<&[String]>,
) -> Result<PolicyRef, Status> {
    let mask = mask.map(Mask::parse).transpose()?;
    let state = client.read().await?;
    let volume = resolve_owner(&state, client.scope(), &policy)?;
    let policy = parse_policy(&state, client.scope(), volume, policy, mask, client.now_ms())?;
    let reference = match volume {
        Some(volume) => PolicyRef::own(volume, &policy),
        None => PolicyRef::Shared(policy.key()),
    };
    change_policies(client, PolicyCommand::Set { policy, volume }).await?;
    Ok(reference)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_from_a_number_runs_to_the_end_of_its_field() {
        assert_eq!(normalize_cron("0\t0/6  * * * "), "0 0-23/6 * * *");
        assert_eq!(normalize_cron("5/20,7 */2 1-9/3 2/6 1/2"), "5-59/20,7 */2 1-9/3 2-12/6 1/2");
    }
}
