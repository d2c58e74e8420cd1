//! The names under which volumes are shown when there are several projects (CONTROL C65).

use ashlar_proto::credential::Channel;
use ashlar_proto::names::Name;
use ashlar_proto::project::DEFAULT_PROJECT;
use ashlar_proto::v1::Volume;
use tonic::Status;

use crate::project::selected;
use crate::requests::{all_volumes, fetch_projects};

/// Spells the names of volumes so that they are valid arguments: `NAME` where that suffices, or else `PROJECT/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Naming {
    /// The project whose names need no prefix.
    project: String,
}

impl Default for Naming {
    fn default() -> Self {
        Self::within(DEFAULT_PROJECT)
    }
}

impl Naming {
    /// Returns the naming of a caller whose names are looked up in `project`.
    pub fn within(project: &str) -> Self {
        Self { project: project.to_owned() }
    }

    /// Asks where the caller's names are looked up. If the credential may not ask, the names only get longer.
    pub async fn fetch(channel: Channel) -> Self {
        match fetch_projects(channel).await {
            Ok(response) => Self::within(&response.lookup_project),
            Err(_) => Self::within(selected().map_or(DEFAULT_PROJECT, Name::as_str)),
        }
    }

    /// Returns whether the names in `project` need no prefix. An empty `project` has none to add.
    pub fn is_implied(&self, project: &str) -> bool {
        project == self.project || project.is_empty()
    }

    /// Spells the name of a volume in `project`.
    pub fn name(&self, project: &str, name: &str) -> String {
        if self.is_implied(project) { name.to_owned() } else { format!("{project}/{name}") }
    }
}

/// Returns the name of a volume for a command that a message suggests, which may be run without `--project`.
pub fn argument(volume: &Volume) -> String {
    // No prefix is safe to omit if ASHLAR_PROJECT may have selected another project than the default one.
    let is_elsewhere = selected().is_some_and(|project| project.as_str() != DEFAULT_PROJECT);
    let naming = if is_elsewhere { Naming::within("") } else { Naming::default() };
    naming.name(&volume.project, &volume.display_name)
}

/// Fetches all volumes for display: their `display_name` is spelled by [`Naming`], and so is unique.
pub async fn named_volumes(channel: Channel) -> Result<Vec<Volume>, Status> {
    let mut volumes = all_volumes(channel.clone()).await?;
    let naming = Naming::fetch(channel).await;
    for volume in &mut volumes {
        volume.display_name = naming.name(&volume.project, &volume.display_name);
    }
    Ok(volumes)
}
