//! Checks that a Flush never succeeds for writes that were lost (PROTOCOL R36, R37).
//!
//! The model of a volume lets unflushed writes vanish once all their caches are gone, whatever the host is told. This
//! check closes that gap. It follows each block as if nothing were ever lost. If a read shows that an acknowledged
//! write is gone, no Flush since that write may have succeeded, and none may succeed until one has failed.

use std::collections::BTreeMap;
use std::ops::Range;

use ashlar_sim::value::Value;

/// A logical time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Tick(u64);

#[derive(Debug, Clone, Copy)]
struct Write {
    value: Value,
    started: Tick,
    ended: Option<Tick>,
}

#[derive(Debug, Clone, Default)]
struct Block {
    /// The writes that no acknowledged one has superseded.
    writes: Vec<Write>,
    /// When a write last started or ended.
    changed: Tick,
    /// When a write was last acknowledged, unless the host has been told of a loss since.
    acknowledged: Option<Tick>,
}

/// An acknowledged write that a read did not find.
#[derive(Debug, Clone, Copy)]
struct LostWrite {
    block: u64,
    acknowledged: Tick,
}

/// What one host may conclude from its Flushes of one volume.
#[derive(Debug, Clone, Default)]
pub(crate) struct FlushChecker {
    clock: Tick,
    blocks: BTreeMap<u64, Block>,
    /// The start of the latest Flush that has succeeded.
    flushed: Tick,
    lost: Vec<LostWrite>,
}

impl FlushChecker {
    /// Returns the time at which a request starts.
    pub(crate) fn tick(&mut self) -> Tick {
        self.clock.0 += 1;
        self.clock
    }

    pub(crate) fn start_write(&mut self, blocks: Range<u64>, value: Value) -> Tick {
        let started = self.tick();
        for block in blocks {
            let block = self.blocks.entry(block).or_default();
            block.writes.push(Write { value, started, ended: None });
            block.changed = started;
        }
        started
    }

    pub(crate) fn end_write(&mut self, blocks: Range<u64>, started: Tick, is_acknowledged: bool) {
        let now = self.tick();
        for (_, block) in self.blocks.range_mut(blocks) {
            let Some(write) = block.writes.iter_mut().find(|write| write.started == started) else {
                continue;
            };
            write.ended = Some(now);
            block.changed = now;
            if is_acknowledged {
                block.writes.retain(|other| other.ended.is_none_or(|ended| ended > started));
                block.acknowledged = Some(now);
            }
        }
    }

    pub(crate) fn check_read(&mut self, address: u64, value: Value, started: Tick) -> Result<(), String> {
        if let Some(block) = self.blocks.get_mut(&address)
            && block.changed < started
            && block.writes.iter().all(|write| write.value != value)
            && let Some(acknowledged) = block.acknowledged.take()
        {
            self.lost.push(LostWrite { block: address, acknowledged });
        }
        self.check()
    }

    pub(crate) fn check_flush(&mut self, started: Tick) -> Result<(), String> {
        self.flushed = self.flushed.max(started);
        self.check()
    }

    fn check(&self) -> Result<(), String> {
        match self.lost.iter().find(|lost| lost.acknowledged < self.flushed) {
            Some(LostWrite { block, .. }) => {
                Err(format!("a Flush succeeded although a write of block {block} was lost (R37)"))
            }
            None => Ok(()),
        }
    }

    /// Expects nothing more of the writes so far, for example because the host has been told of their loss.
    pub(crate) fn forget(&mut self) {
        self.lost.clear();
        for block in self.blocks.values_mut() {
            block.acknowledged = None;
        }
    }

    /// Expects nothing more of the writes to `blocks` so far. Those in flight can still replace a later one.
    pub(crate) fn forget_blocks(&mut self, blocks: &[u64]) {
        for address in blocks {
            self.blocks.entry(*address).or_default().acknowledged = None;
        }
    }
}
