//! Selects the series to recover: those that a request asks for, of one cluster, and one for each volume and name.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_backup::{BackupName, SeriesName};
use ashlar_control::state::State;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::PlanRecoveryRequest;
use tonic::Status;
use uuid::Uuid;

use super::Notes;
use super::sources::{Ownership, Source};

/// A volume to recover.
pub(super) struct Selected<'a> {
    pub(super) source: &'a Source,
    /// The name that the volume has or gets in this cluster.
    pub(super) name: String,
    /// The backup that the request names.
    pub(super) pinned: Option<&'a BackupName>,
}

fn names_series(selector: &str, series: &SeriesName) -> bool {
    selector == series.display_name() || selector == series.id.to_string()
}

/// Returns whether the request may select a series, as far as its name tells.
pub(super) fn may_select(request: &PlanRecoveryRequest, series: &SeriesName) -> bool {
    request.volumes.is_empty() || request.volumes.iter().any(|selector| series.may_match(selector))
}

fn pinned_by<'a>(selector: &str, source: &'a Source) -> Option<&'a BackupName> {
    if !source.series.may_match(selector) {
        return None;
    }
    source.survey.backups.iter().rfind(|backup| backup.matches(selector))
}

fn by_name<'a>(state: &State, request: &PlanRecoveryRequest, source: &'a Source) -> Option<Selected<'a>> {
    let series = &source.series;
    let pinned = request.volumes.iter().find_map(|selector| pinned_by(selector, source));
    let is_named = request.volumes.iter().any(|selector| names_series(selector, series));
    if !request.volumes.is_empty() && !is_named && pinned.is_none() {
        return None;
    }
    let new_name =
        request.new_names.get(&series.id.to_string()).or(request.new_names.get(series.display_name()));
    let name = match state.visible_volume(source.volume) {
        Some(existing) => existing.name.as_str(),
        None => new_name.map_or(series.display_name(), String::as_str),
    };
    Some(Selected { source, name: name.to_owned(), pinned })
}

fn has_labels(request: &PlanRecoveryRequest, source: &Source) -> bool {
    let labels = source.settings().map_or(&source.newest.labels, |description| &description.labels);
    request.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Keeps the item of the highest rank for each key, and passes the others to `skip` together with that one.
fn keep_best<'a, K: Ord, R: Ord>(
    all: Vec<Selected<'a>>,
    key: impl Fn(&Selected<'a>) -> K,
    rank: impl Fn(&Selected<'a>) -> R,
    mut skip: impl FnMut(&Selected<'a>, &Selected<'a>),
) -> Vec<Selected<'a>> {
    let mut groups = BTreeMap::<K, Vec<Selected<'a>>>::new();
    for selected in all {
        groups.entry(key(&selected)).or_default().push(selected);
    }
    let mut kept = Vec::new();
    for mut group in groups.into_values() {
        group.sort_by_key(&rank);
        let best = group.pop().expect("a group has a member");
        for other in &group {
            skip(other, &best);
        }
        kept.push(best);
    }
    kept
}

/// A volume has several series if its control plane was recovered, or its target removed and added again.
fn one_per_volume<'a>(state: &State, all: Vec<Selected<'a>>, notes: &mut Notes) -> Vec<Selected<'a>> {
    let rank = |selected: &Selected<'a>| {
        let source = selected.source;
        // The series that an existing volume has begun has nothing that the cluster lacks.
        let is_redundant =
            source.ownership == Ownership::Begun && state.visible_volume(source.volume).is_some();
        (
            selected.pinned.is_some(),
            source.ownership == Ownership::Adopted,
            !is_redundant,
            source.newest.created_ms,
        )
    };
    let skip = |other: &Selected<'a>, best: &Selected<'a>| {
        if !other.source.ownership.is_own() && !best.source.is_deleted(state) {
            let id = other.source.series.id;
            let message =
                format!("the older series {id} stays foreign; `ashlar backup delete-series` deletes it");
            notes.warnings.add(&best.name, message);
        }
    };
    keep_best(all, |selected| selected.source.volume, rank, skip)
}

