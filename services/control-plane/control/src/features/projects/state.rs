//! Projects, which divide volumes and hosts among tenants (CONTROL C65, C66).
//!
//! An object's project is part of its stored name: `PROJECT/NAME`, or just `NAME` in the default project. Names are
//! therefore unique within a project, and every record or message that has a name also has the project.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::revision::StateRevision;
use crate::volumes::Volume;

/// The project that always exists.
pub const DEFAULT_PROJECT: &str = "default";

/// The project of CSI credentials, unless they name another. It is created when it is first needed.
pub const KUBERNETES_PROJECT: &str = "kubernetes";

/// Maximum number of projects besides the default one. Each has its own metrics.
pub const PROJECTS_MAX: usize = 256;

/// Maximum length of a project's name, as for a DNS label.
const NAME_BYTES_MAX: usize = 63;

/// Returns whether a project can have this name: up to 63 lowercase letters, digits and inner hyphens.
pub fn is_project_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// The settings of a project. The table key is its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Project {
    /// The limit for [`ProjectUsage::bytes`], if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
}

/// When the last project of a name was deleted. The events and backups from before carry the same name, but do not
/// belong to its successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeletedProject {
    /// The last revision at which it existed.
    pub revision: StateRevision,
    /// In milliseconds since the Unix epoch.
    pub deleted_ms: u64,
}

/// What a project has. Volumes in the trash count only with their snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProjectUsage {
    /// The pool capacity that the volumes and snapshots take, with all their replicas. The quota limits this.
    pub bytes: u64,
    /// The number of volumes, including deleted ones that remain for their snapshots.
    pub volumes: u64,
    pub segments: u64,
    /// The number of snapshots, including deleted ones that remain for their clones.
    pub snapshots: u64,
    /// The number of entries in the volumes' lists of hosts.
    pub grants: u64,
}

impl ProjectUsage {
    /// Applies `operation` to each pair of fields.
    pub(crate) fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            bytes: operation(self.bytes, other.bytes),
            volumes: operation(self.volumes, other.volumes),
            segments: operation(self.segments, other.segments),
            snapshots: operation(self.snapshots, other.snapshots),
            grants: operation(self.grants, other.grants),
        }
    }
}

/// The name of a volume or host together with its project. It is displayed in the form in which it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QualifiedName<'a> {
    pub project: &'a str,
    /// The name within the project.
    pub name: &'a str,
}

impl<'a> QualifiedName<'a> {
    pub fn new(project: &'a str, name: &'a str) -> Self {
        Self { project, name }
    }

    /// Splits `PROJECT/NAME`. Anything else is a name in the default project, such as an NQN that contains a slash.
    pub fn parse(text: &'a str) -> Self {
        match text.split_once('/') {
            Some((project, name)) if is_project_name(project) => Self { project, name },
            _ => Self { project: DEFAULT_PROJECT, name: text },
        }
    }
}

impl fmt::Display for QualifiedName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A name that looks qualified must not pass for one of another project.
        if self.project == DEFAULT_PROJECT && QualifiedName::parse(self.name).name == self.name {
            return f.write_str(self.name);
        }
        write!(f, "{}/{}", self.project, self.name)
    }
}

impl Volume {
    /// Returns the project of the volume and its snapshots.
    pub fn project(&self) -> &str {
        QualifiedName::parse(&self.name).project
    }

    /// Returns the volume's name within its project.
    pub fn bare_name(&self) -> &str {
        QualifiedName::parse(&self.name).name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_name_determines_the_project_and_the_name() {
        for (project, name, stored) in [
            ("default", "db", "db"),
            ("shop", "db", "shop/db"),
            ("shop", "rack/7", "shop/rack/7"),
            ("default", "shop/db", "default/shop/db"),
            ("default", "nqn.2014-08.org.example:a/b", "nqn.2014-08.org.example:a/b"),
        ] {
            let qualified = QualifiedName::new(project, name);
            assert_eq!(qualified.to_string(), stored);
            assert_eq!(QualifiedName::parse(stored), qualified);
        }
    }
}
