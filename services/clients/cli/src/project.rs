//! `ashlar project`: the tenants of a cluster, and their quotas.

use ashlar_client::api::ApiArgs;
use ashlar_client::display::percent;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::requests::fetch_projects;
use ashlar_client::units::{format_bytes, parse_volume_size};
use ashlar_proto::v1::project_service_client::ProjectServiceClient;
use ashlar_proto::v1::{
    CreateProjectRequest, DeleteProjectRequest, GetProjectRequest, Project, UpdateProjectRequest,
};
use clap::{Args, Subcommand};
use prost_types::FieldMask;

use crate::watch::{ListArgs, WatchArgs};

/// Manage projects, which separate tenants, and their quotas
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ProjectCommand {
    /// List projects with their usage and quotas
    List(ListArgs),
    /// Show a project's usage and quota
    Show(ShowArgs),
    /// Create a project
    Create(CreateArgs),
    /// Change a project's quota
    Set(SetArgs),
    /// Delete a project that has no volumes, backups, hosts or credentials
    Delete(DeleteArgs),
}

/// Value of `--quota`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quota {
    Unlimited,
    Bytes(u64),
}

impl Quota {
    fn parse(text: &str) -> Result<Self, String> {
        if text == "none" { Ok(Self::Unlimited) } else { parse_volume_size(text).map(Self::Bytes) }
    }

    fn bytes(self) -> Option<u64> {
        match self {
            Self::Unlimited => None,
            Self::Bytes(bytes) => Some(bytes),
        }
    }
}

/// Options of `ashlar project show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    /// Project name [default: the current project]
    #[arg(value_name = "PROJECT")]
    name: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar project create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// Project name: 1 to 63 lowercase letters, digits and hyphens
    name: String,
    /// Capacity that its volumes and snapshots may take, counting every replica, or `none`
    #[arg(long, value_name = "SIZE", default_value = "none", value_parser = Quota::parse)]
    quota: Quota,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar project set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// Project name
    #[arg(value_name = "PROJECT")]
    name: String,
    /// Capacity that its volumes and snapshots may take, counting every replica, or `none`
    #[arg(long, value_name = "SIZE", value_parser = Quota::parse)]
    quota: Quota,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar project delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// Project name
    #[arg(value_name = "PROJECT")]
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar project`.
pub(crate) fn run(command: &ProjectCommand, format: Format) -> Outcome {
    match command {
        ProjectCommand::List(args) => args.watch.show(|| {
            format.render(&args.node.call("listing projects", fetch_projects)?, |all| render(&all.projects))
        }),
        ProjectCommand::Show(args) => args.watch.show(|| show(args, format)),
        ProjectCommand::Create(args) => create(args),
        ProjectCommand::Set(args) => set(args),
        ProjectCommand::Delete(args) => delete(args),
    }
}

fn render(projects: &[Project]) -> String {
    let mut rows = table(&[
        Column::Id("project"),
        Column::Number("volumes"),
        Column::Number("provisioned"),
        Column::Number("quota"),
        Column::Number("available"),
    ]);
    for project in projects {
        let available = project.quota_bytes.map(|quota| quota.saturating_sub(project.provisioned_bytes));
        rows.add_row([
            project.display_name.clone(),
            project.volume_count.to_string(),
            format_bytes(project.provisioned_bytes),
            project.quota_bytes.map_or_else(|| "none".to_owned(), format_bytes),
            available.map(format_bytes).unwrap_or_default(),
        ]);
    }
    render_table(&rows)
}

/// Describes how much of its quota a project uses.
pub(crate) fn describe_usage(project: &Project) -> String {
    let used = project.provisioned_bytes;
    let quota = match project.quota_bytes {
        None => "no quota".to_owned(),
        Some(quota) if used > quota => {
            format!("over its quota of {}, so it cannot grow", format_bytes(quota))
        }
        Some(quota) => format!("{} of its quota of {}", percent(used, quota), format_bytes(quota)),
    };
    format!("{} provisioned, counting every replica; {quota}", format_bytes(used))
}

fn show(ShowArgs { name, node, .. }: &ShowArgs, format: Format) -> Outcome<String> {
    let name = match name {
        Some(name) => name.clone(),
        None => node.call("finding the current project", fetch_projects)?.lookup_project,
    };
    let request = GetProjectRequest { name: format!("projects/{name}") };
    let response = node.call(&format!("getting project {name}"), async |channel| {
        ProjectServiceClient::new(channel).get_project(request).await
    })?;
    format.render(&response.into_inner().project.unwrap_or_default(), |project| {
        format!("project  {name}\nvolumes  {}\nusage    {}\n", project.volume_count, describe_usage(project))
    })
}

fn create(CreateArgs { name, quota, node }: &CreateArgs) -> Outcome {
    let request = CreateProjectRequest { display_name: name.clone(), quota_bytes: quota.bytes() };
    let response = node.call(&format!("creating project {name}"), async |channel| {
        ProjectServiceClient::new(channel).create_project(request).await
    })?;
    let summary = format!(
        "project {name} created; to give it an administrator, run \
         `ashlar credential create NAME FILE --role admin --project {name}`"
    );
    output::print_updated(&response.into_inner().project.unwrap_or_default(), &summary)
}

fn set(SetArgs { name, quota, node }: &SetArgs) -> Outcome {
    let desired =
        Project { name: format!("projects/{name}"), quota_bytes: quota.bytes(), ..Project::default() };
    let update_mask = Some(FieldMask { paths: vec!["quota_bytes".to_owned()] });
    let request = UpdateProjectRequest { project: Some(desired), update_mask };
    let response = node.call(&format!("updating project {name}"), async |channel| {
        ProjectServiceClient::new(channel).update_project(request).await
    })?;
    let project = response.into_inner().project.unwrap_or_default();
    output::print_updated(&project, &format!("project {name} updated: {}", describe_usage(&project)))
}

fn delete(DeleteArgs { name, node }: &DeleteArgs) -> Outcome {
    let request = DeleteProjectRequest { name: format!("projects/{name}") };
    node.call(&format!("deleting project {name}"), async |channel| {
        ProjectServiceClient::new(channel).delete_project(request).await
    })?;
    output::print_success(&format!("project {name} deleted"))
}
