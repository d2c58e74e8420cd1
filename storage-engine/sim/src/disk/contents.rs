//! Sparse block storage with an optional volatile cache. Unwritten blocks use no memory, and a buffer written to
//! several devices is shared.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use ashlar_io::{BLOCK_BYTES, Tearing};

use crate::random::{Random, mix};

/// The unit that every device writes atomically.
const SECTOR_BYTES: usize = 512;

/// The content of a block: a shared buffer and the block's offset in it, or `None` for zeroes.
#[derive(Clone)]
pub struct Content(Option<(Arc<Vec<u8>>, usize)>);

impl Content {
    /// All zeroes.
    pub const ZERO: Self = Self(None);

    pub(crate) fn shared(bytes: Arc<Vec<u8>>, offset: usize) -> Self {
        if bytes[offset..offset + BLOCK_BYTES] == [0; BLOCK_BYTES] {
            return Self::ZERO;
        }
        Self(Some((bytes, offset)))
    }

    /// Creates block content from `bytes`.
    ///
    /// # Panics
    /// Panics if the length is not [`BLOCK_BYTES`].
    pub fn new(bytes: Vec<u8>) -> Self {
        assert_eq!(bytes.len(), BLOCK_BYTES);
        Self::shared(Arc::new(bytes), 0)
    }

    /// Returns the bytes, or `None` if all are zero.
    pub fn bytes(&self) -> Option<&[u8]> {
        self.0.as_ref().map(|(bytes, offset)| &bytes[*offset..*offset + BLOCK_BYTES])
    }

    pub(crate) fn copy_to(&self, target: &mut [u8]) {
        match self.bytes() {
            Some(bytes) => target.copy_from_slice(bytes),
            None => target.fill(0),
        }
    }

    fn to_vec(&self) -> Vec<u8> {
        self.bytes().map_or_else(|| vec![0; BLOCK_BYTES], <[u8]>::to_vec)
    }

    /// Returns random content.
    pub(crate) fn junk(random: &mut Random) -> Self {
        let words = (0..BLOCK_BYTES / 8).flat_map(|_| random.bits().to_le_bytes());
        Self::new(words.collect())
    }

