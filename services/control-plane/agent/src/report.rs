//! Maintains this node's report and submits it to the control plane (CONTROL C15).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::State;
use ashlar_control::ids::{self, DeviceId, PoolId, VolumeId};
use ashlar_control::report::{
    DeviceReport, MoveReport, NodeReport, REPORT_INTERVAL, ResyncReport, VolumeSymptoms,
};
use ashlar_control::state::Volume;
use ashlar_replication::ReplicaId;
use ashlar_volume::Platform;
use ashlar_volume::data_core::Symptoms;
use ashlar_volume::status::DeviceStatus;
use uuid::Uuid;

use crate::agent::Agent;
use crate::environment::Environment;
use crate::error::AgentError;

/// Minimum time between submissions, which batches a burst of changes.
const SUBMIT_DELAY: Duration = Duration::from_millis(20);

/// Submits the report whenever it has been updated.
pub(crate) async fn submit_updates<E: Environment>(agent: &Rc<Agent<E>>) {
    agent.report.borrow_mut().summary.instance = Some(agent.local.instance);
    agent.report.borrow_mut().summary.version = env!("CARGO_PKG_VERSION").to_owned();
    loop {
        agent.report_due.notified().await;
        // If polling is stuck on a data core, other updates must not make its old results look fresh.
        if agent
            .polled_at
            .get()
            .is_some_and(|polled_at| agent.platform().now().since(polled_at) < 2 * REPORT_INTERVAL)
        {
            agent.env.submit_report(agent.local.node, agent.report.borrow().clone());
        }
        agent.platform().sleep(SUBMIT_DELAY).await;
    }
}

/// Refreshes the observations that are polled.
pub(crate) async fn poll<E: Environment>(agent: &Rc<Agent<E>>) {
    loop {
        match agent.collect().await {
            Ok(()) => agent.polled_at.set(Some(agent.platform().now())),
            Err(error) => tracing::debug!(%error, "failed to collect node report"),
        }
        agent.platform().tick(REPORT_INTERVAL).await;
    }
}

/// Combines a volume's symptoms on all cores. Each core lists the volumes that are open on it.
pub(crate) fn merge_symptoms(
    state: &State,
    id: VolumeId,
    cores: &[BTreeMap<Uuid, Option<Box<Symptoms>>>],
) -> VolumeSymptoms {
    let is_suspended = cores.iter().any(|core| !core.contains_key(&id.0));
    let mut merged = VolumeSymptoms { is_suspended, ..VolumeSymptoms::default() };
    for core in cores.iter().filter_map(|core| core.get(&id.0)?.as_deref()) {
        merged.is_suspended |= core.needs_takeover;
        merged.has_lost_blocks |= core.has_lost_blocks;
        merged.error = merged.error.or_else(|| core.error.clone());
        let segments = state.volumes.get(&id).into_iter().flat_map(|volume| &volume.segments);
        for (id, replica) in segments.flat_map(|segment| &segment.replicas) {
            let id = &ReplicaId(id.0);
            let pool = replica.pool;
            let is_blocking = core.replicas.blocking.contains(id) || core.replicas.delaying.contains(id);
            merged.blocking.extend(is_blocking.then_some(pool));
            merged.resyncing.extend(core.replicas.resyncing.contains(id).then_some(pool));
            if let Some(reason) = core.replicas.failures.get(id) {
                merged.failures.entry(pool).or_insert_with(|| reason.clone());
            }
        }
    }
    merged
}

/// Sums the resyncs of all cores, except in volumes that have all their replicas and are only being moved.
pub(crate) fn merge_resyncs(state: &State, cores: &[BTreeMap<Uuid, Option<Box<Symptoms>>>]) -> ResyncReport {
    let is_degraded = |volume: &Volume| {
        volume.segments.iter().any(|segment| segment.in_sync().count() < volume.replica_count as usize)
    };
    let resyncs = cores.iter().flatten().filter_map(|(id, symptoms)| {
        let replicas = &symptoms.as_ref()?.replicas;
        let counts =
            !replicas.resyncing.is_empty() && state.volumes.get(&VolumeId(*id)).is_some_and(is_degraded);
        counts.then_some(ResyncReport {
            remaining_bytes: replicas.resync_remaining_bytes,
            bytes_per_s: replicas.resync_bytes_per_s,
            age_s: replicas.resync_age.as_secs(),
        })
    });
    resyncs.sum()
}

fn device_report(status: &DeviceStatus) -> Option<(DeviceId, DeviceReport)> {
    let smart = status.drive.as_ref().and_then(|drive| drive.smart).unwrap_or_default();
    let report = DeviceReport {
        warnings: smart.warnings().into_iter().map(str::to_owned).collect(),
        is_failing: smart.is_failing(),
        used_bytes: status.used_bytes,
        free_bytes: status.free_bytes,
        failure: status.failure.clone(),
        damaged_shards: status.damaged_shards,
        moves: status.moves.as_ref().map(|moves| MoveReport {
            done_bytes: moves.done_bytes,
            remaining_bytes: moves.remaining_bytes,
            bytes_per_s: moves.bytes_per_s,
            blocked: moves.blocked.clone(),
        }),
    };
    Some((DeviceId(status.id.parse().ok()?), report))
}

impl<E: Environment> Agent<E> {
    /// Changes this node's report. It is sent to all members on the next Raft tick.
    pub fn update_report(&self, update: impl FnOnce(&mut NodeReport)) {
        update(&mut self.report.borrow_mut());
        self.report_due.notify_one();
    }

    async fn collect(&self) -> Result<(), AgentError> {
        let devices = self.engine.device_statuses().await?;
        let black_holes = self.env.black_holes();
        let mut damaged = BTreeMap::<VolumeId, BTreeSet<PoolId>>::new();
        for device in &devices {
            for volume in &device.damaged_volumes {
                damaged.entry(VolumeId(*volume)).or_default().insert(PoolId(device.pool_id));
            }
        }
        let local = self.engine.state()?;
        let mut missing = BTreeMap::<VolumeId, BTreeSet<_>>::new();
        for device in local.devices.keys().filter(|device| !self.engine.is_attached(**device)) {
            for (segment, replica) in local.replicas_on(*device) {
                missing.entry(VolumeId(segment.volume)).or_default().insert(ids::ReplicaId(replica));
            }
        }
        let index_bytes: u64 = devices.iter().map(|device| device.index.full_bytes).sum();
        let index_percent = index_bytes.saturating_mul(100) / self.engine.index_limit_bytes().max(1);
        self.update_report(|report| {
            report.summary.index_percent = index_percent;
            report.summary.devices = devices.iter().filter_map(device_report).collect();
            report.replace_field(
                black_holes,
                |volume| &volume.black_holes,
                |volume, new| volume.black_holes = new,
            );
            report.replace_field(
                damaged,
                |volume| &volume.damaged_pools,
                |volume, new| volume.damaged_pools = new,
            );
            report.replace_field(
                missing,
                |volume| &volume.missing_replicas,
                |volume, new| volume.missing_replicas = new,
            );
        });
        Ok(())
    }
}
