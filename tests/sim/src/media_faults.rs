//! Faults that destroy stored data, aimed at blocks that matter and reported to the oracle.
//!
//! Faults are applied to blocks at rest. A lost write puts the previous content back, and a misdirected write also
//! copies the block over another one. The injector avoids only the faults that cannot be detected
//! (docs/reference/guarantees.md):
//!
//! - No two replicas lose the same write, or get the same other block in its place.
//! - A drive loses its last writes only in [`Media::strike_last_writes`], where another replica of everything on it
//!   takes part in the next takeover. So does a rollback of writes that are too recent for its node to have recorded.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::DeviceId;
use ashlar_io::{BLOCK_BYTES, World};
use ashlar_sim::Random;
use ashlar_sim::disk::{Content, Image};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::value::Value;
use ashlar_volume::JournalPositions;

use crate::cluster::{Cluster, Machine};
use crate::drive::Drive;
use crate::fault_classes::FaultClass;
use crate::host;
use crate::inventory::{DATA, Inventory, Scope, Structure};
use crate::rpc::wait_until;

/// Number of attempts to find a data block that a host can still read.
const AIM_ATTEMPTS: usize = 8;

/// Time for a started node to accept connections.
const HEAD_START: Duration = Duration::from_secs(1);

/// Long enough for a takeover without the node, unless the wait for replicas is long too.
const STRAGGLER_DELAY: Duration = Duration::from_secs(15);

pub(crate) struct Media {
    cluster: Rc<Cluster>,
    /// The versions that some replica has lost.
    lost_writes: RefCell<BTreeSet<(u64, Value)>>,
    /// The blocks that have taken the place of each version on some replica.
    substitutes: RefCell<Vec<((u64, Value), Content)>>,
    images: RefCell<BTreeMap<DeviceId, (Image, Inventory)>>,
}

/// Returns an element, most likely an early one.
fn pick_early(choices: &[u64], random: &mut Random) -> Option<u64> {
    let limit = *random.pick(&[2, 8, 32, usize::MAX]);
    choices.get(random.index(choices.len().min(limit))).copied()
}

/// Returns whether a machine has saved a position beyond `image` for each lane that was written since (PROTOCOL S25).
fn is_rollback_recorded(machine: &Machine, drive: &Drive, image: &Inventory) -> bool {
    let saved =
        machine.journal_positions.borrow().as_deref().and_then(|bytes| JournalPositions::decode(bytes).ok());
    let saved = saved.unwrap_or_default();
    (0..drive.layout.lanes()).all(|lane| {
        let old = image.newest_written(lane);
        let new = drive.inventory.borrow().newest_written(lane);
        saved.get(drive.id, lane) > old || new == old
    })
}

impl Media {
    pub(crate) fn new(cluster: &Rc<Cluster>) -> Rc<Self> {
        Rc::new(Self {
            cluster: Rc::clone(cluster),
            lost_writes: RefCell::default(),
            substitutes: RefCell::default(),
            images: RefCell::default(),
        })
    }

    fn has(&self, class: FaultClass) -> bool {
        self.cluster.settings.faults.has(class)
    }

    /// Returns the drives that have data.
    fn used_drives(&self) -> Vec<Rc<Drive>> {
        let machines = self.cluster.machines();
        let mut drives = Vec::from_iter(machines.iter().flat_map(|machine| machine.drives.borrow().clone()));
        drives.retain(|drive| !drive.is_broken.get() && drive.inventory.borrow().has_data());
        drives
    }

    /// Damages a few blocks of one drive. Often, the other replicas of a data block are damaged too, or the other
    /// copy of metadata.
    pub(crate) fn strike(&self, random: &mut Random) {
        let kinds = self.cluster.settings.faults.media();
        let drives = self.used_drives();
        if kinds.is_empty() || drives.is_empty() {
            return;
        }
        let drive = random.pick(&drives);
        for _ in 0..*random.pick(&[1, 1, 2, 6]) {
            let candidates = drive.inventory.borrow().confirmed(&drive.device);
            let Some(address) = self.aim(drive, &candidates, random) else { return };
            let content = drive.device.peek(address);
            self.damage(drive, address, &candidates, *random.pick(&kinds), random);
            if !random.one_in(3) {
                continue;
            }
            if drive.inventory.borrow().get(address).structure != DATA {
                let copy = drive.inventory.borrow().other_copy(address);
                let candidates = drive.inventory.borrow().confirmed(&drive.device);
                if let Some(copy) = copy.filter(|copy| candidates.contains(copy)) {
                    self.cluster.simulation.cover("both copies of metadata damaged");
                    self.damage(drive, copy, &candidates, *random.pick(&kinds), random);
                }
                continue;
            }
            for other in drives.iter().filter(|other| other.id != drive.id) {
                let candidates = other.inventory.borrow().confirmed(&other.device);
                if let Some(&address) = candidates.iter().find(|at| other.device.peek(**at) == content) {
                    self.damage(other, address, &candidates, *random.pick(&kinds), random);
                }
            }
        }
    }

