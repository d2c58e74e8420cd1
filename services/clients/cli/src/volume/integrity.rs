//! `ashlar volume scrub|accept-lost-blocks`, and the parts of `ashlar volume show` about them.

use ashlar_client::api::ApiArgs;
use ashlar_client::display::{age, percent};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, render_table, table};
use ashlar_client::requests::fetch_volume;
use ashlar_client::units::{format_bytes, parse_size};
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    AcceptLostBlocksRequest, CancelScrubRequest, ListVolumesResponse, LostRange, RequestedScrub,
    RequestedScrubState, ScrubVolumeRequest, Volume,
};
use clap::Args;

use crate::operation;

/// Size of the blocks that lost ranges count.
const BLOCK_BYTES: u64 = 4096;

/// Options of `ashlar volume scrub`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ScrubArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Return without waiting for the scrub to finish
    #[arg(long)]
    no_wait: bool,
    /// Cancel the running scrub instead of starting one
    #[arg(long, conflicts_with = "no_wait")]
    cancel: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume accept-lost-blocks`.
#[derive(Debug, Clone, Args)]
pub(crate) struct AcceptArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Start of the range in which to accept lost blocks
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_size)]
    offset: u64,
    /// Length of that range [default: up to the end of the volume]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    length: Option<u64>,
    /// Node or NODE/POOL whose in-sync replica supplies the data [default: any]
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Confirm that reads of the blocks will succeed and may return wrong data
    #[arg(long)]
    accept_data_loss: bool,
    /// Return without waiting for the blocks to become readable
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar volume scrub`.
pub(super) fn scrub(ScrubArgs { name, no_wait, cancel, node }: &ScrubArgs) -> Outcome {
    if *cancel {
        let request = CancelScrubRequest { name: format!("volumes/{name}") };
        node.call(&format!("canceling the scrub of volume {name}"), async |channel| {
            VolumeServiceClient::new(channel).cancel_scrub(request).await
        })?;
        return output::print_success(&format!("no requested scrub of volume {name} is running any more"));
    }
    let action = format!("scrubbing volume {name}");
    let request = ScrubVolumeRequest { name: format!("volumes/{name}") };
    let started = node.call(&action, async |channel| {
        Ok(VolumeServiceClient::new(channel).scrub_volume(request).await?.into_inner())
    })?;
    if *no_wait {
        return output::print_updated(&started, &format!("scrub of volume {name} started"));
    }
    let mut volumes = Vec::new();
    for (volume, pending) in started.volumes.iter().zip(&started.operations) {
        operation::wait(node, &action, "scrubbing", |operation| operation.name == *pending)?;
        let key = volume.trim_start_matches("volumes/");
        volumes.push(node.call(&action, async |channel| fetch_volume(channel, key).await)?);
    }
    let summary: String = volumes.iter().filter_map(describe_scrub).collect();
    let failure = scrub_failure(&action, name, &volumes);
    output::print_updated(&ListVolumesResponse { volumes, ..Default::default() }, summary.trim_end())?;
    match failure {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}

/// Returns the reason that the scrubs of a volume and of its sources do not show its data to be intact.
fn scrub_failure(action: &str, name: &str, volumes: &[Volume]) -> Option<Failure> {
    let mut scrubs = volumes.iter().map(|volume| volume.requested_scrub.unwrap_or_default());
    if volumes.first().is_some_and(|volume| !volume.lost_ranges.is_empty()) {
        let hint = format!("`ashlar volume show {name}` lists them and the remedies");
        Some(Failure::new(Exit::Failed, action, "the volume has lost blocks").hint(hint))
    } else if scrubs.clone().any(|scrub| scrub.state() != RequestedScrubState::Finished) {
        Some(Failure::new(Exit::Conflict, action, "the scrub was canceled"))
    } else if scrubs.any(|scrub| scrub.unread_blocks > 0) {
        let hint = "check the volume's replicas with `ashlar cluster check`, and scrub again";
        Some(Failure::new(Exit::Failed, action, "some blocks could not be verified").hint(hint))
    } else {
        None
    }
}

/// Runs `ashlar volume accept-lost-blocks`.
pub(super) fn accept(args: &AcceptArgs) -> Outcome {
    let AcceptArgs { name, offset, length, from, accept_data_loss, no_wait, node } = args;
    let action = format!("accepting the lost blocks of volume {name}");
    if !accept_data_loss {
        let reason = "reads of them would succeed and may return wrong data, also in snapshots and clones that \
                      share them";
        return Err(Failure::usage(action, reason).hint("use --accept-data-loss to confirm"));
    }
    let request = AcceptLostBlocksRequest {
        name: format!("volumes/{name}"),
        offset_bytes: *offset,
        length_bytes: *length,
        source: from.clone().unwrap_or_default(),
        accept_data_loss: *accept_data_loss,
    };
    let started = node.call(&action, async |channel| {
        Ok(VolumeServiceClient::new(channel).accept_lost_blocks(request).await?.into_inner())
    })?;
    if *no_wait {
        return output::print_updated(&started, &format!("accepting the lost blocks of volume {name}"));
    }
    for pending in &started.operations {
        operation::wait(node, &action, "accepting", |operation| operation.name == *pending)?;
    }
    let volume = node.call(&action, async |channel| fetch_volume(channel, name).await)?;
    let end = length.map_or(u64::MAX, |length| offset.saturating_add(length));
    // A merged range may have its lost blocks only outside the requested part.
    let is_left = |range: &LostRange| {
        let range_end = range.offset_bytes.saturating_add(range.length_bytes);
        let is_wholly_lost = range.lost_blocks.saturating_mul(BLOCK_BYTES) == range.length_bytes;
        if is_wholly_lost {
            range.offset_bytes < end && *offset < range_end
        } else {
            *offset <= range.offset_bytes && range_end <= end
        }
    };
    if volume.lost_ranges.iter().any(is_left) {
        let hint = format!("see `ashlar volume show {name}`, and try again");
        return Err(
            Failure::new(Exit::Conflict, action, "some blocks in the range are still lost").hint(hint)
        );
    }
    let note = if volume.lost_ranges.is_empty() { "" } else { "; others remain outside the range" };
    output::print_updated(&volume, &format!("lost blocks of volume {name} accepted{note}"))
}

/// Returns a line about the latest scrub that was requested for a volume.
pub(super) fn describe_scrub(volume: &Volume) -> Option<String> {
    let scrub = volume.requested_scrub?;
    let RequestedScrub { bad_blocks, repaired_blocks, divergent_blocks, lost_blocks, unread_blocks, .. } =
        scrub;
    let name = &volume.display_name;
    let verified = format_bytes(scrub.verified_bytes);
    let updated = age(scrub.update_time);
    let state = match scrub.state() {
        RequestedScrubState::Finished => format!("finished {updated}"),
        RequestedScrubState::Canceled => format!("canceled {updated}"),
        RequestedScrubState::Running | RequestedScrubState::Unspecified => {
            format!("is running, and was at {} {updated}", percent(scrub.done_bytes, volume.size_bytes))
        }
    };
    Some(format!(
        "{name}: requested scrub {state}: {verified} verified; blocks: {bad_blocks} bad, {repaired_blocks} repaired, \
         {divergent_blocks} divergent, {lost_blocks} lost, {unread_blocks} unread\n"
    ))
}

/// Renders a table with one row per lost range, preceded by an empty line, or nothing if there are none.
pub(super) fn render_lost_ranges(volumes: &[Volume]) -> String {
    let mut ranges = table(&[
        Column::Text("volume"),
        Column::Number("offset"),
        Column::Number("length"),
        Column::Number("lost blocks"),
        Column::Text("snapshot"),
    ]);
    for volume in volumes {
        for range in &volume.lost_ranges {
            let snapshot = match range.inherited_from.as_str() {
                "" => range.snapshot.clone(),
                source => format!("{source}@{}", range.snapshot),
            };
            ranges.add_row([
                volume.display_name.clone(),
                range.offset_bytes.to_string(),
                range.length_bytes.to_string(),
                range.lost_blocks.to_string(),
                snapshot,
            ]);
        }
    }
    if ranges.is_empty() { String::new() } else { format!("\n{}", render_table(&ranges)) }
}
