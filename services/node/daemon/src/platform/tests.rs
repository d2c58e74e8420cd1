//! Tests of the data path on real cores.

use std::sync::Arc;
use std::time::Duration;

use ashlar_data_path::peer_links::PeerConnector;
use ashlar_data_path::reactor_core::{current_core, start};
use ashlar_io::{LinkSecurity, PrimaryEpoch, SegmentIndex, VolumeId};
use ashlar_reactor::world::{AnyDevice, MemoryDisk, ReactorWorld};
use ashlar_reactor::{CoreId, Cores, CoresConfig};
use ashlar_replication::ReplicaId;
use ashlar_store::ShardIndex;
use ashlar_store::lane::{LaneConfig, LaneLocation, SlabMap};
use ashlar_volume::data_core::{CoreAddress, NetworkThrottle, ReplicaLocation, ShardPlan};
use uuid::Uuid;

use super::devices::format_unowned;

#[tokio::test(flavor = "multi_thread")]
async fn lane_open_and_takeover_during_shutdown_leak_no_tasks() {
    let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
    let device = AnyDevice::Memory(MemoryDisk::new(1 << 18));
    let superblock = format_unowned(&cores.handle(), device.clone()).await.expect("format device");
    let connector = PeerConnector::new(LinkSecurity::Encrypted);
    let run = move || async move {
        start(CoreId(0), connector, &NetworkThrottle::new(1));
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
            let remote = ReplicaLocation::Remote(CoreAddress {
                address: ([127, 0, 0, 1], 1).into(),
                core: CoreId::FIRST,
            });
            let plan = ShardPlan {
                segment: SegmentIndex::FIRST,
                shard: ShardIndex(0),
                replicas: vec![(ReplicaId(Uuid::nil()), remote)],
            };
            assert!(core.fence(VolumeId(Uuid::nil()), PrimaryEpoch(1), vec![plan]).await.is_err());
        });
    };
    cores.handle().run_on(CoreId(0), run).await.expect("run on core");
    cores.stop(Duration::from_secs(5)).expect("stop cores");
}
