//! `ashlar snapshot list|show`: snapshots and their space.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::display::format_time;
use ashlar_client::exit::Outcome;
use ashlar_client::naming::Naming;
use ashlar_client::output::{Column, Format, render_table, table};
use ashlar_client::requests::{all_snapshots, fetch_volume};
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::{GetSnapshotRequest, ListSnapshotsRequest, Snapshot};
use clap::Args;

use super::names::resource_name;
use crate::qualified::Selection;
use crate::watch::WatchArgs;

/// Options of `ashlar snapshot list`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// Name or ID of a volume, which may be deleted, or one of its snapshots. Defaults to all volumes
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    volume: Option<String>,
    /// Do not measure space, which takes up to 5 s per 1000 snapshots
    #[arg(long)]
    no_space: bool,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar snapshot show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    /// VOLUME@NAME, or the name or ID of a snapshot if that is unambiguous
    #[arg(value_name = "SNAPSHOT")]
    name: String,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar snapshot list`.
pub(super) fn list(args: &ListArgs, format: Format) -> Outcome {
    let selection = args.volume.as_deref().map(Selection::parse).transpose()?;
    let request = ListSnapshotsRequest {
        volume: selection.map(|selection| format!("volumes/{}", selection.volume)).unwrap_or_default(),
        snapshot: selection.and_then(|selection| selection.name).unwrap_or_default().to_owned(),
        include_space: !args.no_space,
        ..ListSnapshotsRequest::default()
    };
    args.watch.show(|| {
        let (all, naming) = args.node.call("listing snapshots", async |channel| {
            let all = all_snapshots(channel.clone(), request.clone()).await?;
            // A misspelled name must not look like a volume without snapshots.
            if all.snapshots.is_empty()
                && let Some(selection) = selection
            {
                fetch_volume(channel.clone(), selection.volume).await?;
            }
            Ok((all, Naming::fetch(channel).await))
        })?;
        format.render(&all, |all| render_list(&all.snapshots, &naming))
    })
}

/// Runs `ashlar snapshot show`.
pub(super) fn show(args: &ShowArgs, format: Format) -> Outcome {
    args.watch.show(|| {
        let request = GetSnapshotRequest { name: resource_name(&args.name), include_space: true };
        let response = args.node.call(&format!("getting snapshot {}", args.name), async |channel| {
            SnapshotServiceClient::new(channel).get_snapshot(request).await
        })?;
        format.render(&response.into_inner().snapshot.unwrap_or_default(), render_details)
    })
}

/// Returns the time of a snapshot in UTC.
pub(super) fn created(snapshot: &Snapshot) -> String {
    format_time(snapshot.create_time)
}

fn cells(snapshot: &Snapshot, naming: &Naming) -> [String; 6] {
    let state = describe::volume::snapshot_state(snapshot);
    let size = |bytes: Option<u64>| bytes.map_or_else(|| "unknown".to_owned(), format_bytes);
    let exclusive = size(snapshot.space.map(|space| space.exclusive_bytes));
    let shared = size(snapshot.space.map(|space| space.shared_bytes));
    let deleted = if snapshot.volume_deleted { " (deleted)" } else { "" };
    let volume = naming.name(&snapshot.project, &snapshot.volume) + deleted;
    [snapshot.display_name.clone(), volume, state.to_owned(), created(snapshot), exclusive, shared]
}

fn render_list(snapshots: &[Snapshot], naming: &Naming) -> String {
    let mut rows = table(&[
        Column::Id("snapshot"),
        Column::Text("volume"),
        Column::Text("state"),
        Column::Id("created"),
        Column::Number("exclusive"),
        Column::Number("shared"),
    ]);
    render_table(rows.add_rows(snapshots.iter().map(|snapshot| cells(snapshot, naming))))
}

fn render_details(snapshot: &Snapshot) -> String {
    let [name, volume, state, created, exclusive, shared] = cells(snapshot, &Naming::default());
    let group =
        if snapshot.group_size > 1 { format!("{} volumes", snapshot.group_size) } else { String::new() };
    let fields = [
        ("snapshot", name),
        ("ID", snapshot.uid.clone()),
        ("volume", volume),
        ("state", state),
        ("created", created),
        ("size", format_bytes(snapshot.size_bytes)),
        ("exclusive", exclusive),
        ("shared", shared),
        ("group", group),
        ("policy", snapshot.policy.clone()),
        ("file system", snapshot.filesystem.clone()),
        ("clones", snapshot.clones.join(", ")),
    ];
    let present = fields.iter().filter(|(_, value)| !value.is_empty());
    present.map(|(label, value)| format!("{label:<12} {value}\n")).collect()
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::SnapshotSpace;

    use super::*;
    use crate::width_checks::{assert_fits_with_names, long_name};

    #[test]
    fn unknown_space_is_not_shown_as_zero() {
        assert_eq!(cells(&Snapshot::default(), &Naming::default())[4..], ["unknown", "unknown"]);
        let space = Some(SnapshotSpace { exclusive_bytes: 0, shared_bytes: 4096 });
        assert_eq!(
            cells(&Snapshot { space, ..Snapshot::default() }, &Naming::default())[4..],
            ["0 B", "4 KiB"]
        );
    }

    #[test]
    fn long_names_fit_a_terminal() {
        let [name, volume] = ["hourly", "db"].map(long_name);
        let snapshot = Snapshot { display_name: name.clone(), volume: volume.clone(), ..Snapshot::default() };
        assert_fits_with_names(&render_list(&[snapshot], &Naming::default()), &[&name, &volume]);
    }
}
