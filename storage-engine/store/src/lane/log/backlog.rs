//! The logged writes that are not in place yet. Performs no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use ashlar_io::{BLOCK_BYTES, Data};
use rustc_hash::FxHashMap;

use super::ring::Position;
use crate::lane::flush::FlushSequence;
use crate::lane::journal::progress::Ticket;

/// Blocks at which a batch ends. Log space and memory are released once per batch.
const BATCH_BLOCKS: u32 = 256;

/// Numbers the entries of a lane in the order of their records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(in crate::lane) struct EntryNumber(u64);

/// Data and the device address at which it belongs.
#[derive(Debug, Clone)]
pub(super) struct Placement<D> {
    pub(super) address: u64,
    pub(super) data: D,
}

impl<D: Data> Placement<D> {
    pub(super) fn addresses(&self) -> Range<u64> {
        self.address..self.address + (self.data.len() / BLOCK_BYTES) as u64
    }

    fn slice(&self, addresses: Range<u64>) -> Self {
        let offset = |address| (address - self.address) as usize * BLOCK_BYTES;
        let data = self.data.slice(offset(addresses.start)..offset(addresses.end));
        Self { address: addresses.start, data }
    }
}

/// A write whose record and copy the device has accepted.
pub(super) struct LoggedWrite<D> {
    pub(super) placement: Placement<D>,
    /// The record, which stays in doubt and in the journal until the data is in place.
    pub(super) ticket: Ticket,
    /// When the record and the copy are past the volatile cache.
    pub(super) durable_at: FlushSequence,
}

struct Entry<D> {
    blocks: u32,
    /// The end of its copy in the ring.
    end: Position,
    /// `None` while the record or the copy is being written.
    write: Option<LoggedWrite<D>>,
    /// Whether a later entry has replaced any of its blocks.
    is_replaced: bool,
}

impl<D> Entry<D> {
    fn placement(&self) -> &Placement<D> {
        &self.write.as_ref().expect("a batch has only acknowledged entries").placement
    }
}

/// The oldest entries, which are written in place together.
#[derive(Debug, Clone, Copy)]
pub(super) struct Batch {
    entries: usize,
}

/// A queue of log entries, indexed by the blocks that they replace.
pub(super) struct Backlog<D> {
    entries: VecDeque<Entry<D>>,
    oldest: EntryNumber,
    /// The blocks of all entries.
    blocks: u32,
    /// The newest acknowledged entry for each device address.
    newest: FxHashMap<u64, EntryNumber>,
    /// The same within a batch that has replaced entries. A field only so that its memory is reused.
    newest_in_batch: FxHashMap<u64, usize>,
    /// When the recent write-backs are past the volatile cache, by device address.
    unflushed: FxHashMap<u64, FlushSequence>,
}

impl<D> Default for Backlog<D> {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            oldest: EntryNumber::default(),
            blocks: 0,
            newest: FxHashMap::default(),
            newest_in_batch: FxHashMap::default(),
            unflushed: FxHashMap::default(),
        }
    }
}

impl<D: Data> Backlog<D> {
    /// Returns the number of blocks in all entries, which are held in memory.
    pub(super) fn blocks(&self) -> u32 {
        self.blocks
    }

    /// Returns the number that the next entry will get.
    pub(super) fn next_number(&self) -> EntryNumber {
        EntryNumber(self.oldest.0 + self.entries.len() as u64)
    }

    /// Returns whether all entries before `number` have been written in place.
    pub(super) fn is_written_back(&self, number: EntryNumber) -> bool {
        number <= self.oldest
    }

    /// Adds an entry whose copy is about to be written.
    pub(super) fn push(&mut self, blocks: u32, end: Position) -> EntryNumber {
        let number = self.next_number();
        self.entries.push_back(Entry { blocks, end, write: None, is_replaced: false });
        self.blocks += blocks;
        number
    }

    /// Makes an entry the current contents of its blocks.
    pub(super) fn acknowledge(&mut self, number: EntryNumber, write: LoggedWrite<D>) {
        for address in write.placement.addresses() {
            let replaced = self.newest.insert(address, number);
            debug_assert!(replaced < Some(number), "overlapping writes are serialized");
            if let Some(replaced) = replaced {
                self.entries[(replaced.0 - self.oldest.0) as usize].is_replaced = true;
            }
        }
        let entry = &mut self.entries[(number.0 - self.oldest.0) as usize];
        assert!(entry.write.is_none(), "each entry is acknowledged once");
        entry.write = Some(write);
    }

