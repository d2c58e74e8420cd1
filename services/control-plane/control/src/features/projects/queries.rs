//! Queries about projects and what they use (CONTROL C65, C66).

use std::collections::{BTreeMap, BTreeSet};

use super::{DEFAULT_PROJECT, Project, ProjectUsage};
use crate::ids::VolumeId;
use crate::state::{State, round_up_to_extents};
use crate::volumes::Volume;

impl Volume {
    /// Returns the bytes that count against the quota of the volume's project. They follow the requested replica count,
    /// so that neither a move nor a rebuild changes them.
    pub fn quota_bytes(&self) -> u64 {
        let mut bytes = 0_u64;
        for (index, segment) in (0..).zip(&self.segments) {
            let usage = segment.history.usage;
            let space = if self.is_trashed() {
                round_up_to_extents(usage.held_bytes)
            } else if self.is_writable() && self.is_charged_for_allocation() {
                // A quota limits what hosts can write, so a thin volume counts with its whole size.
                round_up_to_extents(self.segment_len(index).max(usage.allocated_bytes))
            } else {
                self.segment_space(index)
            };
            bytes = bytes.saturating_add(space);
        }
        bytes.saturating_mul(self.requested_placement().replica_count.into())
    }

    /// Returns what the volume adds to the usage of its project.
    pub(crate) fn usage(&self) -> ProjectUsage {
        // The cluster decides whether to copy a snapshot, as it does whether to move a replica (CONTROL C48).
        if self.is_snapshot_copy() {
            return ProjectUsage::default();
        }
        let bytes = self.quota_bytes();
        let snapshots = self.history.snapshots.len() as u64;
        let segments = self.segments.len() as u64;
        if self.is_trashed() {
            return ProjectUsage { bytes, segments, snapshots, ..ProjectUsage::default() };
        }
        let grants = self.grants.all_hosts().count() as u64;
        ProjectUsage { bytes, volumes: 1, segments, snapshots, grants }
    }
}

/// Looks up a project.
pub fn find_project(state: &State, name: &str) -> Option<Project> {
    match state.projects.get(name) {
        Some(project) => Some(*project),
        None => (name == DEFAULT_PROJECT).then(Project::default),
    }
}

/// Returns all projects by name, including the default one.
pub fn all_projects(state: &State) -> BTreeMap<&str, Project> {
    let mut all = BTreeMap::from([(DEFAULT_PROJECT, Project::default())]);
    all.extend(state.projects.iter().map(|(name, project)| (name.as_str(), *project)));
    all
}

/// Returns the projects that have volumes, even if only deleted ones. It uses the index, not a scan.
pub fn projects_with_volumes(state: &State) -> BTreeSet<&str> {
    let mut projects = state.volume_index.projects(&state.volumes);
    projects.extend(state.adoptions.values().map(|adoption| adoption.newest.volume.project()));
    projects
}

/// Returns a project's volumes, including hidden ones and those that await adoption.
pub fn volumes_in<'a>(state: &'a State, project: &str) -> impl Iterator<Item = (VolumeId, &'a Volume)> {
    state.known_volumes().filter(move |(_, volume)| volume.project() == project)
}

/// Returns the usage of each project that has any. The cost does not depend on the number of volumes.
pub fn usage_by_project(state: &State) -> BTreeMap<String, ProjectUsage> {
    let pending = state.adoptions.values().map(|adoption| &adoption.newest.volume);
    state.volume_index.usage_by_project(&state.volumes, pending)
}

/// Returns what a project uses.
pub fn project_usage(state: &State, project: &str) -> ProjectUsage {
    usage_by_project(state).get(project).copied().unwrap_or_default()
}

/// Returns the bytes that are left of a project's quota, or `None` if it has none.
pub fn quota_left_bytes(state: &State, project: &str) -> Option<u64> {
    let quota_bytes = state.projects.get(project)?.quota_bytes?;
    Some(quota_bytes.saturating_sub(project_usage(state, project).bytes))
}
