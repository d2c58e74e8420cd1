//! `ashlar device inspect`: dumps a device's on-disk metadata, or the history of one block.

use std::path::PathBuf;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_io::{SegmentIndex, VolumeId};
use ashlar_reactor::world::ReactorWorld;
use ashlar_store::device::inspect::{BlockHistory, EventKind, LaneReport};
use ashlar_store::device::{DeviceReport, history, inspect};
use ashlar_store::{Checksum, EXTENT_BLOCKS, ExtentId, ExtentIndex, SegmentId};
use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::offline::{open_failure, with_disk};
use super::summary::DeviceSummary;

/// Options of `ashlar device inspect`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InspectArgs {
    /// Path of the block device or file
    path: PathBuf,
    /// List all allocated extents
    #[arg(long, conflicts_with = "volume")]
    extents: bool,
    /// Show the history of a block in its home extent. Takes the ID of a volume, which `--extents` lists
    #[arg(long, value_name = "UUID", requires = "block")]
    volume: Option<Uuid>,
    /// Index of the segment that contains the block
    #[arg(long, value_name = "N", default_value_t = 0)]
    segment: u32,
    /// Index of the 4 KiB block within the segment
    #[arg(long, value_name = "N", requires = "volume")]
    block: Option<u32>,
}

/// Runs `ashlar device inspect`.
pub(crate) fn run(args: &InspectArgs, format: Format) -> Outcome {
    let action = format!("inspecting {}", args.path.display());
    if let (Some(volume), Some(block)) = (args.volume, args.block) {
        let segment = SegmentId { volume: VolumeId(volume), index: SegmentIndex(args.segment) };
        let extent = ExtentId { segment, index: ExtentIndex(block / EXTENT_BLOCKS) };
        let found = {
            let action = action.clone();
            with_disk(&args.path, "inspecting", move |disk| async move {
                history(&ReactorWorld, &disk, extent, block % EXTENT_BLOCKS)
                    .await
                    .map_err(|error| open_failure(&action, &error))
            })?
        };
        if found.is_empty() {
            let reason = format!("extent {extent} is not on this device");
            return Err(Failure::new(Exit::NotFound, action, reason));
        }
        let histories: Vec<History> = found.iter().map(History::from_report).collect();
        return match format {
            Format::Table => output::print(&histories.iter().map(History::render).collect::<String>()),
            Format::Structured => output::print_document(&histories),
        };
    }
    let (report, summary) = with_disk(&args.path, "inspecting", move |disk| async move {
        let report = inspect(&ReactorWorld, &disk).await.map_err(|error| open_failure(&action, &error))?;
        let summary = DeviceSummary::read(&disk, &report.device.superblock).await;
        Ok((report, summary))
    })?;
    let inspection = Inspection::from_report(&report, summary, args.extents);
    match format {
        Format::Table => output::print(&inspection.render()),
        Format::Structured => output::print_document(&inspection),
    }
}

#[derive(Debug, Clone, Serialize)]
struct SuperblockCopy {
    block: u64,
    generation: Option<u64>,
    error: Option<String>,
}

/// Summary of one lane.
#[derive(Debug, Clone, Serialize)]
struct LaneSummary {
    lane: u32,
    /// Generation of the newest valid root, or `None` if both slots are invalid.
    root: Option<u64>,
    errors: Vec<String>,
    incarnation: Option<u32>,
    journal_tail: Option<u64>,
    journal_end: Option<u64>,
    journal_gap: Option<u64>,
    shards: usize,
    slabs: usize,
    used_extents: u32,
    free_extents: u32,
    /// Blocks with writes that recovery will look for.
    in_doubt_blocks: usize,
}

