//! What survives a crash: two devices, and the control plane's records.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, MembershipEpoch, PrimaryEpoch, VolumeId};
use ashlar_replication::{
    Ancestor, History, InSyncSet, Membership, MembershipError, RemovalReason, ReplicaId,
};
use ashlar_sim::disk::{Content, Device, DeviceSettings};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::{Simulation, tiny_layout};
use ashlar_store::format::layout::{AreaArray, Geometry, MIN_DEVICE_BLOCKS};
use ashlar_store::format::{DeviceId, Layout, PackMap, Slab, Slot};
use ashlar_store::lane::Head;
use ashlar_store::{Layer, SegmentId};
use uuid::Uuid;

use crate::snapshots::Outcome;

/// Extents of each volume.
pub(crate) const EXTENTS: u32 = 4;
pub(crate) const SHARDS: u32 = 2;
/// Blocks that are used at the start of each extent.
pub(crate) const WINDOW: usize = 8;
/// A device size, in extents, that no test fills.
pub(crate) const AMPLE: u64 = 32;

/// The fill bytes of both halves of each block in the window of an extent.
pub(crate) type Image = [[u8; 2]; WINDOW];

/// The devices of a test.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) is_volatile: bool,
    /// Size of each device in extents.
    pub(crate) extents: [u64; 2],
}

impl Setup {
    pub(crate) const DURABLE: Self = Self { is_volatile: false, extents: [AMPLE; 2] };
}

/// The control plane's record of a volume.
#[derive(Clone)]
pub(crate) struct Record {
    pub(crate) history: History,
    pub(crate) ancestors: Vec<Ancestor>,
    /// The content of the snapshots that are ready, by extent.
    pub(crate) ready: BTreeMap<Layer, Vec<Image>>,
    pub(crate) set: InSyncSet,
}

pub(crate) struct Cluster {
    pub(crate) simulation: Simulation,
    pub(crate) devices: [(Device, Layout); 2],
    pub(crate) records: RefCell<Vec<Record>>,
    pub(crate) epoch: Cell<PrimaryEpoch>,
}

pub(crate) fn volume_id(volume: usize) -> VolumeId {
    VolumeId(Uuid::from_u128(volume as u128))
}

pub(crate) fn replica(device: usize) -> ReplicaId {
    ReplicaId(Uuid::from_u128(100 + device as u128))
}

pub(crate) fn device_id(device: usize) -> DeviceId {
    DeviceId(Uuid::from_u128(200 + device as u128))
}

fn format(simulation: &Simulation, setup: Setup, index: usize) -> (Device, Layout) {
    let geometry = Geometry {
        device_blocks: MIN_DEVICE_BLOCKS,
        extents_per_slab: 1,
        lanes: 1,
        catalog: AreaArray { first: 2, blocks: 3 },
        roots: AreaArray { first: 14, blocks: 3 },
        journals: AreaArray { first: 26, blocks: 200 },
        slabs_first: 226,
        slabs: setup.extents[index],
    };
    let layout = Layout::check(geometry).expect("geometry is valid");
    let settings = if setup.is_volatile { DeviceSettings::volatile } else { DeviceSettings::durable };
    let name = format!("disk{index}");
    let device = Device::new(simulation, &name, settings(layout.device_blocks()), Rc::new(|_| Zone::Data));
    tiny_layout::write_roots(&device, &layout, device_id(index));
    (device, layout)
}

/// Runs `test` on a cluster that has the record of an empty volume 0. Returns the failure and the end of the trace.
pub(crate) fn simulate(
    seed: u64,
    setup: Setup,
    test: impl AsyncFnOnce(Rc<Cluster>) -> Outcome + 'static,
) -> Result<(), String> {
    let simulation = Simulation::new(seed);
    let set = InSyncSet {
        epoch: MembershipEpoch(1),
        members: vec![replica(0), replica(1)],
        has_out_of_sync: false,
    };
    let record = Record { history: History::default(), ancestors: Vec::new(), ready: BTreeMap::new(), set };
    let cluster = Rc::new(Cluster {
        simulation: simulation.clone(),
        devices: [0, 1].map(|index| format(&simulation, setup, index)),
        records: RefCell::new(vec![record]),
        epoch: Cell::new(PrimaryEpoch::ZERO),
    });
    let result = match simulation.run(async move { test(cluster).await }) {
        Ok(outcome) => outcome.map_err(|error| error.to_string()),
        Err(stop) => Err(stop.to_string()),
    };
    let result =
        result.map_err(|error| format!("{}seed {seed}, {setup:?}: {error}", simulation.trace_tail(20)));
    simulation.finish();
    result
}

