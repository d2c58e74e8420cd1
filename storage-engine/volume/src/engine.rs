//! Creates the parts of the storage engine, connects them and starts their background tasks.

use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{Instance, NodeId, PoolId};

use crate::admin::{DeviceAdmin, PoolImports, Rebuilds};
use crate::backup::{Backups, load_state};
use crate::data_core::DataCore;
use crate::devices::{Devices, Discovery, Pools, Prober};
use crate::error::EngineError;
use crate::exports::{Gates, Transfers};
use crate::hotplug::{Attacher, DevicePoller, Recovery};
use crate::lanes::{CacheFailures, JournalPositions, Lanes, PositionRecorder};
use crate::moves::{MoveTracker, Mover};
use crate::placement::{Placement, SharedSpace};
use crate::platform::{CoreStopped, Platform};
use crate::replicas::Replicas;
use crate::scrubber::Scrubber;
use crate::settings::EngineSettings;
use crate::state::{KeyValueStore, MetadataStore, State, StateError};
use crate::status::StatusReporter;
use crate::task::CancelSignal;

/// Number of graceful stops that are remembered. A node can restart several times before its volumes are taken over.
const FLUSHED_INSTANCES_MAX: usize = 8;

/// The parts of a node's storage engine. See the [crate documentation](crate) for what each one owns.
pub struct Engine<P: Platform> {
    platform: P,
    node: NodeId,
    metadata: MetadataStore,
    replica_wait: Option<Duration>,
    restored_positions: JournalPositions,
    pools: Rc<Pools>,
    devices: Rc<Devices<P>>,
    prober: Prober<P>,
    placement: Rc<Placement>,
    shared_space: SharedSpace<P>,
    lanes: Rc<Lanes<P>>,
    backups: Rc<Backups<P>>,
    replicas: Replicas<P>,
    scrubber: Rc<Scrubber<P>>,
    gates: Gates<P>,
    transfers: Transfers<P>,
    move_tracker: Rc<MoveTracker>,
    mover: Rc<Mover<P>>,
    reporter: Rc<StatusReporter<P>>,
    attacher: Rc<Attacher<P>>,
    device_admin: DeviceAdmin<P>,
    rebuilds: Rebuilds<P>,
    pool_imports: PoolImports<P>,
    stopped: CancelSignal,
}

impl<P: Platform> Engine<P> {
    /// Loads the node state, attaches the devices and starts the background tasks. Unusable devices are logged and
    /// skipped. `on_rollback` is called if `store` is older than its backup on the devices, before that is restored.
    /// If a restored backup is outdated, `amend_outdated` gets each volume record, which is opaque to the engine.
    ///
    /// # Errors
    /// Fails if the state cannot be loaded or restored.
    pub async fn start(
        platform: P,
        store: impl KeyValueStore,
        settings: EngineSettings,
        on_rollback: impl FnOnce() -> io::Result<()>,
        amend_outdated: fn(&mut crate::state::VolumeRecord),
    ) -> Result<Rc<Self>, EngineError> {
        let initial = load_state(&platform, &store, &settings, on_rollback, amend_outdated).await?;
        let node = initial.node;
        let is_restored = initial.is_restored;
        let (metadata, writer) = MetadataStore::new(store, initial);
        platform.spawn(writer);

        let pools = Rc::new(Pools::new(metadata.clone(), settings.pools.clone()));
        let devices = Rc::new(Devices::new());
        let discovery =
            Rc::new(Discovery::new(platform.clone(), metadata.clone(), pools.clone(), devices.clone()));
        let placement = Rc::new(Placement::default());
        let positions = Rc::new(PositionRecorder::load(platform.clone(), metadata.clone()).await);
        let (cache_failures, recorder) = CacheFailures::new(metadata.clone());
        platform.spawn(recorder);
        let lanes =
            Rc::new(Lanes::new(platform.clone(), positions.clone(), cache_failures, settings.index_bytes));
        let backups =
            Rc::new(Backups::new(platform.clone(), metadata.clone(), devices.clone(), lanes.clone()));
        let move_tracker = Rc::new(MoveTracker::default());
        let mover = Rc::new(Mover::new(
            platform.clone(),
            metadata.clone(),
            placement.clone(),
            backups.clone(),
            move_tracker.clone(),
        ));
        let reporter = Rc::new(StatusReporter::new(
            platform.clone(),
            metadata.clone(),
            devices.clone(),
            move_tracker.clone(),
        ));
        let recovery = Recovery::new(platform.clone(), metadata.clone(), mover.clone());
        let attacher = Rc::new(Attacher::new(
            platform.clone(),
            metadata.clone(),
            pools.clone(),
            devices.clone(),
            placement.clone(),
            lanes.clone(),
            recovery,
        ));
        let poller = DevicePoller::new(
            platform.clone(),
            devices.clone(),
            discovery.clone(),
            placement.clone(),
            lanes.clone(),
            attacher.clone(),
            reporter.clone(),
        );
        for name in settings.pools.keys() {
            pools.register(name, PoolId(platform.new_id())).await?;
        }
        let discovered = discovery.discover().await?;
        let mut restored_positions = JournalPositions::default();
        if is_restored {
            for device in &discovered {
                // The attachment reports a device that cannot be read.
                let _ = restored_positions.read(&platform, device.handle.clone()).await;
            }
        }
        let engine = Rc::new(Self {
            prober: Prober::new(platform.clone(), devices.clone()),
            shared_space: SharedSpace::new(platform.clone(), placement.clone()),
            replicas: Replicas::new(platform.clone(), metadata.clone(), devices.clone(), placement.clone()),
            scrubber: Rc::new(Scrubber::new(platform.clone(), metadata.clone(), settings.scrub)),
            gates: Gates::new(platform.clone()),
            transfers: Transfers::new(platform.clone()),
            device_admin: DeviceAdmin::new(
                platform.clone(),
                metadata.clone(),
                pools.clone(),
                devices.clone(),
                discovery.clone(),
                placement.clone(),
                attacher.clone(),
            ),
            rebuilds: Rebuilds::new(
                platform.clone(),
                metadata.clone(),
                devices.clone(),
                placement.clone(),
                backups.clone(),
                settings.rebuild_after,
            ),
            pool_imports: PoolImports::new(
                node,
                platform.clone(),
                metadata.clone(),
                pools.clone(),
                devices.clone(),
                placement.clone(),
                attacher.clone(),
            ),
            replica_wait: settings.replica_wait,
            stopped: CancelSignal::default(),
            restored_positions,
            platform,
            node,
            metadata,
            pools,
            devices,
            placement,
            lanes,
            backups,
            move_tracker,
            mover,
            reporter,
            attacher,
        });

        engine.attacher.attach_devices(discovered).await?;
        if let Some(interval) = settings.scrub.interval {
            engine.spawn(engine.scrubber.clone().run(interval));
            engine.spawn(engine.scrubber.clone().count_delays(interval));
        }
        engine.spawn(engine.backups.clone().run());
        engine.spawn(positions.run());
        engine.spawn(engine.mover.clone().run());
        engine.spawn(poller.run());
        Ok(engine)
    }

