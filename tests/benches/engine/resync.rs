//! Resync throughput for a replica that missed every write, without foreground I/O.

use std::rc::Rc;

use ashlar_io::{PrimaryEpoch, SegmentIndex};
use ashlar_reactor::now;
use ashlar_replication::RemovalReason;
use ashlar_store::ShardIndex;
use ashlar_tests::loop_device::RateLimit;
use ashlar_tests::statistics::median;

use crate::Settings;
use crate::fio::{self, Job};
use crate::fixture::{self, Fixture, FixtureConfig};

/// Amount of data to resync.
const MIB: u64 = 256;

/// Runs the benchmark and prints its table.
pub(crate) async fn run(settings: Settings) -> Result<(), String> {
    let devices = fixture::loop_devices(2, 2048)?;
    let disks = devices.iter().map(|device| fixture::file(device.path())).collect::<Result<_, _>>()?;
    let fixture: Fixture = Fixture::open(&FixtureConfig::mirror(disks, 4, MIB), PrimaryEpoch(1)).await?;
    fixture.fill().await?;
    let replica = fixture.peers.iter().map(|entry| entry.replica).max().ok_or("volume has no replicas")?;
    let peers = fixture.peers.iter().filter(|entry| entry.replica == replica);
    let peers: Vec<_> = peers.map(|entry| (entry.shard, Rc::clone(&entry.peer))).collect();
    let shards: Vec<ShardIndex> = peers.iter().map(|(shard, _)| *shard).collect();
    let mut points = Vec::new();
    for _ in 0..settings.rounds {
        let removed =
            fixture.volume.detach(SegmentIndex::FIRST, replica, &shards, RemovalReason::Refused).await;
        removed.map_err(|error| format!("remove replica: {error}"))?;
        fixture.fill().await?;
        let throttle = fixture::throttled(&devices, RateLimit::Bytes(settings.mib_per_s << 20))?;
        let seconds = settings.seconds;
        let fio =
            fio::run(&devices[1..], Job { rw: "write", kib: 128, queues: 1, depth: 16, seconds }).await?;
        let start_time = now();
        let resynced = fixture.volume.resync(SegmentIndex::FIRST, replica, peers.clone()).await;
        resynced.map_err(|error| format!("resync replica: {error}"))?;
        let resync_mib_per_s = MIB as f64 / (now() - start_time).as_secs_f64();
        let fio_mib_per_s = fio.iops / 8.0;
        points.push((fio_mib_per_s, resync_mib_per_s));
        drop(throttle);
    }
    println!("A replica that missed {MIB} MiB, on a device capped to {} MiB/s:\n", settings.mib_per_s);
    println!("| fio write | resync | ratio |");
    println!("|---|---|---|");
    println!(
        "| {:.0} MiB/s | {:.0} MiB/s | {:.2} |\n",
        median(&points, |(fio, _)| *fio),
        median(&points, |(_, resynced)| *resynced),
        median(&points, |(fio, resynced)| resynced / fio),
    );
    fixture.close().await
}
