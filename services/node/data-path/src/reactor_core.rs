//! Runs a [`DataCore`] on a core of the reactor.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ashlar_backend::CancelToken;
use ashlar_reactor::stages::{self, Direction, Stage};
use ashlar_reactor::world::{AnyDevice, AnyDisk, DiskCounts, ReactorWorld};
use ashlar_reactor::{CoreId, core_local, try_core_local};
use ashlar_replication::remote::{Identity, Session};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, OpenError, SlabMap};
use ashlar_volume::ConnectionKey;
use ashlar_volume::data_core::{
    CoreCalls, CorePlatform, DataCore, NetworkThrottle, OperationCounts, RequestOf, RequestStage,
    ShardRequest, ThreadTime,
};
use futures_util::future::{FutureExt as _, LocalBoxFuture, OptionFuture};

use crate::peer_links::{CoreDialer, PeerConnector};

/// The production [`CorePlatform`].
pub struct ReactorCore(PeerConnector);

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

    fn open_disk(&self, device: &AnyDevice) -> io::Result<AnyDisk> {
        device.open()
    }

    fn dialer(&self, address: SocketAddr, key: ConnectionKey) -> CoreDialer {
        CoreDialer::new(address, key, self.0.clone())
    }

    fn start_session(
        &self,
        dialer: CoreDialer,
        identity: Identity,
        core: CoreId,
    ) -> Rc<Session<ReactorWorld, CoreDialer>> {
        Session::new(ReactorWorld, dialer, identity, core)
    }

    fn open_lane(
        &self,
        disk: AnyDisk,
        location: LaneLocation,
        slabs: Arc<SlabMap>,
        config: LaneConfig,
    ) -> LocalBoxFuture<'static, Result<Lane<ReactorWorld>, OpenError>> {
        Box::pin(Lane::open(ReactorWorld, disk, location, slabs, config))
    }

    fn thread_time(&self) -> ThreadTime {
        let cpu_time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        ThreadTime {
            thread: rustix::thread::gettid().as_raw_pid(),
            cpu_time: cpu_time.try_into().unwrap_or_default(),
        }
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

impl CoreCalls for ReactorCore {
    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<Self>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let start = move || OptionFuture::from(current_core().map(task));
        ashlar_reactor::call(core, start).map(|result| result.ok()?)
    }
}

#[derive(Default)]
struct CurrentCore(RefCell<Weak<DataCore<ReactorCore>>>);

/// Returns the state of the calling data core, or `None` after its shutdown.
pub fn current_core() -> Option<Rc<DataCore<ReactorCore>>> {
    try_core_local::<CurrentCore>()?.0.borrow().upgrade()
}

/// Creates the calling core's state. A task owns it, so that it is dropped while the reactor is still running.
pub fn start(id: CoreId, connector: PeerConnector, network: &NetworkThrottle) {
    let core = DataCore::new(id, ReactorCore(connector), network);
    core_local::<CurrentCore>().0.replace(Rc::downgrade(&core));
    ashlar_reactor::spawn(async move {
        ashlar_reactor::stop_requested().await;
        core.shut_down().await;
    });
}
