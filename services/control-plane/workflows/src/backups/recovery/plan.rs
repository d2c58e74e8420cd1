//! Makes a plan. Each entry is applied to a copy of the cluster state, so that conflicts and a lack of space show
//! before anything is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use ashlar_backup::{BackupError, BackupName, Bucket, Repository, SeriesName};
use ashlar_control::backups::{self, HostProtection, Restore, SeriesKey, VolumeDescription};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::projects::{self, KUBERNETES_PROJECT, QualifiedName};
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::{hosts, recovery};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{
    CreateVolumeRequest, PlanRecoveryRequest, PlanRecoveryResponse, RecoveredGrant, RecoveryAction,
    VolumeRecovery, VolumeSpec,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use super::apply::simulate_project;
use super::choice::{Choice, Groups, Restoration, first_intact};
use super::policies::{self, PolicyCatalog};
use super::selection::{self, Selected, Selectors};
use super::sources::{Ownership, Source, read_sources, remembered_volumes};
use super::{Notes, READS_MAX, entry};
use crate::backups::projects::{lookup_project, project_of, stored_selector};
use crate::backups::target_status;
use crate::backups::targets::{self, open_target};
use crate::client::DataClient;
use crate::execution::{simulate, simulate_command};
use crate::lookup::resource_id;
use crate::policies::policy_to_proto;
use crate::scope::Scope;
use crate::volumes::spec::validate_create;

/// The metadata that a plan may read from its target. It is enough for 30,000 volumes with 100 backups each.
const METADATA_BYTES_MAX: usize = 1 << 30;

/// The age up to which a backup suggests that its cluster is running, unless its policy has a longer interval.
const RECENT_S: u64 = 15 * 60;

/// Returns the restore of an earlier recovery of a volume, if it has found its backup damaged.
pub(super) fn stuck_restore(state: &State, volume: VolumeId, series: SeriesId) -> Option<&Restore> {
    state.volumes.get(&volume)?.contents.restore().filter(|restore| {
        restore.series == series
            && restore.poll_s.is_none()
            && restore.previous.is_none()
            && restore.failure.as_ref().is_some_and(|failure| failure.reason == Reason::BackupDamaged.text())
    })
}

fn action(state: &State, source: &Source) -> RecoveryAction {
    if state.visible_volume(source.volume).is_none() {
        RecoveryAction::Create
    } else if stuck_restore(state, source.volume, SeriesId(source.series.id)).is_some() {
        RecoveryAction::Restart
    } else {
        RecoveryAction::Keep
    }
}

/// Returns the backups that a volume may be restored from, newest first.
fn candidates<'a>(state: &State, target: &str, selected: &Selected<'a>) -> Vec<&'a BackupName> {
    if let Some(pinned) = selected.pinned {
        return vec![pinned];
    }
    let source = selected.source;
    let mut all = Vec::from_iter(source.survey.backups.iter().rev());
    if source.ownership.is_own()
        && let Some((_, own)) = state.backups.find_in(target, SeriesId(source.series.id))
    {
        let is_complete = |number: u64| state.backups.complete.contains_key(&(own.id, number));
        all.retain(|backup| is_complete(backup.number) && !own.damaged.contains(&backup.number));
    }
    let stuck = stuck_restore(state, source.volume, SeriesId(source.series.id));
    if let Some(goal) = stuck.and_then(|restore| restore.goal.as_ref()) {
        all.retain(|backup| backup.number < goal.number);
    }
    all
}

