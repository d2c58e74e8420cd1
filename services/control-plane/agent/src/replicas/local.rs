//! Opens this node's replicas for a primary.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{DeviceId, ReplicaId, SegmentId, VolumeId};
use ashlar_control::nodes::Device;
use ashlar_control::snapshots;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_io::SegmentIndex;
use ashlar_volume::{Assignment, Clones, OpenedReplicas};
use tokio::sync::RwLock;

use crate::conversions::layout;
use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::enter_cluster;
use crate::rollback::detector::RollbackDetector;
use crate::state::volume_table::VolumeTable;

/// How long to wait for a new volume to appear in the local cluster state, which can lag behind the primary's.
const STATE_LAG_MAX: Duration = Duration::from_millis(500);

/// Returns the clones of each replica of a volume that has any, including clones that await adoption.
pub(crate) fn clones_by_replica(state: &State, id: VolumeId) -> BTreeMap<ReplicaId, Clones> {
    let mut by_replica = BTreeMap::<_, Clones>::new();
    let Some(source) = state.volumes.get(&id).filter(|source| !source.history.snapshots.is_empty()) else {
        return by_replica;
    };
    for (clone, volume) in snapshots::all_clones(state) {
        for (own, source) in volume.segments.iter().zip(&source.segments) {
            if own.history.ancestors.iter().all(|ancestor| ancestor.volume != id) {
                continue;
            }
            for replica in own.replicas.values() {
                let Some((inherited, _)) = source.replica_in(replica.pool) else { continue };
                let clones = by_replica.entry(inherited).or_default();
                clones.volumes.push(clone);
                if clones.in_sync.is_none() && replica.in_sync.is_some() {
                    clones.in_sync = Some(clone);
                }
            }
        }
    }
    by_replica
}

/// Returns the local devices that must not receive shards.
pub(crate) fn excluded_devices<E: Environment>(
    node: &LocalNode<E>,
    state: &State,
) -> Result<BTreeSet<DeviceId>, AgentError> {
    // If the whole pool is draining or read-only, a replica that was placed before must still be created.
    let is_leaving =
        |id: DeviceId, device: &Device| device.draining.is_some() || node.engine().devices().is_read_only(id);
    let has_alternative = |pool| {
        state
            .devices
            .iter()
            .any(|(id, other)| other.pool == pool && !is_leaving(*id, other) && !other.is_missing)
    };
    let draining =
        state.devices.iter().filter(|(id, device)| is_leaving(**id, device) && has_alternative(device.pool));
    // Until a volatile cache is registered, the control plane would trust the device after a power failure.
    let local = node.engine().state()?;
    let unannounced = local.devices.iter().filter(|(id, device)| {
        node.engine().devices().can_lose_writes(**id)
            && state.pools.get(&device.pool).is_some_and(|pool| !pool.is_volatile_for(node.instance()))
    });
    Ok(draining.map(|(id, _)| *id).chain(unannounced.map(|(id, _)| *id)).collect())
}

pub(crate) struct LocalReplicas<E: Environment> {
    node: Rc<LocalNode<E>>,
    volumes: Rc<VolumeTable>,
    rollback: Rc<RollbackDetector<E>>,
    /// Read-locked while replicas are being opened. Taking the write lock waits for those opens.
    open_barrier: RwLock<()>,
}

impl<E: Environment> LocalReplicas<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        volumes: &Rc<VolumeTable>,
        rollback: &Rc<RollbackDetector<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            volumes: Rc::clone(volumes),
            rollback: Rc::clone(rollback),
            open_barrier: RwLock::default(),
        }
    }

    /// Waits for the opens that are in progress, which may have read an older cluster state than the caller.
    pub(crate) async fn wait_for_opens(&self) {
        drop(self.open_barrier.write().await);
    }

    /// Implements [`crate::Agent::open_replicas`].
    pub(crate) async fn open(&self, id: VolumeId, scope: OpenScope) -> Result<OpenedReplicas, AgentError> {
        self.rollback.wait_for_admission().await?;
        let replicas = match scope {
            OpenScope::Assigned => return self.open_assigned(id, None).await,
            OpenScope::Segments(selection) => return self.open_assigned(id, Some(selection)).await,
            OpenScope::Listed(replicas) => replicas,
        };
        // During a control plane recovery, only the volume's task has its description.
        let current = match self.node.env().read_local().await {
            Ok(versioned) => versioned.state.volumes.get(&id).map(layout),
            Err(_) => None,
        };
        let known = current.or_else(|| self.volumes.get(id)?.desired().as_deref().map(layout));
        let layout = known.ok_or(AgentError::VolumeNotFound)??;
        let shards = self.node.engine().replicas().create_shards(id, layout, &replicas).await?;
        Ok(OpenedReplicas { shards, unwritten: BTreeSet::new() })
    }

    async fn open_assigned(
        &self,
        id: VolumeId,
        selection: Option<BTreeSet<SegmentIndex>>,
    ) -> Result<OpenedReplicas, AgentError> {
        // Lock before reading the assignment, so that garbage collection cannot miss this open.
        let _barrier = self.open_barrier.read().await;
        let mut versioned = self.node.env().read_local().await?;
        let appeared = async {
            while !versioned.state.volumes.contains_key(&id) {
                versioned = self.node.env().wait_for_change(Some(versioned.revision)).await;
            }
        };
        self.node.timeout(STATE_LAG_MAX, appeared).await;
        let state = versioned.state;
        let volume = state.volumes.get(&id).ok_or(AgentError::VolumeNotFound)?;
        enter_cluster(&self.node, state.cluster).await?;
        let assignment = Assignment { selection, ..self.assignment(&state, id, volume)? };
        Ok(self.node.engine().replicas().open_replicas(id, assignment).await?)
    }

    fn assignment(&self, state: &State, id: VolumeId, volume: &Volume) -> Result<Assignment, AgentError> {
        debug_assert!(self.open_barrier.try_write().is_err(), "an assignment is read under the open barrier");
        let mut pools = self.node.pools()?;
        pools.retain(|pool| state.node_of(*pool) == Some(self.node.id()));
        let segments = (0..).map(SegmentIndex).zip(&volume.segments).map(|(index, segment)| {
            // Until its parent is in sync, a clone might get the lanes of an obsolete replica (SNAPSHOTS F3).
            let replicas = segment.replicas.iter().filter(|(_, replica)| {
                pools.contains(&replica.pool)
                    && (replica.in_sync.is_some()
                        || snapshots::may_join(state, SegmentId { volume: id, index: index.0 }, replica.pool))
            });
            replicas.map(|(id, replica)| (*id, replica.pool)).collect()
        });
        let parents = (0..)
            .map(SegmentIndex)
            .zip(&volume.segments)
            .filter_map(|(index, segment)| Some((index, segment.parent()?)));
        Ok(Assignment {
            layout: layout(volume)?,
            segments: segments.collect(),
            selection: None,
            parents: parents.collect(),
            clones: clones_by_replica(state, id),
            excluded_devices: excluded_devices(&self.node, state)?,
        })
    }
}
