//! Finds the policy that a request means. A volume can have several with one name, for different targets.

use ashlar_control::policies::{Policy, PolicyScope};
use ashlar_control::volumes::Volume;
use tonic::Status;

use super::invalid;
use crate::lookup::resource_id;

/// Returns the policies that belong to a volume and have this name.
pub fn find_own<'a>(volume: &'a Volume, name: &str) -> Vec<&'a Policy> {
    let all = volume.policies.iter().map(|assignment| assignment.policy.as_ref());
    all.filter(|policy| policy.scope == PolicyScope::Own && policy.name == name).collect()
}

/// Returns the one of the `candidates` for `name` that has the `target` of a request. That target need not exist,
/// because a restored control plane learns of policies that are newer than its targets.
///
/// # Errors
/// Fails if several match.
pub fn select<'a>(
    mut candidates: Vec<&'a Policy>,
    name: &str,
    target: Option<&str>,
) -> Result<Option<&'a Policy>, Status> {
    if let Some(target) = target {
        let wanted = if target.is_empty() { None } else { Some(resource_id("backupTargets", target)?) };
        candidates.retain(|policy| policy.target.as_deref() == wanted);
    }
    if candidates.len() <= 1 {
        return Ok(candidates.pop());
    }
    let options = Vec::from_iter(candidates.iter().map(|policy| match &policy.target {
        Some(target) => format!("--target {target}"),
        None => "--snapshots".to_owned(),
    }));
    Err(invalid(format!("several policies are named {name}; specify {}", options.join(" or "))))
}