/// Chooses the backups of the volumes whose data is to be restored, and leaves out those that have none.
async fn choose_backups<'a, B: Bucket>(
    state: &State,
    target: &str,
    repository: &Repository<B>,
    all: Vec<Selected<'a>>,
    notes: &mut Notes,
) -> Result<Vec<Restoration<'a>>, BackupError> {
    let checks = stream::iter(all).map(|selected| async move {
        let choice = first_intact(repository, candidates(state, target, &selected).into_iter()).await?;
        Ok::<_, BackupError>((selected, choice))
    });
    let checked: Vec<_> = checks.buffered(READS_MAX).try_collect().await?;
    let mut restorations = Vec::new();
    for (selected, choice) in checked {
        let Some(choice) = choice else {
            let message = "not restored: no selected backup is intact; `ashlar backup restore --skip-damaged` \
                restores what is left of one";
            notes.problems.add(&selected.name, message);
            continue;
        };
        if selected.pinned.is_none() && selected.source.survey.backups.last() != Some(&choice.name) {
            notes.problems.add(&selected.name, "the newest backup is damaged, so an earlier one is restored");
        }
        restorations.push(Restoration { selected, choice });
    }
    Ok(restorations)
}

/// Returns the settings to try for the placement, from the wanted ones to the least that a cluster can offer.
fn placements(state: &State, wanted: &VolumeSpec) -> Vec<VolumeSpec> {
    let has_class = state.pools.values().any(|pool| pool.class == wanted.class);
    let class = if has_class { wanted.class.clone() } else { String::new() };
    let mut all = Vec::new();
    for replica_count in (1..=wanted.replica_count).rev() {
        for failure_domain in [wanted.failure_domain.clone(), String::new()] {
            all.push(VolumeSpec { replica_count, failure_domain, class: class.clone(), ..wanted.clone() });
        }
    }
    all
}

/// The making of one plan.
struct Planner<'a, C> {
    client: &'a C,
    request: &'a PlanRecoveryRequest,
    target: &'a str,
    /// The state before the recovery.
    state: &'a State,
    /// The state after the entries so far.
    planned: State,
    /// The IDs that a new volume cannot have.
    remembered: BTreeSet<VolumeId>,
    catalog: PolicyCatalog,
    notes: Notes,
}