    /// Picks a kind of structure, and then one of `candidates`, which are ordered from newest to oldest.
    fn aim(&self, drive: &Drive, candidates: &[u64], random: &mut Random) -> Option<u64> {
        let inventory = drive.inventory.borrow();
        let mut by_structure = BTreeMap::<_, Vec<_>>::new();
        for &address in candidates {
            by_structure.entry(inventory.get(address).structure).or_default().push(address);
        }
        let data = by_structure.remove(&DATA).unwrap_or_default();
        if self.has(FaultClass::Metadata) && !by_structure.is_empty() && random.coin() {
            let journal = match by_structure.get(&Structure::Zone(Zone::Journal)) {
                Some(blocks) if random.one_in(3) => Some(blocks),
                _ => None,
            };
            let any = by_structure.values().nth(random.index(by_structure.len()));
            return pick_early(journal.or(any)?, random);
        }
        let is_current = |(block, value): (u64, Value)| {
            self.cluster
                .histories
                .borrow()
                .values()
                .any(|history| history.model.possible(block).contains(&value))
        };
        let picks = Vec::from_iter((0..AIM_ATTEMPTS).filter_map(|_| pick_early(&data, random)));
        // The others belong to snapshots or are unused.
        let current = picks.iter().find(|at| self.version_at(drive, **at).is_some_and(is_current));
        match current {
            Some(address) if !random.one_in(4) => Some(*address),
            _ => picks.first().copied(),
        }
    }

    fn version_at(&self, drive: &Drive, address: u64) -> Option<(u64, Value)> {
        let content = drive.device.peek(address);
        self.cluster.with_oracle(|oracle, _| oracle.identify(content.bytes()?, &self.cluster.keys))?
    }

    /// Applies a fault to `address`. A misdirected write lands on one of `candidates`.
    fn damage(&self, drive: &Drive, address: u64, candidates: &[u64], kind: FaultClass, random: &mut Random) {
        let write = drive.inventory.borrow().get(address).clone();
        let content = match kind {
            FaultClass::BadSector => None,
            FaultClass::BitRot => Some(match random.below(8) {
                0 => Content::ZERO,
                1 => Content::new(vec![0xff; BLOCK_BYTES]),
                _ => write.content.corrupted(random),
            }),
            _ => {
                if let Some(version) = self.version_at(drive, address)
                    && write.structure == DATA
                    && !self.lost_writes.borrow_mut().insert(version)
                {
                    return;
                }
                Some(write.previous)
            }
        };
        self.replace(drive, address, kind, content);
        if kind == FaultClass::MisdirectedWrite {
            let candidates = Vec::from_iter(
                candidates.iter().copied().filter(|at| drive.inventory.borrow().may_damage(*at)),
            );
            if let Some(victim) = self.aim(drive, &candidates, random) {
                self.replace(drive, victim, kind, Some(write.content));
            }
        }
    }

    /// Replaces the content of a block, or makes it unreadable.
    fn replace(&self, drive: &Drive, address: u64, kind: FaultClass, content: Option<Content>) {
        let device = &drive.device;
        let simulation = &self.cluster.simulation;
        if content.as_ref() == Some(&device.peek(address)) {
            return;
        }
        let structure = drive.inventory.borrow().get(address).structure;
        let identified = self.version_at(drive, address);
        let version = if structure == DATA { identified } else { None };
        if kind != FaultClass::BitRot
            && let Some(version) = version
            && let Some(content) = &content
        {
            let substitute = (version, content.clone());
            if self.substitutes.borrow().contains(&substitute) {
                return;
            }
            self.substitutes.borrow_mut().push(substitute);
        }
        simulation.note(format!(
            "media: {kind} at block {address} of {}: {structure:?} {version:?}",
            device.name()
        ));
        simulation.cover(structure.coverage());
        drive.inventory.borrow_mut().mark_damaged(address);
        self.cluster.with_oracle(|oracle, histories| match version {
            Some((block, value)) => oracle.corrupt(drive, block, value, histories),
            None => oracle.corrupt_metadata(drive, address, histories),
        });
        self.cluster.update_histories();
        if matches!(drive.inventory.borrow().scope(device, address), Some(Scope::Lane(_))) {
            drive.may_revive_shards.set(true);
        }
        match content {
            None => device.make_unreadable(address),
            Some(content) if device.is_cached(address) => device.overwrite(address, content),
            Some(content) => device.poke(address, content),
        }
    }

