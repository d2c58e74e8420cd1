//! A formatted drive. Its journals and slab tables are tiny, so that opening it is cheap and checkpoints are frequent.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;

use ashlar_control::ids::DeviceId;
use ashlar_io::{BLOCK_BYTES, NodeId, PoolId};
use ashlar_sim::SimWorld;
use ashlar_sim::disk::{Content, Device, DeviceSettings};
use ashlar_sim::tiny_layout::{write_roots, zone};
use ashlar_sim::value::Value;
use ashlar_store::format::layout::{AreaArray, Geometry, MIN_DEVICE_BLOCKS, SLOT_AREAS};
use ashlar_store::format::{CatalogImage, Layout, SPARE_BLOCKS, Superblock};
use uuid::Uuid;

use crate::inventory::Inventory;
use crate::keys::Keys;
use crate::rpc::new_id;

#[derive(Debug, Clone, Copy)]
pub(crate) struct DriveGeometry {
    pub(crate) lanes: u32,
    pub(crate) slabs: u64,
    /// The size of each lane's journal.
    pub(crate) journal_blocks: u64,
}

#[derive(Clone)]
pub(crate) struct Drive {
    pub(crate) id: DeviceId,
    pub(crate) path: PathBuf,
    pub(crate) pool: String,
    pub(crate) device: Device,
    /// As formatted. See [`Self::superblock`] for a drive that may have grown.
    pub(crate) layout: Layout,
    /// Every size in blocks that the drive has had.
    pub(crate) sizes: RefCell<Vec<u64>>,
    /// Empty unless [`Self::track_writes`] was called.
    pub(crate) inventory: Rc<RefCell<Inventory>>,
    /// Set if the drive stays failed when faults are cleared.
    pub(crate) is_broken: Cell<bool>,
    /// Set if a fault may have undone the removal of a shard.
    pub(crate) may_revive_shards: Cell<bool>,
    /// Set if the drive was rolled back to before its import, and so names another node as its owner.
    pub(crate) is_disowned: Cell<bool>,
    pub(crate) smart: Cell<Option<ashlar_io::Smart>>,
    /// Whether a node can tell if the drive has kept its write cache. True for half of all drives.
    pub(crate) has_cache_id: Cell<bool>,
    /// Number of losses of the cache that have not changed the ID, as when the drive below a file system is reset.
    pub(crate) hidden_resets: Cell<u64>,
    pub(crate) keys: Rc<Keys>,
}

impl Drive {
    /// Default number of slabs, which have four extents each.
    pub(crate) const SLABS: u64 = 12;

    /// Number of slabs in runs with snapshots, for which a tiny volume provisions several times its size.
    pub(crate) const SNAPSHOT_SLABS: u64 = 56;

    /// Creates a drive that no node has claimed yet.
    pub(crate) fn new(
        world: &SimWorld,
        keys: &Rc<Keys>,
        name: &str,
        pool: &str,
        geometry: DriveGeometry,
        settings: DeviceSettings,
    ) -> Self {
        let id = DeviceId(new_id(world));
        let layout = layout(geometry);
        let device =
            Device::new(world.simulation(), name, settings, Rc::new(move |block| zone(&layout, block)));
        write_roots(&device, &layout, id);
        let catalog = CatalogImage::new(&layout, id, 1, &[]).expect("encode empty catalog");
        for address in layout.copies(catalog.slot.first) {
            device.poke(address, Content::new(catalog.first.clone()));
        }
        for generation in [1, 2] {
            let superblock = Superblock {
                generation,
                device: id,
                node: NodeId(Uuid::nil()),
                pool: PoolId(Uuid::nil()),
                layout,
                formatted_at: 0,
                non_atomic_writes: false,
                label: Default::default(),
            };
            for address in superblock.copies().map(|copy| layout.superblocks()[copy]) {
                let mut block = vec![0; BLOCK_BYTES];
                superblock.encode(&mut block, address);
                device.poke(address, Content::new(block));
            }
        }
        Self {
            id,
            path: name.into(),
            pool: pool.to_owned(),
            device,
            layout,
            sizes: RefCell::new(vec![layout.device_blocks()]),
            inventory: Rc::new(RefCell::new(Inventory::new(layout, id))),
            is_broken: Cell::new(false),
            may_revive_shards: Cell::new(false),
            is_disowned: Cell::new(false),
            keys: Rc::clone(keys),
            smart: Cell::new(None),
            hidden_resets: Cell::new(0),
            has_cache_id: Cell::new(id.0.as_u128().is_multiple_of(2)),
        }
    }

