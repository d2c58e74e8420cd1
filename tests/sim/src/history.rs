//! Everything that hosts have observed of one volume.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::{Instance, ReplicaId, VolumeId};
use ashlar_control::volumes::{Segment, Volume};
use ashlar_io::PrimaryEpoch;
use ashlar_sim::model::{Durability, Model};

use crate::flush_checker::FlushChecker;
use crate::oracle::Oracle;

/// Blocks used at the start of each extent, unless the run is dense. Kept small so that requests often overlap.
pub(crate) const BLOCKS: u64 = 4;

/// What happened to the writes of a process that is no longer running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Killed,
    /// Its machine has also lost power with a volatile write cache.
    LostCache,
}

/// A replica with shards on a drive that was reset while its node kept running.
#[derive(Clone, Copy)]
pub(crate) struct ResetReplica {
    /// Its last known membership. It has all writes again once a primary has changed that to a running instance.
    pub(crate) in_sync: Option<Instance>,
    /// Whether the drive works again. An earlier change proves nothing.
    pub(crate) has_returned: bool,
}

#[derive(Clone)]
pub(crate) struct History {
    /// Addressed by block number within the volume.
    pub(crate) model: Model,
    pub(crate) flushes: FlushChecker,
    pub(crate) reset_replicas: BTreeMap<ReplicaId, ResetReplica>,
    /// Number of times that unflushed writes may have been lost.
    pub(crate) cache_losses: u64,
    /// The highest primary epoch assigned to each instance.
    pub(crate) epochs: BTreeMap<Instance, PrimaryEpoch>,
    /// The highest primary epoch whose takeover is known to have finished.
    pub(crate) served_epoch: PrimaryEpoch,
    /// Number of acknowledged data writes, by the first block of their extent.
    pub(crate) writes: BTreeMap<u64, u64>,
    /// Whether the operator has requested the volume's deletion.
    pub(crate) may_be_deleted: bool,
}

impl History {
    pub(crate) fn new(durability: Durability) -> Self {
        Self {
            model: Model::new(durability),
            flushes: FlushChecker::default(),
            reset_replicas: BTreeMap::new(),
            cache_losses: 0,
            epochs: BTreeMap::new(),
            served_epoch: PrimaryEpoch::ZERO,
            writes: BTreeMap::new(),
            may_be_deleted: false,
        }
    }

    /// Records a committed configuration. Unflushed writes may be lost only if every in-sync replica of a segment has
    /// lost its cache, or if some have and the others have crashed and their copies are damaged.
    ///
    /// `partly_durable` has the processes that lost power after they had opened some drive without a cache.
    pub(crate) fn observe(
        &mut self,
        id: VolumeId,
        volume: &Volume,
        ended: &BTreeMap<Instance, Ending>,
        partly_durable: &BTreeSet<Instance>,
        oracle: Option<&Oracle>,
    ) {
        if let Some(primary) = volume.primary {
            self.epochs.insert(primary.instance, volume.primary_epoch);
        }
        // Nobody can flush, or the operator replaces the contents.
        if !volume.grants.has_hosts() || !volume.contents.is_complete() {
            self.flushes.forget();
        }
        self.model.set_loss_in_progress(self.reset_replicas.values().any(|reset| !reset.has_returned));
        for (index, segment) in volume.segments.iter().enumerate() {
            self.observe_resets(segment);
            let mut kept = Vec::new();
            let mut has_loss = false;
            for (replica_id, replica) in &segment.replicas {
                let Some(instance) = replica.in_sync else { continue };
                if ended.get(&instance) == Some(&Ending::LostCache)
                    || self.reset_replicas.contains_key(replica_id)
                {
                    has_loss = true;
                } else {
                    kept.push(*replica_id);
                }
            }
            let has_ended = |id: &ReplicaId| {
                let member = segment.replicas[id].in_sync;
                member.is_some_and(|instance| instance == Instance::REOPENED || ended.contains_key(&instance))
            };
            let is_partly_durable = |id: &ReplicaId| {
                segment.replicas[id].in_sync.is_some_and(|instance| partly_durable.contains(&instance))
            };
            let may_be_kept = Vec::from_iter(segment.in_sync().filter(is_partly_durable));
            if kept.is_empty() {
                // A takeover that trusts such a replica reports no loss, like one that trusts any in `kept`.
                if !may_be_kept.is_empty()
                    && let Some(oracle) = oracle
                {
                    let damaged = oracle.damaged_unflushed_blocks(id, index, &may_be_kept, &self.model);
                    self.flushes.forget_blocks(&damaged);
                }
                self.cache_losses += 1;
                self.model.lose_cache();
            } else if has_loss && kept.iter().all(has_ended) {
                let damaged =
                    oracle.map(|oracle| oracle.damaged_unflushed_blocks(id, index, &kept, &self.model));
                let damaged = damaged.unwrap_or_default();
                self.model.lose_cache_of(&damaged);
                self.flushes.forget_blocks(&damaged);
            }
        }
    }

    fn observe_resets(&mut self, segment: &Segment) {
        for (id, replica) in &segment.replicas {
            let Some(reset) = self.reset_replicas.get_mut(id) else { continue };
            let has_changed = std::mem::replace(&mut reset.in_sync, replica.in_sync) != replica.in_sync;
            if has_changed
                && reset.has_returned
                && replica.in_sync.is_some_and(|instance| instance != Instance::REOPENED)
            {
                self.reset_replicas.remove(id);
            }
        }
    }
}
