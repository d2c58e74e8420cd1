//! `PolicyService` handlers, and schedules in API form.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_control::calendar::Calendar;
use ashlar_control::command::PolicyChange;
use ashlar_control::health::policy_condition;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::{Access, Assignment, Policy, PolicyScope, QualifiedName, State, Timing, Volume};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1;
use ashlar_proto::v1::policy_service_server::PolicyService;
use ashlar_workflows::Client as _;
use ashlar_workflows::lookup::resource_id;
use ashlar_workflows::policies::policy_to_proto;
use ashlar_workflows::scope::{Scope, relative_name};
use prost_types::Timestamp;
use tonic::{Request, Response, Status};

use crate::context::Api;

/// Keeps the names in a response of ListPolicies below 200 KiB.
const UNPROTECTED_VOLUMES_MAX: usize = 1000;

type Reply<T> = Result<Response<T>, Status>;

fn time(ms: u64) -> Option<Timestamp> {
    UNIX_EPOCH.checked_add(Duration::from_millis(ms)).map(Into::into)
}

fn interval_s(policy: &Policy) -> u32 {
    match policy.timing {
        Timing::Interval(seconds) => seconds,
        Timing::Cron(_) => 0,
    }
}

fn schedule_to_proto(policy: &Policy) -> v1::SnapshotSchedule {
    v1::SnapshotSchedule {
        display_name: policy.name.clone(),
        interval_seconds: interval_s(policy),
        keep: policy.retention.last,
    }
}

pub(crate) fn snapshot_schedules(state: &State, id: VolumeId, volume: &Volume) -> Vec<v1::SnapshotSchedule> {
    let all = state.schedules_of(id, volume);
    all.iter()
        .filter(|item| item.policy.target.is_none())
        .map(|item| schedule_to_proto(&item.policy))
        .collect()
}

pub(crate) fn backup_schedules(state: &State, scope: &Scope) -> Vec<v1::BackupSchedule> {
    let implied = scope.lookup_project(state);
    let mut all = Vec::new();
    for (id, volume) in state.known_volumes().filter(|(_, volume)| scope.lists(volume.project())) {
        for Assignment { policy, last_ms, .. } in state.schedules_of(id, volume) {
            let Some(target) = &policy.target else { continue };
            all.push(v1::BackupSchedule {
                volume: format!("volumes/{}", relative_name(&volume.name, implied)),
                target: format!("backupTargets/{target}"),
                policy: Some(schedule_to_proto(&policy)),
                next_time: Calendar::new(last_ms).next_ms(&policy).ok().and_then(time),
            });
        }
    }
    all
}

/// Converts policies as of one state and time, for one caller.
struct Converter<'a> {
    state: &'a State,
    scope: &'a Scope,
    /// The project of the volume names that have none.
    implied: &'a str,
    calendar: Calendar<'a>,
}

impl<'a> Converter<'a> {
    fn new(state: &'a State, scope: &'a Scope, now_ms: u64) -> Self {
        Self { state, scope, implied: scope.lookup_project(state), calendar: Calendar::new(now_ms) }
    }

    fn volume(&mut self, id: VolumeId, volume: &Volume, assignment: &'a Assignment) -> v1::PolicyVolume {
        let policy = assignment.policy.as_ref();
        let skipped = volume.history.population.is_some();
        let next_ms = match self.calendar.runs(policy, id, volume) {
            Ok(runs) if !skipped && assignment.last_ms < runs.latest_ms => Some(runs.latest_ms),
            Ok(runs) if !skipped => Some(runs.next_ms),
            _ => None,
        };
        let condition = policy_condition(self.state, &mut self.calendar, id, volume, assignment);
        v1::PolicyVolume {
            volume: relative_name(&volume.name, self.implied),
            group: policy.group_of(&volume.labels).unwrap_or_default().to_owned(),
            newest_time: self.state.protected_ms(id, assignment, self.calendar.now_ms()).and_then(time),
            next_time: next_ms.and_then(time),
            skipped,
            condition: condition.map(|condition| crate::health::to_proto(self.state, &condition)),
        }
    }

    fn policy(&mut self, policy: &'a Policy, covered: &[v1::PolicyVolume]) -> v1::Policy {
        let mut converted = v1::Policy {
            volume_count: covered.len() as u32,
            behind_count: covered.iter().filter(|volume| volume.condition.is_some()).count() as u32,
            next_time: self.calendar.next_ms(policy).ok().and_then(time),
            ..policy_to_proto(policy)
        };
        converted.volumes.retain(|name| self.scope.contains(QualifiedName::parse(name).project));
        for name in &mut converted.volumes {
            *name = relative_name(name, self.implied);
        }
        if converted.schedule {
            converted.volumes.extend(covered.iter().map(|covered| covered.volume.clone()));
        }
        converted
    }
}

