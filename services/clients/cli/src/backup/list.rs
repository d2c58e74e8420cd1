//! `ashlar backup list|show`.

use ashlar_client::describe;
use ashlar_client::display::{age, format_time};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::Naming;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::format_bytes;
use ashlar_proto::credential::Channel;
use ashlar_proto::project::DEFAULT_PROJECT;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{Backup, BackupState, ListBackupsRequest, ListBackupsResponse};
use clap::Args;
use tonic::Status;

use super::names::full_name;
use super::offline;
use super::target::AccessArgs;
use crate::qualified::Selection;
use crate::wait::WaitArgs;

/// Options of `ashlar backup list`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// Volume name, or one of its backups. Defaults to all volumes
    #[arg(value_name = "VOLUME[@BACKUP]")]
    volume: Option<String>,
    /// Target name. Defaults to all targets
    #[arg(long, value_name = "TARGET")]
    target: Option<String>,
    /// Read this directory or s3://BUCKET/PREFIX directly, without a cluster
    #[arg(long, value_name = "URL", conflicts_with = "target")]
    from: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(crate) async fn all_backups(
    channel: Channel,
    mut request: ListBackupsRequest,
) -> Result<ListBackupsResponse, Status> {
    let mut client = BackupServiceClient::new(channel);
    let mut all = ListBackupsResponse::default();
    loop {
        let page = client.list_backups(request.clone()).await?.into_inner();
        all.backups.extend(page.backups);
        all.target_errors.extend(page.target_errors);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            all.target_errors.sort();
            all.target_errors.dedup();
            return Ok(all);
        }
    }
}

/// Runs `ashlar backup list`.
pub(super) fn list(args: &ListArgs, format: Format) -> Outcome {
    let action = "listing backups";
    let selection = args.volume.as_deref().map(Selection::parse).transpose()?;
    let volume = selection.map(|selection| selection.volume);
    let request = ListBackupsRequest {
        target: args.target.as_ref().map(|name| format!("backupTargets/{name}")).unwrap_or_default(),
        volume: volume.unwrap_or_default().to_owned(),
        ..ListBackupsRequest::default()
    };
    let (mut all, naming) = match &args.from {
        Some(url) => {
            let backups = offline::list(action, url, &args.access, volume)?;
            (ListBackupsResponse { backups, ..Default::default() }, Naming::default())
        }
        None => args.wait.per_request().call(action, async |channel| {
            Ok((all_backups(channel.clone(), request).await?, Naming::fetch(channel).await))
        })?,
    };
    if let Some(name) = selection.and_then(|selection| selection.name) {
        all.backups.retain(|backup| backup.display_name == name);
    }
    output::print(&format.render(&all, |all| render(&all.backups, &naming))?)?;
    let errors = all.target_errors.join("; ");
    if !errors.is_empty() {
        return Err(Failure::new(Exit::Unavailable, action, format!("the list is incomplete: {errors}")));
    }
    Ok(())
}

fn render(backups: &[Backup], naming: &Naming) -> String {
    let name = |backup: &Backup| naming.name(&backup.project, &full_name(backup));
    let mut rows = table(&[
        Column::Id("backup"),
        Column::Text("target"),
        Column::Text("state"),
        Column::Id("created"),
        Column::Number("size"),
        Column::Number("uploaded"),
    ]);
    for backup in backups {
        let size = format_bytes(backup.size_bytes);
        let stored = format_bytes(backup.stored_bytes);
        let created = format_time(backup.create_time);
        rows.add_row([
            name(backup),
            backup.target.clone(),
            describe::backup::state(backup),
            created,
            size,
            stored,
        ]);
    }
    let mut text = render_table(&rows);
    for backup in backups.iter().filter(|backup| !backup.error.is_empty()) {
        text += &format!("{}: {}\n", name(backup), backup.error);
    }
    text
}

/// Renders the details of a backup.
pub(super) fn render_one(backup: &Backup) -> String {
    let complete = |text: String| if backup.state() == BackupState::Complete { text } else { String::new() };
    let group = format!("{} volumes, snapshot {}", backup.group_size, backup.snapshot_uid);
    let fields = [
        ("ID", backup.uid.clone()),
        ("project", if backup.project == DEFAULT_PROJECT { String::new() } else { backup.project.clone() }),
        ("series", backup.series_uid.clone()),
        ("type", complete(describe::backup::kind(backup).to_owned())),
        ("restore downloads", complete(format_bytes(backup.restore_bytes))),
        ("group", if backup.group_size > 1 { group } else { String::new() }),
        ("policy", backup.policy.clone()),
        ("last verified", if backup.foreign { String::new() } else { complete(age(backup.verify_time)) }),
    ];
    let mut text = render(std::slice::from_ref(backup), &Naming::within(&backup.project));
    for (name, value) in fields {
        if !value.is_empty() {
            text += &format!("{name}: {value}\n");
        }
    }
    text
}
