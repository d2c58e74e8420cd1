//! Tests of the data path on real cores.

use std::fs;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use ashlar_data_path::peer_links::PeerConnector;
use ashlar_data_path::reactor_core::{current_core, start};
use ashlar_data_path::storage::Storage;
use ashlar_io::LinkSecurity;
use ashlar_reactor::world::{AnyDevice, MemoryDisk, ReactorWorld};
use ashlar_reactor::{CoreId, Cores, CoresConfig};
use ashlar_replication::ReplicaId;
use ashlar_store::lane::{LaneConfig, LaneLocation, SlabMap};
use ashlar_target::backend::OpenBackend as _;
use ashlar_volume::data_core::{CoreAddress, ReplicaLocation, ShardPlan};
use uuid::Uuid;

use super::devices::format_unowned;
use crate::config::{self, BackendSettings, RawExtent};

const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn lane_open_and_takeover_during_shutdown_leak_no_tasks() {
    let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
    let device = AnyDevice::Memory(MemoryDisk::new(1 << 18));
    let superblock = format_unowned(&cores.handle(), device.clone()).await.expect("format device");
    let connector = PeerConnector::new(LinkSecurity::Encrypted);
    let run = move || async move {
        start(CoreId(0), connector);
        let core = current_core().expect("core is running");
        let disk = device.open().expect("open device");
        let id = superblock.device;
        let layout = superblock.layout;
        let slabs = SlabMap::read(&ReactorWorld, &disk, id, &layout).await.expect("read slab map");
        ashlar_reactor::spawn(async move {
            ashlar_reactor::stop_requested().await;
            let location = LaneLocation { device: id, layout, lane: 0 };
            let opened = core.open_lane(device, location, Arc::new(slabs), LaneConfig::default()).await;
            assert!(opened.is_ok_and(|shards| shards.is_empty()));
            let remote =
                ReplicaLocation::Remote(CoreAddress { address: ([127, 0, 0, 1], 1).into(), core: 0 });
            let plan = ShardPlan { segment: 0, shard: 0, replicas: vec![(ReplicaId(Uuid::nil()), remote)] };
            assert!(core.fence(Uuid::nil(), 1, vec![plan]).await.is_err());
        });
    };
    cores.handle().run_on(CoreId(0), run).await.expect("run on core");
    cores.stop(Duration::from_secs(5)).expect("stop cores");
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_is_opened_and_sized_without_a_data_core() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let path = directory.path().join("file");
    let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
    let handle = cores.handle();
    // Block the only core until it is released.
    let (release, released) = mpsc::channel::<()>();
    let busy = handle.run_on(CoreId(0), move || async move { released.recv().is_ok() });
    let settings = BackendSettings::Raw {
        path: path.clone(),
        extent: RawExtent::Create { bytes: 1 << 20 },
        page_cache: config::PageCache::Used,
    };
    let prepared = tokio::spawn(async move { Storage::prepare(&handle, &settings).await });
    let deadline = Instant::now() + TIMEOUT;
    while !fs::metadata(&path).is_ok_and(|file| file.len() == 1 << 20) {
        assert!(Instant::now() < deadline, "file creation is blocked by the busy core");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    release.send(()).expect("release core");
    assert!(busy.await.expect("join blocking task"));
    let storage = prepared.await.expect("join prepare task").expect("prepare storage");
    assert_eq!(storage.info().bytes, 1 << 20);
    drop(storage);
    cores.stop(TIMEOUT).expect("stop cores");
}
