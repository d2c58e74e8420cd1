//! Moves a pool to the node into which its devices were plugged (PROTOCOL R22).
//!
//! A replica is spread over the devices of its pool, so the pool moves as a whole and keeps its ID and its replicas.
//!
//! 1. Read the devices and check the import (`import_plan`), and whether they are an older image (PROTOCOL R40).
//! 2. Write this node into the superblocks. From now on the previous owner rejects the devices.
//! 3. Commit the new owner, which ends the primary epoch of every volume with a replica in the pool.
//! 4. If the previous owner is running, fence the in-sync replicas there, because it may still be granting leases.
//! 5. Record the pool and attach the devices.
//!
//! An interrupted import is completed by repeating it. The previous owner forgets the pool when it sees the new owner.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{DeviceId, NodeId, VolumeId};
use ashlar_control::nodes::NodeCommand;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_io::{CoreId, PrimaryEpoch};
use ashlar_replication::PeerError;
use ashlar_volume::{DeviceBackup, DeviceError, EngineError, ImportedPool, Platform};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::devices::import_plan::{ImportOptions, ImportRequest};
use crate::devices::registration::Registration;
use crate::environment::{Environment, OpenScope, RemoteReplicas};
use crate::error::{AgentError, ImportError};
use crate::node::local_node::LocalNode;
use crate::replicas::locator::ReplicaLocator;
use crate::rollback::detector::RollbackDetector;

/// How long an import waits for its devices to replay their journals.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval for checking whether they have.
const ATTACH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of volumes that are fenced at once. Each may wait for a lease.
const CONCURRENT_FENCES_MAX: usize = 256;

pub(crate) struct PoolImporter<E: Environment> {
    node: Rc<LocalNode<E>>,
    registration: Rc<Registration<E>>,
    locator: Rc<ReplicaLocator<E>>,
    rollback: Rc<RollbackDetector<E>>,
}

