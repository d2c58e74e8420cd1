//! Checks that idle in-sync replicas are identical (design D3) and match the model.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_replication::status::ReplicaState;
use ashlar_sim::random::Random;
use ashlar_sim::value::Value;
use ashlar_store::ids::{Blocks, EXTENT_BLOCKS, ExtentId};
use ashlar_store::lane::{LaneError, ReadData};
use ashlar_store::{Checksum, Checksummer};

use super::node::{MirrorVolume, Node, OpenReplica};
use super::worker::{RANGE_MAX, Worker, is_excused};
use super::{BLOCKS, EXTENTS, HALF_BLOCK, SEGMENT, SHARDS, halves};

/// The state that blocks are expected to be in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockState {
    /// Suspect blocks may still fail their checksum after a crash (PROTOCOL S2).
    Suspect,
    /// Every block must pass its checksum.
    Verified,
}

impl Node {
    /// Verifies all blocks while the workload is stopped. `intact` means that no media faults were injected.
    pub(super) async fn verify(&self, volume: &Rc<MirrorVolume>, intact: bool, random: Random) {
        // If the response to a membership change was lost, wait for the volume's retry.
        let is_up_to_date = || {
            let segments = volume.status().segments;
            let states = segments.iter().flat_map(|segment| &segment.replicas);
            let mut members = states.filter(|(replica, _)| self.mirror.membership.contains(**replica));
            members.all(|(_, state)| *state == ReplicaState::InSync)
        };
        while !is_up_to_date() {
            self.world.sleep(Duration::from_millis(10)).await;
        }
        for shard in 0..SHARDS {
            volume.shard(0, shard).expect("all shards are open").quiesce().await;
        }
        let worker = Worker::new(self, volume, random);
        for extent in 0..EXTENTS {
            let shard = volume.shard(0, extent % SHARDS).expect("all shards are open");
            let used = Blocks::new(0, BLOCKS).expect("block range fits in an extent");
            // Overwriting a lost block must heal it.
            for block in
                self.mirror.losable(extent, used).into_iter().filter_map(|block| Blocks::new(block, 1))
            {
                if shard.read(extent, block).await.is_err_and(|error| is_excused(&error, &[block.first()])) {
                    worker.clear(extent, block).await;
                }
            }
            if intact {
                self.compare(extent, BlockState::Suspect).await;
            }
            if let Err(error) = shard.verify(extent).await {
                self.fail(format!("failed to repair extent {extent}: {error}"));
            }
            self.compare(extent, BlockState::Verified).await;
            for first in (0..BLOCKS).step_by(RANGE_MAX as usize) {
                worker
                    .read(extent, Blocks::new(first, RANGE_MAX).expect("block range fits in an extent"))
                    .await;
            }
        }
        if let [lost, ..] = volume.lost_ranges()[..] {
            self.fail(format!("{lost:?} is readable, but still listed as lost (R27)"));
        }
        self.world.simulation().note("all replicas match");
    }

    async fn compare(&self, extent: u32, state: BlockState) {
        let open: Vec<Rc<OpenReplica>> = (0..2).filter_map(|slot| self.replica(slot)).collect();
        let open: Vec<_> =
            open.into_iter().filter(|open| self.mirror.membership.contains(open.replica)).collect();
        let id = ExtentId { segment: SEGMENT, index: extent };
        let shard = (extent % SHARDS) as usize;
        let mut sums = Vec::new();
        for open in &open {
            match open.peers[shard].lane().checksums(id).await {
                Ok(found) => sums.push(found),
                Err(error) => {
                    return self.fail(format!("failed to read checksums of extent {extent}: {error}"));
                }
            }
        }
        // A zero block may be stored as data on one device and as a marker on the other.
        let checksummer = Checksummer::new(id);
        let content_checksum = |block: u32, sum: Checksum| match sum.has_data() {
            true => sum,
            false => checksummer.checksum(block, &[0; BLOCK_BYTES]),
        };
        for pair in sums.windows(2) {
            let differs = (0..EXTENT_BLOCKS).find(|&block| {
                let (first, second) = (pair[0][block as usize], pair[1][block as usize]);
                (first.has_data() || second.has_data())
                    && content_checksum(block, first) != content_checksum(block, second)
            });
            if let Some(block) = differs {
                let sums = (pair[0][block as usize], pair[1][block as usize]);
                return self
                    .fail(format!("checksums of block {block} of extent {extent} differ: {sums:?} (D3)"));
            }
        }
        for block in 0..BLOCKS {
            let range = Blocks::new(block, 1).expect("block range fits in an extent");
            let mut found: [Vec<Option<Value>>; 2] = Default::default();
            for open in &open {
                let data = match open.peers[shard].lane().read(id, range).await {
                    Ok(ReadData::Zeroes) => vec![0; 2 * HALF_BLOCK],
                    Ok(ReadData::Buffer(buffer)) => buffer.to_vec(),
                    Err(LaneError::Mismatch { suspect: true, .. }) if state == BlockState::Suspect => {
                        continue;
                    }
                    Err(error) => {
                        let replica = open.replica;
                        return self
                            .fail(format!("failed to read idle replica {replica} ({state:?}): {error}"));
                    }
                };
                for (half, (address, bytes)) in
                    halves(extent, range).zip(data.chunks_exact(HALF_BLOCK)).enumerate()
                {
                    found[half].push(Value::decode(address, bytes));
                }
            }
            for (address, values) in
                halves(extent, range).zip(&found).filter(|(_, values)| !values.is_empty())
            {
                if let Err(violation) = self.mirror.model.borrow().check_replicas(address, values) {
                    return self.fail(violation.to_string());
                }
            }
        }
    }
}
