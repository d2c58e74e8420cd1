//! Damages the idle device of the lane scenario, and decides which errors a read may then return.

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::disk::{Content, Device};
use ashlar_sim::random::Random;
use ashlar_sim::tiny_layout::corrupt_copies;
use ashlar_sim::value::Value;
use ashlar_store::format::{JournalBlock, PhysicalExtent, RootHeader, Slab, Slot};
use ashlar_store::lane::{LaneError, LaneLocation};

use super::addresses::address;
use super::media_faults::{Damage, Medium};
use super::state::{CorruptBlock, StartedWrite, State};
use super::workload::Scale;

/// Number of attempts to find a data block that holds a write.
const AIM_ATTEMPTS: usize = 32;

impl Medium {
    /// Returns whether `error` is a permitted result of a read.
    pub(super) fn permits(self, error: &LaneError, state: &State) -> bool {
        match (self, error) {
            (Self::Damaged(_), _) if !state.damaged => false,
            (Self::LosesChecksums | Self::BadSectors, LaneError::Disk(_) | LaneError::Mismatch { .. }) => {
                true
            }
            (Self::Damaged(Damage::Root | Damage::TablePage), LaneError::Mismatch { .. }) => true,
            (Self::Damaged(Damage::JournalBlock), LaneError::Mismatch { .. }) => state.has_lost_records,
            (Self::Damaged(Damage::Data), LaneError::Mismatch { extent, blocks, .. }) => {
                blocks.iter().all(|block| state.is_corrupt(extent.index.0, *block))
            }
            _ => false,
        }
    }
}

impl Damage {
    /// Damages the device. Returns `false` if it has no suitable block.
    pub(super) fn apply(
        self,
        device: &Device,
        site: &LaneLocation,
        scale: Scale,
        state: &mut State,
        random: &mut Random,
    ) -> bool {
        let Some((slot, root)) = newest_root(device, site) else { return false };
        match self {
            Self::OneCopy => {
                let copies = site.layout.copies(aim_at_metadata(device, site, slot, random));
                let address = *random.pick(&copies);
                match random.below(3) {
                    0 => device.corrupt(address),
                    1 => device.overwrite(address, Content::ZERO),
                    _ => device.make_unreadable(address),
                }
            }
            Self::Root => corrupt_copies(device, &site.layout, site.layout.root(site.lane, slot).first),
            Self::TablePage => {
                let slab = site.layout.slab(Slab(random.below(site.layout.slabs().into()) as u32));
                for slot in Slot::BOTH {
                    corrupt_copies(device, &site.layout, slab.table_page(0, slot));
                }
            }
            Self::Data => {
                state.corrupt_block = corrupt_data(device, site, scale, state, random);
                return state.corrupt_block.is_some();
            }
            Self::JournalBlock => {
                let Some(last) = last_durable(device, site, &root) else { return false };
                let sequence = random.between(root.tail, last);
                if sequence < last && random.one_in(3) {
                    device.corrupt(site.layout.journal_block(site.lane, sequence + 1));
                }
                state.has_lost_records = !is_valid(device, site, sequence + 1);
                let lost = site.layout.journal_block(site.lane, sequence);
                let other = site.layout.journal_block(site.lane, random.between(root.tail, last + 1));
                match random.below(3) {
                    0 => device.corrupt(lost),
                    // Simulate a lost write.
                    1 => device.overwrite(lost, Content::ZERO),
                    // Simulate a misdirected write.
                    _ if lost != other => device.overwrite(lost, device.peek(other)),
                    _ => device.corrupt(lost),
                }
            }
        }
        true
    }
}

/// Corrupts a random block that holds the data of a write.
fn corrupt_data(
    device: &Device,
    site: &LaneLocation,
    scale: Scale,
    state: &State,
    random: &mut Random,
) -> Option<CorruptBlock> {
    for _ in 0..AIM_ATTEMPTS {
        let extent = PhysicalExtent(random.below(site.layout.extents().into()) as u32);
        let stored_at = site.layout.extent_block(extent, random.below(scale.blocks().into()) as u32);
        if let Some(corrupt) = identify(&bytes(&device.peek(stored_at)), state) {
            device.corrupt(stored_at);
            return Some(corrupt);
        }
    }
    None
}

fn identify(stored: &[u8], state: &State) -> Option<CorruptBlock> {
    let StartedWrite { target, version } = *state.writes.get(&Value::named_in(stored)?)?;
    let mut blocks = target.blocks.first()..target.blocks.end();
    let block = blocks.find(|block| Value::decode(address(target.extent, *block), stored).is_some())?;
    Some(CorruptBlock { extent: target.extent, block, version })
}

fn bytes(content: &Content) -> Vec<u8> {
    content.bytes().map_or_else(|| vec![0; BLOCK_BYTES], <[u8]>::to_vec)
}

/// Returns a block of the root in `root_slot`, or a block of a slab's metadata that has been written.
fn aim_at_metadata(device: &Device, site: &LaneLocation, root_slot: Slot, random: &mut Random) -> u64 {
    let root = site.layout.root(site.lane, root_slot).first;
    let [area, _] = site.layout.slab(Slab(random.below(site.layout.slabs().into()) as u32)).metadata();
    let written = area.filter(|address| device.peek(*address) != Content::ZERO);
    *random.pick(&Vec::from_iter(written.chain([root, root + 1])))
}

/// Returns whether the journal has the block `sequence`.
fn is_valid(device: &Device, site: &LaneLocation, sequence: u64) -> bool {
    let address = site.layout.journal_block(site.lane, sequence);
    let block = bytes(&device.peek(address));
    let block = JournalBlock::open(&block, &site.layout, site.device, site.lane, address);
    block.is_ok_and(|block| block.header.sequence == sequence)
}

fn newest_root(device: &Device, site: &LaneLocation) -> Option<(Slot, RootHeader)> {
    let copies =
        |slot| site.layout.copies(site.layout.root(site.lane, slot).first).map(|address| (slot, address));
    let headers = Slot::BOTH.into_iter().flat_map(copies).filter_map(|(slot, address)| {
        let block = bytes(&device.peek(address));
        let header = RootHeader::decode(&block, &site.layout, site.device, site.lane, slot).ok()?;
        Some((slot, header))
    });
    headers.max_by_key(|(_, header)| header.generation)
}

/// Returns the last journal block that a later block or the root records as durable.
fn last_durable(device: &Device, site: &LaneLocation, root: &RootHeader) -> Option<u64> {
    let tail = root.tail;
    let ring = site.layout.journal(site.lane).blocks;
    let acked = (tail..tail + ring).filter_map(|sequence| {
        let address = site.layout.journal_block(site.lane, sequence);
        let block = bytes(&device.peek(address));
        let block = JournalBlock::open(&block, &site.layout, site.device, site.lane, address).ok()?;
        (block.header.sequence == sequence).then_some(block.header.acked_through)
    });
    acked.chain([root.acked_through]).max().filter(|last| *last >= tail)
}
