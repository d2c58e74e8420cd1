//! Random host I/O, snapshots, clones, replica failures and crashes, checked against a model.
//!
//! Each host owns one extent of every volume, and issues one request at a time. A snapshot of all volumes is a legal
//! cut if, for each host, it equals the state of all its extents after some request that overlapped the cut.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_replication::{ByteRange, ShardError, SnapshotError};
use ashlar_sim::Random;
use ashlar_store::lane::Head;
use ashlar_store::{Blocks, Delta, Layer};
use futures_util::future::{Either, join_all, select};

use crate::snapshots::cluster::{AMPLE, Cluster, EXTENTS, Image, SHARDS, Setup, WINDOW, simulate, volume_id};
use crate::snapshots::node::{Node, blocks, shard_id};
use crate::snapshots::{Outcome, ensure};

const VOLUMES_MAX: usize = 3;
const SNAPSHOTS_MAX: usize = 3;

/// What one host knows about its extent in each volume.
#[derive(Default)]
struct Host {
    acknowledged: Vec<Image>,
    /// The state if the request in flight succeeds.
    attempted: Option<Vec<Image>>,
    /// For each volume, the images from which a block may come after a crash.
    possible: Vec<Vec<Image>>,
    /// The states since the current cut began.
    during_cut: Option<Vec<Vec<Image>>>,
}

impl Host {
    fn add_volume(&mut self, image: Image) {
        self.acknowledged.push(image);
        self.attempted.iter_mut().for_each(|state| state.push(image));
        self.possible.push(vec![image]);
    }
}

/// One process of a run.
#[derive(Clone)]
struct Run {
    node: Rc<Node>,
    hosts: Rc<[RefCell<Host>; EXTENTS as usize]>,
    random: Rc<RefCell<Random>>,
    /// How often each kind of event has happened in any run.
    events: Rc<RefCell<BTreeMap<&'static str, u32>>>,
    /// The device that is unavailable, or may be disrupted because the other is in sync for all volumes.
    victim: usize,
    may_fail_device: bool,
    is_flattening: Rc<Cell<bool>>,
}

impl Run {
    fn below(&self, bound: usize) -> usize {
        self.random.borrow_mut().index(bound)
    }

    fn count(&self, event: &'static str) {
        self.node.cluster.simulation.note(event);
        *self.events.borrow_mut().entry(event).or_default() += 1;
    }

    async fn pause(&self, max_us: usize) {
        self.node.world.sleep(Duration::from_micros(self.below(max_us) as u64)).await;
    }

    /// Pauses a background task. A full lane takes long to refuse a write, so these tasks then run less often.
    async fn idle(&self, max_us: usize) {
        self.pause(if self.is_tight() { 20 * max_us } else { max_us }).await;
    }

    /// Returns whether the second device is too small.
    fn is_tight(&self) -> bool {
        self.node.cluster.setup.extents[1] < AMPLE
    }

    fn heads(&self) -> Vec<usize> {
        self.node.volumes().into_iter().filter(|volume| self.node.cluster.has_head(*volume)).collect()
    }

    /// Runs `task` until the process ends. An error fails the run.
    fn spawn(&self, task: impl AsyncFnOnce(&Self) -> Outcome + 'static) {
        let run = self.clone();
        self.node.world.spawn(async move {
            if let Err(error) = task(&run).await {
                run.node.cluster.simulation.fail(error.to_string());
            }
        });
    }

