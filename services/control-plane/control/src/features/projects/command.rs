//! Commands for projects.

use serde::{Deserialize, Serialize};

/// Creates, changes or deletes a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProjectCommand {
    pub name: String,
    pub change: ProjectChange,
}

/// A change to a project (CONTROL C65, C66).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ProjectChange {
    Create {
        quota_bytes: Option<u64>,
    },
    /// Sets or removes the quota. It may be lower than what the project uses.
    SetQuota {
        quota_bytes: Option<u64>,
    },
    /// Deletes a project that has no volumes, hosts or credentials.
    Delete,
}
