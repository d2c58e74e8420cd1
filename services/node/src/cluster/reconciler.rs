//! Reconciles local volumes with the control plane's state. The node exports every volume it has a replica of, and
//! opens those for which it is the primary (PROTOCOL R1, CONTROL C12).
//!
//! The `Dispatcher` polls the local copy of the cluster state and sends each volume's `DesiredState` to a task for that
//! volume, so that a slow volume does not block the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ashlar_control::Command;
use ashlar_control::command::{PrimaryChange, PrimaryChangeCause};
use ashlar_control::ids::{DeviceId, PoolId, VolumeId};
use ashlar_control::state::{Primary, Revision, State, Volume};
use ashlar_control_server::ControlPlane;
use ashlar_nvme::ids::Nqn;
use ashlar_target::target::ChangeError;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::exports::Export;
use crate::storage::Storage;
use crate::volumes::{ClusterVolumeError, ClusterVolumes, MissingStorage, OpenFailure, PrimaryVolume};

/// Interval for polling the cluster state. Small compared with the duration of a takeover.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval for retrying unconverged volumes and for detecting suspended ones.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between writes of the last observed control plane revision.
const REVISION_SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Reconcile interval of converged volumes, long enough to make thousands of them cheap.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of volumes without connected hosts that are opened concurrently during failover.
pub(super) const CONCURRENT_OPENS_MAX: usize = 32;

/// Interval between garbage collection passes.
const GC_INTERVAL: Duration = Duration::from_secs(2);

/// Size of each node's controller ID range. IDs must be unique across a host's paths to a subsystem (NVMe Base 2.0,
/// section 3.1.1). A member uses the range given by its ID modulo the number of ranges.
const CONTROLLER_IDS_PER_NODE: u16 = 2047;
const CONTROLLER_ID_RANGES: u64 = 32;

/// A volume's state in the control plane (`None` to tear it down), and a counter that is incremented to force a
/// reconcile.
#[derive(Default)]
struct DesiredState {
    volume: Option<Arc<Volume>>,
    wakeups: u64,
}

/// Reconciliation logic and the state shared by all per-volume tasks.
#[derive(Clone)]
pub(super) struct Reconciler {
    pub(super) plane: Arc<ControlPlane>,
    pub(super) cluster_volumes: ClusterVolumes,
    pub(super) target: ashlar_target::Target<Storage>,
    /// Volumes that are open on this node as primary.
    pub(super) primaries: Arc<PrimaryEpochs>,
    /// Volumes with a running task. They must not be garbage collected.
    pub(super) in_use: Arc<Mutex<BTreeSet<VolumeId>>>,
    /// Unavailable devices and pools on other nodes.
    pub(super) missing: Arc<Mutex<MissingStorage>>,
    /// Subsystems that had connected hosts at the last refresh.
    pub(super) connected_subsystems: Arc<Mutex<BTreeSet<Nqn>>>,
    /// Limits concurrent opens of volumes without connected hosts.
    pub(super) open_permits: Arc<Semaphore>,
    /// Number of volumes exported since startup.
    pub(super) exported: Arc<AtomicUsize>,
}

/// The primary epoch of each volume that is open on this node.
#[derive(Debug, Default)]
pub(super) struct PrimaryEpochs(Mutex<BTreeMap<VolumeId, u32>>);

impl PrimaryEpochs {
    /// Returns the number of open volumes.
    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns a volume's primary epoch, if it is open on this node.
    pub(super) fn epoch(&self, volume: VolumeId) -> Option<u32> {
        self.0.lock().get(&volume).copied()
    }
}

