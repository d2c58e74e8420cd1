//! Media faults of the lane scenario, and the errors that they may cause with one replica (see
//! [`ashlar_sim::fault_matrix`]).

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::disk::{Content, Device, Faults, Injector};
use ashlar_sim::fault_matrix::{Fault, Guarantee, Replicas, Zone};
use ashlar_sim::random::Random;
use ashlar_store::format::{BlockCopy, Extent, JournalBlock, RootHeader, Slab, Slot};
use ashlar_store::lane::{LaneError, LaneLocation};

use super::{BLOCKS, State};

/// The media fault mode of a run. Half of all runs are healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Medium {
    Healthy,
    /// Operations fail once and succeed on retry.
    TransientErrors,
    /// Checksum pages are lost. Reads may fail but must not return wrong data.
    LosesChecksums,
    /// Data blocks become unreadable until rewritten. Used only in single-replica mode, because otherwise bad data
    /// could be attributed to a crash (PROTOCOL S2).
    BadSectors,
    /// The device is damaged once, after the workload.
    Damaged(Damage),
}

/// One-time damage to a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    /// A journal block that later blocks record as durable. If the next block has a copy, nothing may be lost
    /// (PROTOCOL S21). Otherwise reads may fail.
    JournalBlock,
    /// Both slots of a table page. Reads may fail, but must not return wrong data (PROTOCOL S22).
    TablePage,
    /// The newest root. The lane may open from the older root if the journal covers it. Results of the last recovery
    /// may be lost, which causes read errors.
    Root,
    /// One data block. Exactly that block must fail to read.
    Data,
}

/// Possible rates of each fault type, per million operations.
const PER_MILLION: [u32; 3] = [1_000, 10_000, 50_000];

/// Minimum number of operations between transient errors, more than are submitted during one retry.
const TRANSIENT_ERROR_GAP: u32 = 2000;

impl Medium {
    pub(super) fn draw(random: &mut Random) -> Self {
        match random.below(12) {
            0..6 => Self::Healthy,
            6 => Self::TransientErrors,
            7 => Self::LosesChecksums,
            8 => Self::BadSectors,
            9 if random.one_in(3) => Self::Damaged(Damage::TablePage),
            9 => Self::Damaged(Damage::JournalBlock),
            10 => Self::Damaged(Damage::Root),
            _ => Self::Damaged(Damage::Data),
        }
    }

    /// Returns the faults to inject while the workload runs.
    pub(super) fn faults(self, random: &mut Random) -> Faults {
        let per_million = *random.pick(&PER_MILLION);
        let replicas = Replicas::One;
        let worst = Guarantee::Reported;
        let min_gap = if self == Self::TransientErrors { TRANSIENT_ERROR_GAP } else { 0 };
        let inject =
            |zones, faults| Faults::random(Injector { zones, faults, replicas, worst, per_million, min_gap });
        match self {
            Self::Healthy | Self::Damaged(_) => Faults::NONE,
            Self::TransientErrors => inject(&Zone::ALL, &[Fault::ReadErrorOnce, Fault::WriteErrorOnce]),
            Self::LosesChecksums => inject(&[Zone::ChecksumPage], &Fault::ALL),
            Self::BadSectors => inject(&[Zone::Data], &[Fault::ReadErrorUntilWritten]),
        }
    }

    /// Returns whether acknowledged data may become unreadable.
    pub(super) fn may_lose_data(self) -> bool {
        matches!(self, Self::LosesChecksums | Self::BadSectors)
    }

    /// Returns whether `error` is a permitted result of a read, given the earlier errors in `state`.
    pub(super) fn permits(self, error: &LaneError, state: &mut State) -> bool {
        match (self, error) {
            (Self::Damaged(_), _) if !state.damaged => false,
            (Self::LosesChecksums | Self::BadSectors, LaneError::Disk(_) | LaneError::Mismatch { .. }) => {
                true
            }
            (Self::Damaged(Damage::Root | Damage::TablePage), LaneError::Mismatch { .. }) => true,
            (Self::Damaged(Damage::JournalBlock), LaneError::Mismatch { .. }) => state.has_lost_records,
            (Self::Damaged(Damage::Data), LaneError::Mismatch { extent, blocks, .. }) => {
                state.lost.extend(blocks.iter().map(|block| (*extent, *block)));
                state.lost.len() == 1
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
        state: &mut State,
        random: &mut Random,
    ) -> bool {
        let Some((slot, root)) = newest_root(device, site) else { return false };
        match self {
            Self::Root => device.corrupt(site.layout.root(site.lane, slot).first),
            Self::TablePage => {
                let slab = site.layout.slab(Slab(random.below(site.layout.slabs().into()) as u32));
                Slot::BOTH.into_iter().for_each(|slot| device.corrupt(slab.table_page(0, slot)));
            }
            Self::Data => {
                let extent = Extent(random.below(u64::from(site.layout.extents())) as u32);
                let block = random.below(u64::from(BLOCKS)) as u32;
                device.corrupt(site.layout.extent_block(extent, block));
            }
            Self::JournalBlock => {
                let Some(last) = last_durable(device, site, &root) else { return false };
                let sequence = random.between(root.tail, last);
                state.has_lost_records = !has_copy(device, site, sequence);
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

fn bytes(content: &Content) -> Vec<u8> {
    content.bytes().map_or_else(|| vec![0; BLOCK_BYTES], <[u8]>::to_vec)
}

/// Returns whether the successor of a journal block has all its records.
fn has_copy(device: &Device, site: &LaneLocation, sequence: u64) -> bool {
    let address = site.layout.journal_block(site.lane, sequence + 1);
    let block = bytes(&device.peek(address));
    let next = JournalBlock::open(&block, &site.layout, site.device, site.lane, address);
    next.is_ok_and(|next| matches!(next.copy_of(sequence), Some(BlockCopy::Whole(_))))
}

fn newest_root(device: &Device, site: &LaneLocation) -> Option<(Slot, RootHeader)> {
    let headers = Slot::BOTH.into_iter().filter_map(|slot| {
        let block = bytes(&device.peek(site.layout.root(site.lane, slot).first));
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
