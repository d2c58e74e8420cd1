//! Starts the storage engine.

use std::io;
use std::rc::Rc;

use tokio::sync::Mutex;

use crate::engine::Engine;
use crate::error::{EngineError, RecoverError};
use crate::journal_positions::JournalPositions;
use crate::placement::PlacementMap;
use crate::platform::Platform;
use crate::scrubber::Scrubber;
use crate::settings::EngineSettings;
use crate::state::{self, KeyValueStore, MetadataStore, State};
use crate::{hotplug, moves, position_recorder, scrub_scheduler, state_backup};

impl<P: Platform> Engine<P> {
    /// Loads the node state, attaches the devices and starts the background tasks. Unusable devices are logged and
    /// skipped. `on_rollback` is called if `store` is older than its backup on the devices, before that is restored.
    ///
    /// # Errors
    /// Fails if the state cannot be loaded or restored.
    pub async fn start(
        platform: P,
        store: impl KeyValueStore,
        settings: EngineSettings,
        on_rollback: impl FnOnce() -> io::Result<()>,
    ) -> Result<Rc<Self>, EngineError> {
        let stored = state::load(&store)?;
        // A start at which no device was readable leaves an unused state, which must not prevent a later restore.
        let used = stored.clone().filter(|state| {
            state.cluster.is_some() || !state.devices.is_empty() || !state.added_devices.is_empty()
        });
        if used.is_some() && !settings.restore.devices.is_empty() {
            tracing::warn!(
                "ignoring --restore-from, because the node has state; move the state directory aside to restore"
            );
        }
        let initial = match used {
            Some(current) => match state_backup::find_newer(&platform, &settings, &current).await {
                Some(newer) => {
                    tracing::error!(
                        revision = current.revision,
                        newer = newer.revision,
                        "node state is older than the backup on the devices; restoring the backup"
                    );
                    on_rollback().map_err(EngineError::RollbackMarker)?;
                    state::save(&store, &newer).await.map(|()| newer)?
                }
                None => current,
            },
            None => {
                let restored = match state_backup::recover(&platform, &settings).await {
                    // The first start was interrupted right after it claimed a device.
                    Err(RecoverError::NoBackup(node))
                        if stored.as_ref().is_some_and(|state| state.node == node) =>
                    {
                        None
                    }
                    restored => restored?,
                };
                let initial = restored.or(stored).unwrap_or_else(|| State::new(platform.new_id()));
                state::save(&store, &initial).await.map(|()| initial)?
            }
        };
        let (metadata, writer) = MetadataStore::new(store, initial);
        platform.spawn(writer);
        let engine = Rc::new(Self {
            node: metadata.state()?.node,
            metadata,
            devices: Default::default(),
            contention: Default::default(),
            faults: Default::default(),
            adding: Default::default(),
            space_limits: Default::default(),
            size_cache: Default::default(),
            placement: Mutex::new(PlacementMap::default()),
            has_layers: Default::default(),
            journal_positions: JournalPositions::load(&platform).await,
            mover: Default::default(),
            scrubber: Scrubber::new(settings.scrub),
            devices_changed: Default::default(),
            backups: Default::default(),
            started: platform.now(),
            stopped: Default::default(),
            settings,
            platform,
        });
        for name in engine.settings.pools.keys() {
            engine.pool_id(name).await?;
        }
        engine.attach_devices(engine.discover().await?).await?;
        if let Some(interval) = engine.settings.scrub.interval {
            engine.spawn(scrub_scheduler::run(Rc::clone(&engine), interval));
        }
        engine.spawn(state_backup::run(Rc::clone(&engine)));
        engine.spawn(position_recorder::run(Rc::clone(&engine)));
        engine.spawn(moves::run(Rc::clone(&engine)));
        engine.spawn(hotplug::run(Rc::clone(&engine)));
        Ok(engine)
    }
}
