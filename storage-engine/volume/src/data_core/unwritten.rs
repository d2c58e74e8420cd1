//! Host I/O on segments that have never been written, and so have no shards (PROTOCOL R21).
//!
//! Their requests are routed like those of segment 0, whose leases cover them. Opening such a segment takes
//! [`DataCore::fence`], [`DataCore::open_unwritten`] and [`super::IoGate::update_route`]. Each step must finish on all
//! cores before the next starts, so that no core returns zeroes after another has accepted a write.

use ashlar_io::{Bug, SegmentIndex, VolumeId, World as _};
use ashlar_replication::RemovalReason;

use super::first_writes::FirstWrites;
use super::io_gate::request_failed;
use super::membership::InSyncSets;
use super::open_volume::{Eviction, OpenVolume};
use super::platform::{BufferOf, RequestOf};
use super::request::{IoError, ShardRequest, ShardResponse};
use super::server_node::ServerCalls;
use super::state::{CoreCalls, DataCore};

impl<C: ServerCalls> OpenVolume<C> {
    /// Executes a request whose shard is not open on this core. [`IoError::NotReady`] makes it wait for a new route.
    pub(crate) async fn execute_unwritten(
        &self,
        segment: SegmentIndex,
        request: &RequestOf<C>,
    ) -> Result<ShardResponse<BufferOf<C>>, IoError> {
        let FirstWrites { open, requested, requests } = &self.first_writes;
        if open.borrow().contains(&segment) {
            return Err(IoError::NotReady);
        }
        let has_data = !matches!(request, ShardRequest::Read | ShardRequest::Clear(_));
        if has_data && !requested.borrow().contains_key(&segment) {
            requested.borrow_mut().insert(segment, self.world.now());
            // Fails only if the volume is closing, which also wakes the request.
            let _ = requests.send(segment);
        }
        if !self.world.bug(Bug::ReadUnwrittenWithoutLease) {
            self.shards.confirm_primary().await.map_err(|error| request_failed(self, error))?;
        }
        if has_data { Err(IoError::NotReady) } else { Ok(ShardResponse::Done) }
    }
}

impl<C: CoreCalls> DataCore<C> {
    /// Opens this core's shards of the unwritten segments in `sets`, all of whose members must have been fenced.
    pub fn open_unwritten(&self, id: VolumeId, sets: &InSyncSets) {
        let (segments, peers) = self.take_fenced(id, sets);
        let Some(volume) = self.volume(id) else { return };
        volume.first_writes.open.borrow_mut().extend(sets.keys());
        for segment in segments {
            let index = segment.index;
            volume.shards.open_unwritten(segment);
            volume.spawn(async move |volume| volume.shards.repair_unwritten(index).await);
        }
        // Detaching a device that has failed since the fence did not see these peers.
        let mut evictions = Vec::new();
        for ((segment, replica), peers) in peers {
            volume.track_peers(segment, replica, peers);
            let shards = volume.stopped_shards(segment, replica);
            if !shards.is_empty() {
                let reason = RemovalReason::Failed("device failed".to_owned());
                evictions.push(Eviction { segment, replica, shards, reason });
            }
        }
        volume.start_evictions(evictions);
    }
}
