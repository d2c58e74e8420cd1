//! The pools of a node, which come from its configuration and from its state, and the devices that they accept.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use ashlar_io::{DeviceId, PoolId};

use crate::settings::PoolSettings;
use crate::state::{MetadataStore, State, StateError};

/// The node state needed to decide whether to accept a device.
#[derive(Debug, Clone)]
pub(crate) struct ClaimRules {
    pub(crate) state: Arc<State>,
    pub(crate) pools: BTreeSet<PoolId>,
    /// Devices whose contents must never be used again (PROTOCOL R4).
    pub(crate) removed: BTreeSet<DeviceId>,
}

/// The pools that are configured or were created at runtime.
pub struct Pools {
    metadata: MetadataStore,
    configured: BTreeMap<String, PoolSettings>,
}

impl Pools {
    pub(crate) fn new(metadata: MetadataStore, configured: BTreeMap<String, PoolSettings>) -> Self {
        Self { metadata, configured }
    }

    /// Returns the IDs of the pools by name.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn ids(&self) -> Result<BTreeMap<String, PoolId>, StateError> {
        let state = self.metadata.state()?;
        let mut pools = state.pools.clone();
        pools.retain(|name, _| self.is_configured(name) || state.added_pools.contains_key(name));
        Ok(pools)
    }

    /// Returns a pool's configured device class.
    pub fn class(&self, pool: &str) -> Option<&str> {
        self.configured.get(pool)?.class.as_deref()
    }

    pub(crate) fn is_configured(&self, pool: &str) -> bool {
        self.configured.contains_key(pool)
    }

    /// Returns the ID of a pool, which becomes `new_id` if the name is new.
    pub(crate) async fn register(&self, name: &str, new_id: PoolId) -> Result<PoolId, StateError> {
        let name = name.to_owned();
        self.metadata.update(move |state| *state.pools.entry(name).or_insert(new_id)).await
    }

    pub(crate) fn claim_rules(&self) -> Result<ClaimRules, StateError> {
        let state = self.metadata.state()?;
        let removed = state.devices.iter().filter(|(_, device)| device.presence.is_removed());
        let removed = removed.map(|(id, _)| *id).collect();
        Ok(ClaimRules { state, pools: self.ids()?.into_values().collect(), removed })
    }

    /// Returns the configured and added device paths, with the pool for an unowned device at each.
    pub(super) fn known_paths(&self) -> Result<BTreeMap<PathBuf, PoolId>, StateError> {
        let state = self.metadata.state()?;
        let pools = self.ids()?;
        let configured =
            self.configured.iter().flat_map(|(name, pool)| pool.devices.iter().map(move |path| (path, name)));
        let all = state.added_devices.iter().chain(configured);
        Ok(all.filter_map(|(path, pool)| Some((path.clone(), *pools.get(pool)?))).collect())
    }
}
