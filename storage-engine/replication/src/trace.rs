//! Records trace spans for sampled writes (docs/how-to/monitoring.md).

use ashlar_io::trace::{ChangeId, Stage, Step};
use ashlar_io::{BLOCK_BYTES, Instant, World};
use ashlar_store::lane::Origin;
use ashlar_store::{ShardId, Version};

use crate::peer::{Update, UpdateKind};

/// Returns the ID that identifies an update on every node.
fn id(shard: ShardId, version: Version) -> ChangeId {
    ChangeId {
        volume: shard.segment.volume.0.as_u128(),
        segment: shard.segment.index.0,
        shard: shard.index.0,
        epoch: version.epoch,
        sequence: version.sequence,
    }
}

fn bytes<D>(update: &Update<D>) -> u32 {
    match &update.kind {
        UpdateKind::Write { blocks, .. } => blocks.count() * BLOCK_BYTES as u32,
        _ => 0,
    }
}

/// A stage of a sampled update that has started. The span is recorded when the stage ends. Boxed, so that the updates
/// that are not sampled carry only a null pointer.
#[derive(Debug, Clone)]
pub struct Traced(Box<Span>);

#[derive(Debug, Clone, Copy)]
struct Span {
    change: ChangeId,
    started: Instant,
    bytes: u32,
}

impl Traced {
    /// Starts a stage, or returns `None` if the update is not sampled.
    #[inline(always)]
    pub(crate) fn begin<W: World, D>(world: &W, shard: &ShardId, update: &Update<D>) -> Option<Self> {
        // Repair and resync writes reuse the version of another update, so they are never traced.
        let is_sampled = world.is_traced(update.version.sequence) && update.origin == Origin::Shard;
        if is_sampled { Some(Self::new(world, shard, update)) } else { None }
    }

    #[cold]
    fn new<W: World, D>(world: &W, shard: &ShardId, update: &Update<D>) -> Self {
        Self(Box::new(Span {
            change: id(*shard, update.version),
            started: world.now(),
            bytes: bytes(update),
        }))
    }

    /// Records the span as `stage`.
    #[cold]
    pub(crate) fn end<W: World>(&self, world: &W, stage: Stage) {
        let Span { change, started, bytes } = *self.0;
        world.record_step(Step { change, stage, began: started, ended: world.now(), bytes });
    }

    /// Records the span of the host request that caused the update.
    pub fn end_host_request<W: World>(mut self, world: &W, started: Instant) {
        self.0.started = started;
        self.end(world, Stage::Host);
    }
}
