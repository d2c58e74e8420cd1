//! Alters the responses that a primary receives while it recovers, reads, writes and resyncs a mirrored volume.
//!
//! The input is a list of patches: the number of a response, flags, an offset and a string. The primary may fail, but
//! must not panic or spin.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Buffer, CoreId, Dial, Link, LinkError, MembershipEpoch, PrimaryEpoch, SegmentIndex, World};
use ashlar_replication::peer::{DataOf, UpdateKind};
use ashlar_replication::remote::{RemotePeer, Session, ShardLocation};
use ashlar_replication::{
    InSyncSet, Layout, Membership, MembershipError, OpenParameters, OpenSegment, RemovalReason, ReplicaId,
    Volume,
};
use ashlar_sim::buffer::SimBuffer;
use ashlar_sim::network::{Network, SimDial, SimLink};
use ashlar_sim::{SimWorld, Simulation};
use ashlar_store::{SegmentId, ShardIndex};
use futures_util::future::{Either, select};

use crate::device::{SEGMENT, apply, blocks, simulate, write};
use crate::input::{Input, overwrite, string};
use crate::outcome::Outcome;
use crate::replica::{self, PRIMARY, REPLICAS};

/// Flag of a patch that replaces the rest of the header.
const REPLACE: u8 = 1;
/// Flag of a patch that also removes the payload.
const NO_PAYLOAD: u8 = 2;

/// Slightly more than the number of responses in a run without errors.
const RESPONSES: u8 = 64;

/// Simulated time after which the primary is abandoned. It waits indefinitely for a response that never comes.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A dialer or link that applies the patches.
struct Patched<T> {
    inner: T,
    patches: Rc<[u8]>,
    responses: Rc<Cell<usize>>,
}

impl Dial for Patched<SimDial> {
    type Buffer = SimBuffer;
    type Link = Patched<SimLink>;

    async fn dial(&self) -> Result<Self::Link, LinkError> {
        let inner = self.inner.dial().await?;
        Ok(Patched { inner, patches: Rc::clone(&self.patches), responses: Rc::clone(&self.responses) })
    }
}

impl Link for Patched<SimLink> {
    type Buffer = SimBuffer;

    async fn send(&self, header: &[u8], data: Option<DataOf<SimWorld>>) -> Result<(), LinkError> {
        self.inner.send(header, data).await
    }

    async fn receive(&self, header: &mut Vec<u8>) -> Result<Option<SimBuffer>, LinkError> {
        let mut payload = self.inner.receive(header).await?;
        let number = self.responses.replace(self.responses.get() + 1);
        let mut input = Input(&self.patches);
        while !input.is_empty() {
            let [response, flags, offset] = input.array();
            let bytes = input.string();
            if usize::from(response % RESPONSES) == number {
                let offset = usize::from(offset) % header.len().max(1);
                if flags & REPLACE != 0 {
                    header.resize(offset + bytes.len(), 0);
                }
                overwrite(header, offset, bytes);
                if flags & NO_PAYLOAD != 0 {
                    payload = None;
                }
            }
        }
        Ok(payload)
    }

    fn close(&self) {
        self.inner.close();
    }
}

/// Commits every change that leaves a replica in sync.
struct ControlPlane(RefCell<InSyncSet>);

impl ControlPlane {
    fn change(&self, removed: ReplicaId, added: Option<ReplicaId>) -> Result<InSyncSet, MembershipError> {
        let mut set = self.0.borrow_mut();
        let members = Vec::from_iter(set.members.iter().copied().filter(|id| *id != removed).chain(added));
        if members.is_empty() {
            return Err(MembershipError::LastMember(removed));
        }
        *set =
            InSyncSet { epoch: set.epoch.next(), has_out_of_sync: members.len() < REPLICAS.len(), members };
        Ok(set.clone())
    }
}

