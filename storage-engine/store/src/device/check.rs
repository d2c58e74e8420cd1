//! Offline, read-only consistency check of all metadata and checksums on a device.
//!
//! A crash never explains a checksum mismatch (PROTOCOL S2), so each is an error. The one exception is a block that
//! recovery will restore from the write log (S2).

use std::collections::BTreeMap;
use std::fmt;

use ashlar_io::{DiskError, World};

use super::block_io::BlockIo;
use super::catalog;
use super::data_check::{DataCheck, DataReport};
use super::lane_view::{self, LaneView, Slots, newest};
use super::open::{OpenDevice, OpenError, open};
use crate::checksum::Checksum;
use crate::format::{
    Allocation, Entry, PackMap, PhysicalExtent, Slab, SlabHeader, Slot, Superblock, checksum_page,
};
use crate::ids::ExtentId;
use crate::lane::copies::{BadCopy, Copies};

/// Scope of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Verify metadata only.
    Metadata,
    /// Also read and verify all allocated data.
    Data,
}

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// Informational.
    Note,
    /// No data is lost, but a redundant metadata copy is damaged or crash recovery is pending.
    Warning,
    /// Data or metadata is lost on this device and must be restored from another replica.
    Error,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Error => "error",
        })
    }
}

/// The on-disk structure that a finding refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Component {
    /// The device as a whole.
    Device,
    /// A copy of the superblock.
    Superblock {
        /// Zero-based index of the copy.
        copy: usize,
    },
    Catalog,
    /// The root of a lane.
    Root {
        lane: u32,
    },
    /// The journal of a lane.
    Journal {
        lane: u32,
    },
    SlabHeader {
        slab: Slab,
    },
    TablePage {
        slab: Slab,
        page: u32,
    },
    /// An extent table entry.
    Entry {
        extent: PhysicalExtent,
        /// Logical extent stored in it.
        extent_id: ExtentId,
    },
    /// The checksum page of an extent.
    ChecksumPage {
        extent: PhysicalExtent,
        /// Logical extent stored in it.
        extent_id: ExtentId,
    },
    /// The map of a pack.
    PackMap {
        extent: PhysicalExtent,
        /// The pack stored in it.
        extent_id: ExtentId,
    },
    /// Blocks of an extent.
    Data {
        extent: PhysicalExtent,
        /// Logical extent stored in it.
        extent_id: ExtentId,
        /// Affected blocks within the extent.
        blocks: Vec<u32>,
    },
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Component::Device => f.write_str("device"),
            Component::Superblock { copy } => write!(f, "superblock copy {copy}"),
            Component::Catalog => f.write_str("catalog"),
            Component::Root { lane } => write!(f, "root of lane {lane}"),
            Component::Journal { lane } => write!(f, "journal of lane {lane}"),
            Component::SlabHeader { slab } => write!(f, "header of slab {slab}"),
            Component::TablePage { slab, page } => write!(f, "table page {page} of slab {slab}"),
            Component::Entry { extent, extent_id } => write!(f, "extent {extent} ({extent_id})"),
            Component::ChecksumPage { extent, extent_id } => {
                write!(f, "checksum page of extent {extent} ({extent_id})")
            }
            Component::PackMap { extent, extent_id } => {
                write!(f, "pack map of extent {extent} ({extent_id})")
            }
            Component::Data { extent, extent_id, blocks } => match blocks.as_slice() {
                [block] => write!(f, "block {block} of extent {extent} ({extent_id})"),
                [first, .., last] => {
                    let count = blocks.len();
                    write!(f, "{count} blocks from {first} to {last} of extent {extent} ({extent_id})")
                }
                [] => write!(f, "extent {extent} ({extent_id})"),
            },
        }
    }
}

/// A problem or observation reported by a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    /// The affected structure.
    pub component: Component,
    /// Device block address, if the finding has a single location.
    pub address: Option<u64>,
    /// Human-readable description.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.severity, self.component)?;
        if let Some(address) = self.address {
            write!(f, " at block {address}")?;
        }
        write!(f, ": {}", self.message)
    }
}

