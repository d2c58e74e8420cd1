//! Selects the series to recover: those that a request names, of one cluster, and one for each volume and name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use ashlar_backup::{BackupName, SeriesName};
use ashlar_control::state::State;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::PlanRecoveryRequest;
use tonic::Status;
use uuid::Uuid;

use super::Notes;
use super::sources::{Ownership, Source};
use crate::backups::projects::{project_of, stored_name};

/// Maximum number of clusters that an error lists.
const CLUSTERS_LISTED_MAX: usize = 8;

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

/// Returns the start of a selector, which is also the start of the name or the ID of each series that it selects.
fn stem(text: &str) -> &str {
    text.split(['@', '.']).next().unwrap_or(text)
}

/// The volumes and backups that a request names, by their stem. Without any, it selects all volumes.
pub(super) struct Selectors<'a>(BTreeMap<&'a str, Vec<&'a str>>);

impl<'a> Selectors<'a> {
    pub(super) fn new(all: &'a [String]) -> Self {
        let mut by_stem = BTreeMap::<&str, Vec<&str>>::new();
        for selector in all {
            by_stem.entry(stem(selector)).or_default().push(selector);
        }
        Self(by_stem)
    }

    /// Returns those that may select a series, as far as its name tells.
    fn of(&self, series: &SeriesName) -> Vec<&'a str> {
        let by_id = self.0.get(series.id.to_string().as_str());
        let by_name = self.0.get(stem(series.display_name()));
        let candidates = by_id.into_iter().chain(by_name).flatten().copied();
        candidates.filter(|selector| series.may_match(selector)).collect()
    }

    pub(super) fn may_select(&self, series: &SeriesName) -> bool {
        self.0.is_empty() || !self.of(series).is_empty()
    }
}

fn pinned_by<'a>(selector: &str, source: &'a Source) -> Option<&'a BackupName> {
    if names_series(selector, &source.series) {
        return None;
    }
    source.survey.backups.iter().rfind(|backup| backup.matches(selector))
}

/// Returns the selectors that name a series or one of its backups.
fn matching<'a>(selectors: &Selectors<'a>, source: &Source) -> Vec<&'a str> {
    let mut found = selectors.of(&source.series);
    found.retain(|selector| names_series(selector, &source.series) || pinned_by(selector, source).is_some());
    found
}

fn by_name<'a>(
    state: &State,
    request: &PlanRecoveryRequest,
    selectors: &Selectors<'_>,
    source: &'a Source,
) -> Option<Selected<'a>> {
    let series = &source.series;
    let matches = matching(selectors, source);
    if !request.volumes.is_empty() && matches.is_empty() {
        return None;
    }
    let pinned = matches.iter().find_map(|selector| pinned_by(selector, source));
    let new_name =
        request.new_names.get(&series.id.to_string()).or(request.new_names.get(series.display_name()));
    let name = match state.visible_volume(source.volume) {
        Some(existing) => existing.name.clone(),
        None => stored_name(new_name.map_or(series.display_name(), String::as_str), project_of(series)),
    };
    Some(Selected { source, name, pinned })
}

fn has_labels(request: &PlanRecoveryRequest, source: &Source) -> bool {
    let labels = source.settings().map_or(&source.newest.labels, |description| &description.spec.labels);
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
        // A series that this cluster has created for an existing volume has nothing that the cluster lacks.
        let is_redundant =
            source.ownership == Ownership::Created && state.visible_volume(source.volume).is_some();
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

fn duplicate_name_note(source: &Source) -> String {
    let id = source.series.id;
    format!("another volume had this name, and is left out; to get it, recover `{id} --rename {id}=NAME`")
}

/// Several volumes have had a name if one was deleted or renamed. Only a description records a deletion.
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
        list.add(&other.name, duplicate_name_note(source));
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
    let listed = Vec::from_iter(
        clusters
            .iter()
            .take(CLUSTERS_LISTED_MAX)
            .map(|(cluster, sources)| describe_cluster(state, cluster, sources)),
    )
    .join(", ");
    Err(Reason::AmbiguousCluster.status(format!(
        "the target has volumes of several clusters; specify --from-cluster with one of {listed}"
    )))
}

fn describe_cluster(state: &State, cluster: &Uuid, sources: &[&Source]) -> String {
    let newest =
        sources.iter().max_by_key(|source| source.newest.created_ms).expect("a cluster has a series");
    format!(
        "{cluster} ({}{} series; last backup of {} at {})",
        if *cluster == state.cluster { "this one; " } else { "" },
        sources.len(),
        newest.series.display_name(),
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(newest.newest.created_ms))
    )
}

/// Returns the volumes to recover, ordered by name.
pub(super) fn select<'a>(
    state: &State,
    request: &PlanRecoveryRequest,
    selectors: &Selectors<'_>,
    sources: &'a [Source],
    notes: &mut Notes,
) -> Result<Vec<Selected<'a>>, Status> {
    let mut all =
        Vec::from_iter(sources.iter().filter_map(|source| by_name(state, request, selectors, source)));
    if !request.source_cluster.is_empty() {
        let cluster: Uuid = request.source_cluster.parse().map_err(|_| {
            Reason::InvalidField
                .status(format!("invalid cluster {:?}: expected a UUID", request.source_cluster))
        })?;
        let is_from = |source: &Source| source.origin(state.cluster) == cluster;
        all.retain(|selected| selected.source.ownership == Ownership::Adopted || is_from(selected.source));
    }
    let found = BTreeSet::from_iter(all.iter().flat_map(|selected| matching(selectors, selected.source)));
    for selector in &request.volumes {
        if !found.contains(selector.as_str()) {
            notes.problems.add(selector, "not found in the target; see `ashlar backup list`");
        }
    }
    let mut all = one_per_volume(state, all, notes);
    all.retain(|selected| has_labels(request, selected.source));
    if request.volumes.is_empty() {
        all.retain(|selected| selected.source.ownership != Ownership::Created);
        let deleted = Vec::from_iter(all.extract_if(.., |selected| selected.source.is_deleted(state)));
        let names = BTreeSet::from_iter(all.iter().map(|selected| selected.name.as_str()));
        for Selected { source, name, .. } in deleted {
            if state.volume(&name).is_some() || names.contains(name.as_str()) {
                notes.warnings.add(&name, duplicate_name_note(source));
            } else {
                notes.warnings.add(&name, "had been deleted, and is recovered only if you name it");
            }
        }
    }
    check_one_cluster(state, &all)?;
    Ok(one_per_name(state, all, notes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_are_found_by_the_name_or_the_id_of_a_series() {
        let id = Uuid::from_u128(7);
        let series = SeriesName { volume: "old".to_owned(), id, renamed_to: Some("db.1".to_owned()) };
        let own = [id.to_string(), format!("{id}.3"), "db.1".to_owned(), "db.1@a.b".to_owned()];
        let others = ["old", "db", "db.2", "db@1"].map(str::to_owned);
        assert_eq!(Selectors::new(&[own.clone(), others.clone()].concat()).of(&series), own);
        assert!(!Selectors::new(&others).may_select(&series));
        assert!(Selectors::new(&[]).may_select(&series));
    }
}
