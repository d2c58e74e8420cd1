//! How forms name volumes, and choose the project of a new one.

use std::sync::Arc;

use ashlar_client::naming::Naming;
use ashlar_proto::project::DEFAULT_PROJECT;
use ashlar_proto::v1::Volume;

use super::action::Source;
use super::form::{Choice, Field, Link};
use super::problem::Problem;
use super::values::Values;
use crate::cluster::{Mode, query};
use crate::view::url;

/// The projects that the user sees.
pub(super) struct Projects {
    names: Vec<String>,
    mode: Mode,
}

impl Projects {
    pub(super) async fn load(source: &mut Source<'_>) -> Result<Self, Problem> {
        let listing = source.require(query::Projects).await?;
        let names = listing.projects.iter().map(|project| project.display_name.clone()).collect();
        Ok(Self { names, mode: source.mode() })
    }

    /// With several projects, a name always has its prefix, so that a command means the same in any shell.
    pub(super) fn spell(&self, project: &str, name: &str) -> String {
        match self.names.as_slice() {
            [] => name.to_owned(),
            [only] => Naming::within(only).name(project, name),
            _ => Naming::within("").name(project, name),
        }
    }

    /// Returns the fields for the name of a new volume and, if there is a choice, for its project.
    pub(super) fn fields(&self, preferred_project: &str) -> Vec<Field> {
        let name = name_field();
        if self.names.len() < 2 {
            return vec![name];
        }
        let exists = self.names.iter().any(|project| project == preferred_project);
        let choices = self.names.iter().map(|project| Choice::new(project, project)).collect();
        let default = if exists { preferred_project } else { DEFAULT_PROJECT };
        vec![name, Field::select("project", "Project", choices).with_default(default)]
    }

    /// Like [`Self::fields`], for a clone or a restore. The API lets no shared console copy data to another project.
    pub(super) fn fields_of_copy(&self, source_project: &str) -> Vec<Field> {
        let has_others = self.names.len() > 1 && self.names.iter().any(|project| project == source_project);
        if self.mode == Mode::Local || !has_others {
            return self.fields(source_project);
        }
        let project = Field::select("project", "Project", vec![Choice::new(source_project, source_project)])
            .with_default(source_project)
            .with_help("Only the `ashlar` command can copy data to another project.");
        vec![name_field(), project]
    }

    /// Spells the name in [`Self::fields`] for a command.
    pub(super) fn new_name_argument(&self, values: &Values) -> String {
        self.spell(values.get("project"), values.get_or("name", "NAME"))
    }

    /// Validates the name in [`Self::fields`], and spells it for a request.
    pub(super) fn new_name(&self, values: &Values) -> Result<String, Problem> {
        Ok(self.spell(values.get("project"), values.volume_name("name")?))
    }
}

fn name_field() -> Field {
    Field::required("name", "Name").with_help("Lowercase letters, digits, `-`, `_` and `.`")
}

/// The volume that the URL names.
pub(super) struct NamedVolume {
    pub(super) volume: Arc<Volume>,
    /// Valid in a command.
    pub(super) name: String,
    pub(super) projects: Projects,
}

impl NamedVolume {
    pub(super) async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let uid = values.identifier("volume")?;
        let volume = source.require(query::Volume { uid: uid.clone() }).await?;
        // The API also finds a volume by name, and one in the trash.
        if volume.uid != uid || volume.display_name.contains('~') {
            return Err(Problem::NotFound(format!("There is no volume with the ID {uid}")));
        }
        let projects = Projects::load(source).await?;
        let name = projects.spell(&volume.project, &volume.display_name);
        Ok(Self { volume, name, projects })
    }

    pub(super) fn url(&self) -> String {
        url::volume(&self.volume.uid)
    }

    pub(super) fn link(&self) -> Link {
        Link::new(&self.name, &self.url())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::actions::form::validate;

    fn projects(names: &[&str]) -> Projects {
        Projects { names: names.iter().map(|&name| name.to_owned()).collect(), mode: Mode::Local }
    }

    #[test]
    fn shared_console_offers_no_other_project_for_a_copy() {
        let values = Values::of(&[("name", "db"), ("project", "default")]);
        let local = projects(&["default", "shop"]);
        assert!(validate(&local.fields_of_copy("shop"), &values).is_ok());

        let shared = Projects { mode: Mode::Network, ..local };
        assert!(validate(&shared.fields_of_copy("shop"), &values).is_err());
        assert!(validate(&shared.fields_of_copy("default"), &values).is_ok());
    }

    #[test]
    fn projects_appear_only_if_there_are_several() {
        let one = projects(&["shop"]);
        assert_eq!(one.spell("shop", "db"), "db");
        assert_eq!(one.fields("shop").len(), 1);
        assert_eq!(one.new_name(&Values::of(&[("name", "db")])), Ok("db".to_owned()));

        let two = projects(&["default", "shop"]);
        assert_eq!(two.spell("default", "db"), "default/db");
        assert_eq!(two.fields("shop")[1].default, "shop");
        assert_eq!(two.fields("of-another-cluster")[1].default, "default");
        assert_eq!(
            two.new_name(&Values::of(&[("name", "db"), ("project", "shop")])),
            Ok("shop/db".to_owned())
        );
    }
}
