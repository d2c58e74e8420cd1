//! `ashlar snapshot diff`: the changed or allocated ranges of a snapshot.

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_client::units::format_bytes;
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::{
    ByteRange, GetSnapshotRequest, ListChangedRangesRequest, ListChangedRangesResponse, Snapshot,
};
use clap::Args;
use tonic::Status;

use super::names::{members, resource_name};

/// Options of `ashlar snapshot diff`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DiffArgs {
    /// VOLUME@NAME, or the name or ID of a snapshot if that is unambiguous
    #[arg(value_name = "SNAPSHOT")]
    name: String,
    /// Snapshot to compare with. Without it, the allocated ranges are listed
    #[arg(long, value_name = "SNAPSHOT")]
    base: Option<String>,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar snapshot diff`. The timeout applies to each page.
pub(super) fn run(args: &DiffArgs, format: Format) -> Outcome {
    let action = format!("listing the ranges of snapshot {}", args.name);
    let (snapshot, base) = args.node.call(&action, async |channel| resolve(channel, args).await)?;
    if let Some(base) = &base
        && base.volume_uid != snapshot.volume_uid
    {
        let note = format!(
            "note: the snapshots belong to different volumes ({} and {}); all data that they do not share is listed",
            snapshot.volume, base.volume
        );
        // The result is still useful if stderr is closed.
        output::note(&format!("ashlar: {note}"));
    }
    // Use UIDs, because a name can pass to another snapshot between two pages.
    let name = snapshot.name;
    let base = base.unwrap_or_default().name;
    let mut all = ListChangedRangesResponse { next_offset: Some(0), ..Default::default() };
    while let Some(start_offset) = all.next_offset {
        let request =
            ListChangedRangesRequest { name: name.clone(), base: base.clone(), start_offset, page_size: 0 };
        let page = args.node.call(&action, async |channel| {
            Ok(SnapshotServiceClient::new(channel).list_changed_ranges(request).await?.into_inner())
        })?;
        all.next_offset = page.next_offset;
        all.size_bytes = page.size_bytes;
        for range in page.ranges {
            append(&mut all.ranges, range);
        }
    }
    output::print(&format.render(&all, render)?)
}

/// Fetches the snapshot and its base. If the base is a group, selects the member from the snapshot's volume.
async fn resolve(channel: Channel, args: &DiffArgs) -> Result<(Snapshot, Option<Snapshot>), Status> {
    let snapshot = fetch(channel.clone(), &args.name).await?;
    let Some(base) = &args.base else { return Ok((snapshot, None)) };
    let group = members(channel.clone(), base).await?;
    let base = match group.into_iter().find(|member| member.volume_uid == snapshot.volume_uid) {
        Some(member) => member,
        None => fetch(channel, base).await?,
    };
    Ok((snapshot, Some(base)))
}

async fn fetch(channel: Channel, name: &str) -> Result<Snapshot, Status> {
    let request = GetSnapshotRequest { name: resource_name(name), include_space: false };
    let response = SnapshotServiceClient::new(channel).get_snapshot(request).await?;
    Ok(response.into_inner().snapshot.unwrap_or_default())
}

/// Appends a range, which may continue the last one of the previous page.
fn append(ranges: &mut Vec<ByteRange>, range: ByteRange) {
    match ranges.last_mut() {
        Some(last) if last.offset + last.length == range.offset => last.length += range.length,
        _ => ranges.push(range),
    }
}

/// Uses fixed columns, because there can be millions of rows.
fn render(all: &ListChangedRangesResponse) -> String {
    let mut text = format!("{:>16} {:>16}\n", "offset", "length");
    text.extend(all.ranges.iter().map(|range| format!("{:>16} {:>16}\n", range.offset, range.length)));
    let total = all.ranges.iter().map(|range| range.length).sum();
    text + &format!("total: {} of {}\n", format_bytes(total), format_bytes(all.size_bytes))
}