    /// Returns a copy with random bits flipped.
    pub fn corrupted(&self, random: &mut Random) -> Self {
        let mut bytes = self.to_vec();
        for _ in 0..random.between(1, 16) {
            let bit = random.index(BLOCK_BYTES * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        // Change one more byte, in case the flips above canceled out.
        bytes[random.index(BLOCK_BYTES)] ^= 0x5a;
        Self::new(bytes)
    }

    /// Returns a random mix of sectors from `self` and `newer`.
    fn torn(&self, newer: &Self, random: &mut Random) -> Self {
        let mut bytes = self.to_vec();
        let new = newer.to_vec();
        let sectors =
            bytes.as_chunks_mut::<SECTOR_BYTES>().0.iter_mut().zip(new.as_chunks::<SECTOR_BYTES>().0);
        for (old, new) in sectors {
            if random.coin() {
                *old = *new;
            }
        }
        Self::new(bytes)
    }

    fn fingerprint(&self) -> u64 {
        self.bytes().map_or(0, |bytes| {
            let words = bytes.as_chunks::<8>().0.iter().map(|word| u64::from_be_bytes(*word));
            words.fold(1, |hash, word| mix(hash ^ word))
        })
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Content({:016x})", self.fingerprint())
    }
}

impl PartialEq for Content {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

/// The durable blocks of a device at one time.
#[derive(Debug, Clone)]
pub struct Image(HashMap<u64, Content>);

impl Image {
    /// Returns the addresses of the blocks that are not zero, in no particular order.
    pub fn addresses(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter(|(_, content)| content.bytes().is_some()).map(|(block, _)| *block)
    }
}

/// All blocks of a device.
#[derive(Debug)]
pub(crate) struct Contents {
    volatile: bool,
    /// Durable blocks. Results must not depend on the map's iteration order.
    stable: HashMap<u64, Content>,
    /// Unflushed writes of each block, oldest first, with their device-wide sequence numbers.
    cached: BTreeMap<u64, Vec<(u64, Content)>>,
    sequence: u64,
}

impl Contents {
    pub(crate) fn new(volatile: bool) -> Self {
        Self { volatile, stable: HashMap::new(), cached: BTreeMap::new(), sequence: 0 }
    }

    /// Turns the cache on or off. As the drive specifications require, turning it off flushes it.
    pub(crate) fn set_volatile(&mut self, volatile: bool) {
        if !volatile {
            self.flush(self.sequence);
        }
        self.volatile = volatile;
    }

    pub(crate) fn get(&self, block: u64) -> Content {
        let cached = self.cached.get(&block).and_then(|versions| versions.last()).map(|(_, content)| content);
        cached.or_else(|| self.stable.get(&block)).cloned().unwrap_or(Content::ZERO)
    }

    pub(crate) fn set(&mut self, block: u64, content: Content) {
        self.sequence += 1;
        if self.volatile {
            self.cached.entry(block).or_default().push((self.sequence, content));
        } else {
            self.set_stable(block, content);
        }
    }

    /// Writes directly to the medium, bypassing the cache.
    pub(crate) fn set_stable(&mut self, block: u64, content: Content) {
        if content.bytes().is_some() {
            self.stable.insert(block, content);
        } else {
            self.stable.remove(&block);
        }
    }

    pub(crate) fn is_cached(&self, block: u64) -> bool {
        self.cached.contains_key(&block)
    }

    pub(crate) fn image(&self) -> Image {
        Image(self.stable.clone())
    }

    pub(crate) fn roll_back(&mut self, image: Image) {
        self.stable = image.0;
        self.cached = BTreeMap::new();
    }

    /// Returns the sequence number of the latest write.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Makes all writes up to sequence number `through` durable.
    pub(crate) fn flush(&mut self, through: u64) {
        let cached = std::mem::take(&mut self.cached);
        for (block, mut versions) in cached {
            let flushed = versions.partition_point(|(sequence, _)| *sequence <= through);
            if let Some((_, content)) = versions.drain(..flushed).next_back() {
                self.set_stable(block, content);
            }
            if !versions.is_empty() {
                self.cached.insert(block, versions);
            }
        }
    }

    /// Makes the writes to one block durable.
    pub(crate) fn flush_block(&mut self, block: u64) {
        if let Some((_, content)) = self.cached.remove(&block).and_then(|mut versions| versions.pop()) {
            self.set_stable(block, content);
        }
    }

    /// Drops the cache, keeping a random version of each unflushed block.
    pub(crate) fn lose_power(&mut self, tearing: Tearing, random: &mut Random) {
        for (block, versions) in std::mem::take(&mut self.cached) {
            let kept_writes = random.index(versions.len() + 1);
            if kept_writes == 0 {
                continue;
            }
            let (_, content) = &versions[kept_writes - 1];
            let old = self.stable.get(&block).cloned().unwrap_or(Content::ZERO);
            self.set_stable(block, interrupted_write(&old, content, tearing, random));
        }
    }

    /// Discards all blocks at or above address `blocks`.
    pub(crate) fn truncate(&mut self, blocks: u64) {
        self.cached.split_off(&blocks);
        self.stable.retain(|block, _| *block < blocks);
    }

    /// Returns a hash of the durable and cached contents.
    pub(crate) fn fingerprint(&self) -> u64 {
        let hash_block = |block: u64, content: &Content| mix(mix(block) ^ content.fingerprint());
        // A sum, so that the order of the map does not matter.
        let stable = self.stable.iter().map(|(block, content)| hash_block(*block, content));
        let cached = self.cached.iter().flat_map(|(block, versions)| {
            versions.iter().map(move |(_, content)| !hash_block(*block, content))
        });
        stable.chain(cached).fold(0, u64::wrapping_add)
    }
}

/// Returns the content of a block after an interrupted write reached it: new, or possibly torn.
pub(crate) fn interrupted_write(
    old: &Content,
    new: &Content,
    tearing: Tearing,
    random: &mut Random,
) -> Content {
    match tearing {
        Tearing::Torn if random.one_in(3) => old.torn(new, random),
        _ => new.clone(),
    }
}
