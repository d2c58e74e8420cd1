//! Moves a pool to the node into which its devices were plugged (PROTOCOL R22).
//!
//! A replica is spread over the devices of its pool, so the pool moves as a whole and keeps its ID and its replicas.
//!
//! 1. Read the devices and check the import (`import_plan`).
//! 2. Write this node into the superblocks. From now on the previous owner rejects the devices.
//! 3. Commit the new owner, which ends the primary epoch of every volume with an in-sync replica in the pool.
//! 4. Fence those volumes on the previous owner if it is running, because it may still be granting leases.
//! 5. Record the pool and attach the devices.
//!
//! An interrupted import is completed by repeating it. The previous owner forgets the pool when it sees the new owner.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{NodeId, PoolId, VolumeId};
use ashlar_control::state::{State, Volume};
use ashlar_replication::PeerError;
use ashlar_volume::{DeviceBackup, DeviceError, EngineError, ImportedPool, Platform};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use crate::agent::Agent;
use crate::environment::{Environment, OpenScope, RemoteReplicas};
use crate::error::{AgentError, ImportError};
use crate::import_plan::{ImportOptions, ImportRequest, imported_name};

/// How long an import waits for its devices to replay their journals.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval for checking whether they have.
const ATTACH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of volumes that are fenced at once. Each may wait for a lease.
const CONCURRENT_FENCES_MAX: usize = 256;

impl<E: Environment> Agent<E> {
    /// Imports the pools of the devices at `paths` from other nodes, and returns the device IDs. Idempotent.
    ///
    /// # Errors
    /// Fails for the reasons in [`ImportError`], if a device fails, or without a quorum.
    pub async fn import_devices(
        &self,
        paths: &[PathBuf],
        options: ImportOptions,
    ) -> Result<Vec<Uuid>, AgentError> {
        let _exclusive = self.device_changes.lock().await;
        // A pool that returns to this node must first be released, because its records here are outdated.
        self.release_imported_pools().await?;
        self.register().await?;
        let mut ids = Vec::new();
        let mut pools = BTreeMap::<_, Vec<_>>::new();
        for path in paths {
            if let Some(id) = self.engine.device_at(path) {
                ids.push(id);
                continue;
            }
            let found =
                self.engine.read_backup(path).await.ok_or_else(|| ImportError::Unreadable(path.clone()))?;
            if ids.contains(&found.device) || self.engine.is_attached(found.device) {
                return Err(ImportError::Stale(found.path).into());
            }
            ids.push(found.device);
            pools.entry(PoolId(found.pool)).or_default().push(found);
        }
        let live_nodes = &self.env.live_nodes().await?;
        let versioned = self.env.read().await?;
        let state = &versioned.state;
        let incarnation = versioned.revision.incarnation;
        let mut plans = Vec::new();
        let local = self.local.node;
        let bug = |bug| self.bug(bug);
        for (&pool, found) in &pools {
            let request =
                ImportRequest { state, incarnation, local, live_nodes, pool, found, options, bug: &bug };
            plans.push(if self.has_pool_of(found)? { None } else { Some(request.plan()?) });
        }
        for (found, plan) in pools.values().zip(plans) {
            for device in found {
                self.engine.take_ownership(device).await.map_err(EngineError::from)?;
            }
            if let Some(pool) = &plan {
                self.commit_owner(state, pool).await?;
            }
            self.engine.record_import(plan, found).await?;
        }
        self.wait_until_attached(&ids).await?;
        self.engine.wait_for_backup().await;
        self.register().await.map(|()| ids)
    }

