//! `PolicyService` handlers.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_control::ids::VolumeId;
use ashlar_control::policies::{
    self, Assignment, Calendar, Policy, PolicyCommand, PolicyRef, PolicyScope, policy_condition,
};
use ashlar_control::projects::QualifiedName;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1;
use ashlar_proto::v1::policy_service_server::PolicyService;
use ashlar_workflows as workflows;
use ashlar_workflows::Client as _;
use ashlar_workflows::lookup::{check_adopted, resolve_in, resource_id};
use ashlar_workflows::policies::{find_own, policy_to_proto, select};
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
        let skipped = volume.contents.awaits_population();
        let next_ms = match self.calendar.runs(policy, id, volume) {
            Ok(runs) if !skipped && assignment.last_ms < runs.latest_ms => Some(runs.latest_ms),
            Ok(runs) if !skipped => Some(runs.next_ms),
            _ => None,
        };
        let condition = policy_condition(self.state, &mut self.calendar, id, volume, assignment);
        v1::PolicyVolume {
            volume: relative_name(&volume.name, self.implied),
            group: policy.group_of(&volume.spec.labels).unwrap_or_default().to_owned(),
            newest_time: policies::protected_ms(self.state, id, assignment, self.calendar.now_ms())
                .and_then(time),
            next_time: next_ms.and_then(time),
            skipped,
            condition: condition.map(|condition| crate::features::health::to_proto(self.state, &condition)),
        }
    }

    fn policy(&mut self, policy: &'a Policy, covered: &[v1::PolicyVolume]) -> v1::Policy {
        let first_volume = covered.first().map_or("", |covered| covered.volume.as_str());
        let mut converted = v1::Policy {
            volume_count: covered.len() as u32,
            behind_count: covered.iter().filter(|volume| volume.condition.is_some()).count() as u32,
            next_time: self.calendar.next_ms(policy).ok().and_then(time),
            ..policy_to_proto(policy, first_volume)
        };
        converted.volumes.retain(|name| self.scope.contains(QualifiedName::parse(name).project));
        for name in &mut converted.volumes {
            *name = relative_name(name, self.implied);
        }
        converted
    }
}

/// Lists the policies that the caller can see, or only those that cover the `selected` volume.
fn list(state: &State, scope: &Scope, selected: Option<VolumeId>, now_ms: u64) -> v1::ListPoliciesResponse {
    let mut converter = Converter::new(state, scope, now_ms);
    let mut response = v1::ListPoliciesResponse::default();
    let mut covered = BTreeMap::<String, Vec<_>>::new();
    let mut of_volumes = Vec::new();
    for (&id, volume) in &state.volumes {
        if !selected.map_or_else(|| scope.lists(volume.project()), |selected| selected == id) {
            continue;
        }
        let policies = &volume.policies;
        if volume.is_writable()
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
                of_volumes.push(converter.policy(&assignment.policy, &[converted]));
            } else {
                covered.entry(assignment.policy.key()).or_default().push(converted);
            }
        }
    }
    for (key, policy) in &state.policies {
        let volumes = covered.remove(key).unwrap_or_default();
        let is_in_scope = scope.project().is_none() || policy.project.as_deref() == scope.project();
        if !volumes.is_empty() || (is_in_scope && selected.is_none()) {
            response.policies.push(converter.policy(policy, &volumes));
        }
    }
    of_volumes.sort_by(|a, b| a.owner_volume.cmp(&b.owner_volume));
    response.policies.extend(of_volumes);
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
    let hint = if name.contains('@') { "" } else { ", and name a volume's own policy as VOLUME@NAME" };
    Reason::NoSuchResource.status(format!("policy {name} not found; see `ashlar policy list`{hint}"))
}

/// Looks up a shared policy. A project sees one of the cluster only if that covers any of its volumes.
fn find_shared<'a>(state: &'a State, scope: &Scope, name: &str) -> Option<&'a Policy> {
    if let Some(policy) = state.policies.get(&key_of(scope, name)?) {
        return Some(policy.as_ref());
    }
    let policy = state.policies.get(name)?;
    let mut assignments = scope.volumes(state).flat_map(|(_, volume)| &volume.policies);
    assignments.any(|assignment| assignment.policy == *policy).then_some(policy.as_ref())
}