    pub(crate) fn enlarge(&self, added_blocks: u64) {
        let blocks = self.device.disk_state().blocks + added_blocks;
        self.sizes.borrow_mut().push(blocks);
        self.device.resize(blocks);
    }

    /// Records all future writes in the inventory.
    pub(crate) fn track_writes(&self) {
        let inventory = Rc::clone(&self.inventory);
        self.device.observe_writes(Box::new(move |address, previous, content| {
            inventory.borrow_mut().record_write(address, previous, content)
        }));
    }

    /// Returns a test for the addresses at which the drive has `value` as it was written to `block` of a volume.
    pub(crate) fn holds(&self, block: u64, value: Value) -> impl Fn(u64) -> bool {
        let is_match = self.keys.matcher(block, value);
        move |address| self.device.peek(address).bytes().is_some_and(&is_match)
    }

    /// Returns the address at which the drive stores a write of `value` to `block` of a volume. It must not have
    /// been an overwrite, which may have left another copy in the write log.
    pub(crate) fn locate(&self, block: u64, value: Value) -> u64 {
        self.find(block, value).expect("the drive has the block")
    }

    /// Like [`Self::locate`], if the drive has the block.
    pub(crate) fn find(&self, block: u64, value: Value) -> Option<u64> {
        let [front, back] = self.layout.fixed_areas();
        let holds = self.holds(block, value);
        (front.end..back.start).find(|address| holds(*address))
    }

    /// Returns whether the node cannot open the drive again. See also [`Inventory::has_lost_roots`].
    pub(crate) fn is_unusable(&self) -> bool {
        self.is_disowned.get() || self.inventory.borrow().has_lost_roots(&self.device)
    }

    /// Returns the node that has claimed the drive, according to [`Self::superblock`].
    pub(crate) fn owner(&self) -> Option<NodeId> {
        self.superblock().map(|superblock| superblock.node).filter(|node| !node.0.is_nil())
    }

    /// Returns the newest superblock, or `None` if the drive is hung or has failed.
    pub(crate) fn superblock(&self) -> Option<Superblock> {
        if !self.device.is_healthy() {
            return None;
        }
        let decode = |address| Superblock::decode(self.device.peek(address).bytes()?, address).ok();
        let sizes = self.sizes.borrow();
        let back = sizes.iter().flat_map(|blocks| [blocks - 2, blocks - 1]);
        [0, 1].into_iter().chain(back).filter_map(decode).max_by_key(|superblock| superblock.generation)
    }
}

fn layout(geometry: DriveGeometry) -> Layout {
    let DriveGeometry { lanes, slabs, journal_blocks } = geometry;
    let catalog = AreaArray { first: 2, blocks: 16 };
    let roots =
        AreaArray { first: catalog.first + SLOT_AREAS * catalog.blocks, blocks: 4 + SPARE_BLOCKS as u64 };
    let journals = AreaArray {
        first: roots.first + SLOT_AREAS * u64::from(lanes) * roots.blocks,
        blocks: journal_blocks,
    };
    let slabs_first = journals.first + u64::from(lanes) * journals.blocks;
    let device_blocks = MIN_DEVICE_BLOCKS;
    let extents_per_slab = 4;
    Layout::check(Geometry {
        device_blocks,
        extents_per_slab,
        lanes,
        catalog,
        roots,
        journals,
        slabs_first,
        slabs,
    })
    .expect("geometry fits the minimum device size")
}