/// Error reconciling a volume.
#[derive(Debug, thiserror::Error)]
enum ReconcileError {
    #[error(transparent)]
    Volume(#[from] ClusterVolumeError),
    #[error(transparent)]
    Export(#[from] ChangeError),
}

/// Runs the reconciler until aborted. Sets `is_ready` once all initially known volumes are exported.
pub(super) async fn run(reconciler: Reconciler, is_ready: watch::Sender<bool>) {
    let mut dispatcher = Dispatcher {
        reconciler,
        tasks: JoinSet::new(),
        volumes: BTreeMap::new(),
        revision: None,
        view: None,
        saved_revision: None,
    };
    dispatcher.tasks.spawn(collect_garbage(dispatcher.reconciler.clone()));
    let (mut initial_count, mut last_refresh) = (None, Instant::now());
    loop {
        if initial_count.is_some_and(|count| dispatcher.reconciler.exported.load(Ordering::Acquire) >= count)
        {
            is_ready.send_replace(true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        if last_refresh.elapsed() >= RETRY_INTERVAL {
            dispatcher.refresh().await;
            last_refresh = Instant::now();
        }
        if dispatcher.poll().await {
            initial_count.get_or_insert(dispatcher.volumes.len());
        }
    }
}

/// The cluster state as of the last poll.
struct ClusterView {
    local: Primary,
    /// Pools of this node.
    pools: BTreeSet<PoolId>,
    state: State,
}

/// Watches the cluster state and distributes changes to the per-volume tasks.
struct Dispatcher {
    reconciler: Reconciler,
    /// One task per relevant volume, plus the garbage collector.
    tasks: JoinSet<()>,
    volumes: BTreeMap<VolumeId, watch::Sender<DesiredState>>,
    /// The last revision dispatched.
    revision: Option<Revision>,
    /// Baseline for finding changed volumes. `None` forces a full scan.
    view: Option<ClusterView>,
    /// The revision last written to the metadata store, and when.
    saved_revision: Option<(Revision, Instant)>,
}

impl Dispatcher {
    /// Persists the last observed revision, at most once per [`REVISION_SAVE_INTERVAL`].
    async fn save_revision(&mut self) {
        let Some(revision) = self.revision else { return };
        let is_due = |(saved, since): &(Revision, Instant)| {
            *saved != revision && since.elapsed() >= REVISION_SAVE_INTERVAL
        };
        if self.saved_revision.as_ref().is_none_or(is_due)
            && self.reconciler.cluster_volumes.save_revision(revision).await.is_ok()
        {
            self.saved_revision = Some((revision, Instant::now()));
        }
    }

    async fn refresh(&mut self) {
        self.save_revision().await;
        for id in self.reconciler.suspended().await {
            self.volumes
                .get(&id)
                .into_iter()
                .for_each(|desired| desired.send_modify(|desired| desired.wakeups += 1));
        }
        if let Ok(connected) = self.reconciler.target.connected().await {
            *self.reconciler.connected_subsystems.lock() =
                connected.into_iter().map(|(subsystem, _)| subsystem).collect();
        }
    }

    /// Dispatches changes since the last poll. Returns whether a new revision was processed.
    async fn poll(&mut self) -> bool {
        let reconciler = &self.reconciler;
        let (Ok(local), Some(member)) =
            (reconciler.cluster_volumes.as_primary(), reconciler.plane.identity())
        else {
            return false;
        };
        let first = (member.id.0 % CONTROLLER_ID_RANGES) as u16 * CONTROLLER_IDS_PER_NODE;
        reconciler.target.set_controller_ids(&(first..first + CONTROLLER_IDS_PER_NODE));
        let Ok(records) = reconciler.cluster_volumes.records() else { return false };
        let Some((revision, state)) = reconciler.plane.state_if_changed(self.revision).await else {
            return false;
        };
        if let Err(error) = reconciler.cluster_volumes.set_cluster(state.cluster).await {
            tracing::debug!(%error, "failed to persist cluster ID");
            return false;
        }
        if state.awaits_report(local.node) {
            // Recovery evaluates the report against the node's instance and pools, so these must be registered first.
            if !reconciler.cluster_volumes.is_registered(&state) {
                return false;
            }
            if let Err(error) = reconciler.cluster_volumes.send_recovery_report().await {
                tracing::debug!(%error, "failed to send recovery report to control plane");
            }
            return false;
        }
        let pools =
            state.pools.iter().filter(|(_, pool)| pool.node == local.node).map(|(id, _)| *id).collect();
        let view = self.view.take().filter(|view| view.local == local && view.pools == pools);
        let changed = match &view {
            Some(view) => state.changed_volumes(&view.state),
            None => state.volumes.keys().chain(self.volumes.keys()).copied().collect(),
        };
        let view = ClusterView { local, pools, state };
        let current = changed.iter().filter_map(|id| Some((*id, view.state.volumes.get(id)?)));
        let updated = current
            .filter(|(id, volume)| records.needs_update(revision, (*id, volume), view.is_relevant(volume)));
        let updated = updated.map(|(id, volume)| (id, volume.clone())).collect();
        // Reconcile even if this fails. The metadata store logs its own write errors.
        let saved = reconciler.cluster_volumes.save_records(revision, updated).await.inspect_err(|error| {
            tracing::debug!(%error, "failed to persist volume records");
        });
        self.dispatch(changed, &view);
        (self.revision, self.view) = (Some(revision), saved.is_ok().then_some(view));
        while self.tasks.try_join_next().is_some() {}
        true
    }

    /// Starts, updates or stops the tasks of changed volumes. Wakes all tasks if the set of missing storage changed.
    fn dispatch(&mut self, changed: BTreeSet<VolumeId>, view: &ClusterView) {
        let missing = MissingStorage::from_state(&view.state, view.local.node);
        if std::mem::replace(&mut *self.reconciler.missing.lock(), missing.clone()) != missing {
            self.volumes.values().for_each(|desired| desired.send_modify(|_| {}));
        }
        for id in changed {
            let volume = view.state.volumes.get(&id).filter(|volume| view.is_relevant(volume));
            match (volume, self.volumes.get(&id)) {
                (Some(volume), Some(desired)) => drop(desired.send_if_modified(|desired| {
                    let is_new = desired.volume.as_deref() != Some(volume);
                    if is_new {
                        desired.volume = Some(Arc::new(volume.clone()));
                    }
                    is_new
                })),
                (Some(volume), None) => {
                    let desired = DesiredState { volume: Some(Arc::new(volume.clone())), wakeups: 0 };
                    let (desired, updates) = watch::channel(desired);
                    self.volumes.insert(id, desired);
                    self.tasks.spawn(run_volume(self.reconciler.clone(), id, updates));
                }
                // Leave a volume unchanged while it is pending control plane recovery.
                (None, Some(_)) if view.state.adoptions.contains_key(&id) => {}
                (None, Some(desired)) => {
                    desired.send_modify(|desired| desired.volume = None);
                    self.volumes.remove(&id);
                }
                (None, None) => {}
            }
        }
    }
}

impl ClusterView {
    /// Returns whether this node is the volume's primary or has one of its replicas.
    fn is_relevant(&self, volume: &Volume) -> bool {
        let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
        volume.primary == Some(self.local) || replicas.any(|replica| self.pools.contains(&replica.pool))
    }
}

/// Drains devices and frees obsolete replicas. Runs as a separate task because it can be slow.
async fn collect_garbage(reconciler: Reconciler) {
    loop {
        tokio::time::sleep(GC_INTERVAL).await;
        if let Err(error) = reconciler.cluster_volumes.reconcile_devices().await {
            tracing::debug!(%error, "failed to reconcile devices");
        }
        let in_use = || reconciler.in_use().clone();
        let primaries = || reconciler.primaries.0.lock().clone();
        if let Err(error) = reconciler.cluster_volumes.free_obsolete(in_use, primaries).await {
            tracing::debug!(%error, "failed to free obsolete replicas");
        }
        if let Err(error) = reconciler.cluster_volumes.purge_deleted(in_use).await {
            tracing::debug!(%error, "failed to purge records of deleted volumes");
        }
    }
}

/// A volume's actual state on this node.
#[derive(Default)]
struct ObservedState {
    export: Option<Export>,
    primary: Option<PrimaryVolume>,
    /// The desired state last applied to the open volume.
    applied: Option<Arc<Volume>>,
    /// Missing remote devices whose effect on this volume has been handled.
    handled_missing_devices: BTreeSet<DeviceId>,
    /// The last primary epoch in which the volume failed on this node.
    failed_epoch: Option<u32>,
}

async fn run_volume(reconciler: Reconciler, id: VolumeId, mut updates: watch::Receiver<DesiredState>) {
    reconciler.in_use().insert(id);
    let mut observed = ObservedState::default();
    let mut last_error = None;
    loop {
        let Some(volume) = updates.borrow_and_update().volume.clone() else { break };
        let result = reconciler.reconcile(id, &volume, &mut observed).await;
        let delay = if matches!(result, Ok(true)) { IDLE_INTERVAL } else { RETRY_INTERVAL };
        let current_error = result.err().map(|error| error.to_string());
        if current_error != last_error {
            if let Some(error) = &current_error {
                tracing::warn!(volume = %volume.name, error, "failed to reconcile volume");
            }
            last_error = current_error;
        }
        if tokio::time::timeout(delay, updates.changed()).await.is_ok_and(|changed| changed.is_err()) {
            break;
        }
    }
    if let Err(error) = reconciler.tear_down(id, observed).await {
        tracing::debug!(volume = %id, %error, "failed to tear down volume");
    }
    reconciler.in_use().remove(&id);
}

impl Reconciler {
    fn in_use(&self) -> MutexGuard<'_, BTreeSet<VolumeId>> {
        self.in_use.lock()
    }

    /// Returns the primary volumes that have lost their last in-sync device or have been fenced.
    async fn suspended(&self) -> Vec<VolumeId> {
        // This fails only during shutdown.
        let Ok(suspended) = self.cluster_volumes.suspended().await else { return Vec::new() };
        let primaries = self.primaries.0.lock();
        suspended.into_iter().map(VolumeId).filter(|id| primaries.contains_key(id)).collect()
    }

    /// Moves a volume toward its desired state. Returns true if it has converged, false if it should be retried soon.
    async fn reconcile(
        &self,
        id: VolumeId,
        volume: &Arc<Volume>,
        observed: &mut ObservedState,
    ) -> Result<bool, ReconcileError> {
        let export = match &mut observed.export {
            Some(export) => export,
            none => {
                let handle = self.cluster_volumes.create_gate(id.0, volume).await?;
                let export = Export::create(self.target.clone(), (id, volume), handle).await?;
                self.exported.fetch_add(1, Ordering::AcqRel);
                none.insert(export)
            }
        };
        export.set_hosts(&volume.hosts).await?;
        let local = match self.cluster_volumes.as_primary() {
            Ok(local) => local,
            Err(error) => {
                // The control plane member has stopped, so no more state updates will arrive. Replicas still report
                // fencing; on that, close the volume so that hosts use another path.
                if let Some(primary) = &observed.primary
                    && self.cluster_volumes.is_demoted(primary).await
                {
                    export.set_optimized(false).await?;
                    self.cluster_volumes.close(primary).await;
                    observed.primary = None;
                    self.primaries.0.lock().remove(&id);
                }
                return Err(error.into());
            }
        };
        let is_primary = volume.primary == Some(local);
        if let Some(primary) = &observed.primary {
            let is_open = self.cluster_volumes.is_open(primary).await;
            let is_current_epoch = is_primary && primary.epoch() == volume.primary_epoch;
            if !is_current_epoch || !is_open {
                export.set_optimized(false).await?;
                self.cluster_volumes.close(primary).await;
                observed.primary = None;
                self.primaries.0.lock().remove(&id);
                // Resign only the current epoch. A newer assignment stands, even one to this node.
                if is_current_epoch {
                    observed.failed_epoch = Some(volume.primary_epoch);
                    self.resign(id, volume).await;
                }
            }
        }
        if !is_primary {
            if export.resize(volume.bytes).await? {
                self.cluster_volumes.create_gate(id.0, volume).await?;
            }
            return Ok(true);
        }
        if observed.failed_epoch == Some(volume.primary_epoch) {
            // The earlier resignation has not taken effect; repeat it.
            self.resign(id, volume).await;
            return Ok(false);
        }
        if observed.primary.as_ref().is_some_and(|primary| primary.bytes() != volume.bytes) {
            // A resized volume must be reopened, which requires a new epoch.
            self.promote(id, volume, volume.primary).await;
            return Ok(false);
        }
        match &observed.primary {
            Some(primary) => {
                if let Some(before) = observed.applied.replace(Arc::clone(volume)) {
                    self.cluster_volumes.evict_removed(primary, &before, volume).await;
                    if before.resync_limit != volume.resync_limit {
                        self.cluster_volumes.apply_resync_limit(primary, volume).await;
                    }
                }
                let missing = self.missing.lock().clone();
                let all_checked = self
                    .cluster_volumes
                    .evict_incomplete(primary, volume, &missing, &mut observed.handled_missing_devices)
                    .await;
                // Nodes that are down need no polling: a state change wakes this task when they return.
                let needs_resync = missing.can_resync(volume);
                if needs_resync && !self.cluster_volumes.start_resyncs(primary, volume).await? {
                    self.promote(id, volume, volume.primary).await;
                }
                Ok(all_checked && !needs_resync)
            }
            None => match self.open(id, volume, export.nqn()).await {
                Ok(primary) => {
                    self.primaries.0.lock().insert(id, primary.epoch());
                    self.cluster_volumes.apply_resync_limit(&primary, volume).await;
                    observed.primary = Some(primary);
                    observed.applied = Some(Arc::clone(volume));
                    export.resize(volume.bytes).await?;
                    export.set_optimized(true).await?;
                    Ok(false)
                }
                Err(error) => {
                    observed.failed_epoch = Some(volume.primary_epoch);
                    self.resign(id, volume).await;
                    Err(error.into())
                }
            },
        }
    }

    /// Opens a volume as primary. Volumes with connected hosts bypass the concurrency limit.
    async fn open(
        &self,
        id: VolumeId,
        volume: &Volume,
        nqn: &Nqn,
    ) -> Result<PrimaryVolume, ClusterVolumeError> {
        let has_hosts = self.connected_subsystems.lock().contains(nqn);
        // The semaphore is never closed.
        let _permit = if has_hosts { None } else { self.open_permits.acquire().await.ok() };
        self.cluster_volumes.open(id.0, volume).await
    }

    /// Asks the control plane to assign a new primary, possibly this node again. Each epoch permits only one open
    /// attempt (PROTOCOL R1).
    async fn resign(&self, volume: VolumeId, spec: &Volume) {
        match self.cluster_volumes.classify_open_failure(volume, spec).await {
            OpenFailure::Transient => self.move_primary(volume, spec, None, PrimaryChangeCause::Failed).await,
            OpenFailure::MissingDevice => {
                self.move_primary(volume, spec, None, PrimaryChangeCause::DeviceMissing).await
            }
            // Retry once the missing device has been reported to the control plane.
            OpenFailure::UnreportedDevice => {}
        }
    }

    async fn promote(&self, volume: VolumeId, spec: &Volume, primary: Option<Primary>) {
        self.move_primary(volume, spec, primary, PrimaryChangeCause::Requested).await;
    }

    async fn move_primary(
        &self,
        volume: VolumeId,
        spec: &Volume,
        primary: Option<Primary>,
        cause: PrimaryChangeCause,
    ) {
        let moves = vec![PrimaryChange { volume, epoch: spec.primary_epoch, primary, cause }];
        if let Err(error) = self.plane.propose(Command::ChangePrimaries { moves }).await {
            tracing::debug!(%volume, %error, "failed to request primary change");
        }
    }

    async fn tear_down(&self, id: VolumeId, observed: ObservedState) -> Result<(), ReconcileError> {
        // Close the volume first, to unblock host commands that are waiting on it.
        if let Some(primary) = &observed.primary {
            self.cluster_volumes.close(primary).await;
            self.primaries.0.lock().remove(&id);
        }
        if let Some(export) = observed.export {
            export.remove().await?;
        }
        self.cluster_volumes.remove_gate(id.0).await;
        Ok(())
    }
}