/// Looks up a policy by its resource name, and by its target if that is given.
fn resolve(state: &State, scope: &Scope, resource: &str, target: Option<&str>) -> Result<PolicyRef, Status> {
    let name = resource_id("policies", resource)?;
    let Some((volume, own_name)) = name.split_once('@') else {
        let policy = select(Vec::from_iter(find_shared(state, scope, name)), name, target)?
            .ok_or_else(|| not_found(name))?;
        return Ok(PolicyRef::Shared(policy.key()));
    };
    let id = resolve_in(state, scope, volume)?;
    let policy = select(find_own(check_adopted(state, id)?, own_name), name, target)?
        .ok_or_else(|| not_found(name))?;
    Ok(PolicyRef::own(id, policy))
}

/// Returns a policy with the volumes that it covers. Fails if it has been deleted since it was resolved.
fn get(
    state: &State,
    scope: &Scope,
    reference: &PolicyRef,
    now_ms: u64,
) -> Result<v1::GetPolicyResponse, Status> {
    let (policy, candidates) = match reference {
        PolicyRef::Shared(key) => {
            let policy = state.policies.get(key).ok_or_else(|| not_found(key))?;
            let visible = state.volumes.iter().filter(|(_, volume)| scope.contains(volume.project()));
            (policy.as_ref(), Vec::from_iter(visible))
        }
        PolicyRef::Own { volume: id, name, target } => {
            let volume = check_adopted(state, *id)?;
            let policy = find_own(volume, name).into_iter().find(|policy| policy.target == *target);
            (policy.ok_or_else(|| not_found(name))?, vec![(id, volume)])
        }
    };
    let mut converter = Converter::new(state, scope, now_ms);
    let mut volumes = Vec::new();
    for (&id, volume) in candidates {
        let assignment = volume.policies.iter().find(|assignment| *assignment.policy == *policy);
        volumes.extend(assignment.map(|assignment| converter.volume(id, volume, assignment)));
    }
    volumes.sort_by(|a, b| a.volume.cmp(&b.volume));
    Ok(v1::GetPolicyResponse { policy: Some(converter.policy(policy, &volumes)), volumes, stale: false })
}

#[tonic::async_trait]
impl PolicyService for Api {
    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> Reply<v1::SetPolicyResponse> {
        let v1::SetPolicyRequest { policy, update_mask, confirmation } = request.into_inner();
        let mask = update_mask.as_ref().map(|mask| mask.paths.as_slice());
        let api = self.with_confirmation(confirmation);
        let reference = workflows::policies::set_policy(&api, policy.unwrap_or_default(), mask).await?;
        let state = self.plane.read(State::clone).await?;
        let v1::GetPolicyResponse { policy, volumes, .. } =
            get(&state, &self.scope, &reference, self.now_ms())?;
        Ok(Response::new(v1::SetPolicyResponse { policy, volumes }))
    }

    async fn list_policies(
        &self,
        request: Request<v1::ListPoliciesRequest>,
    ) -> Reply<v1::ListPoliciesResponse> {
        let read = self.read_state(request.get_ref().allow_stale).await?;
        let selected = match request.get_ref().volume.as_str() {
            "" => None,
            name => {
                Some(resolve_in(&read.state, &self.scope, name).map_err(|error| read.lookup_error(error))?)
            }
        };
        let response = list(&read.state, &self.scope, selected, self.now_ms());
        Ok(Response::new(v1::ListPoliciesResponse { stale: read.is_stale(), ..response }))
    }

    async fn get_policy(&self, request: Request<v1::GetPolicyRequest>) -> Reply<v1::GetPolicyResponse> {
        let read = self.read_state(request.get_ref().allow_stale).await?;
        let v1::GetPolicyRequest { name, target, .. } = request.get_ref();
        let reference = resolve(&read.state, &self.scope, name, target.as_deref())
            .map_err(|error| read.lookup_error(error))?;
        let response = get(&read.state, &self.scope, &reference, self.now_ms())?;
        Ok(Response::new(v1::GetPolicyResponse { stale: read.is_stale(), ..response }))
    }

    async fn delete_policy(
        &self,
        request: Request<v1::DeletePolicyRequest>,
    ) -> Reply<v1::DeletePolicyResponse> {
        let v1::DeletePolicyRequest { name, target, confirmation } = request.into_inner();
        let state = self.plane.read(State::clone).await?;
        let policy = resolve(&state, &self.scope, &name, target.as_deref())?;
        if let Some(project) = self.scope.project()
            && let PolicyRef::Shared(name) = &policy
            && !name.contains('/')
        {
            return Err(Reason::NotAllowed.status(format!(
                "policy {name} belongs to the cluster, not to project {project}; a cluster administrator can delete \
                 it without selecting a project"
            )));
        }
        let api = self.with_confirmation(confirmation);
        workflows::policies::change_policies(&api, PolicyCommand::Delete { policy }).await?;
        Ok(Response::new(v1::DeletePolicyResponse {}))
    }
}
