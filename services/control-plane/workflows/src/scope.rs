//! The projects that a caller can reach, and what a name means to it (CONTROL C69).

use ashlar_control::ids::VolumeId;
use ashlar_control::projects::{self, DEFAULT_PROJECT, DeletedProject, QualifiedName};
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_proto::reason::Reason;
use tonic::Status;

/// The part of the cluster in which a request acts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All projects. New objects belong to the default project.
    Cluster,
    /// The caller has chosen this project for names, listings and new objects. UIDs and qualified names still reach
    /// the others.
    Selected(String),
    /// The caller's credential is limited to this project. The others appear not to exist.
    Limited(String),
}

impl Scope {
    /// Returns the project that the caller has selected or is limited to.
    pub fn project(&self) -> Option<&str> {
        match self {
            Self::Cluster => None,
            Self::Selected(project) | Self::Limited(project) => Some(project),
        }
    }

    /// Returns the project that the caller's credential is limited to.
    pub fn limit(&self) -> Option<&str> {
        match self {
            Self::Cluster | Self::Selected(_) => None,
            Self::Limited(project) => Some(project),
        }
    }

    /// Returns the project of the objects that the caller creates.
    pub fn home(&self) -> &str {
        self.project().unwrap_or(DEFAULT_PROJECT)
    }

    /// Returns whether the caller may see and use the objects of `project`.
    pub fn contains(&self, project: &str) -> bool {
        self.limit().is_none_or(|own| own == project)
    }

    /// Returns whether listings include the objects of `project`.
    pub fn lists(&self, project: &str) -> bool {
        self.project().is_none_or(|own| own == project)
    }

    /// Returns the deleted project that had the name of the one to which the caller is limited. The caller must not see
    /// what that has left behind (CONTROL C65).
    pub fn predecessor(&self, state: &State) -> Option<DeletedProject> {
        state.deleted_projects.get(self.limit()?).copied()
    }

    /// Returns the volumes that the caller may see, including hidden ones and those that await adoption.
    pub fn volumes<'a>(&self, state: &'a State) -> impl Iterator<Item = (VolumeId, &'a Volume)> {
        state.known_volumes().filter(|(_, volume)| self.contains(volume.project()))
    }

    /// Returns whether a volume exists, even if hidden, and the caller may see it.
    pub fn has_volume(&self, state: &State, id: VolumeId) -> bool {
        state.known_volume(id).is_some_and(|volume| self.contains(volume.project()))
    }

    /// Returns the stored form of `NAME` or `PROJECT/NAME` for a new object. Does not validate the characters.
    ///
    /// # Errors
    /// Fails if the caller is limited to another project.
    pub fn qualify(&self, name: &str) -> Result<String, Status> {
        let (project, name) = name.split_once('/').unwrap_or((self.home(), name));
        self.check_project(project)?;
        Ok(QualifiedName::new(project, name).to_string())
    }

    /// Returns the project in which a bare volume name is looked up.
    ///
    /// Without a selected project, that is the default project, unless a single other project has all volumes. Deleted
    /// ones count, so that a repeated deletion cannot reach a namesake in another project.
    pub fn lookup_project<'a>(&'a self, state: &'a State) -> &'a str {
        self.project().or_else(|| only_project(state)).unwrap_or(DEFAULT_PROJECT)
    }

    /// Returns the stored name of the volume that the caller means by `NAME` or `PROJECT/NAME`. It may be out of reach.
    pub fn stored_name(&self, state: &State, name: &str) -> String {
        let (project, name) = name.split_once('/').unwrap_or_else(|| (self.lookup_project(state), name));
        QualifiedName::new(project, name).to_string()
    }

    /// Checks a project that a request names. The error does not reveal whether it exists.
    ///
    /// # Errors
    /// Fails if the caller is limited to another project.
    pub fn check_project(&self, project: &str) -> Result<(), Status> {
        match self.limit() {
            Some(own) if own != project => Err(Reason::NotAllowed
                .status(format!("cannot use project {project}: the credential is limited to project {own}"))),
            _ => Ok(()),
        }
    }

    /// Checks that the caller may do something that affects other projects. `action` completes "cannot".
    ///
    /// # Errors
    /// Fails if the caller is limited to a project.
    pub fn check_unlimited(&self, action: &str) -> Result<(), Status> {
        let Some(own) = self.limit() else { return Ok(()) };
        Err(Reason::NotAllowed.status(format!(
            "cannot {action}: the credential is limited to project {own}; ask a cluster administrator"
        )))
    }

    /// Returns whether the caller may see a volume to which an object of its own refers by [`relative_name`].
    pub fn may_name(&self, relative_name: &str) -> bool {
        relative_name.split_once('/').is_none_or(|(project, _)| self.contains(project))
    }
}

/// Returns how an object of `project` refers to the volume with this stored name: with the project only if it differs.
pub fn relative_name(stored_name: &str, project: &str) -> String {
    match QualifiedName::parse(stored_name) {
        other if other.project != project => format!("{}/{}", other.project, other.name),
        own => own.name.to_owned(),
    }
}

/// Returns the part of a stored name that follows the project.
pub fn bare_name(stored_name: &str) -> String {
    QualifiedName::parse(stored_name).name.to_owned()
}

/// Returns the project that has all volumes, if there is one.
fn only_project(state: &State) -> Option<&str> {
    let mut projects = projects::projects_with_volumes(state);
    let first = projects.pop_first()?;
    projects.is_empty().then_some(first)
}