impl Membership for ControlPlane {
    async fn remove(
        &self,
        _: SegmentId,
        _: MembershipEpoch,
        replica: ReplicaId,
        _: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.change(replica, None)
    }

    async fn add(
        &self,
        _: SegmentId,
        _: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        self.change(replica, Some(replica))
    }
}

async fn run_primary(world: &SimWorld, dial: Patched<SimDial>) -> Result<(), Box<dyn Error>> {
    let session = Session::new(world.clone(), dial, PRIMARY, CoreId::FIRST);
    let epoch = PrimaryEpoch(2);
    let locations = [0, 1].map(CoreId).map(|core| ShardLocation {
        replica: REPLICAS[core.index()],
        shard: ShardIndex(0),
        core,
    });
    let mut peers = Vec::new();
    for peer in RemotePeer::take_over(&session, SEGMENT.volume, epoch, &locations).await? {
        peers.push((REPLICAS[peers.len()], Rc::new(peer?)));
    }
    let set = InSyncSet { epoch: MembershipEpoch(1), members: REPLICAS.to_vec(), has_out_of_sync: false };
    let control_plane = Rc::new(ControlPlane(RefCell::new(set.clone())));
    let layout = Layout::new(16 << 20, 16 << 20, 1)?;
    let (_, second) = peers[1].clone();
    let segments =
        vec![OpenSegment { index: SegmentIndex::FIRST, set, shards: vec![(ShardIndex(0), peers)] }];
    let spec = OpenParameters::plain(SEGMENT.volume, layout, epoch);
    let volume = Volume::open(world.clone(), Rc::default(), spec, &control_plane, segments).await?;
    let piece = |offset, len| layout.single_piece(offset, len).expect("range is within an extent");
    volume.read(&piece(0, 8192)).await?;
    volume.write_unaligned(&piece(512, 512), &[7; 512]).await?;
    volume.flush().await?;
    volume.detach(SegmentIndex::FIRST, REPLICAS[1], &[ShardIndex(0)], RemovalReason::Refused).await?;
    let mut block = world.spare_buffer(1);
    block.fill(8);
    volume.write(&piece(4096, 4096), block.freeze()).await?;
    volume.clear(&piece(4 << 20, 4 << 20)).await?;
    Ok(volume.resync(SegmentIndex::FIRST, REPLICAS[1], vec![(ShardIndex(0), second)]).await?)
}

async fn run_cluster(simulation: Simulation, patches: Rc<[u8]>) -> Outcome {
    let (world, replicas) = replica::start(&simulation).await;
    // The previous primary left updates in doubt, some on only one replica.
    for (replica, count) in replicas.iter().zip([4, 2]) {
        let updates = [
            (0, write(&world, 0, blocks(0, 2), 1)),
            (1, write(&world, 1, blocks(0, 1), 2)),
            (0, UpdateKind::Zero(blocks(1, 1))),
            (0, write(&world, 0, blocks(2, 1), 3)),
        ];
        for (sequence, (extent, kind)) in (1..=count).zip(updates) {
            apply(&replica.peer, sequence, extent, kind).await.expect("update replica");
        }
    }
    let network = Network::new(&simulation);
    let primary = simulation.world();
    let listener = network.listen(1, &world);
    let server = Rc::clone(&replicas[0].server);
    let spawner = world.clone();
    world.spawn(async move {
        loop {
            spawner.spawn(Rc::clone(&server).serve(listener.accept().await));
        }
    });
    let dial = Patched { inner: network.dialer(0, &primary, 1), patches, responses: Rc::default() };
    let work = pin!(run_primary(&primary, dial));
    let timeout = pin!(primary.sleep(TIMEOUT));
    Outcome::accepted_if(matches!(select(work, timeout).await, Either::Left((Ok(()), _))))
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    let patches = Rc::from(input);
    simulate(async |simulation| run_cluster(simulation, patches).await)
}

/// The seed has a patch that changes nothing.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![[&[3, 0, 13], &string(&[])[..]].concat()]
}