    async fn host_request(&self, extent: u32) -> Outcome {
        let (heads, host) = (self.heads(), &self.hosts[extent as usize]);
        let (volume, first, value) =
            (heads[self.below(heads.len())], self.below(WINDOW), self.below(250) as u8 + 1);
        let (range, shard) =
            (blocks(first, 1 + self.below(3.min(WINDOW - first))), self.node.shard(volume, extent));
        let old = host.borrow().acknowledged[volume];
        let (kind, mut new) = (self.below(16), old);
        match kind {
            0..=5 => new[range.indices()].fill([value; 2]),
            6 | 7 => new[range.indices()].fill([0; 2]),
            8 => new.fill([0; 2]),
            9 => new[first][1] = value,
            10 => new[first] = [value; 2],
            11 => {
                self.node.volume(volume).flush().await?;
                host.borrow_mut().possible[volume] = vec![old];
                return Ok(());
            }
            _ => {
                let found = self.node.read(volume, extent).await;
                let is_valid =
                    found.as_ref().map_or(!self.node.cluster.has_head(volume), |found| *found == old);
                ensure!(is_valid, "read {found:?} in extent {extent} of volume {volume}, expected {old:?}");
                return Ok(());
            }
        }
        let mut state = host.borrow().acknowledged.clone();
        state[volume] = new;
        host.borrow_mut().attempted = Some(state);
        host.borrow_mut().possible[volume].push(new);
        let (block, half) = (blocks(first, 1), BLOCK_BYTES / 2);
        let result = match kind {
            0..=5 => self.node.write(volume, extent, range, value).await,
            6 | 7 => shard.clear(extent, range).await,
            8 => shard.clear(extent, Blocks::ALL).await,
            9 => {
                let range = ByteRange { blocks: block, skip: half, len: half };
                shard.write_unaligned(extent, range, &vec![value; half]).await.map(drop)
            }
            _ => {
                let expected = old[first].map(|value| vec![value; half]).concat();
                shard.compare_and_write(extent, block, &expected, self.node.filled(block, value)).await
            }
        };
        let host = &mut *host.borrow_mut();
        let state = host.attempted.take().ok_or("no request is in flight")?;
        match result {
            Ok(()) => host.acknowledged = state,
            Err(ShardError::NoSpace { .. }) if self.is_tight() => self.count("refused write"),
            Err(ShardError::NoHead { .. }) if !self.node.cluster.has_head(volume) => {}
            Err(error) => return Err(format!("request {kind} to volume {volume} failed: {error}").into()),
        }
        host.during_cut.iter_mut().for_each(|states| states.push(host.acknowledged.clone()));
        if !self.node.cluster.setup.is_volatile {
            host.possible[volume] = vec![host.acknowledged[volume]];
        }
        Ok(())
    }

    /// Holds and switches a group of volumes, with delays between them.
    async fn cut(&self, group: &[(usize, Layer)]) -> Result<(), SnapshotError> {
        for &(volume, layer) in group {
            self.node.volume(volume).hold(layer)?;
            self.pause(2_000).await;
        }
        for &(volume, layer) in group {
            self.pause(if self.below(16) == 0 { 300_000 } else { 2_000 }).await;
            self.node.volume(volume).switch(layer)?;
        }
        Ok(())
    }

    async fn take_snapshots(&self) -> Outcome {
        let group =
            Vec::from_iter(self.heads().into_iter().map(|volume| (volume, self.node.begin_snapshot(volume))));
        self.pause(2_000).await;
        for mut host in self.hosts.iter().map(RefCell::borrow_mut) {
            host.during_cut = Some(vec![host.acknowledged.clone()]);
        }
        let cut = self.cut(&group).await;
        let legal = self.hosts.each_ref().map(|host| {
            let mut host = host.borrow_mut();
            Vec::from_iter(host.during_cut.take().into_iter().flatten().chain(host.attempted.clone()))
        });
        if cut.is_err() {
            self.count("aborted snapshot");
            group.iter().for_each(|&(volume, layer)| self.node.delete(volume, layer));
            return Ok(());
        }
        let mut contents = Vec::new();
        for &(volume, layer) in &group {
            self.node.volume(volume).seal(layer).await?;
            contents.push((volume, layer, self.node.stored(volume, layer).await?));
        }
        for (extent, states) in legal.iter().enumerate() {
            let matches = |state: &Vec<Image>| {
                contents.iter().all(|(volume, _, found)| found[extent] == state[*volume])
            };
            ensure!(states.iter().any(matches), "extent {extent} of {contents:?} is none of {states:?}");
        }
        self.count("snapshot");
        for (volume, layer, content) in contents {
            self.node.cluster.record_mut(volume).ready.insert(layer, content);
        }
        Ok(())
    }

