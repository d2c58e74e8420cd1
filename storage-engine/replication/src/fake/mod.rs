//! Fakes for unit tests: in-memory replicas and an in-memory membership service.

pub(crate) mod peer;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, MembershipEpoch, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_sim::buffer::{SimBuffer, SimData};
use ashlar_sim::{SimWorld, Simulation};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, ExtentIndex, SegmentId, ShardIndex};
use uuid::Uuid;

use crate::layout::Layout;
use crate::membership::{InSyncSet, Membership, MembershipError, RemovalReason, ReplicaId};
use crate::recovery::OpenError;
use crate::shard::Shard;
use crate::volume::{OpenParameters, OpenSegment, Volume};

pub(crate) use peer::{Behavior, MemoryPeer};

/// Runs a test in a world that schedules tasks in a fixed order.
#[track_caller]
pub(crate) fn run<T>(test: impl AsyncFnOnce(SimWorld) -> T) -> T {
    run_seed(1, test)
}

/// Like [`run`], with other random numbers.
#[track_caller]
pub(crate) fn run_seed<T>(seed: u64, test: impl AsyncFnOnce(SimWorld) -> T) -> T {
    let simulation = Simulation::with_limit(seed, Simulation::bugs_from_environment(), 10_000_000);
    simulation.schedule_in_order();
    let world = simulation.world();
    world.run(test(world.clone()))
}

pub(crate) struct MemoryMembership {
    world: SimWorld,
    /// Number of replicas, in sync or not.
    replicas: usize,
    pub(crate) set: RefCell<InSyncSet>,
    /// Latency of each request.
    pub(crate) delay: Cell<Duration>,
    /// Number of upcoming requests that fail as unavailable.
    pub(crate) outages: Cell<u32>,
    /// Number of upcoming requests that commit but lose their response.
    pub(crate) lost_replies: Cell<u32>,
}

impl MemoryMembership {
    async fn compare_and_set(
        &self,
        expected_epoch: MembershipEpoch,
        change: impl FnOnce(&mut Vec<ReplicaId>) -> Result<(), MembershipError>,
    ) -> Result<InSyncSet, MembershipError> {
        self.world.sleep(self.delay.get()).await;
        if self.outages.get() > 0 {
            self.outages.set(self.outages.get() - 1);
            return Err(MembershipError::Unavailable("injected fault".to_owned()));
        }
        let mut set = self.set.borrow_mut();
        if set.epoch != expected_epoch {
            return Err(MembershipError::Stale(set.clone()));
        }
        change(&mut set.members)?;
        set.has_out_of_sync = set.members.len() < self.replicas;
        set.epoch.advance();
        if self.lost_replies.get() > 0 {
            self.lost_replies.set(self.lost_replies.get() - 1);
            return Err(MembershipError::Unavailable("the reply was lost".to_owned()));
        }
        Ok(set.clone())
    }
}

impl Membership for MemoryMembership {
    async fn remove(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        _fault: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.compare_and_set(expected_epoch, |members| {
            if members[..] == [replica] {
                return Err(MembershipError::LastMember(replica));
            }
            members.retain(|member| *member != replica);
            Ok(())
        })
        .await
    }

    async fn add(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        self.compare_and_set(expected_epoch, |members| {
            if !members.contains(&replica) {
                members.push(replica);
            }
            Ok(())
        })
        .await
    }
}

pub(crate) type TestVolume = Volume<SimWorld, MemoryPeer, MemoryMembership>;

/// A volume of one segment with one shard, and its replicas.
pub(crate) struct Mirror {
    pub(crate) world: SimWorld,
    pub(crate) membership: Rc<MemoryMembership>,
    pub(crate) peers: Vec<Rc<MemoryPeer>>,
    pub(crate) epoch: Cell<PrimaryEpoch>,
}

pub(crate) fn replica(index: usize) -> ReplicaId {
    ReplicaId(Uuid::from_u128(index as u128 + 1))
}

pub(crate) fn segment() -> SegmentId {
    SegmentId { volume: VolumeId(Uuid::from_u128(77)), index: SegmentIndex::FIRST }
}

pub(crate) fn blocks(first: u32, count: u32) -> Blocks {
    Blocks::new(first, count).expect("block range fits in an extent")
}

