//! Projects, which divide volumes and hosts among tenants, with their quotas and shares (CONTROL C65, C66).

mod apply;
mod command;
mod health;
mod limits;
mod metadata;
mod queries;
mod shares;
mod state;

pub(crate) use apply::{apply, check_move, check_room, on_move, require, restore};
pub use command::{ProjectChange, ProjectCommand};
pub(crate) use health::check_health;
pub(crate) use limits::check_limits;
pub(crate) use metadata::{NodeMetadata, check_metadata, is_metadata_full, node_metadata};
pub use queries::{
    all_projects, find_project, project_usage, projects_with_volumes, quota_left_bytes, usage_by_project,
    volumes_in,
};
pub(crate) use shares::table_shares;
pub use shares::{Share, SharedTable, Shares};
pub use state::{
    DEFAULT_PROJECT, DeletedProject, KUBERNETES_PROJECT, PROJECTS_MAX, Project, ProjectUsage, QualifiedName,
    is_project_name,
};