    /// Returns the snapshots of a volume that no clone depends on.
    fn deletable(&self, volume: usize) -> Vec<Layer> {
        let records = self.node.cluster.records.borrow();
        let is_used = |layer: Layer| {
            let mut ancestors = records.iter().flat_map(|record| &record.ancestors);
            ancestors.any(|ancestor| (ancestor.volume, ancestor.layer) == (volume_id(volume), layer))
        };
        records[volume].ready.keys().copied().filter(|layer| !is_used(*layer)).collect()
    }

    async fn administer(&self) -> Outcome {
        let (node, cluster, volumes) = (&self.node, &self.node.cluster, self.node.volumes());
        let volume = volumes[self.below(volumes.len())];
        let (record, deletable) = (cluster.record(volume), self.deletable(volume));
        let is_leaf = !record.ancestors.is_empty() && deletable.len() == record.ready.len();
        let action = if deletable.len() >= SNAPSHOTS_MAX { 5 } else { self.below(16) };
        match action {
            0..=4 => self.take_snapshots().await?,
            5..=7 if !deletable.is_empty() => node.delete(volume, deletable[self.below(deletable.len())]),
            8 | 9 if volumes.len() < VOLUMES_MAX && !record.ready.is_empty() => {
                let (layer, content) =
                    record.ready.iter().nth(self.below(record.ready.len())).ok_or("no snapshot")?;
                self.hosts.iter().zip(content).for_each(|(host, image)| host.borrow_mut().add_volume(*image));
                node.open_volume(node.add_clone(volume, *layer)).await?;
                self.count("clone");
            }
            10 if self.heads().len() > 1 && !record.ready.is_empty() && self.below(3) == 0 => {
                node.change_history(volume, |history| history.head = Head::Deleted);
                self.count("deleted head");
            }
            11 | 15 if is_leaf && cluster.has_head(volume) && !self.is_tight() => {
                self.is_flattening.set(true);
                node.flatten(volume).await?;
                self.is_flattening.set(false);
                self.count("flatten");
            }
            12 | 13 if cluster.is_in_sync(volume, self.victim) && !self.is_tight() => {
                node.suspend(volume, self.victim).await?;
            }
            14 if self.below(4) == 0 && self.may_fail_device => cluster.devices[self.victim].0.fail(),
            14 => node.network.reset_connections(|| true),
            _ => node.check_snapshots().await?,
        }
        Ok(())
    }

    /// Resyncs every replica on the victim that is out of sync, ancestors first. Gives up after `patience_ms` each.
    async fn resync(&self, patience_ms: u64) -> Outcome {
        let node = &self.node;
        for volume in
            node.volumes().into_iter().filter(|volume| !node.cluster.is_in_sync(*volume, self.victim))
        {
            let ancestors = node.cluster.record(volume).ancestors;
            let is_ready = |id: uuid::Uuid| node.cluster.is_in_sync(id.as_u128() as usize, self.victim);
            if node.lane(self.victim).is_some() && ancestors.iter().all(|ancestor| is_ready(ancestor.volume))
            {
                let resync = pin!(node.resync(volume, self.victim));
                if let Either::Left((result, _)) = select(resync, pin!(node.sleep_ms(patience_ms))).await {
                    result.or_else(|error| if self.may_fail_device { Ok(()) } else { Err(error) })?;
                    self.count("resync");
                }
            }
        }
        Ok(())
    }