impl<C: DataClient> Planner<'_, C> {
    /// Lowers the placement settings that the cluster cannot meet for a volume of any size.
    async fn fit(
        &mut self,
        wanted: CreateVolumeRequest,
        volume: VolumeId,
    ) -> Result<CreateVolumeRequest, Status> {
        validate_create(&Scope::Cluster, wanted.clone())?;
        let mut state = self.state.clone();
        simulate_project(self.client, &mut state, &wanted.display_name)?;
        for spec in placements(self.state, wanted.spec()) {
            let settings = CreateVolumeRequest { spec: Some(spec), ..wanted.clone() };
            let smallest =
                CreateVolumeRequest { size_bytes: EXTENT_BYTES, padding_bytes: 0, ..settings.clone() };
            let new = validate_create(&Scope::Cluster, smallest)?;
            let request = Request::CreateVolume { volume, new };
            match simulate(self.client, &mut state.clone(), &request, &[]).await {
                Err(status) if Reason::from_status(&status) == Some(Reason::NoSpace) => {}
                result => return result.map(|()| settings),
            }
        }
        Ok(wanted)
    }

    fn report_placement(&mut self, name: &str, wanted: &VolumeSpec, fitted: &VolumeSpec) {
        let mut add = |what: String, option: String| {
            let message =
                format!("{what}; once the cluster can meet that, run `ashlar volume set VOLUME {option}`");
            self.notes.problems.add(name, message);
        };
        if fitted.replica_count != wanted.replica_count {
            let what = format!("has {} instead of {} replicas", fitted.replica_count, wanted.replica_count);
            add(what, format!("--replicas {}", wanted.replica_count));
        }
        if fitted.failure_domain != wanted.failure_domain {
            let what = format!("has the default failure domain instead of {}", wanted.failure_domain);
            add(what, format!("--failure-domain {}", wanted.failure_domain));
        }
        if fitted.class != wanted.class {
            add(
                format!("uses any pool instead of class {}", wanted.class),
                format!("--class {}", wanted.class),
            );
        }
    }

    fn grants(&mut self, name: &str, source: &Source) -> Vec<RecoveredGrant> {
        let Some(description) = source.settings() else { return Vec::new() };
        if source.is_description_lost || self.request.skip_grants {
            return Vec::new();
        }
        let mut grants = Vec::new();
        for (nqn, grant) in &description.grants {
            match backups::check_recovered_grant(
                &self.planned,
                QualifiedName::parse(name).project,
                nqn,
                *grant,
            ) {
                Ok(()) => grants.push(entry::grant_to_proto(nqn, *grant)),
                Err(reason) => {
                    self.notes.problems.add(name, format!("host {nqn:?} gets no access: {reason}"))
                }
            }
        }
        grants
    }

    /// Says what the operator must do before hosts can use a volume that has been planned.
    fn report_access(&mut self, name: &str, description: &VolumeDescription, grants: &[RecoveredGrant]) {
        if description.allows_any_host {
            let message = "any host was allowed, which a recovery never restores; run `ashlar volume grant`";
            self.notes.warnings.add(name, message);
        }
        if !grants.is_empty() && self.state.backups.targets[self.target].key_id.is_none() {
            let message =
                "the target has no key, so anyone with write access to it can forge grants; check them";
            self.notes.warnings.add(name, message);
        }
        for RecoveredGrant { host_nqn: nqn, .. } in grants {
            let command = match hosts::find_host(&self.planned, nqn) {
                Some(host) if host.keys.current().is_none() => "rotate",
                None if !description.spec.required_security.is_empty() => "create",
                _ => continue,
            };
            let needs_tls = description.grants[nqn].keys == HostProtection::Tls;
            let keys = if needs_tls { "keys, including one for TLS" } else { "keys" };
            let message =
                format!("closed to host {nqn:?} until that has {keys}; run `ashlar host {command}`");
            self.notes.warnings.add(name, message);
        }
    }

    /// Adds the settings of a new volume to its entry.
    async fn create(
        &mut self,
        entry: &mut VolumeRecovery,
        selected: &Selected<'_>,
        choice: &Choice,
    ) -> Result<VolumeId, Status> {
        let Selected { source, name, .. } = selected;
        if self.planned.find_volume(name).is_some() {
            return Err(Reason::NameTaken.status(format!(
                "this cluster has another volume of that name; rename that, or use `--rename {}=NAME`",
                source.series.display_name()
            )));
        }
        if choice.manifest.encrypted && self.state.encryption.is_none() {
            return Err(Reason::MasterKeyMissing.status(
                "it was encrypted, and this cluster has no master key; run `ashlar key generate` and `ashlar key \
                 activate`, and repeat the recovery",
            ));
        }
        let keeps_id = !source.was_here(self.state.cluster, &self.remembered);
        let volume = if keeps_id { source.volume } else { VolumeId(self.client.new_id()) };
        let mut wanted = entry::settings(name, &choice.manifest, source.settings());
        if self.request.thin {
            let spec = wanted.spec.get_or_insert_default();
            spec.thin = Some(true);
            spec.thick_snapshots = false;
        }
        let fitted = self.fit(wanted.clone(), volume).await?;
        entry.volume = Some(fitted.clone());
        entry.grants = self.grants(name, source);
        let request = entry::creation(self.state, self.target, entry, choice, volume)?;
        simulate_project(self.client, &mut self.planned, name)?;
        simulate(self.client, &mut self.planned, &request, &[]).await?;

        self.report_placement(name, wanted.spec(), fitted.spec());
        let project = QualifiedName::parse(name).project;
        if projects::find_project(self.state, project).is_none() && project != KUBERNETES_PROJECT {
            let message =
                format!("project {project} is created without a quota or credentials; see `ashlar project`");
            self.notes.warnings.add(name, message);
        }
        if !keeps_id {
            entry.volume_uid.clear();
            self.notes
                .warnings
                .add(name, "gets a new UUID and NQN, because this cluster has deleted the old ones");
        }
        if source.is_description_lost {
            let message =
                "its latest settings are damaged, so it gets earlier ones or defaults, and no grants";
            self.notes.problems.add(name, message);
        } else if source.settings().is_none() {
            let message = "its backups have no settings, so they lack grants, required security, I/O limits, \
                the failure domain, the pool class, snapshot provisioning and policies, and do not say if the \
                volume was deleted; set these again";
            self.notes.warnings.add(name, message);
        }
        if let Some(description) = source.settings() {
            self.report_access(name, description, &entry.grants);
            if let Some(node) = &description.spec.node {
                let message =
                    format!("is no longer pinned to node {node:?}; to pin it, run `ashlar volume set --pin`");
                self.notes.warnings.add(name, message);
            }
        }
        Ok(volume)
    }

    /// Returns the name of a policy that has made backups of a series, and keeps fewer in this cluster.
    fn stricter_policy(&self, source: &Source, volume: VolumeId) -> Option<String> {
        let description = source.settings()?;
        let assigned = &self.planned.volumes.get(&volume)?.policies;
        let mut former =
            description.policies.iter().filter_map(|old| self.catalog.translate(description, old));
        former.find(|old| policies::is_replaced_by_stricter(assigned, old)).map(|old| old.name)
    }

    /// Returns whether the series is to be adopted.
    fn adopts(&mut self, selected: &Selected<'_>, volume: VolumeId) -> bool {
        let Selected { source, name, .. } = selected;
        if source.ownership.is_own() && volume == source.volume {
            return false;
        }
        let origin = source.origin(self.state.cluster);
        let age_s = self.client.now_ms().saturating_sub(source.newest.created_ms) / 1000;
        if origin != self.state.cluster && age_s <= RECENT_S.max(source.newest.interval_s.unwrap_or(0).into())
        {
            let message =
                format!("cluster {origin} has made a backup so recently that it may still be running");
            self.notes.warnings.add(name, message);
        }
        let key = SeriesKey { volume, target: self.target.to_owned() };
        if let Err(cause) = backups::check_adoption(
            &self.planned,
            &key,
            SeriesId(source.series.id),
            source.survey.backups.len(),
        ) {
            self.notes.warnings.add(name, format!("its backups stay foreign: {cause}"));
            return false;
        }
        if origin != self.state.cluster
            && let Some(policy) = self.stricter_policy(source, volume)
        {
            let message = format!(
                "its backups stay foreign, because policy {policy:?} keeps fewer in this cluster and would delete \
                 some; let it keep as many or replace it by one of another name, and repeat the recovery"
            );
            self.notes.problems.add(name, message);
            return false;
        }
        if let Some(current) = self.state.backups.series.get(&key)
            && current.id.0 != source.series.id
            && self.state.backups.all_of(current).next().is_some()
        {
            let message = "the backup that it has made in a new series becomes foreign; make another, and then run \
                `ashlar backup delete-series` for that one";
            self.notes.warnings.add(name, message);
        }
        if source.ownership == Ownership::Lost && volume == source.volume {
            let message = format!(
                "takes its series back from cluster {origin}, but keeps its own data, which may be older than the \
                 newest backup"
            );
            self.notes.warnings.add(name, message);
        }
        true
    }

    /// Adds the policies that the cluster lacks to an entry.
    fn add_policies(&mut self, entry: &mut VolumeRecovery, selected: &Selected<'_>, volume: VolumeId) {
        let Selected { source, name, .. } = selected;
        let Some(description) = source.settings() else { return };
        if self.request.skip_policies || (source.ownership.is_own() && volume == source.volume) {
            return;
        }
        let key = SeriesKey { volume, target: self.target.to_owned() };
        for described in &description.policies {
            let Some(policy) = self.catalog.translate(description, described) else {
                if !policies::covers(&self.planned, volume, described) {
                    let other = described.target.as_deref().unwrap_or_default();
                    let message =
                        format!("policy {:?} is for target {other:?}; recover from that too", described.name);
                    self.notes.warnings.add(name, message);
                }
                continue;
            };
            if policy.target.is_some() && self.state.backups.targets[self.target].is_read_only {
                self.notes
                    .warnings
                    .add(name, "its backup policies are left out, because the target is read-only");
                continue;
            }
            let shown = policy_to_proto(&policy, name);
            let applied = entry::policy_command(self.state, &shown, &key, self.client.now_ms())
                .and_then(|command| simulate_command(self.client, &mut self.planned, command));
            if let Err(status) = applied {
                self.notes
                    .problems
                    .add(name, format!("policy {:?} is not restored: {}", policy.name, status.message()));
            } else if !policies::covers(&self.planned, volume, &policy) {
                let message = format!(
                    "policy {} does not cover it in this cluster; see `ashlar policy list`",
                    policy.full_name(name)
                );
                self.notes.problems.add(name, message);
            } else if policies::is_missing(self.state, volume, &policy) {
                entry.policies.push(shown);
            }
        }
    }

    /// Returns the entry of a volume, which has a `choice` unless it keeps its data.
    async fn entry(
        &mut self,
        selected: &Selected<'_>,
        choice: Option<&Choice>,
    ) -> Result<VolumeRecovery, Status> {
        let Selected { source, name, .. } = selected;
        let action = action(self.state, source);
        let is_awaited = self.state.adoptions.contains_key(&source.volume)
            || (action == RecoveryAction::Create
                && source.origin(self.state.cluster) == self.state.cluster
                && !recovery::unreported_nodes(self.state).is_empty());
        if is_awaited {
            return Err(Reason::NotReady.status("nodes have yet to report it; see `ashlar cluster status`"));
        }
        let mut entry = VolumeRecovery {
            action: action.into(),
            volume_uid: source.volume.to_string(),
            volume: Some(CreateVolumeRequest {
                display_name: name.clone(),
                ..CreateVolumeRequest::default()
            }),
            series: source.series.directory_name(),
            series_renamed_to: source.series.renamed_to.clone().unwrap_or_default(),
            series_version: source.survey.version(self.state.cluster),
            ..VolumeRecovery::default()
        };
        let mut volume = source.volume;
        if let Some(choice) = choice {
            entry.backup_number = choice.name.number;
            entry.backup_name.clone_from(&choice.name.name);
            entry.backup_time = Some((UNIX_EPOCH + Duration::from_millis(choice.manifest.created_ms)).into());
            if action == RecoveryAction::Create {
                volume = self.create(&mut entry, selected, choice).await?;
            } else if choice.manifest.group_size > 1 {
                self.notes
                    .problems
                    .add(name, "the other volumes of its group keep the backups that they have");
            }
        } else if selected.pinned.is_some() {
            let message = "exists, so it keeps its data; `ashlar backup restore --in-place` replaces that";
            self.notes.warnings.add(name, message);
        }
        self.add_policies(&mut entry, selected, volume);
        entry.adopts_series = self.adopts(selected, volume);
        Ok(entry)
    }
}