impl LaneSummary {
    fn from_report(lane: &LaneReport) -> Self {
        let root = lane.roots.iter().flatten().map(|root| root.generation).max();
        let journal = lane.journal.as_ref();
        let errors = lane.roots.iter().filter_map(|root| root.as_ref().err());
        let errors = errors.filter(|bad| root.is_none_or(|generation| !bad.is_unused_slot(generation)));
        Self {
            lane: lane.lane,
            root,
            errors: errors.map(|bad| format!("invalid root slot: {bad}")).collect(),
            incarnation: journal.map(|journal| journal.incarnation),
            journal_tail: journal.map(|journal| journal.tail),
            journal_end: journal.map(|journal| journal.end),
            journal_gap: journal.and_then(|journal| journal.gap),
            shards: lane.shards.len(),
            slabs: lane.slabs.len(),
            used_extents: lane.slabs.iter().map(|slab| slab.used).sum(),
            free_extents: lane.slabs.iter().map(|slab| slab.free).sum(),
            in_doubt_blocks: lane.extents.iter().map(|extent| extent.in_doubt_blocks).sum(),
        }
    }
}

/// An allocated extent.
#[derive(Debug, Clone, Serialize)]
struct ExtentSummary {
    extent: u32,
    lane: u32,
    logical_extent: String,
    version: String,
    in_doubt_blocks: usize,
}

/// Device metadata, for display.
#[derive(Debug, Clone, Serialize)]
struct Inspection {
    #[serde(flatten)]
    summary: DeviceSummary,
    superblocks: Vec<SuperblockCopy>,
    grown_by_blocks: u64,
    catalog_bytes: Option<u64>,
    slabs_unowned: u32,
    lane_list: Vec<LaneSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    extent_list: Option<Vec<ExtentSummary>>,
}

impl Inspection {
    fn from_report(report: &DeviceReport, summary: DeviceSummary, with_extents: bool) -> Self {
        let copies = report.device.copies.iter().map(|copy| SuperblockCopy {
            block: copy.address,
            generation: copy.state.as_ref().ok().copied(),
            error: copy.state.as_ref().err().map(ToString::to_string),
        });
        let extents = report.lanes.iter().flat_map(|lane| {
            lane.extents.iter().map(|extent| ExtentSummary {
                extent: extent.extent.0,
                lane: lane.lane,
                logical_extent: extent.extent_id.to_string(),
                version: extent.last.to_string(),
                in_doubt_blocks: extent.in_doubt_blocks,
            })
        });
        Self {
            summary,
            superblocks: copies.collect(),
            grown_by_blocks: report.device.grown_by,
            catalog_bytes: report.catalog.map(|(_, bytes)| bytes),
            slabs_unowned: report.slabs_unowned,
            lane_list: report.lanes.iter().map(LaneSummary::from_report).collect(),
            extent_list: with_extents.then(|| extents.collect()),
        }
    }

    fn render(&self) -> String {
        let mut text = self.summary.render();
        for copy in &self.superblocks {
            if let Some(error) = &copy.error {
                text += &format!("superblock at block {}: {error}\n", copy.block);
            }
        }
        if self.grown_by_blocks > 0 {
            text += &format!("disk has grown by {} blocks since it was formatted\n", self.grown_by_blocks);
        }
        if self.catalog_bytes.is_none() {
            text += "both catalog slots are invalid\n";
        }
        let mut lanes = table(&[
            Column::Number("lane"),
            Column::Number("root"),
            Column::Number("tail"),
            Column::Number("end"),
            Column::Number("shards"),
            Column::Number("slabs"),
            Column::Number("used"),
            Column::Number("free"),
            Column::Number("blocks in doubt"),
        ]);
        let or_bad =
            |number: Option<u64>| number.map_or_else(|| "bad".to_owned(), |number| number.to_string());
        for lane in &self.lane_list {
            lanes.add_row([
                lane.lane.to_string(),
                or_bad(lane.root),
                or_bad(lane.journal_tail),
                or_bad(lane.journal_end),
                lane.shards.to_string(),
                lane.slabs.to_string(),
                lane.used_extents.to_string(),
                lane.free_extents.to_string(),
                lane.in_doubt_blocks.to_string(),
            ]);
        }
        text.push('\n');
        text += &render_table(&lanes);
        for lane in &self.lane_list {
            for error in &lane.errors {
                text += &format!("lane {}: {error}\n", lane.lane);
            }
            if let Some(gap) = lane.journal_gap {
                text += &format!("lane {}: journal block {gap} is lost\n", lane.lane);
            }
        }
        if let Some(extents) = &self.extent_list {
            text.push('\n');
            text += &extent_table(extents);
        }
        text
    }
}