fn list(state: &State, scope: &Scope, now_ms: u64) -> v1::ListPoliciesResponse {
    let mut converter = Converter::new(state, scope, now_ms);
    let mut response = v1::ListPoliciesResponse::default();
    let mut covered = BTreeMap::<String, Vec<_>>::new();
    let mut schedules = Vec::new();
    for (&id, volume) in state.volumes.iter().filter(|(_, volume)| scope.lists(volume.project())) {
        let policies = &volume.history.policies;
        if volume.history.access == Access::ReadWrite
            && !volume.is_trashed()
            && policies.iter().all(|item| item.policy.target.is_none())
        {
            response.volumes_without_backups += 1;
            response.unprotected_volumes.push(v1::ObjectReference {
                r#type: "volume".to_owned(),
                uid: id.to_string(),
                display_name: relative_name(&volume.name, converter.implied),
            });
        }
        for assignment in policies {
            let converted = converter.volume(id, volume, assignment);
            if assignment.policy.scope == PolicyScope::Own {
                schedules.push(converter.policy(&assignment.policy, &[converted]));
            } else {
                covered.entry(assignment.policy.key()).or_default().push(converted);
            }
        }
    }
    for (key, policy) in &state.policies {
        let volumes = covered.remove(key).unwrap_or_default();
        if !volumes.is_empty() || scope.project().is_none() || policy.project.as_deref() == scope.project() {
            response.policies.push(converter.policy(policy, &volumes));
        }
    }
    schedules.sort_by(|a, b| a.volumes.cmp(&b.volumes));
    response.policies.extend(schedules);
    response.unprotected_volumes.sort_by(|a, b| a.display_name.cmp(&b.display_name));
    response.unprotected_volumes.truncate(UNPROTECTED_VOLUMES_MAX);
    response
}

/// Returns the key of the policy that the caller means by `NAME` or `PROJECT/NAME`, unless it is out of reach.
fn key_of(scope: &Scope, name: &str) -> Option<String> {
    match (name.split_once('/'), scope.project()) {
        (Some((project, _)), _) => scope.contains(project).then(|| name.to_owned()),
        (None, Some(project)) => Some(format!("{project}/{name}")),
        (None, None) => Some(name.to_owned()),
    }
}

fn not_found(name: &str) -> Status {
    Reason::NoSuchResource.status(format!(
        "policy {name} not found; see `ashlar policy list`, or for a schedule `ashlar backup schedule list` or \
         `ashlar snapshot schedule list`"
    ))
}

/// Looks up a policy. A project sees one of the cluster only if that covers any of its volumes.
fn find<'a>(state: &'a State, scope: &Scope, name: &str) -> Option<&'a Policy> {
    if let Some(policy) = state.policies.get(&key_of(scope, name)?) {
        return Some(policy.as_ref());
    }
    let policy = state.policies.get(name)?;
    let mut assignments = scope.volumes(state).flat_map(|(_, volume)| &volume.history.policies);
    assignments.any(|assignment| assignment.policy == *policy).then_some(policy.as_ref())
}

fn get(state: &State, scope: &Scope, name: &str, now_ms: u64) -> Result<v1::GetPolicyResponse, Status> {
    let policy = find(state, scope, name).ok_or_else(|| not_found(name))?;
    let mut converter = Converter::new(state, scope, now_ms);
    let mut volumes = Vec::new();
    for (&id, volume) in state.volumes.iter().filter(|(_, volume)| scope.contains(volume.project())) {
        let assignment = volume.history.policies.iter().find(|assignment| *assignment.policy == *policy);
        volumes.extend(assignment.map(|assignment| converter.volume(id, volume, assignment)));
    }
    volumes.sort_by(|a, b| a.volume.cmp(&b.volume));
    Ok(v1::GetPolicyResponse { policy: Some(converter.policy(policy, &volumes)), volumes, stale: false })
}

#[tonic::async_trait]
impl PolicyService for Api {
    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> Reply<v1::SetPolicyResponse> {
        let policy = request.into_inner().policy.unwrap_or_default();
        let key = self.workflows().set_policy(policy).await?;
        let state = self.plane.read(State::clone).await?;
        let v1::GetPolicyResponse { policy, volumes, .. } = get(&state, &self.scope, &key, self.now_ms())?;
        Ok(Response::new(v1::SetPolicyResponse { policy, volumes }))
    }

    async fn list_policies(
        &self,
        request: Request<v1::ListPoliciesRequest>,
    ) -> Reply<v1::ListPoliciesResponse> {
        let read = self.read_state(request.get_ref().allow_stale).await?;
        let response = list(&read.state, &self.scope, self.now_ms());
        Ok(Response::new(v1::ListPoliciesResponse { stale: read.is_stale(), ..response }))
    }

    async fn get_policy(&self, request: Request<v1::GetPolicyRequest>) -> Reply<v1::GetPolicyResponse> {
        let read = self.read_state(request.get_ref().allow_stale).await?;
        let key = resource_id("policies", &request.get_ref().name)?;
        let response =
            get(&read.state, &self.scope, key, self.now_ms()).map_err(|error| read.lookup_error(error))?;
        Ok(Response::new(v1::GetPolicyResponse { stale: read.is_stale(), ..response }))
    }

    async fn delete_policy(
        &self,
        request: Request<v1::DeletePolicyRequest>,
    ) -> Reply<v1::DeletePolicyResponse> {
        let requested = resource_id("policies", &request.get_ref().name)?;
        let state = self.plane.read(State::clone).await?;
        let name = find(&state, &self.scope, requested).ok_or_else(|| not_found(requested))?.key();
        if let Some(project) = self.scope.project()
            && !name.contains('/')
        {
            return Err(Reason::NotAllowed.status(format!(
                "policy {name} belongs to the cluster, not to project {project}; a cluster administrator can delete \
                 it without selecting a project"
            )));
        }
        self.workflows().change_policies(PolicyChange::Delete { name }).await?;
        Ok(Response::new(v1::DeletePolicyResponse {}))
    }
}
