//! Isolation between host queues, volumes and background work (PROTOCOL Q1, Q3), measured in simulated time.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::rebalance::RebalanceUpdate;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::{IoLimits, SpecPatch, VolumePatch};
use ashlar_io::{BLOCK_BYTES, Buffer, World};
use ashlar_sim::disk::{DeviceSettings, Latency};
use ashlar_sim::network::{Bandwidth, Subnet};
use ashlar_volume::data_core::{Durability, ShardRequest};
use ashlar_volume::{DataRange, Transfer};
use futures_util::{StreamExt as _, stream};

use crate::cluster::Process;
use crate::controller::Controller;
use crate::harness::Harness;
use crate::rpc::run_in;

/// The part of each extent that loads use, in blocks. The model covers only earlier blocks.
const FIRST_BLOCK: u64 = 64;
const LOAD_BLOCKS: u64 = 960;

/// The 4 KiB IOPS of a [`slow_drive`].
const DRIVE_IOPS: f64 = 1000.0;

/// Returns a drive that few requests saturate, which keeps a run short.
pub(super) fn slow_drive(drive: DeviceSettings) -> DeviceSettings {
    let latency = Latency::micros(3900, 10);
    let transfer = Duration::from_micros(100);
    DeviceSettings { read: latency, write: latency, transfer, channels: 4, ..drive }
}

/// A host queue that keeps `depth` requests outstanding.
#[derive(Debug, Clone, Copy)]
struct Load {
    depth: u64,
    blocks: u64,
    is_write: bool,
    core: usize,
}

const READER: Load = Load { depth: 4, blocks: 1, is_write: false, core: 0 };
const WRITER: Load = Load { is_write: true, ..READER };

/// The latencies of a running load. Dropping them stops it.
type Latencies = Rc<RefCell<Vec<Duration>>>;

fn primary_of(h: &Harness, volume: VolumeId) -> Rc<Process> {
    let is_primary = |process: &Rc<Process>| process.platform.cores[0].volume(volume).is_some();
    h.cluster.processes().into_iter().find(is_primary).expect("the volume is open")
}

fn extents(h: &Harness, volume: VolumeId) -> u64 {
    h.cluster.state().volumes[&volume].bytes / EXTENT_BYTES
}

fn start(h: &Harness, volume: VolumeId, load: Load) -> Latencies {
    let process = primary_of(h, volume);
    let extents = extents(h, volume);
    let latencies = Latencies::default();
    let controller = Controller::default().on_queue(h.random().bits());
    let mut data = process.world.spare_buffer(load.blocks as usize);
    data.fill(1);
    let request = if load.is_write {
        ShardRequest::Write(data.freeze(), Durability::Cached)
    } else {
        ShardRequest::Read
    };
    for first in 0..load.depth {
        let gate = process.platform.cores[load.core].gate(volume).expect("the volume is exported");
        let world = process.world.clone();
        let latencies = Rc::downgrade(&latencies);
        let controller = controller.clone();
        let request = request.clone();
        let bytes = load.blocks * BLOCK_BYTES as u64;
        process.world.spawn(async move {
            for index in (first..).step_by(load.depth as usize) {
                let block = FIRST_BLOCK + index / extents * load.blocks % LOAD_BLOCKS;
                let offset = index % extents * EXTENT_BYTES + block * BLOCK_BYTES as u64;
                let piece = gate.layout().single_piece(offset, bytes).expect("the range is within an extent");
                let started = world.now();
                if !gate.try_admit(bytes) {
                    gate.admit(bytes).await;
                }
                let result = gate.submit(&piece, &request, Some(&controller)).await;
                let Some(latencies) = latencies.upgrade() else { return };
                result.expect("I/O succeeds without faults");
                latencies.borrow_mut().push(world.now().since(started));
            }
        });
    }
    latencies
}

/// Writes all blocks that loads use.
async fn fill(h: &Harness, volume: VolumeId) {
    let writer = start(h, volume, Load { depth: 1, blocks: 32, ..WRITER });
    let writes = extents(h, volume) * LOAD_BLOCKS / 32;
    h.wait("the fill", || writer.borrow().len() as u64 >= writes).await;
}

/// Creates and fills a volume with one segment.
async fn create_volume(h: &Harness, replicas: u32, extents: u32) -> VolumeId {
    let mut request = h.operator.create_request(replicas, None, &mut h.random());
    let Request::CreateVolume { volume, new } = &mut request else { unreachable!() };
    let volume = *volume;
    let bytes = u64::from(extents) * EXTENT_BYTES;
    new.name = "neighbor".to_owned();
    new.bytes = Some(bytes);
    new.segment_bytes = bytes;
    new.shards = extents;
    h.execute(request).await;
    h.settle().await;
    fill(h, volume).await;
    volume
}

/// Returns the IOPS of each load over the next second.
async fn measure(h: &Harness, loads: &[Latencies]) -> Vec<f64> {
    for load in loads {
        load.borrow_mut().clear();
    }
    h.sleep_ms(1000).await;
    loads.iter().map(|load| load.borrow().len() as f64).collect()
}