/// Number of items verified, by type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Journal blocks between tail and end.
    pub journal_blocks: u64,
    /// Allocated extents.
    pub extents: u64,
    pub checksum_pages: u64,
    pub data_blocks: u64,
}

/// The outcome of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckReport {
    pub device: OpenDevice,
    /// Findings in order of discovery.
    pub findings: Vec<Finding>,
    /// Number of items verified.
    pub counts: Counts,
}

impl CheckReport {
    /// Returns the highest severity among the findings.
    pub fn worst(&self) -> Option<Severity> {
        self.findings.iter().map(|finding| finding.severity).max()
    }
}

/// Progress of a running check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Extents verified.
    pub done: u64,
    /// Extents to verify.
    pub total: u64,
}

/// Verifies a device.
///
/// # Errors
/// Fails if the device cannot be opened or read. All other problems are reported as findings.
pub async fn check<W: World>(
    world: &W,
    disk: &W::Disk,
    depth: Depth,
    mut progress: impl FnMut(Progress),
) -> Result<CheckReport, OpenError> {
    let device = open(world, disk).await?;
    let mut check = Checker {
        blocks: BlockIo::new(world, disk),
        superblock: device.superblock.clone(),
        findings: Vec::new(),
        counts: Counts::default(),
    };
    check.check_superblocks(&device);
    check.check_catalog().await?;
    let headers = lane_view::slab_headers(&check.blocks, &check.superblock).await?;
    let mut lanes = Vec::new();
    for lane in 0..check.superblock.layout.lanes() {
        let view = LaneView::read(&check.blocks, &check.superblock, &headers, lane).await?;
        check.check_lane(&view);
        lanes.push(view);
    }
    check.check_owners(&headers, &lanes);
    let extents = check.superblock.layout.extents_per_slab();
    let total = lanes.iter().map(|lane| lane.allocations(extents).count() as u64).sum();
    for view in &lanes {
        for (extent, entry, allocation) in view.allocations(extents) {
            check.check_extent(view, extent, entry, allocation, depth).await?;
            progress(Progress { done: check.counts.extents, total });
        }
    }
    Ok(CheckReport { device, findings: check.findings, counts: check.counts })
}

struct Checker<'a, W: World> {
    blocks: BlockIo<'a, W>,
    superblock: Superblock,
    findings: Vec<Finding>,
    counts: Counts,
}