    /// Spawns a task on the control thread that runs until [`Engine::stop`].
    pub fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        let engine = Rc::clone(self);
        let task = Box::pin(task);
        self.platform.spawn(async move {
            engine.stopped.run(task).await;
        });
    }

    /// Cancels all background tasks. The data cores are shut down separately.
    pub fn stop(&self) {
        self.stopped.cancel();
    }

    /// Ends all I/O after [`Self::stop`], flushes the devices, and records that `pools` have every write of `instance`
    /// (PROTOCOL R3). A pool with a device that fails is left out.
    ///
    /// # Errors
    /// Fails if a data core has stopped, or the node state cannot be written.
    pub async fn flush_pools(
        &self,
        instance: Instance,
        mut pools: BTreeSet<PoolId>,
    ) -> Result<(), EngineError> {
        self.on_all_cores(|core| async move { core.stop_serving().await }).await?;
        let failed = self.on_all_cores(|core| async move { core.flush_lanes().await }).await?;
        let update = self.metadata.update(move |state| {
            for device in failed.iter().flatten().filter_map(|id| state.devices.get(id)) {
                pools.remove(&device.pool);
            }
            for device in BTreeSet::from_iter(failed.into_iter().flatten()) {
                state.record_cache_failure(device);
            }
            state.flushed_by.retain(|pool, _| state.pools.values().any(|known| known == pool));
            for pool in pools {
                let instances = state.flushed_by.entry(pool).or_default();
                instances.push(instance);
                instances.drain(..instances.len().saturating_sub(FLUSHED_INSTANCES_MAX));
            }
        });
        Ok(update.await?)
    }

    pub fn platform(&self) -> &P {
        &self.platform
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn metadata(&self) -> &MetadataStore {
        &self.metadata
    }

    /// Returns the durable node state.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn state(&self) -> Result<Arc<State>, StateError> {
        self.metadata.state()
    }

    /// Returns where the lanes were before this process opened them, if the node state came from the devices.
    pub fn restored_positions(&self) -> &JournalPositions {
        &self.restored_positions
    }

    /// Returns [`EngineSettings::replica_wait`].
    pub fn replica_wait(&self) -> Option<Duration> {
        self.replica_wait
    }

    /// Shorthand for [`Platform::on_all_cores`].
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn on_all_cores<T, F, Fut>(&self, task: F) -> Result<Vec<T>, CoreStopped>
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<P::Core>>) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        self.platform.on_all_cores(task).await
    }

    pub fn pools(&self) -> &Pools {
        &self.pools
    }

    pub fn devices(&self) -> &Devices<P> {
        &self.devices
    }

    pub fn prober(&self) -> &Prober<P> {
        &self.prober
    }

    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    pub fn shared_space(&self) -> &SharedSpace<P> {
        &self.shared_space
    }

    pub fn lanes(&self) -> &Lanes<P> {
        &self.lanes
    }

    pub fn backups(&self) -> &Backups<P> {
        &self.backups
    }

    pub fn replicas(&self) -> &Replicas<P> {
        &self.replicas
    }

    pub fn scrubber(&self) -> &Scrubber<P> {
        &self.scrubber
    }

    pub fn gates(&self) -> &Gates<P> {
        &self.gates
    }

    pub fn transfers(&self) -> &Transfers<P> {
        &self.transfers
    }

    pub fn move_tracker(&self) -> &MoveTracker {
        &self.move_tracker
    }

    pub fn mover(&self) -> &Mover<P> {
        &self.mover
    }

    pub fn reporter(&self) -> &StatusReporter<P> {
        &self.reporter
    }

    pub fn device_admin(&self) -> &DeviceAdmin<P> {
        &self.device_admin
    }

    pub fn rebuilds(&self) -> &Rebuilds<P> {
        &self.rebuilds
    }

    pub fn pool_imports(&self) -> &PoolImports<P> {
        &self.pool_imports
    }
}