    /// Remembers the contents to which each drive may later be rolled back.
    pub(crate) fn take_images(&self) {
        if !self.has(FaultClass::Rollback) {
            return;
        }
        let drives = self.cluster.drives().into_iter();
        let images = drives.map(|drive| (drive.id, (drive.device.image(), drive.inventory.borrow().clone())));
        self.images.replace(images.collect());
    }

    /// Returns whether [`Self::strike_last_writes`] has anything to inject.
    pub(crate) fn strikes_last_writes(&self) -> bool {
        self.has(FaultClass::Rollback)
            || (self.has(FaultClass::LastWrites) && !self.cluster.settings.faults.media().is_empty())
    }

    /// Crashes one or all machines under load, and destroys the last writes of one drive or rolls it back. Only another
    /// replica can reveal that. The cluster must therefore have converged, and no other fault may strike until it has
    /// again.
    pub(crate) async fn strike_last_writes(&self, random: &mut Random) {
        let cluster = &self.cluster;
        host::submit(cluster, 12, random);
        cluster.world.sleep(Duration::from_micros(random.below(5_000))).await;
        let mut drives = self.used_drives();
        let state = cluster.state();
        drives.retain(|drive| {
            cluster.with_oracle(|oracle, histories| oracle.is_redundant(drive, &state, histories))
                == Some(true)
        });
        let Some(drive) = drives.get(random.index(drives.len())) else { return };
        let (mut own, mut others): (Vec<_>, Vec<_>) = (cluster.machines().into_iter())
            .partition(|machine| machine.drives.borrow().iter().any(|other| other.id == drive.id));
        let machine = own.pop().expect("the drive is in a machine");
        if random.coin() {
            others.clear();
        }
        for machine in &others {
            if random.coin() { cluster.kill(machine) } else { cluster.cut_power(machine) }
        }
        cluster.cut_power(&machine);
        let image = self.images.borrow_mut().remove(&drive.id);
        let mut straggler = None;
        match image {
            Some((image, inventory)) if !self.has(FaultClass::LastWrites) || random.coin() => {
                cluster.simulation.cover("drives rolled back");
                for lane in 0..drive.layout.lanes() {
                    cluster.with_oracle(|oracle, all| oracle.lose_metadata(drive, &Scope::Lane(lane), all));
                }
                if is_rollback_recorded(&machine, drive, &inventory) && !others.is_empty() && random.coin() {
                    cluster.simulation.cover("drives rolled back while another node stays down");
                    straggler = Some(others.swap_remove(random.index(others.len())));
                }
                cluster.update_histories();
                let owner = drive.owner();
                drive.device.roll_back(image);
                drive.may_revive_shards.set(true);
                drive.is_disowned.set(drive.owner().is_some_and(|previous| Some(previous) != owner));
                drive.inventory.replace(inventory);
            }
            _ => self.damage_last_writes(drive, random),
        }
        for other in &others {
            cluster.start(other);
        }
        let has_started =
            |machine: &Rc<Machine>| machine.process().is_some_and(|process| process.agent.get().is_some());
        wait_until(&cluster.world, || others.iter().all(has_started)).await;
        cluster.world.sleep(HEAD_START).await;
        cluster.start(&machine);
        if let Some(straggler) = straggler {
            cluster.world.sleep(STRAGGLER_DELAY).await;
            cluster.start(&straggler);
        }
    }

    fn damage_last_writes(&self, drive: &Drive, random: &mut Random) {
        let kinds = self.cluster.settings.faults.media();
        let count = random.between(1, 4);
        if !self.has(FaultClass::LastWrites) || kinds.is_empty() {
            return;
        }
        for _ in 0..count {
            let mut candidates = drive.inventory.borrow().stored(&drive.device);
            let confirmed = BTreeSet::from_iter(drive.inventory.borrow().confirmed(&drive.device));
            candidates.retain(|address| !confirmed.contains(address));
            let Some(address) = self.aim(drive, &candidates, random) else { return };
            self.cluster.simulation.cover("last writes damaged");
            self.damage(drive, address, &candidates, *random.pick(&kinds), random);
        }
    }
}
