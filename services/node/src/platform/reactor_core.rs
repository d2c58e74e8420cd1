//! Runs a [`DataCore`] on a reactor thread.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_reactor::CoreId;
use ashlar_reactor::stages::{self, Direction, Stage};
use ashlar_reactor::world::{AnyDevice, AnyDisk, DiskCounts, ReactorWorld};
use ashlar_target::backend::CancelToken;
use ashlar_volume::ConnectionKey;
use ashlar_volume::data_core::{
    CorePlatform, DataCore, OperationCounts, RequestOf, RequestStage, ShardRequest,
};
use futures_util::future::{FutureExt as _, OptionFuture};

use super::peer_links::{CoreDialer, PeerConnector};

/// The production [`CorePlatform`].
pub(crate) struct ReactorCore(PeerConnector);

impl CorePlatform for ReactorCore {
    type World = ReactorWorld;
    type Device = AnyDevice;
    type Dialer = CoreDialer;
    type CancelToken = CancelToken;

    #[inline]
    fn is_canceled(token: &CancelToken) -> bool {
        token.is_canceled()
    }

    #[inline]
    fn record_latency(stage: RequestStage, request: &RequestOf<Self>, bytes: usize, elapsed: Duration) {
        let direction = match request {
            ShardRequest::Read => Direction::Read,
            ShardRequest::Write(..) | ShardRequest::PartialWrite(..) => Direction::Write,
            ShardRequest::Clear(_) => return,
        };
        let stage = match stage {
            RequestStage::CrossCore => Stage::CrossCore,
            RequestStage::Replication => Stage::Replication,
        };
        stages::record(stage, direction, bytes, elapsed);
    }

    #[inline]
    fn queue_id(token: &CancelToken) -> u64 {
        token.queue_id()
    }

    fn world(&self) -> &ReactorWorld {
        &ReactorWorld
    }

    fn core_count(&self) -> u16 {
        ashlar_reactor::core_count() as u16
    }

    fn call<T, F, Fut>(
        &self,
        core: u16,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<Self>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let start = move || OptionFuture::from(current_core().map(task));
        ashlar_reactor::call(CoreId(core), start).map(|result| result.ok()?)
    }

    fn open_disk(&self, device: &AnyDevice) -> io::Result<AnyDisk> {
        device.open()
    }

    fn dialer(&self, address: SocketAddr, key: ConnectionKey) -> CoreDialer {
        CoreDialer::new(address, key, self.0.clone())
    }

    fn cpu_time(&self) -> Duration {
        rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
    }

    fn disk_counts(&self, disk: &AnyDisk) -> Vec<OperationCounts> {
        let convert = |DiskCounts { operation, latency, bytes, failed }| OperationCounts {
            operation,
            latency,
            bytes,
            failed,
        };
        disk.counts().into_iter().map(convert).collect()
    }
}

thread_local! {
    static CURRENT: RefCell<Weak<DataCore<ReactorCore>>> = const { RefCell::new(Weak::new()) };
}

/// Returns the state of the calling data core, or `None` after its shutdown.
pub(crate) fn current_core() -> Option<Rc<DataCore<ReactorCore>>> {
    CURRENT.with_borrow(Weak::upgrade)
}

/// Creates the calling core's state. A task owns it, so that it is dropped while the reactor is still running.
pub(super) fn start(id: CoreId, connector: PeerConnector) {
    let core = DataCore::new(id.0, ReactorCore(connector));
    CURRENT.set(Rc::downgrade(&core));
    ashlar_reactor::spawn(async move {
        ashlar_reactor::stop_requested().await;
        core.shut_down().await;
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ashlar_io::LinkSecurity;
    use ashlar_reactor::world::MemoryDisk;
    use ashlar_reactor::{Cores, CoresConfig};
    use ashlar_replication::ReplicaId;
    use ashlar_store::lane::{LaneConfig, LaneLocation, SlabMap};
    use ashlar_volume::data_core::{CoreAddress, ReplicaLocation, ShardPlan};
    use uuid::Uuid;

    use super::*;
    use crate::platform::devices::format_unowned;

    #[tokio::test(flavor = "multi_thread")]
    async fn lane_open_and_takeover_during_shutdown_leak_no_tasks() {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let device = AnyDevice::Memory(MemoryDisk::new(1 << 18));
        let superblock = format_unowned(&cores.handle(), device.clone()).await.expect("format device");
        let connector = PeerConnector::new(LinkSecurity::Encrypted);
        let run = move || async move {
            start(CoreId(0), connector);
            let (core, disk) =
                (current_core().expect("core is running"), device.open().expect("open device"));
            let (id, layout) = (superblock.device, superblock.layout);
            let slabs = SlabMap::read(&ReactorWorld, &disk, id, &layout).await.expect("read slab map");
            ashlar_reactor::spawn(async move {
                ashlar_reactor::stop_requested().await;
                let location = LaneLocation { device: id, layout, lane: 0 };
                let opened = core.open_lane(device, location, Arc::new(slabs), LaneConfig::default()).await;
                assert!(opened.is_ok_and(|shards| shards.is_empty()));
                let remote =
                    ReplicaLocation::Remote(CoreAddress { address: ([127, 0, 0, 1], 1).into(), core: 0 });
                let plan =
                    ShardPlan { segment: 0, shard: 0, replicas: vec![(ReplicaId(Uuid::nil()), remote)] };
                assert!(core.fence(Uuid::nil(), 1, vec![plan]).await.is_err());
            });
        };
        cores.handle().run_on(CoreId(0), run).await.expect("run on core");
        cores.stop(Duration::from_secs(5)).expect("stop cores");
    }
}