fn extent_table(extents: &[ExtentSummary]) -> String {
    let mut list = table(&[
        Column::Number("extent"),
        Column::Number("lane"),
        Column::Text("logical extent"),
        Column::Text("version"),
        Column::Text("state"),
    ]);
    for extent in extents {
        let state = if extent.in_doubt_blocks > 0 { "in doubt" } else { "" };
        let number = extent.extent.to_string();
        let lane = extent.lane.to_string();
        list.add_row([number.as_str(), &lane, &extent.logical_extent, &extent.version, state]);
    }
    render_table(&list)
}

/// A journal record that affects a block.
#[derive(Debug, Clone, Serialize)]
struct JournalEvent {
    journal_block: u64,
    record: u64,
    version: String,
    kind: &'static str,
    checksum: Option<String>,
    /// Device block of the copy in the write log.
    log_block: Option<u64>,
    landed: bool,
}

/// Location, checksums and journal records of a block in one lane.
#[derive(Debug, Clone, Serialize)]
struct History {
    lane: u32,
    extent: u32,
    device_block: u64,
    checksum_page: String,
    found_checksum: String,
    events: Vec<JournalEvent>,
}

fn checksum(stored: Checksum) -> String {
    match stored {
        Checksum::UNWRITTEN => "never written".to_owned(),
        Checksum::ZERO => "zero".to_owned(),
        Checksum(sum) => format!("{sum:08x}"),
    }
}

impl History {
    fn from_report(history: &BlockHistory) -> Self {
        let events = history.events.iter().map(|event| {
            let kind = match event.kind {
                EventKind::Written { .. } => "written",
                EventKind::Zeroed => "zeroed",
                EventKind::Allocated => "allocated",
                EventKind::Freed => "freed",
            };
            let (sum, log_block) = match event.kind {
                EventKind::Written { checksum, log_address } => (Some(checksum), log_address),
                _ => (None, None),
            };
            JournalEvent {
                journal_block: event.sequence,
                record: event.record,
                version: event.version.to_string(),
                kind,
                checksum: sum.map(checksum),
                log_block,
                landed: event.landed,
            }
        });
        Self {
            lane: history.lane,
            extent: history.extent.0,
            device_block: history.address,
            checksum_page: history.page.map_or_else(|bad| format!("bad: {bad}"), checksum),
            found_checksum: checksum(history.found),
            events: events.collect(),
        }
    }

    fn render(&self) -> String {
        let mut summary = table(&[Column::Text("field"), Column::Text("value")]);
        summary.add_row(["lane", &self.lane.to_string()]);
        summary.add_row(["home extent", &self.extent.to_string()]);
        summary.add_row(["device block", &self.device_block.to_string()]);
        summary.add_row(["stored checksum", &self.checksum_page]);
        summary.add_row(["computed checksum", &self.found_checksum]);
        let mut events = table(&[
            Column::Number("journal block"),
            Column::Number("record"),
            Column::Text("version"),
            Column::Text("type"),
            Column::Text("checksum"),
            Column::Number("log block"),
            Column::Text("landed"),
        ]);
        for event in &self.events {
            events.add_row([
                event.journal_block.to_string(),
                event.record.to_string(),
                event.version.clone(),
                event.kind.to_owned(),
                event.checksum.clone().unwrap_or_default(),
                event.log_block.map(|block| block.to_string()).unwrap_or_default(),
                if event.landed { "yes" } else { "no" }.to_owned(),
            ]);
        }
        format!("{}\n{}", render_table(&summary), render_table(&events))
    }
}
