//! Slab ownership map, shared across cores by all lanes of a device (PROTOCOL S7).

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use ashlar_io::{Buffer, DiskError, World};

use super::concurrency::try_for_each_concurrent;
use super::copies::{self, BadCopy};
use super::flush::DeviceFlushes;
use super::medium::{Access, RefusedWrite, Writability};
use super::retry;
use super::types::LaneError;
use super::write_load::DeviceLoad;
use crate::format::layout::COPIES;
use crate::format::{BadBlock, BlockLocation, DeviceId, Layout, Slab, SlabHeader, Slot};
use crate::qos::{BackgroundThrottle, Contention};

/// Number of low bits that encode the owner: 0 if unowned, otherwise the lane index plus one.
const OWNER_BITS: u32 = 8;

/// Owners of all slabs of a device. All its lanes must be opened with the same map, through which they also share their
/// flushes (PROTOCOL S6), the depth of their writes (S2) and their scheduling state (Q1, Q3).
#[derive(Debug)]
pub struct SlabMap {
    device: DeviceId,
    /// The [largest](Layout::largest) layout of the device, with a word for each of its slabs.
    layout: Layout,
    words: Vec<AtomicU64>,
    /// Number of slabs that the device has now.
    count: AtomicU32,
    /// Bitmask of lanes waiting for a free slab.
    waiting_lanes: AtomicU32,
    /// Bitmask of lanes that have data which can tear, and no write log.
    unlogged_lanes: AtomicU32,
    /// Number of [`Shortage`]s.
    shortages: AtomicU32,
    /// The bad copies of current headers that [`SlabMap::read`] has found and rewritten.
    pub(super) bad_copies: Vec<BadCopy>,
    pub(super) writability: Arc<Writability>,
    pub(super) flushes: Arc<DeviceFlushes>,
    pub(super) load: Arc<DeviceLoad>,
    pub(super) contention: Arc<Contention>,
    pub(super) throttle: Arc<BackgroundThrottle>,
}

/// Owning lane and owner generation of a slab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) lane: Option<u32>,
    pub(super) generation: u64,
}

impl Owner {
    fn from_word(word: u64) -> Self {
        let lane = (word & ((1 << OWNER_BITS) - 1)) as u32;
        Self { lane: lane.checked_sub(1), generation: word >> OWNER_BITS }
    }

    fn word(self) -> u64 {
        self.generation << OWNER_BITS | self.lane.map_or(0, |lane| u64::from(lane) + 1)
    }
}

/// Result of checking a slab in a lane's root or journal against the slab header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    /// The header matches.
    Confirmed,
    /// The header is older. It was durable before the claim, so it has been lost and the lane must rewrite it.
    HeaderLost,
    /// The slab has since been released.
    Outdated,
    /// The header names this other lane at the same generation.
    Conflict(u32),
}

/// Asks the lanes to give up the write logs that they have only while there is room, until it is dropped.
pub(super) struct Shortage<'a>(&'a SlabMap);

