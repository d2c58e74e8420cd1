//! Watches the cluster state and the data cores, and wakes the task of each affected volume (CONTROL C12).
//!
//! A volume has a task while this node exports it (CONTROL C17), so a slow volume blocks no other.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::feature_level::FeatureLevel;
use ashlar_control::ids::{DeviceId, Instance, MemberId, PoolId, VolumeId};
use ashlar_control::state::{State, Volume};
use ashlar_io::Bug;
use ashlar_volume::Platform;

use crate::agent::{Agent, Phase, VolumeTask};
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::failures::Task;
use crate::isolation::is_blocked_by_peer;
use crate::missing_devices::MissingStorage;
use crate::report::{merge_resyncs, merge_symptoms};
use crate::slow_pools::SlowPools;
use crate::volume_reconciler;

/// Interval for detecting suspended and fenced volumes.
const CORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Dispatcher {
    /// Baseline for finding changed volumes, with the local pools at that time. `None` forces a full scan.
    baseline: Option<(Rc<State>, BTreeSet<PoolId>)>,
    missing: MissingStorage,
    slow: Rc<SlowPools>,
    /// Volumes that stay exported only for a connection, which the cluster state does not show yet.
    unreported: BTreeSet<VolumeId>,
    /// The instances of all nodes, and all missing devices. No I/O reveals their effect on unwritten segments.
    availability: (Vec<Instance>, Vec<DeviceId>),
    /// The local member, the registered instance and the number of draining devices. Each affects the registration.
    registration: Option<(Option<MemberId>, Option<Instance>, usize)>,
}

pub(crate) async fn watch_cluster<E: Environment>(agent: &Rc<Agent<E>>) {
    let mut dispatcher = Dispatcher::default();
    let mut seen = None;
    loop {
        let versioned = agent.env.wait_for_change(seen).await;
        seen = Some(versioned.revision);
        let backoff = agent.record(Task::VolumeRecords, dispatcher.process(agent, versioned).await);
        if let Some(delay) = backoff.or((!dispatcher.unreported.is_empty()).then_some(CORE_CHECK_INTERVAL)) {
            agent.timeout(delay, agent.env.wait_for_change(seen.take())).await;
        }
    }
}

/// Returns the instances of all nodes, or `None` during a recovery, when they may be outdated.
fn registered_instances(state: &State) -> Option<BTreeSet<uuid::Uuid>> {
    state.pending_nodes().is_empty().then(|| state.nodes.values().map(|node| node.instance.0).collect())
}

/// Returns whether a volume that a recovering control plane does not know may still be reported by another node.
fn may_be_unreported(state: &State, id: VolumeId) -> bool {
    !state.unreported_nodes().is_empty() && !state.unfreed_volumes().contains(&id)
}

/// Reports the symptoms of open volumes. Wakes those that have lost their last in-sync device or have been fenced,
/// which the cluster state may not show.
pub(crate) async fn watch_cores<E: Environment>(agent: &Rc<Agent<E>>) {
    let mut affected = BTreeSet::new();
    loop {
        agent.platform().tick(CORE_CHECK_INTERVAL).await;
        let registered = agent.dispatched.borrow().as_deref().and_then(registered_instances);
        let open = agent.report.borrow().clone();
        let cores = agent.engine.on_all_cores(|core| async move {
            if let Some(registered) = registered {
                core.close_stale_sessions(&registered);
            }
            core.map_volumes(|volume| volume.symptoms()).await
        });
        let Ok(cores) = cores.await else { return };
        let Some(state) = agent.dispatched.borrow().clone() else { continue };
        // The next periodic report carries it.
        agent.report.borrow_mut().summary.resyncs = merge_resyncs(&state, &cores);
        let has_symptoms = |id: &VolumeId| cores.iter().any(|core| core.get(&id.0) != Some(&None));
        let current =
            open.volumes.iter().filter(|(id, volume)| volume.open_epoch.is_some() && has_symptoms(id));
        let previous = std::mem::replace(&mut affected, current.map(|(id, _)| *id).collect());
        for id in affected.union(&previous) {
            let Some(task) = agent.volumes.borrow().get(id).cloned() else { continue };
            // The cores were inspected too early for a volume that has been opened since.
            let epoch = open.volumes.get(id).and_then(|volume| volume.open_epoch);
            let epoch = epoch.filter(|epoch| task.phase.get() == Phase::Open(*epoch));
            let blocked_epoch = epoch.filter(|_| is_blocked_by_peer(&state, (*id, agent.local.node), &cores));
            if task.blocked_epoch.replace(blocked_epoch) != blocked_epoch {
                agent.blocked_changed.notify_one();
            }
            if epoch.is_none() {
                continue;
            }
            let symptoms = merge_symptoms(&state, *id, &cores);
            task.history
                .borrow()
                .iter()
                .for_each(|history| history.set_has_lost_blocks(symptoms.has_lost_blocks));
            if symptoms.is_suspended {
                task.wake.notify_one();
            }
            if open.volumes[id].symptoms != symptoms {
                agent.update_report(|report| report.update_volume(*id, |volume| volume.symptoms = symptoms));
            }
        }
    }
}