    /// Opens everything, and checks what the crash has left.
    async fn recover(&self, devices: &[usize]) -> Outcome {
        self.node.open_all(devices).await?;
        self.node.check_snapshots().await?;
        for volume in self.heads() {
            for (extent, host) in (0..).zip(self.hosts.iter()) {
                let found = self.node.read(volume, extent).await?;
                let host = &mut *host.borrow_mut();
                let possible = &host.possible[volume];
                let is_valid =
                    (0..WINDOW).all(|block| possible.iter().any(|image| image[block] == found[block]));
                ensure!(
                    is_valid,
                    "recovered {found:?} in extent {extent} of volume {volume}, expected {possible:?}"
                );
                (host.acknowledged[volume], host.possible[volume]) = (found, vec![found]);
                (host.attempted, host.during_cut) = (None, None);
            }
        }
        self.check_heads().await
    }

    /// Checks the heads on all in-sync replicas. No write may be in flight.
    async fn check_heads(&self) -> Outcome {
        for volume in self.heads() {
            let expected = self.hosts.each_ref().map(|host| host.borrow().acknowledged[volume]);
            let found = self.node.stored_head(volume).await?;
            ensure!(found == expected, "volume {volume} stores {found:?}, expected {expected:?}");
        }
        Ok(())
    }

    fn start_workload(&self) {
        for extent in 0..EXTENTS {
            self.spawn(async move |run| {
                loop {
                    run.host_request(extent).await?;
                    run.pause(if run.below(2) == 0 { 10 } else { 6_000 }).await;
                }
            });
        }
        self.spawn(async |run| {
            loop {
                run.idle(5_000).await;
                run.administer().await?;
            }
        });
        self.spawn(async |run| {
            loop {
                run.idle(40_000).await;
                run.resync(300).await?;
            }
        });
        self.spawn(async |run| {
            loop {
                run.idle(30_000).await;
                let volumes =
                    Vec::from_iter(run.node.volumes().into_iter().map(|volume| run.node.volume(volume)));
                for result in join_all(volumes.iter().map(|volume| volume.reclaim())).await {
                    (result?.released_cells > 0).then(|| run.count("reclamation"));
                }
            }
        });
    }

    /// Brings all replicas in sync, checks them, then deletes everything and checks that no space is left.
    async fn finish(&self) -> Outcome {
        let (node, cluster) = (&self.node, &self.node.cluster);
        self.recover(&[0, 1]).await?;
        self.resync(if self.is_tight() { 1_000 } else { 600_000 }).await?;
        for volume in node.volumes() {
            ensure!(
                self.is_tight() || cluster.is_in_sync(volume, self.victim),
                "volume {volume} did not resync"
            );
            node.volume(volume).reclaim().await?;
        }
        let scrubbed = node.volume(self.below(node.volumes().len()));
        scrubbed.scrub(Default::default(), 1_u64 << 40).await;
        ensure!(scrubbed.counts().lost == 0, "scrub found lost blocks");
        node.check_snapshots().await?;
        self.check_heads().await?;
        for volume in node.volumes().into_iter().filter(|_| !self.is_tight()) {
            self.check_space(volume).await?;
        }
        Ok(())
    }

    /// Checks that a volume without a head has kept only its snapshots, and that any other can free all its space.
    async fn check_space(&self, volume: usize) -> Outcome {
        let (node, record) = (&self.node, self.node.cluster.record(volume));
        let mut unused = Delta::through(Layer(u32::MAX));
        if !node.cluster.has_head(volume) {
            let Some(newest) = record.ready.keys().last() else { return Ok(()) };
            unused = Delta::new(Some(*newest), unused.last()).ok_or("no layers")?;
        } else if record.ancestors.is_empty() {
            record.ready.keys().for_each(|layer| node.delete(volume, *layer));
            for extent in 0..EXTENTS {
                node.shard(volume, extent).clear(extent, Blocks::ALL).await?;
            }
            node.volume(volume).reclaim().await?;
        } else {
            return Ok(());
        }
        for (device, shard) in (0..2).flat_map(|device| (0..SHARDS).map(move |shard| (device, shard))) {
            let (lane, id) = (node.lane(device).ok_or("device is not open")?, shard_id(volume, shard));
            let (extents, packs) =
                (lane.delta_extents(id, unused)?, lane.pack_usage(lane.shard(id).await?).packs);
            let is_empty = extents.is_empty() && (packs == 0 || !unused.is_base());
            ensure!(is_empty, "volume {volume} leaks {extents:?} and {packs} packs on device {device}");
        }
        Ok(())
    }
}