    /// Returns whether an acknowledged entry replaces any of `addresses`.
    #[inline]
    pub(super) fn overlaps(&self, mut addresses: Range<u64>) -> bool {
        !self.newest.is_empty() && addresses.any(|address| self.newest.contains_key(&address))
    }

    /// Returns whether a power loss at `now` could undo the write-back of any of `addresses`.
    #[inline]
    pub(super) fn overlaps_unflushed(&self, mut addresses: Range<u64>, now: FlushSequence) -> bool {
        let is_unflushed = |address| self.unflushed.get(&address).is_some_and(|durable_at| *durable_at > now);
        !self.unflushed.is_empty() && addresses.any(is_unflushed)
    }

    /// Returns the newest contents of a block, unless they are in place.
    pub(super) fn get(&self, address: u64) -> Option<Placement<D>> {
        let number = self.newest.get(&address)?;
        let entry = &self.entries[(number.0 - self.oldest.0) as usize];
        let write = entry.write.as_ref().expect("only acknowledged entries are indexed");
        Some(write.placement.slice(address..address + 1))
    }

    /// Returns when the oldest entry is durable, or `None` if there is none or it is still being written.
    #[inline]
    pub(super) fn oldest_durable_at(&self) -> Option<FlushSequence> {
        Some(self.entries.front()?.write.as_ref()?.durable_at)
    }

    /// Selects the oldest entries that are durable at `now`, and appends their in-place writes to `writes`. These do
    /// not overlap: of a block that the batch has several times, only the newest version is written.
    pub(super) fn begin_batch(
        &mut self,
        now: FlushSequence,
        writes: &mut VecDeque<Placement<D>>,
    ) -> Option<Batch> {
        let mut entries = 0;
        let mut blocks = 0;
        let mut has_replaced = false;
        for entry in &self.entries {
            let Some(write) = &entry.write else { break };
            if write.durable_at > now || blocks >= BATCH_BLOCKS {
                break;
            }
            entries += 1;
            blocks += entry.blocks;
            has_replaced |= entry.is_replaced;
        }
        if has_replaced {
            self.append_newest(entries, writes);
        } else {
            writes.extend(self.entries.range(..entries).map(|entry| entry.placement().clone()));
        }
        (entries > 0).then_some(Batch { entries })
    }

    /// Appends the parts of the oldest `entries` entries that no other of them replaces.
    fn append_newest(&mut self, entries: usize, writes: &mut VecDeque<Placement<D>>) {
        let placements = self.entries.range(..entries).map(Entry::placement).enumerate();
        self.newest_in_batch.clear();
        for (index, placement) in placements.clone() {
            for address in placement.addresses() {
                self.newest_in_batch.insert(address, index);
            }
        }
        for (index, placement) in placements {
            let is_newest = |address: &u64| self.newest_in_batch[address] == index;
            let mut addresses = placement.addresses();
            while let Some(start) = addresses.find(is_newest) {
                let end = addresses.find(|address| !is_newest(address)).unwrap_or(addresses.end);
                writes.push_back(placement.slice(start..end));
            }
        }
    }

    /// Removes the entries of a batch whose writes have completed, and returns the end of their copies. Those writes
    /// are durable at `durable_at`.
    pub(super) fn end_batch(
        &mut self,
        batch: Batch,
        now: FlushSequence,
        durable_at: FlushSequence,
    ) -> Position {
        self.unflushed.retain(|_, durable_at| *durable_at > now);
        let end = self.entries[batch.entries - 1].end;
        for entry in self.entries.drain(..batch.entries) {
            let write = entry.write.expect("a batch has only acknowledged entries");
            for address in write.placement.addresses() {
                if !entry.is_replaced || self.newest.get(&address) == Some(&self.oldest) {
                    self.newest.remove(&address);
                }
                if durable_at > now {
                    self.unflushed.insert(address, durable_at);
                }
            }
            write.ticket.done();
            self.blocks -= entry.blocks;
            self.oldest.0 += 1;
        }
        end
    }
}