impl Dispatcher {
    /// Starts, updates or ends the tasks of `changed` volumes.
    async fn dispatch<E: Environment>(
        &mut self,
        agent: &Rc<Agent<E>>,
        state: &State,
        mut changed: BTreeSet<VolumeId>,
    ) {
        changed.append(&mut self.unreported);
        let mut obsolete = Vec::new();
        for id in changed {
            match state.volumes.get(&id) {
                Some(volume)
                    if agent.bug(Bug::AgentDropsConnectedExport)
                        && !state.advertised_nodes(id, volume).contains(&agent.local.node) =>
                {
                    set_desired(agent, id, None)
                }
                Some(volume) if state.exporting_nodes(id, volume).contains(&agent.local.node) => {
                    set_desired(agent, id, Some(volume))
                }
                Some(volume) => obsolete.extend(agent.phase(id).map(|_| (id, volume))),
                // A volume that is pending control plane recovery is left unchanged.
                None if state.adoptions.contains_key(&id) => {}
                None if agent.phase(id).is_some()
                    && may_be_unreported(state, id)
                    && agent.env.connected_hosts().await.contains_key(&id) =>
                {
                    self.unreported.insert(id);
                }
                None => set_desired(agent, id, None),
            }
        }
        for (id, volume) in obsolete {
            let is_connected = agent.env.connected_hosts().await.contains_key(&id);
            self.unreported.extend(is_connected.then_some(id));
            set_desired(agent, id, is_connected.then_some(volume));
        }
    }

    async fn process<E: Environment>(
        &mut self,
        agent: &Rc<Agent<E>>,
        versioned: VersionedState,
    ) -> Result<(), AgentError> {
        let state = Rc::new(versioned.state.clone());
        let node = agent.local.node;
        let draining = state.devices.values().filter(|device| device.draining.is_some()).count();
        let member = agent.env.identity().map(|identity| identity.id);
        let registration = (member, state.nodes.get(&node).map(|node| node.instance), draining);
        if self.registration.replace(registration) != Some(registration) {
            agent.registration_due.notify_one();
        }
        agent.enter_cluster(state.cluster).await?;
        if state.awaits_report(node) {
            // Recovery evaluates the report against the node's instance and pools, so these must be registered first.
            return if agent.is_registered(&state) { agent.send_recovery_report().await } else { Ok(()) };
        }
        if state.feature_level >= FeatureLevel::HARDENING {
            agent.engine.enable_incremental_backups();
        }
        if let Some(registered) = state.nodes.get(&node) {
            agent.env.set_controller_ids(registered.controller_ids());
        }
        let pools = state.pools.iter().filter(|(_, pool)| pool.node == node).map(|(id, _)| *id).collect();
        let previous = self.baseline.as_ref().map(|(before, _)| Rc::clone(before));
        let changed = match self.baseline.take() {
            Some((before, pools_before)) if pools_before == pools => state.changed_volumes(&before),
            _ => state.volumes.keys().chain(agent.volumes.borrow().keys()).copied().collect(),
        };
        let is_relevant =
            |volume: &&Volume| volume.primary == Some(agent.local) || !volume.pools().is_disjoint(&pools);
        let local = agent.engine.state()?;
        let records = changed.iter().filter_map(|id| Some((*id, state.volumes.get(id)?)));
        let records =
            records.filter(|(id, volume)| is_relevant(volume) || local.replicas.contains_key(&id.0));
        // Dispatch even if this fails: closing a volume or revoking a host must not depend on the state directory.
        let saved = agent.save_records(&versioned, records.map(|(id, _)| id)).await;
        if saved.is_ok() {
            agent.saved_rewrap.set(state.encryption.map(|settings| settings.rewrap_revision));
        }
        agent.dispatched.replace(Some(Rc::clone(&state)));
        let slow = Rc::new(SlowPools::new(&state, node));
        agent.slow_pools.replace(Rc::clone(&slow));
        self.dispatch(agent, &state, changed).await;
        let missing = MissingStorage::from_state(&state, node);
        let availability = (
            state.nodes.values().map(|node| node.instance).collect(),
            state.devices.iter().filter(|(_, device)| device.is_missing).map(|(id, _)| *id).collect(),
        );
        let is_upgraded =
            previous.as_ref().is_some_and(|previous| previous.feature_level != state.feature_level);
        if is_upgraded || self.missing != missing || self.slow != slow || self.availability != availability {
            self.missing = missing;
            self.slow = slow;
            self.availability = availability;
            agent.volumes.borrow().values().for_each(|task| task.wake.notify_one());
        }
        agent.progress.notify_all();
        agent.save_roster(versioned.revision.incarnation, &state, previous.as_deref()).await?;
        saved.map(|()| self.baseline = Some((state, pools)))
    }
}

fn set_desired<E: Environment>(agent: &Rc<Agent<E>>, id: VolumeId, volume: Option<&Volume>) {
    let task = agent.volumes.borrow().get(&id).cloned();
    match task {
        Some(task) if task.desired.borrow().as_deref() != volume => {
            let volume = volume.cloned().map(Rc::new);
            if let Some((history, volume)) = task.history.borrow().as_ref().zip(volume.as_ref()) {
                history.update(volume);
            }
            task.desired.replace(volume);
            task.wake.notify_one();
        }
        None if volume.is_some() => {
            let task =
                Rc::new(VolumeTask { desired: volume.cloned().map(Rc::new).into(), ..Default::default() });
            agent.volumes.borrow_mut().insert(id, Rc::clone(&task));
            agent.spawn(async move |agent| volume_reconciler::run(agent, id, &task).await);
        }
        Some(_) | None => {}
    }
}
