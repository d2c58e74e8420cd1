//! Creates, changes and deletes projects (CONTROL C65).

use super::Rejection;
use super::records::invalid;
use crate::command::ProjectChange;
use crate::state::{Project, State, is_project_name};

pub(super) fn change(state: &mut State, name: &str, change: ProjectChange) -> Result<(), Rejection> {
    if !is_project_name(name) {
        return invalid(format!("invalid project name {name:?}"));
    }
    match change {
        ProjectChange::Create { quota_bytes } | ProjectChange::SetQuota { quota_bytes } => {
            state.projects.insert(name.to_owned(), Project { quota_bytes });
        }
        ProjectChange::Delete => {
            state.projects.remove(&name.to_owned());
        }
    }
    Ok(())
}