/// Returns a request with the stored form of the names that it selects. `implied` is the project of those without one.
fn with_stored_names(request: &PlanRecoveryRequest, implied: &str) -> PlanRecoveryRequest {
    let renames = request.new_names.iter().map(|(old, new)| (stored_selector(old, implied), new.clone()));
    PlanRecoveryRequest {
        volumes: request.volumes.iter().map(|selector| stored_selector(selector, implied)).collect(),
        new_names: renames.collect(),
        ..request.clone()
    }
}

fn only_target(state: &State, scope: &Scope, resource: &str) -> Result<String, Status> {
    let found = targets::select(state, scope, resource_id("backupTargets", resource)?)?;
    match Vec::from_iter(found.iter().map(|(name, _)| name.as_str()))[..] {
        [name] => Ok(name.to_owned()),
        ref all => {
            Err(Reason::InvalidField.status(format!("specify --target with one of {}", all.join(", "))))
        }
    }
}

/// Returns what a recovery from a target would do, and what it could not.
///
/// # Errors
/// Fails if the target cannot be read, or the request selects nothing, or volumes of several clusters.
pub async fn plan_recovery(
    client: &impl DataClient,
    request: &PlanRecoveryRequest,
) -> Result<PlanRecoveryResponse, Status> {
    let state = &client.read().await?;
    let scope = client.scope();
    let target = &only_target(state, scope, &request.target)?;
    let failed = target_status(target);
    let repository = open_target(client, state, target).await?.with_metadata_limit(METADATA_BYTES_MAX);
    let mut stored = repository.series().await.map_err(failed)?;
    stored.retain(|series| scope.lists(project_of(series)));
    let request = &with_stored_names(request, lookup_project(scope, state, &stored));
    let mut notes = Notes::default();
    let selectors = Selectors::new(&request.volumes);
    let is_wanted = |series: &SeriesName| selectors.may_select(series);
    let mut sources = read_sources(&repository, stored, is_wanted, &mut notes).await.map_err(failed)?;
    // The last entry of an interrupted recovery may have been applied meanwhile.
    let state = &client.read().await?;
    targets::select(state, scope, target)?;
    for source in &mut sources {
        source.relate(state, target);
    }
    let selected = selection::select(state, request, &selectors, &sources, &mut notes)?;
    let has_filter = !request.labels.is_empty() || !request.source_cluster.is_empty();
    if selected.is_empty() && notes.problems.0.is_empty() && (has_filter || sources.is_empty()) {
        let text = format!("target {target} has no backup of such volumes; see `ashlar backup list`");
        return Err(Reason::NoSuchResource.status(text));
    }
    let known = BTreeSet::from_iter(
        sources
            .iter()
            .flat_map(|source| [source.series.display_name().to_owned(), source.series.id.to_string()]),
    );
    if let Some(unknown) = request.new_names.keys().find(|old| !known.contains(*old)) {
        return Err(
            Reason::NoSuchResource.status(format!("cannot rename {unknown}: not found in target {target}"))
        );
    }
    let catalog = PolicyCatalog::new(target, &selected);
    let (kept, restored): (Vec<_>, Vec<_>) =
        selected.into_iter().partition(|selected| action(state, selected.source) == RecoveryAction::Keep);
    let mut restored =
        choose_backups(state, target, &repository, restored, &mut notes).await.map_err(failed)?;
    let mut groups = Groups::new(&repository, &sources);
    groups.align(&mut restored, &mut notes).await.map_err(failed)?;

    let mut planner = Planner {
        client,
        request,
        target,
        state,
        planned: state.clone(),
        remembered: remembered_volumes(state).collect(),
        catalog,
        notes,
    };
    let kept = kept.iter().map(|selected| (selected, None));
    let mut entries = BTreeMap::new();
    for (selected, choice) in kept.chain(restored.iter().map(|one| (&one.selected, Some(&one.choice)))) {
        match planner.entry(selected, choice).await {
            Ok(entry) => {
                entries.insert(selected.name.clone(), entry);
            }
            Err(status) => {
                planner.notes.problems.add(&selected.name, format!("not restored: {}", status.message()))
            }
        }
    }
    let mut notes = planner.notes;
    restored.retain(|one| entries.contains_key(&one.selected.name));
    groups.report(state, &restored, &mut notes).await.map_err(failed)?;
    Ok(PlanRecoveryResponse {
        target: format!("backupTargets/{target}"),
        volumes: entries.into_values().collect(),
        warnings: notes.warnings.into_proto(),
        problems: notes.problems.into_proto(),
    })
}