impl<W: World> Checker<'_, W> {
    fn add_finding(
        &mut self,
        severity: Severity,
        component: Component,
        address: Option<u64>,
        message: impl Into<String>,
    ) {
        self.findings.push(Finding { severity, component, address, message: message.into() });
    }

    fn check_superblocks(&mut self, device: &OpenDevice) {
        let newest = device.superblock.generation;
        for (number, copy) in device.copies.iter().enumerate() {
            let message = match copy.state {
                Ok(generation) if newest - generation <= 1 => continue,
                Ok(generation) => format!("stale generation {generation}, newest is {newest}"),
                Err(bad) => format!("{bad}; will be rewritten when the device is opened"),
            };
            self.add_finding(
                Severity::Warning,
                Component::Superblock { copy: number },
                Some(copy.address),
                message,
            );
        }
        if device.grown_by > 0 {
            let message = format!("the disk is {} blocks larger than its formatted size", device.grown_by);
            self.add_finding(Severity::Note, Component::Device, None, message);
        }
    }

    async fn check_catalog(&mut self) -> Result<(), DiskError> {
        let slots = catalog::read_slots(&self.blocks, &self.superblock).await?;
        self.check_slots(&slots, &Component::Catalog, |catalog| catalog.generation);
        Ok(())
    }

    /// Reports the bad copies of a structure, which are errors if no copy is left (PROTOCOL S32).
    fn check_copies<T>(&mut self, copies: &Copies<T>, component: &Component) {
        for BadCopy { address, cause } in &copies.bad {
            let (severity, message) = match copies.contents {
                Ok(_) => (Severity::Warning, format!("{cause}; the other copy is intact")),
                Err(_) => (Severity::Error, cause.to_string()),
            };
            self.add_finding(severity, component.clone(), Some(*address), message);
        }
    }

    /// Checks a pair of alternating slots. One must be valid; the other may be invalid only if it was never written.
    fn check_slots<T>(&mut self, slots: &Slots<T>, component: &Component, generation: impl Fn(&T) -> u64) {
        let good = newest(slots, &generation).map(&generation);
        for slot in slots {
            let (Err(_), Some(generation)) = (&slot.contents, good) else {
                self.check_copies(slot, component);
                continue;
            };
            for bad in slot.bad.iter().filter(|bad| !bad.cause.is_unused_slot(generation)) {
                let message = format!("{}; using generation {generation} from the other slot", bad.cause);
                self.add_finding(Severity::Warning, component.clone(), Some(bad.address), message);
            }
        }
    }

    fn check_lane(&mut self, view: &LaneView) {
        let lane = view.lane;
        self.check_slots(&view.roots, &Component::Root { lane }, |root| root.generation);
        for (page, copies) in &view.bad_pages {
            self.check_copies(copies, &Component::TablePage { slab: page.slab, page: page.number });
        }
        if let Some(journal) = &view.journal {
            self.counts.journal_blocks += journal.end - journal.tail;
            for missing in &journal.restored {
                let address = self.superblock.layout.journal_block(lane, *missing);
                let message = format!("durable journal block {missing} is missing; a later block has a copy");
                self.add_finding(Severity::Warning, Component::Journal { lane }, Some(address), message);
            }
            if let Some(missing) = journal.gap {
                let address = self.superblock.layout.journal_block(lane, missing);
                let message = format!("durable journal block {missing} is missing");
                self.add_finding(Severity::Error, Component::Journal { lane }, Some(address), message);
            }
        }
        if let Some(root) = view.root()
            && let Some(damage) = &root.damage
            && !damage.shards.is_empty()
        {
            let shards = damage.shards.len();
            let message = format!(
                "{shards} shards had uncertain blocks at the last checkpoint, after a loss of metadata"
            );
            self.add_finding(Severity::Error, Component::Root { lane }, None, message);
        }
        self.check_entries(view);
    }

    /// Checks that each logical extent is stored once and belongs to a shard of this lane.
    fn check_entries(&mut self, view: &LaneView) {
        let extents = self.superblock.layout.extents_per_slab();
        let mut seen: BTreeMap<ExtentId, PhysicalExtent> = BTreeMap::new();
        for (extent, _, allocation) in view.allocations(extents) {
            let component = Component::Entry { extent, extent_id: allocation.extent };
            if let Some(other) = seen.insert(allocation.extent, extent) {
                self.add_finding(
                    Severity::Error,
                    component.clone(),
                    None,
                    format!("duplicate of extent {other}"),
                );
            }
            match view.shards.get(&allocation.shard) {
                Some(shard) if shard.shard.segment == allocation.extent.segment => {}
                Some(shard) => {
                    let message =
                        format!("references shard {}, which belongs to another segment", shard.shard);
                    self.add_finding(Severity::Error, component, None, message);
                }
                None => {
                    let message = format!(
                        "references shard slot {}, which does not exist in lane {}",
                        allocation.shard.0, view.lane
                    );
                    self.add_finding(Severity::Error, component, None, message);
                }
            }
        }
    }

    /// Checks that each slab has one owner and that slab headers agree with the roots (PROTOCOL S7).
    fn check_owners(&mut self, headers: &[Slots<SlabHeader>], lanes: &[LaneView]) {
        for (slab, slots) in (0..).map(Slab).zip(headers) {
            for slot in slots.iter().filter(|slot| slot.contents.is_ok()) {
                self.check_copies(slot, &Component::SlabHeader { slab });
            }
        }
        let mut owners: BTreeMap<Slab, u32> = BTreeMap::new();
        for view in lanes {
            for (slab, owned) in &view.slabs {
                let component = Component::SlabHeader { slab: *slab };
                if let Some(other) = owners.insert(*slab, view.lane) {
                    let message = format!("owned by both lane {other} and lane {}", view.lane);
                    self.add_finding(Severity::Error, component.clone(), None, message);
                }
                let header =
                    headers.get(slab.0 as usize).and_then(|slots| newest(slots, |slot| slot.generation));
                if header.is_none_or(|header| header.generation < owned.generation) {
                    let address = self.superblock.layout.slab(*slab).header(Slot::of(owned.generation));
                    let message = format!(
                        "corrupt or older than generation {} in the root of lane {}; will be rewritten \
                         when the device is opened",
                        owned.generation, view.lane
                    );
                    self.add_finding(Severity::Warning, component, Some(address), message);
                }
            }
        }
    }

    /// Checks an extent's checksum page and, depending on `depth`, its data.
    async fn check_extent(
        &mut self,
        view: &LaneView,
        extent: PhysicalExtent,
        entry: &Entry,
        allocation: &Allocation,
        depth: Depth,
    ) -> Result<(), DiskError> {
        self.counts.extents += 1;
        let Some(map) = self.read_map(view, extent, allocation).await? else { return Ok(()) };
        let checksums = match entry.page() {
            None => Box::new([Checksum::UNWRITTEN; checksum_page::PAGE_CHECKSUMS]),
            Some(page) => {
                let copies =
                    lane_view::read_checksum_page(&self.blocks, &self.superblock, extent, page).await?;
                self.counts.checksum_pages += 1;
                self.check_copies(&copies, &Component::ChecksumPage { extent, extent_id: allocation.extent });
                // The data cannot be verified without its checksum page.
                let Ok(checksums) = copies.contents else { return Ok(()) };
                checksums
            }
        };
        if depth == Depth::Metadata {
            return Ok(());
        }
        let data = DataCheck {
            io: self.blocks,
            superblock: &self.superblock,
            view,
            extent,
            id: allocation.extent,
            map: &map,
            page: &checksums,
        };
        let DataReport { checked, logged, damaged } = data.run().await?;
        self.counts.data_blocks += checked;
        let pending = "the newest data is only in the write log; will be restored when the device is opened";
        for (blocks, severity, message) in [
            (logged, Severity::Warning, pending),
            (damaged, Severity::Error, "checksum mismatch or read error"),
        ] {
            let Some(first) = blocks.first() else { continue };
            let address = self.superblock.layout.extent_block(extent, *first);
            let component = Component::Data { extent, extent_id: allocation.extent, blocks };
            self.add_finding(severity, component, Some(address), message);
        }
        Ok(())
    }

    /// Checks both copies of a pack's map and returns its current tags, or `None` if they are lost (SNAPSHOTS L6).
    async fn read_map(
        &mut self,
        view: &LaneView,
        extent: PhysicalExtent,
        allocation: &Allocation,
    ) -> Result<Option<PackMap>, DiskError> {
        let mut map = PackMap::default();
        if let Some(expected) = allocation.map {
            let layout = &self.superblock.layout;
            let read = async |address| {
                let bytes = self.blocks.read_metadata(address, PackMap::BLOCKS as u64).await?;
                Ok::<_, DiskError>(
                    bytes.and_then(|bytes| PackMap::decode(&bytes, allocation.extent, expected)),
                )
            };
            let copies = Copies::read(PackMap::addresses(layout, extent, expected.slot), read, |_| 0).await?;
            self.check_copies(&copies, &Component::PackMap { extent, extent_id: allocation.extent });
            let Ok(valid) = copies.contents else { return Ok(None) };
            map = valid;
        }
        for (cell, tag) in view.tags.get(&extent).into_iter().flatten() {
            map.fill(*cell..*cell + 1, *tag);
        }
        Ok(Some(map))
    }
}