/// Returns a percentile of the latencies, and clears them.
fn percentile(latencies: &Latencies, percent: usize) -> Duration {
    let mut latencies = latencies.take();
    latencies.sort_unstable();
    latencies.get(latencies.len() * percent / 100).copied().unwrap_or(Duration::MAX)
}

async fn check(h: &Harness, is_met: bool, result: String) {
    h.cluster.simulation.note(format!("measured: {result}"));
    h.ensure(is_met, &result).await;
}

/// Six light readers keep 0.4 of their IOPS beside a deep queue of the same or another volume, on any core.
pub(super) async fn deep_queue(h: &Harness) {
    let volume = h.volume_id();
    fill(h, volume).await;
    let neighbor = create_volume(h, 1, 2).await;
    let mut loads: Vec<_> =
        (0..6).map(|queue| start(h, volume, Load { core: queue % 3, ..READER })).collect();
    let alone = measure(h, &loads).await;
    for volume in [volume, neighbor] {
        loads.push(start(h, volume, Load { depth: 256, core: h.random().index(4), ..READER }));
        h.sleep_ms(3000).await;
        let iops = measure(h, &loads).await;
        let is_fair =
            iops.iter().zip(&alone).all(|(iops, alone)| *iops >= 0.4 * alone) && iops[6] >= DRIVE_IOPS / 8.0;
        let is_saturated = iops.iter().sum::<f64>() >= 0.9 * DRIVE_IOPS;
        check(h, is_fair && is_saturated, format!("IOPS {alone:?} alone, {iops:?} with a deep queue (Q1)"))
            .await;
        loads.pop();
    }
}

/// Two volumes have different primaries, so they meet only in the queues of the drives.
pub(super) async fn heavy_writer_on_secondary(h: &Harness) {
    let volume = h.volume_id();
    fill(h, volume).await;
    let neighbor = create_volume(h, 3, 2).await;
    if Rc::ptr_eq(&primary_of(h, volume), &primary_of(h, neighbor)) {
        h.switch_over((h.primary().await + 1) % 3).await;
    }
    let light = start(h, volume, Load { depth: 1, ..WRITER });
    h.sleep_ms(200).await;
    let alone = percentile(&light, 50);
    let loads = [light, start(h, neighbor, Load { depth: 200, blocks: 8, ..WRITER })];
    h.sleep_ms(1000).await;
    let iops = measure(h, &loads).await[1];
    let beside = percentile(&loads[0], 50);
    let result = format!("median {alone:?} alone, {beside:?} beside {iops} heavy writes per second (Q1)");
    check(h, beside <= 10 * alone && iops >= 0.4 * DRIVE_IOPS, result).await;
}

/// Limits hold within 5% under an uneven load on three cores, change online, and apply on the next primary.
pub(super) async fn io_limits(h: &Harness) {
    let volume = h.volume_id();
    let [_, secondary] = h.roles().await;
    fill(h, volume).await;
    let set = async |limits: IoLimits| {
        let patch = VolumePatch::from(SpecPatch { io_limits: limits.into(), ..SpecPatch::default() });
        h.execute(Request::UpdateVolume { volume, patch }).await;
        h.sleep_ms(500).await;
    };
    let expect = async |loads: &[Latencies], expected: f64| {
        let iops: f64 = measure(h, loads).await.iter().sum();
        check(h, (iops / expected - 1.0).abs() <= 0.05, format!("{iops} IOPS, expected {expected} (Q1)"))
            .await;
    };
    let start_all = || {
        [Load { depth: 32, ..READER }, Load { core: 1, ..READER }, Load { core: 2, depth: 1, ..READER }]
            .map(|load| start(h, volume, load))
    };
    let loads = start_all();
    let unlimited = IoLimits::default();
    // The waits under this limit must not outlast it.
    set(IoLimits { iops: 1, ..unlimited }).await;
    set(IoLimits { iops: 300, ..unlimited }).await;
    expect(&loads, 300.0).await;
    set(IoLimits { iops: 300, bytes_per_s: 150 * BLOCK_BYTES as u64, ..unlimited }).await;
    expect(&loads, 150.0).await;
    drop(loads);
    set(IoLimits { iops: 100, burst_ios: 200, ..unlimited }).await;
    h.switch_over(secondary).await;
    let loads = start_all();
    expect(&loads, 300.0).await;
    expect(&loads, 100.0).await;
}

/// The duration of a rebuild, and the median latency of a load before and during it.
#[derive(Debug)]
struct Rebuild {
    elapsed: Duration,
    alone: Duration,
    during: Duration,
}