impl Drop for Shortage<'_> {
    fn drop(&mut self) {
        self.0.shortages.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SlabMap {
    /// Calls [`Self::open`] with [`Access::ReadWrite`].
    ///
    /// # Errors
    /// A read failed.
    pub async fn read<W: World>(
        world: &W,
        disk: &W::Disk,
        device: DeviceId,
        layout: &Layout,
    ) -> Result<Self, LaneError> {
        Self::open(world, disk, device, layout, Access::ReadWrite).await
    }

    /// Reads all slab headers of a device, whose lanes will have the given access.
    ///
    /// # Errors
    /// A read failed.
    pub async fn open<W: World>(
        world: &W,
        disk: &W::Disk,
        device: DeviceId,
        layout: &Layout,
        access: Access,
    ) -> Result<Self, LaneError> {
        let largest = layout.largest();
        let words: Vec<_> = (0..largest.slabs()).map(|_| AtomicU64::new(0)).collect();
        let mut map = Self {
            device,
            layout: largest,
            words,
            count: AtomicU32::new(0),
            waiting_lanes: AtomicU32::new(0),
            unlogged_lanes: AtomicU32::new(0),
            shortages: AtomicU32::new(0),
            bad_copies: Vec::new(),
            writability: Arc::new(Writability::new(access)),
            flushes: Arc::default(),
            load: Arc::default(),
            contention: Arc::default(),
            throttle: Arc::default(),
        };
        map.bad_copies = map.extend(world, disk, layout).await?;
        Ok(map)
    }

    /// Reads the headers of the slabs that `layout` adds, and then offers all of them to the lanes at once. Calls must
    /// not overlap. Returns the bad copies that it has rewritten.
    pub(super) async fn extend<W: World>(
        &self,
        world: &W,
        disk: &W::Disk,
        layout: &Layout,
    ) -> Result<Vec<BadCopy>, LaneError> {
        assert_eq!(layout.largest(), self.layout, "growing a device moves nothing");
        let added: Vec<_> = (self.count.load(Ordering::Relaxed)..layout.slabs()).map(Slab).collect();
        let bad_copies = RefCell::new(Vec::new());
        try_for_each_concurrent(&added, async |slab: &Slab| {
            let bad = self.read_one(world, disk, *slab).await?;
            bad_copies.borrow_mut().extend(bad);
            Ok::<_, DiskError>(())
        })
        .await?;
        self.count.fetch_max(layout.slabs(), Ordering::Release);
        Ok(bad_copies.into_inner())
    }

    /// Returns the words of the slabs that the device has now.
    fn present(&self) -> &[AtomicU64] {
        &self.words[..self.count.load(Ordering::Acquire) as usize]
    }

    /// Loads the owner of a slab. Returns the copy of its current header that was bad, if one was.
    async fn read_one<W: World>(
        &self,
        world: &W,
        disk: &W::Disk,
        slab: Slab,
    ) -> Result<Option<BadCopy>, DiskError> {
        let slots = copies::read_slab_headers(world, disk, self.device, &self.layout, slab).await?;
        for slot in &slots {
            // If an unreadable slot became readable later, it could override an owner assigned from the other one.
            if slot.bad.iter().filter(|bad| bad.cause == BadBlock::Unreadable).count() == COPIES {
                for bad in &slot.bad {
                    let mut zeroes = world.spare_buffer(1);
                    zeroes.fill(0);
                    self.replace_header(world, disk, bad.address, zeroes).await;
                }
            }
        }
        let Some((header, bad)) = copies::newest(&slots, |header| header.generation) else { return Ok(None) };
        let owner = Owner { lane: header.owner, generation: header.generation };
        self.words[slab.0 as usize].store(owner.word(), Ordering::Relaxed);
        if let Some(bad) = bad {
            let (_, buffer) = self.encode_header(world, slab, owner);
            self.replace_header(world, disk, bad.address, buffer).await;
        }
        Ok(bad)
    }

    /// Overwrites a bad copy of a header, if the device allows. Each lane flushes before it does anything else.
    async fn replace_header<W: World>(&self, world: &W, disk: &W::Disk, address: u64, buffer: W::Buffer) {
        if self.writability.access == Access::ReadWrite
            && let Err(error) = retry::write(world, disk, address, &buffer.freeze()).await
        {
            tracing::warn!(device = %self.device, %error, "failed to replace a corrupt slab header");
        }
    }

    /// Returns the write or flush that has stopped a lane of the device, if any has (PROTOCOL S35).
    pub fn refused_write(&self) -> Option<RefusedWrite> {
        self.writability.refused()
    }

    /// Returns whether lanes have stopped, and only because the storage behind the device is full. No flush has failed.
    pub fn is_only_full(&self) -> bool {
        self.writability.is_only_full()
    }

    /// Calls `listener` once, on a lane's core, when a write or flush fails in a way that can mean a lost cache.
    pub fn on_possible_reset(&self, listener: impl Fn() + Send + Sync + 'static) {
        self.writability.on_reset(listener);
    }

    pub(super) fn owner(&self, slab: Slab) -> Owner {
        Owner::from_word(self.words[slab.0 as usize].load(Ordering::Acquire))
    }

    /// Checks a lane's claim to a slab against the header (PROTOCOL S7). If the header was lost, restores ownership in
    /// memory immediately so that no other lane acquires the slab.
    pub(super) fn claim(&self, slab: Slab, lane: u32, generation: u64) -> Claim {
        let ours = Owner { lane: Some(lane), generation };
        let word = &self.words[slab.0 as usize];
        let restored = word.try_update(Ordering::AcqRel, Ordering::Acquire, |word| {
            (Owner::from_word(word).generation < generation).then(|| ours.word())
        });
        let Err(word) = restored else { return Claim::HeaderLost };
        let owner = Owner::from_word(word);
        match owner.lane {
            _ if owner == ours => Claim::Confirmed,
            Some(other) if owner.generation == generation => Claim::Conflict(other),
            _ => Claim::Outdated,
        }
    }

    /// Iterates over the slabs owned by `lane` and their generations.
    pub(super) fn owned_by(&self, lane: u32) -> impl Iterator<Item = (Slab, u64)> + '_ {
        (0..self.present().len() as u32).map(Slab).filter_map(move |slab| {
            let owner = self.owner(slab);
            (owner.lane == Some(lane)).then_some((slab, owner.generation))
        })
    }

    /// Returns the number of unowned slabs.
    pub(super) fn unowned(&self) -> u64 {
        self.present()
            .iter()
            .filter(|word| Owner::from_word(word.load(Ordering::Relaxed)).lane.is_none())
            .count() as u64
    }

    /// Acquires an unowned slab in memory; the caller makes this durable.
    pub(super) fn acquire(&self, lane: u32) -> Option<(Slab, u64)> {
        for (slab, word) in self.present().iter().enumerate() {
            let old = word.load(Ordering::Relaxed);
            let owner = Owner::from_word(old);
            if owner.lane.is_some() {
                continue;
            }
            let new = Owner { lane: Some(lane), generation: owner.generation + 1 };
            if word.compare_exchange(old, new.word(), Ordering::AcqRel, Ordering::Relaxed).is_ok() {
                self.stop_waiting(lane);
                return Some((Slab(slab as u32), new.generation));
            }
        }
        None
    }

    /// Asks the other lanes to release their empty slabs, until `lane` acquires one or stops waiting.
    pub(super) fn start_waiting(&self, lane: u32) {
        self.waiting_lanes.fetch_or(1 << lane, Ordering::Relaxed);
    }

    /// Clears a lane's waiting flag.
    pub(super) fn stop_waiting(&self, lane: u32) {
        self.waiting_lanes.fetch_and(!(1 << lane), Ordering::Relaxed);
    }

    /// Makes a slab available to other lanes. The release must already be durable.
    ///
    /// Has no effect if the slab has a later owner. Recovery of another lane may have just restored that.
    pub(super) fn release(&self, slab: Slab, generation: u64) {
        let unowned = Owner { lane: None, generation };
        let release = |word| (Owner::from_word(word).generation <= generation).then(|| unowned.word());
        _ = self.words[slab.0 as usize].try_update(Ordering::AcqRel, Ordering::Acquire, release);
    }

    /// Returns whether a lane other than `lane` is waiting for a slab, for data or for its write log.
    pub(super) fn has_other_waiters(&self, lane: u32) -> bool {
        let waiting =
            self.waiting_lanes.load(Ordering::Relaxed) | self.unlogged_lanes.load(Ordering::Relaxed);
        waiting & !(1 << lane) != 0
    }

    /// Sets whether `lane` waits for a slab for its write log.
    pub(super) fn set_unlogged(&self, lane: u32, is_unlogged: bool) {
        if is_unlogged {
            self.unlogged_lanes.fetch_or(1 << lane, Ordering::Relaxed);
        } else {
            self.unlogged_lanes.fetch_and(!(1 << lane), Ordering::Relaxed);
        }
    }

    pub(super) fn begin_shortage(&self) -> Shortage<'_> {
        self.shortages.fetch_add(1, Ordering::Relaxed);
        Shortage(self)
    }

    pub(super) fn has_shortage(&self) -> bool {
        self.shortages.load(Ordering::Relaxed) > 0
    }

    /// Returns the address and the contents of the header that records `owner`.
    pub(super) fn encode_header<W: World>(&self, world: &W, slab: Slab, owner: Owner) -> (u64, W::Buffer) {
        debug_assert!(
            owner.generation > 0 || owner.lane.is_none(),
            "each acquisition increments the generation"
        );
        let address = self.layout.slab(slab).header(Slot::of(owner.generation));
        let mut buffer = world.spare_buffer(1);
        let header = SlabHeader { slab, owner: owner.lane, generation: owner.generation };
        header.encode(&mut buffer, BlockLocation { device: self.device, address });
        (address, buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_lane_is_visible_to_others_until_it_acquires_a_slab() {
        let layout = Layout::plan(1 << 18, 3).expect("plan layout");
        let words = vec![AtomicU64::new(Owner { lane: Some(1), generation: 1 }.word())];
        let map = SlabMap {
            device: DeviceId(uuid::Uuid::nil()),
            layout,
            words,
            count: AtomicU32::new(1),
            waiting_lanes: AtomicU32::new(0),
            unlogged_lanes: AtomicU32::new(0),
            shortages: AtomicU32::new(0),
            bad_copies: Vec::new(),
            writability: Arc::default(),
            flushes: Arc::default(),
            load: Arc::default(),
            contention: Arc::default(),
            throttle: Arc::default(),
        };
        assert_eq!(map.acquire(0), None);
        map.start_waiting(0);
        for _ in 0..2 {
            assert_eq!([0, 1, 2].map(|lane| map.has_other_waiters(lane)), [false, true, true]);
        }
        map.release(Slab(0), 2);
        assert_eq!(map.acquire(0), Some((Slab(0), 3)));
        assert!(!map.has_other_waiters(1));
    }
}