    /// Returns whether this node already has the pool of `found`. Fails if the pool does not include those devices.
    fn has_pool_of(&self, found: &[DeviceBackup]) -> Result<bool, AgentError> {
        let local = self.engine.state()?;
        let has_pool = found.iter().any(|device| local.pools.values().any(|pool| *pool == device.pool));
        // A device that was attached here before has this node's backup, unless it is an older copy.
        let is_member = |device: &DeviceBackup| {
            let is_ours = device.node == local.node
                || device.state.as_ref().is_some_and(|backup| backup.node == local.node);
            let known = local.devices.get(&device.device).filter(|known| !known.presence.is_removed());
            known.is_some_and(|known| is_ours || known.path.as_os_str().is_empty())
        };
        match found.iter().find(|device| has_pool && !is_member(device)) {
            Some(device) => Err(ImportError::Stale(device.path.clone()).into()),
            None => Ok(has_pool),
        }
    }

    async fn commit_owner(&self, state: &State, imported: &ImportedPool) -> Result<(), AgentError> {
        let pool = PoolId(imported.id);
        let to = self.local.node;
        let previous = NodeId(imported.previous.node);
        // The pool of a removed node has no record, and is registered like a new one.
        if let Some(from) = state.node_of(pool).filter(|owner| *owner != to) {
            self.commit(Command::MovePool { pool, from, to, name: imported.name.clone() }).await?;
            tracing::info!(%pool, from = state.node_name(from), "imported pool");
        }
        if !self.env.live_nodes().await?.contains(&previous) {
            return Ok(());
        }
        let state = &self.env.read().await?.state;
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

    /// Returns whether `node` has stopped granting leases to the primaries from before the import.
    async fn fence_previous_owner(
        &self,
        state: &State,
        node: NodeId,
        id: VolumeId,
        volume: &Volume,
    ) -> Result<bool, AgentError> {
        let Some(RemoteReplicas { address, .. }) =
            self.open_remote(state, node, id, OpenScope::Assigned).await
        else {
            return Ok(false);
        };
        // The newest epoch that has no current primary. The import created one.
        let epoch = volume.primary_epoch.saturating_sub(volume.primary.is_some().into());
        let fenced = self
            .platform()
            .run_on(0, move |core| async move { core.fence_node(id.0, epoch, Some(address)).await });
        Ok(matches!(fenced.await?, Ok(_) | Err(PeerError::Fenced { .. })))
    }

    async fn wait_until_attached(&self, devices: &[Uuid]) -> Result<(), EngineError> {
        let deadline = self.platform().now() + ATTACH_TIMEOUT;
        while let Some(id) = devices.iter().find(|id| !self.engine.is_attached(**id)) {
            if self.platform().now() >= deadline {
                let reason = "it was imported but has not opened; see `ashlar device show`".to_owned();
                return Err(DeviceError::Unusable(*id, reason).into());
            }
            self.platform().sleep(ATTACH_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Gives up every pool whose import by another node was committed before this call.
    pub(crate) async fn release_imported_pools(&self) -> Result<(), AgentError> {
        self.env.read().await?;
        let _registration = self.info.lock().await;
        self.reconcile_pool_owners().await
    }

    /// Gives up the pools that other nodes have imported, and reclaims those whose import a restored control plane has
    /// forgotten.
    pub(crate) async fn reconcile_pool_owners(&self) -> Result<(), AgentError> {
        let to = self.local.node;
        let local = self.engine.state()?;
        let other_owner = |state: &State, pool: Uuid| {
            state.node_of(PoolId(pool)).filter(|node| *node != to && local.cluster == Some(state.cluster))
        };
        let state = self.env.read_local().await?.state;
        for (name, &pool) in local.pools.iter().filter(|(_, pool)| other_owner(&state, **pool).is_some()) {
            let state = self.env.read().await?.state;
            let Some(from) = other_owner(&state, pool) else { continue };
            if !state.awaits_report(to) || *name != imported_name(pool) {
                tracing::warn!(
                    pool = name,
                    node = state.node_name(from),
                    "releasing pool imported by another node"
                );
                self.engine.release_pool(pool).await?;
            } else if state.nodes.contains_key(&to)
                && local
                    .devices
                    .iter()
                    .any(|(id, device)| device.pool == pool && self.engine.is_attached(*id))
            {
                self.commit(Command::MovePool { pool: PoolId(pool), from, to, name: name.clone() }).await?;
            }
        }
        Ok(())
    }
}