/// Rebuilds 120 MiB of an idle volume beside `load` on another one.
async fn rebuild_beside(h: &Harness, load: Load, bandwidth: Option<Bandwidth>) -> Rebuild {
    // The load does not follow a switchover.
    let update = RebalanceUpdate { is_paused: Some(true), ..RebalanceUpdate::default() };
    let is_paused = h.operator.update_rebalance(update).await;
    h.ensure(is_paused, "failed to pause rebalancing").await;
    let busy = h.volume_id();
    fill(h, busy).await;
    let volume = create_volume(h, 1, 32).await;
    for machine in 0..h.cluster.processes().len() {
        h.cluster.network.set_bandwidth(machine, Subnet::First, bandwidth);
    }
    let latencies = start(h, busy, load);
    h.sleep_ms(1000).await;
    let alone = percentile(&latencies, 50);
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(2), ..SpecPatch::default() });
    h.execute(Request::UpdateVolume { volume, patch }).await;
    let segment = || h.cluster.state().volumes[&volume].segments[0].clone();
    h.wait("the new replica", || segment().replicas.len() == 2).await;
    latencies.take();
    let started = h.cluster.world.now();
    h.wait("the rebuild", || segment().replicas.values().all(|replica| replica.in_sync.is_some())).await;
    Rebuild { elapsed: h.cluster.world.now().since(started), alone, during: percentile(&latencies, 50) }
}

/// An idle volume is rebuilt on the drives of a busy one, which takes about 2 s on idle drives.
pub(super) async fn rebuild_beside_busy_volume(h: &Harness) {
    let rebuild = rebuild_beside(h, Load { depth: 1, ..READER }, None).await;
    let is_met = rebuild.during <= 2 * rebuild.alone && rebuild.elapsed <= Duration::from_secs(6);
    check(h, is_met, format!("{rebuild:?} (Q3)")).await;
}

/// A rebuild beside a light writer gets half of a link of 200 Mbit/s, which needs 5 s for its data.
pub(super) async fn rebuild_on_slow_network(h: &Harness) {
    let rebuild = rebuild_beside(h, Load { depth: 1, ..WRITER }, Some(Bandwidth::new(25_000_000))).await;
    let is_met = rebuild.during <= 3 * rebuild.alone && rebuild.elapsed <= Duration::from_secs(10);
    check(h, is_met, format!("{rebuild:?} (Q3)")).await;
}

/// Writes the blocks that loads use as a restore does, and returns how long that took.
async fn transfer(h: &Harness, volume: VolumeId) -> Duration {
    const REQUEST_BLOCKS: u64 = 240;
    const REQUEST_BYTES: u64 = REQUEST_BLOCKS * BLOCK_BYTES as u64;
    let process = primary_of(h, volume);
    let agent = Rc::clone(process.agent.get().expect("the node has started"));
    let epoch = h.cluster.state().volumes[&volume].primary_epoch;
    let starts = (0..extents(h, volume)).flat_map(|extent| {
        let first = extent * EXTENT_BYTES + FIRST_BLOCK * BLOCK_BYTES as u64;
        (0..LOAD_BLOCKS / REQUEST_BLOCKS).map(move |index| first + index * REQUEST_BYTES)
    });
    let started = h.cluster.world.now();
    let writes = stream::iter(starts).for_each_concurrent(8, move |start| {
        let agent = Rc::clone(&agent);
        async move {
            let data = vec![1; REQUEST_BYTES as usize].into();
            let ranges = vec![DataRange { range: start..start + REQUEST_BYTES, data }];
            let written = agent.engine().transfers().transfer(volume, epoch, Transfer::Write, ranges).await;
            written.expect("I/O succeeds without faults");
        }
    });
    run_in(&process.world, writes).await.expect("the node keeps running");
    h.cluster.world.now().since(started)
}

/// A restore has the speed of idle drives, and leaves a light writer half of its IOPS on those of both replicas.
pub(super) async fn restore_beside_busy_volume(h: &Harness) {
    // The writer does not follow a switchover.
    let update = RebalanceUpdate { is_paused: Some(true), ..RebalanceUpdate::default() };
    let is_paused = h.operator.update_rebalance(update).await;
    h.ensure(is_paused, "failed to pause rebalancing").await;
    let busy = h.volume_id();
    fill(h, busy).await;
    let volume = create_volume(h, 2, 32).await;
    h.sleep_ms(2000).await;
    let idle = transfer(h, volume).await;
    // The drives need 1.95 s for these 120 MiB.
    check(h, idle <= Duration::from_millis(2150), format!("a restore took {idle:?} on idle drives (Q3)"))
        .await;
    let loads = [start(h, busy, Load { depth: 1, ..WRITER })];
    h.sleep_ms(1000).await;
    let alone = measure(h, &loads).await[0];
    loads[0].take();
    // The throttle takes about 1.5 s to find the rate, so a single pass would mostly measure that.
    let mut elapsed = Duration::ZERO;
    for _ in 0..3 {
        elapsed += transfer(h, volume).await;
    }
    let during = loads[0].borrow().len() as f64 / elapsed.as_secs_f64();
    let result = format!("{alone} IOPS alone, {during:.0} beside a restore of {elapsed:?} (Q3)");
    check(h, during >= alone / 2.0 && elapsed <= 3 * 6 * idle, result).await;
}
