//! Queries about projects and what they use (CONTROL C65, C66).

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::VolumeId;
use crate::state::{DEFAULT_PROJECT, Project, ProjectUsage, State, Volume};

impl Volume {
    /// Returns the bytes that count against the quota of the volume's project. They follow the requested replica count,
    /// so that neither a move nor a rebuild changes them.
    pub fn quota_bytes(&self) -> u64 {
        if self.is_trashed() {
            return 0;
        }
        let spaces = (0..self.segments.len() as u64).map(|index| self.segment_space(index));
        spaces.fold(0, u64::saturating_add).saturating_mul(self.requested_placement().replica_count.into())
    }
}

impl State {
    /// Looks up a project.
    pub fn project(&self, name: &str) -> Option<Project> {
        match self.projects.get(name) {
            Some(project) => Some(*project),
            None => (name == DEFAULT_PROJECT).then(Project::default),
        }
    }

    /// Returns all projects by name, including the default one.
    pub fn all_projects(&self) -> BTreeMap<&str, Project> {
        let mut all = BTreeMap::from([(DEFAULT_PROJECT, Project::default())]);
        all.extend(self.projects.iter().map(|(name, project)| (name.as_str(), *project)));
        all
    }

    /// Returns the projects that have volumes, even if only deleted ones.
    pub fn projects_with_volumes(&self) -> BTreeSet<&str> {
        self.known_volumes().map(|(_, volume)| volume.project()).collect()
    }

    /// Returns a project's volumes, including hidden ones and those that await adoption.
    pub fn volumes_in(&self, project: &str) -> impl Iterator<Item = (VolumeId, &Volume)> {
        self.known_volumes().filter(move |(_, volume)| volume.project() == project)
    }

    /// Returns what a project uses.
    pub fn project_usage(&self, project: &str) -> ProjectUsage {
        let mut usage = ProjectUsage::default();
        for (_, volume) in self.volumes_in(project).filter(|(_, volume)| !volume.is_trashed()) {
            usage.bytes = usage.bytes.saturating_add(volume.quota_bytes());
            usage.volumes += 1;
            usage.snapshots += volume.history.snapshots.len() as u64;
        }
        usage
    }

    /// Returns the bytes that are left of a project's quota, or `None` if it has none.
    pub fn quota_left_bytes(&self, project: &str) -> Option<u64> {
        let quota_bytes = self.projects.get(project)?.quota_bytes?;
        Some(quota_bytes.saturating_sub(self.project_usage(project).bytes))
    }
}