async fn run_processes(cluster: Rc<Cluster>, events: Rc<RefCell<BTreeMap<&'static str, u32>>>) -> Outcome {
    let (simulation, hosts) = (&cluster.simulation, Rc::<[RefCell<Host>; EXTENTS as usize]>::default());
    hosts.iter().for_each(|host| host.borrow_mut().add_volume(Image::default()));
    let (mut random, is_tight) = (simulation.random(), cluster.setup.extents[1] < AMPLE);
    for remaining in (0..random.between(3, 6)).rev() {
        let lags = |device: &usize| cluster.volumes().any(|volume| !cluster.is_in_sync(volume, *device));
        let run = Run {
            node: Node::new(&cluster, random.index(2), random.between(1, 2) as u16),
            hosts: Rc::clone(&hosts),
            random: Rc::new(RefCell::new(random.fork())),
            events: Rc::clone(&events),
            victim: (0..2).find(lags).unwrap_or(if is_tight { 1 } else { random.index(2) }),
            is_flattening: Rc::default(),
            may_fail_device: remaining > 0 && !is_tight && random.one_in(3),
        };
        if remaining == 0 {
            return run.finish().await;
        }
        let devices = if !is_tight && random.one_in(5) { vec![1 - run.victim] } else { vec![0, 1] };
        let is_open = Rc::new(Cell::new(false));
        let opened = Rc::clone(&is_open);
        run.spawn(async move |run| {
            run.recover(&devices).await?;
            opened.set(true);
            run.start_workload();
            Ok(())
        });
        // Some crashes interrupt the recovery.
        let interrupts_recovery = random.one_in(6);
        while !is_open.get() && !interrupts_recovery {
            simulation.world().sleep(Duration::from_millis(5)).await;
        }
        // A refusal takes longer than most processes live.
        let refusals = || events.borrow().get("refused write").copied().unwrap_or(0);
        let (enough, limit) = (refusals() + 6, simulation.steps() + 24_000);
        while is_tight && !interrupts_recovery && refusals() < enough && simulation.steps() < limit {
            simulation.after_steps(1_000).await;
        }
        simulation.after_steps(random.between(1, if interrupts_recovery { 1_500 } else { 16_000 })).await;
        // Flattening takes longer than most processes live.
        while run.is_flattening.get() && !random.one_in(8) {
            simulation.after_steps(4_000).await;
        }
        let unpowered = cluster.devices.iter().filter(|_| random.coin()).map(|(device, _)| device.clone());
        simulation.power_loss(&[run.node.world.process()], &Vec::from_iter(unpowered));
        cluster
            .devices
            .iter()
            .filter(|(device, _)| !device.is_healthy())
            .for_each(|(device, _)| device.recover());
    }
    Ok(())
}

/// Runs the seeds, and checks that together they have covered every kind of event.
fn run_seeds(seeds: std::ops::Range<u64>) {
    let events = Rc::default();
    for seed in seeds {
        let extents = [AMPLE, if seed % 4 == 3 { 2 + seed / 8 % 5 } else { AMPLE }];
        let (setup, events) = (Setup { is_volatile: seed % 3 == 0, extents }, Rc::clone(&events));
        let test = async |cluster| run_processes(cluster, events).await;
        if let Err(failure) = simulate(seed, setup, test) {
            panic!("{failure}");
        }
    }
    let expected =
        ["aborted snapshot", "clone", "flatten", "reclamation", "refused write", "resync", "snapshot"];
    assert!(expected.iter().all(|event| events.borrow().contains_key(event)), "only {events:?}");
}

#[test]
fn snapshots_are_legal_cuts_that_never_change() {
    run_seeds(0..8);
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn snapshots_are_legal_cuts_that_never_change_with_many_seeds() {
    run_seeds(8..200);
}