impl Mirror {
    pub(crate) fn new(world: &SimWorld, replicas: usize) -> Self {
        let members = (0..replicas).map(replica).collect();
        Self {
            world: world.clone(),
            membership: Rc::new(MemoryMembership {
                world: world.clone(),
                replicas,
                set: RefCell::new(InSyncSet { epoch: MembershipEpoch(1), members, has_out_of_sync: false }),
                delay: Cell::new(Duration::from_millis(1)),
                outages: Cell::new(0),
                lost_replies: Cell::new(0),
            }),
            peers: (0..replicas).map(|_| MemoryPeer::new(world, segment())).collect(),
            epoch: Cell::new(PrimaryEpoch::ZERO),
        }
    }

    /// Opens the volume under the next epoch with only the `available` replicas.
    pub(crate) async fn open_with(&self, available: &[usize]) -> Result<TestVolume, OpenError> {
        self.open_layout(available, Layout::new(64 << 20, 64 << 20, 1).expect("valid layout")).await
    }

    /// Opens a volume of several shards. They share the replicas' sequence numbers, so only one may be written.
    pub(crate) async fn open_shards(&self, shards: u32) -> TestVolume {
        let all: Vec<usize> = (0..self.peers.len()).collect();
        let layout = Layout::new(1 << 30, 1 << 30, shards).expect("valid layout");
        self.open_layout(&all, layout).await.expect("open volume")
    }

    async fn open_layout(&self, available: &[usize], layout: Layout) -> Result<TestVolume, OpenError> {
        self.epoch.set(self.epoch.get().next());
        let peers =
            || available.iter().map(|&index| (replica(index), Rc::clone(&self.peers[index]))).collect();
        let shards = ShardIndex::all(layout.shards()).map(|shard| (shard, peers())).collect();
        let open =
            OpenSegment { index: SegmentIndex::FIRST, set: self.membership.set.borrow().clone(), shards };
        let spec = OpenParameters::plain(segment().volume, layout, self.epoch.get());
        Volume::open(self.world.clone(), Rc::default(), spec, &self.membership, vec![open]).await
    }

    pub(crate) async fn open(&self) -> TestVolume {
        let all: Vec<usize> = (0..self.peers.len()).collect();
        self.open_with(&all).await.expect("open volume")
    }

    pub(crate) fn members(&self) -> Vec<ReplicaId> {
        self.membership.set.borrow().members.clone()
    }

    pub(crate) async fn resync(&self, volume: &TestVolume, index: usize) {
        let peers = vec![(ShardIndex(0), Rc::clone(&self.peers[index]))];
        volume.resync(SegmentIndex::FIRST, replica(index), peers).await.expect("resync replica");
    }

    /// Asserts that all in-sync replicas agree on the first byte of a block, and returns that byte.
    pub(crate) fn agreed_byte(&self, extent: ExtentIndex, block: u32) -> u8 {
        let bytes: Vec<u8> = self
            .members()
            .into_iter()
            .map(|member| {
                let index = (0..self.peers.len()).find(|&index| replica(index) == member);
                self.peers[index.expect("a known replica")].first_byte(extent, block)
            })
            .collect();
        assert!(bytes.windows(2).all(|pair| pair[0] == pair[1]), "block {block} of {extent}: {bytes:?}");
        bytes[0]
    }
}

pub(crate) type TestShard = Shard<SimWorld, MemoryPeer>;

pub(crate) fn shard(volume: &TestVolume) -> TestShard {
    volume.shard(SegmentIndex::FIRST, ShardIndex(0)).expect("shard is open").clone()
}

pub(crate) async fn data(world: &SimWorld, count: u32, fill: u8) -> SimData {
    let mut buffer = world.buffer(count as usize).await;
    buffer.fill(fill);
    buffer.freeze()
}

pub(crate) async fn write(world: &SimWorld, shard: &TestShard, extent: ExtentIndex, range: Blocks, fill: u8) {
    let data = data(world, range.count(), fill).await;
    shard.write(extent, range, data).await.expect("write blocks");
}

pub(crate) fn first_byte(data: ReadData<SimBuffer>) -> u8 {
    match data {
        ReadData::Zeroes => 0,
        ReadData::Buffer(buffer) => {
            assert!(buffer.chunks(BLOCK_BYTES).all(|block| block[0] == block[BLOCK_BYTES - 1]));
            buffer[0]
        }
    }
}

#[track_caller]
pub(crate) fn assert_holds(property: impl AsyncFn(&SimWorld) -> bool) {
    assert!(run(async |world| property(&world).await));
}