impl<E: Environment> PoolImporter<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        registration: &Rc<Registration<E>>,
        locator: &Rc<ReplicaLocator<E>>,
        rollback: &Rc<RollbackDetector<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            registration: Rc::clone(registration),
            locator: Rc::clone(locator),
            rollback: Rc::clone(rollback),
        }
    }

    /// Implements [`crate::Agent::import_devices`].
    pub(crate) async fn import_devices(
        &self,
        paths: &[PathBuf],
        options: ImportOptions,
    ) -> Result<Vec<DeviceId>, AgentError> {
        let _exclusive = self.registration.lock_devices().await;
        // A pool that returns to this node must first be released, because its records here are outdated.
        self.registration.release_imported_pools().await?;
        self.registration.register().await?;
        let mut ids = Vec::new();
        let mut pools = BTreeMap::<_, Vec<_>>::new();
        for path in paths {
            if let Some(id) = self.node.engine().devices().device_at(path) {
                ids.push(id);
                continue;
            }
            let found = self.node.engine().pool_imports().read_backup(path).await;
            let found = found.map_err(|error| ImportError::Unreadable(path.clone(), error.to_string()))?;
            if ids.contains(&found.device) || self.node.engine().devices().is_attached(found.device) {
                return Err(ImportError::Stale(found.path).into());
            }
            ids.push(found.device);
            pools.entry(found.pool).or_default().push(found);
        }
        let live_nodes = &self.node.env().live_nodes().await?;
        let versioned = self.node.env().read().await?;
        let state = &versioned.state;
        let incarnation = versioned.revision.incarnation;
        let mut plans = Vec::new();
        let local = self.node.id();
        let bug = |bug| self.node.bug(bug);
        for (&pool, found) in &pools {
            let request =
                ImportRequest { state, incarnation, local, live_nodes, pool, found, options, bug: &bug };
            plans.push(if self.has_pool_of(found)? { None } else { Some(request.plan()?) });
        }
        for (found, plan) in pools.values().zip(plans) {
            if let Some(pool) = &plan {
                self.rollback.check_import(state, pool, found).await?;
            }
            for device in found {
                self.node.engine().pool_imports().take_ownership(device).await.map_err(EngineError::from)?;
            }
            if let Some(pool) = &plan {
                self.commit_owner(state, pool).await?;
            }
            self.node.engine().pool_imports().record_import(plan, found).await?;
        }
        self.wait_until_attached(&ids).await?;
        self.node.engine().backups().wait_for_backup().await;
        self.registration.register().await?;
        Ok(ids)
    }

    /// Returns whether this node already has the pool of `found`. Fails if the pool does not include those devices.
    fn has_pool_of(&self, found: &[DeviceBackup]) -> Result<bool, AgentError> {
        let local = self.node.engine().state()?;
        let has_pool = found.iter().any(|device| local.pools.values().any(|pool| *pool == device.pool));
        if !has_pool {
            return Ok(false);
        }
        // A device that was attached here before has this node's backup, unless it is an older copy.
        let is_member = |device: &DeviceBackup| {
            let is_ours = device.node == local.node
                || device.state.as_ref().is_some_and(|backup| backup.node == local.node);
            let known = local.devices.get(&device.device).filter(|known| !known.presence.is_removed());
            known.is_some_and(|known| is_ours || known.path.as_os_str().is_empty())
        };
        match found.iter().find(|device| !is_member(device)) {
            Some(device) => Err(ImportError::Stale(device.path.clone()).into()),
            None => Ok(true),
        }
    }

    async fn commit_owner(&self, state: &State, imported: &ImportedPool) -> Result<(), AgentError> {
        let pool = imported.id;
        let to = self.node.id();
        let previous = imported.previous.node;
        // The pool of a removed node has no record, and is registered like a new one.
        if let Some(from) = state.node_of(pool).filter(|owner| *owner != to) {
            self.node
                .commit(Command::Node(NodeCommand::MovePool { pool, from, to, name: imported.name.clone() }))
                .await?;
            tracing::info!(%pool, from = state.node_name(from), "imported pool");
        }
        if !self.node.env().live_nodes().await?.contains(&previous) {
            return Ok(());
        }
        let state = &self.node.env().read().await?.state;
        let volumes = state.volumes.iter().filter(|(_, volume)| {
            let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
            replicas.any(|replica| replica.pool == pool && replica.in_sync.is_some())
        });
        let fences =
            stream::iter(volumes).map(|(id, volume)| self.fence_previous_owner(state, previous, *id, volume));
        let fenced: Vec<bool> = fences.buffer_unordered(CONCURRENT_FENCES_MAX).try_collect().await?;
        if fenced.contains(&false) {
            Err(ImportError::NotFenced(state.node_name(previous)).into())
        } else {
            Ok(())
        }
    }

    /// Makes `node` stop granting leases to the primaries from before the import. Returns whether it has.
    async fn fence_previous_owner(
        &self,
        state: &State,
        node: NodeId,
        id: VolumeId,
        volume: &Volume,
    ) -> Result<bool, AgentError> {
        let Some(RemoteReplicas { address, .. }) =
            self.locator.open_remote(state, node, id, OpenScope::Assigned).await
        else {
            return Ok(false);
        };
        // The newest epoch that has no current primary. The import created one.
        let epoch = PrimaryEpoch(volume.primary_epoch.0.saturating_sub(volume.primary.is_some().into()));
        let fenced = self.node.platform().run_on(CoreId::FIRST, move |core| async move {
            core.fence_node(id, epoch, Some(address)).await
        });
        Ok(matches!(fenced.await?, Ok(_) | Err(PeerError::Fenced { .. })))
    }

    async fn wait_until_attached(&self, devices: &[DeviceId]) -> Result<(), EngineError> {
        let deadline = self.node.platform().now() + ATTACH_TIMEOUT;
        while let Some(id) = devices.iter().find(|id| !self.node.engine().devices().is_attached(**id)) {
            if self.node.platform().now() >= deadline {
                let reason = "it was imported but has not opened; see `ashlar device show`".to_owned();
                return Err(DeviceError::Unusable(*id, reason).into());
            }
            self.node.platform().sleep(ATTACH_POLL_INTERVAL).await;
        }
        Ok(())
    }
}