fn namesake_note(source: &Source) -> String {
    let id = source.series.id;
    format!("another volume had this name, and is left out; to get it, recover `{id} --rename {id}=NAME`")
}

/// Several volumes have had a name if one was deleted or renamed, which version 0.4 did not always record.
fn one_per_name<'a>(state: &State, all: Vec<Selected<'a>>, notes: &mut Notes) -> Vec<Selected<'a>> {
    let rank = |selected: &Selected<'a>| {
        let source = selected.source;
        (state.visible_volume(source.volume).is_some(), !source.is_deleted(state), source.newest.created_ms)
    };
    let skip = |other: &Selected<'a>, best: &Selected<'a>| {
        let source = other.source;
        let is_former = source.is_deleted(state)
            || (source.description.is_none() && source.newest.cluster == best.source.newest.cluster);
        let list = if is_former { &mut notes.warnings } else { &mut notes.problems };
        list.add(&other.name, namesake_note(source));
    };
    keep_best(all, |selected| selected.name.clone(), rank, skip)
}

/// Fails if the volumes are of several clusters. The confirmation that one is gone says nothing about the others.
fn check_one_cluster(state: &State, all: &[Selected<'_>]) -> Result<(), Status> {
    let mut clusters = BTreeMap::<Uuid, Vec<&Source>>::new();
    for source in all.iter().map(|selected| selected.source).filter(|source| !source.ownership.is_own()) {
        clusters.entry(source.origin(state.cluster)).or_default().push(source);
    }
    if clusters.len() <= 1 {
        return Ok(());
    }
    let describe = |(cluster, sources): (&Uuid, &Vec<&Source>)| {
        let newest =
            sources.iter().max_by_key(|source| source.newest.created_ms).expect("a cluster has a series");
        format!(
            "{cluster} ({}{} series; last backup of {} at {})",
            if *cluster == state.cluster { "this one; " } else { "" },
            sources.len(),
            newest.series.display_name(),
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(newest.newest.created_ms))
        )
    };
    let listed = Vec::from_iter(clusters.iter().take(CLUSTERS_LISTED_MAX).map(describe)).join(", ");
    Err(Reason::AmbiguousCluster.status(format!(
        "the target has volumes of several clusters; specify --from-cluster with one of {listed}"
    )))
}

/// Maximum number of clusters that an error lists.
const CLUSTERS_LISTED_MAX: usize = 8;

/// Returns the volumes to recover, ordered by name.
pub(super) fn select<'a>(
    state: &State,
    request: &PlanRecoveryRequest,
    sources: &'a [Source],
    notes: &mut Notes,
) -> Result<Vec<Selected<'a>>, Status> {
    let mut all = Vec::from_iter(sources.iter().filter_map(|source| by_name(state, request, source)));
    if !request.source_cluster.is_empty() {
        let cluster: Uuid = request.source_cluster.parse().map_err(|_| {
            Reason::InvalidField
                .status(format!("invalid cluster {:?}: expected a UUID", request.source_cluster))
        })?;
        let is_from = |source: &Source| source.origin(state.cluster) == cluster;
        all.retain(|selected| selected.source.ownership == Ownership::Adopted || is_from(selected.source));
    }
    for selector in &request.volumes {
        let is_match =
            |source: &Source| names_series(selector, &source.series) || pinned_by(selector, source).is_some();
        if !all.iter().any(|selected| is_match(selected.source)) {
            notes.problems.add(selector, "not found in the target; see `ashlar backup list`");
        }
    }
    let mut all = one_per_volume(state, all, notes);
    all.retain(|selected| has_labels(request, selected.source));
    if request.volumes.is_empty() {
        all.retain(|selected| selected.source.ownership != Ownership::Begun);
        let deleted = Vec::from_iter(all.extract_if(.., |selected| selected.source.is_deleted(state)));
        for Selected { source, name, .. } in deleted {
            if state.volume(&name).is_some() || all.iter().any(|selected| selected.name == name) {
                notes.warnings.add(&name, namesake_note(source));
            } else {
                notes.warnings.add(&name, "had been deleted, and is recovered only if you name it");
            }
        }
    }
    check_one_cluster(state, &all)?;
    Ok(one_per_name(state, all, notes))
}