impl Cluster {
    pub(crate) fn record(&self, volume: usize) -> Record {
        self.records.borrow()[volume].clone()
    }

    pub(crate) fn record_mut(&self, volume: usize) -> RefMut<'_, Record> {
        RefMut::map(self.records.borrow_mut(), |records| &mut records[volume])
    }

    pub(crate) fn volumes(&self) -> std::ops::Range<usize> {
        0..self.records.borrow().len()
    }

    pub(crate) fn is_in_sync(&self, volume: usize, device: usize) -> bool {
        self.records.borrow()[volume].set.contains(replica(device))
    }

    /// Raises the head of a volume, and returns the layer that this ends.
    pub(crate) fn raise_head(&self, volume: usize) -> Layer {
        let history = &mut self.record_mut(volume).history;
        let Head::Live(layer) = history.head else { panic!("volume {volume} has no head") };
        history.head = Head::Live(Layer(layer.0 + 1));
        layer
    }

    /// Corrupts the data blocks of a device that are filled with `value`, and returns their number.
    pub(crate) fn corrupt(&self, device: usize, value: u8) -> usize {
        self.alter(device, value, Device::corrupt)
    }

    /// Like [`Self::corrupt`] on both devices, but gives the blocks the same bytes.
    pub(crate) fn corrupt_identically(&self, value: u8) -> usize {
        let overwrite =
            |device: &Device, address| device.overwrite(address, Content::new(vec![!value; BLOCK_BYTES]));
        self.alter(0, value, overwrite) + self.alter(1, value, overwrite)
    }

    /// Corrupts both copies of all pack maps of a device.
    pub(crate) fn lose_maps(&self, device: usize) {
        let (device, layout) = &self.devices[device];
        let extents = (0..layout.slabs()).flat_map(|slab| layout.extents_of(Slab(slab)));
        let maps = extents.flat_map(|extent| Slot::BOTH.map(|slot| PackMap::addresses(layout, extent, slot)));
        for block in maps.flatten() {
            device.corrupt(block);
        }
    }

    /// Corrupts all table pages of a device.
    pub(crate) fn lose_tables(&self, device: usize) {
        let (device, layout) = &self.devices[device];
        for slab in 0..layout.slabs() {
            for slot in Slot::BOTH {
                tiny_layout::corrupt_copies(device, layout, layout.slab(Slab(slab)).table_page(0, slot));
            }
        }
    }

    fn alter(&self, device: usize, value: u8, change: impl Fn(&Device, u64)) -> usize {
        let (device, layout) = &self.devices[device];
        let extents = (0..layout.slabs()).flat_map(|slab| layout.extents_of(Slab(slab)));
        let addresses =
            extents.flat_map(|extent| (0..32).map(move |block| layout.extent_block(extent, block)));
        let holds =
            |address: &u64| device.peek(*address).bytes().is_some_and(|bytes| *bytes == [value; BLOCK_BYTES]);
        let mut changed = 0;
        for address in addresses.filter(holds) {
            change(device, address);
            changed += 1;
        }
        changed
    }

    pub(crate) fn change_set(
        &self,
        volume: usize,
        expected_epoch: MembershipEpoch,
        change: impl FnOnce(&mut Vec<ReplicaId>) -> Result<(), MembershipError>,
    ) -> Result<InSyncSet, MembershipError> {
        let set = &mut self.record_mut(volume).set;
        if set.epoch != expected_epoch {
            return Err(MembershipError::Stale(set.clone()));
        }
        change(&mut set.members)?;
        set.has_out_of_sync = set.members.len() < 2;
        set.epoch.advance();
        self.simulation.note(format!("volume {volume}: {set:?}"));
        Ok(set.clone())
    }
}

impl Membership for Cluster {
    async fn remove(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        reason: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.simulation.note(format!("removing {replica}: {reason}"));
        self.change_set(segment.volume.0.as_u128() as usize, expected_epoch, |members| {
            if members[..] == [replica] {
                return Err(MembershipError::LastMember(replica));
            }
            members.retain(|member| *member != replica);
            Ok(())
        })
    }

    async fn add(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        self.change_set(segment.volume.0.as_u128() as usize, expected_epoch, |members| {
            members.push(replica);
            Ok(())
        })
    }
}

pub(crate) fn run(setup: Setup, test: impl AsyncFnOnce(Rc<Cluster>) -> Outcome + 'static) {
    if let Err(failure) = simulate(1, setup, test) {
        panic!("{failure}");
    }
}
