//! Collects metrics snapshots from a running node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_agent::{AgentHandle, VolumeSelection};
use ashlar_api::{RequestMetrics, Sample, Sampler};
use ashlar_control::health::Observation;
use ashlar_control::trash;
use ashlar_control_server::ControlPlane;
use ashlar_reactor::CoresHandle;
use ashlar_transfer::TransferStatus;
use ashlar_volume::status::{DeviceStatus, VolumeStatus};
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::cluster::status::{ClusterStatus, cluster_status};
use crate::health_check::{HealthCheck, Phase};
use crate::metrics::server::Source;
use crate::metrics::{HealthMetrics, LastReload, NodeCounts, Snapshot};
use crate::traces;

/// How long a scrape waits for the agent or the Raft thread. It then omits their metrics.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Data source of the metrics and health endpoints.
pub struct Observer {
    sampler: Arc<Sampler>,
    /// The highest busy time that a scrape has reported for each data thread.
    busy_ns: Mutex<Vec<u64>>,
    health: HealthCheck,
    plane: Arc<ControlPlane>,
    agent: AgentHandle,
    calls: RequestMetrics,
    transfers: TransferStatus,
    counts: Mutex<NodeCounts>,
    events: Mutex<EventCounts>,
    /// The display names of hidden volumes by ID. From the last observation of the cluster, so that series keep their
    /// labels while the member is down.
    hidden_names: Mutex<BTreeMap<String, String>>,
    /// The IDs of the volumes in the trash, which have no series, so that no alert is about them.
    trashed: Mutex<BTreeSet<String>>,
}

/// Events of the cluster since the first scrape.
#[derive(Debug, Default)]
struct EventCounts {
    failovers: u64,
    snapshot_aborts: u64,
    /// Sequence number of the last event counted.
    last_event: Option<u64>,
}

impl Observer {
    pub(crate) fn new(cores: CoresHandle, cluster: &Cluster, calls: RequestMetrics) -> Self {
        let start_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        Self {
            sampler: Arc::clone(&cluster.sampler),
            busy_ns: Mutex::new(vec![0; cores.thread_counters().len()]),
            health: HealthCheck::new(cores, Arc::clone(&cluster.plane)),
            plane: Arc::clone(&cluster.plane),
            agent: cluster.handle.clone(),
            calls,
            transfers: cluster.transfers.clone(),
            counts: Mutex::new(NodeCounts { start_s, ..NodeCounts::default() }),
            events: Mutex::default(),
            hidden_names: Mutex::default(),
            trashed: Mutex::default(),
        }
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        self.health.set_phase(phase);
    }

    pub(crate) fn record_reload(&self, result: LastReload) {
        let mut counts = self.counts.lock();
        counts.last_reload = result;
        match result {
            LastReload::Applied => counts.reloads_applied += 1,
            LastReload::Failed => counts.reloads_failed += 1,
        }
    }

    /// Returns a sample in which no busy time is lower than in an earlier one. Prometheus would take that for a
    /// restart, and show a spike.
    fn sample(&self) -> Sample {
        let mut sample = self.sampler.sample();
        for (thread, reported_ns) in sample.threads.iter_mut().zip(self.busy_ns.lock().iter_mut()) {
            thread.busy_ns = thread.busy_ns.max(*reported_ns);
            *reported_ns = thread.busy_ns;
        }
        sample
    }

    /// Returns the current volume and device status, or `None` on error or timeout.
    async fn volumes(&self) -> Option<(Vec<VolumeStatus>, Vec<DeviceStatus>)> {
        let agent = &self.agent;
        let both = async {
            // A node that has not joined a cluster has no volumes.
            let volumes = agent.volume_statuses(VolumeSelection::All).await.unwrap_or_default();
            let devices = agent.device_statuses().await.ok()?;
            Some((volumes, devices))
        };
        tokio::time::timeout(STATUS_TIMEOUT, both).await.ok()?
    }

    /// Returns the cluster's health and status, as far as the node is in a cluster and can observe it.
    async fn cluster(&self) -> (Option<HealthMetrics>, Option<ClusterStatus>) {
        if self.plane.is_unjoined() {
            return (None, None);
        }
        let after = self.events.lock().last_event;
        let observed = self.plane.observe().await;
        let status = observed.as_ref().ok().map(|observation| self.record_observation(observation, after));
        (Some(HealthMetrics::new(&observed)), status)
    }

    /// Updates the names of hidden volumes and counts the events after number `after`. Returns the cluster status with
    /// the total counts.
    fn record_observation(&self, observation: &Observation, after: Option<u64>) -> ClusterStatus {
        let hidden = observation.state.volumes.iter().filter(|(_, volume)| volume.is_hidden());
        *self.hidden_names.lock() =
            hidden.map(|(id, volume)| (id.to_string(), volume.display_name(*id))).collect();
        *self.trashed.lock() =
            trash::trashed(&observation.state).iter().map(|trashed| trashed.id.to_string()).collect();
        let mut reported = self.events.lock();
        let (status, last_event) = cluster_status(observation, self.agent.local().node, after);
        // A concurrent scrape may already have counted these events.
        if reported.last_event == after {
            reported.failovers += status.failovers;
            reported.snapshot_aborts += status.snapshot_aborts;
            reported.last_event = Some(last_event);
        }
        ClusterStatus { failovers: reported.failovers, snapshot_aborts: reported.snapshot_aborts, ..status }
    }
}

impl Source for Observer {
    async fn snapshot(&self) -> Snapshot {
        let node = NodeCounts { transfers: self.transfers.counts(), ..*self.counts.lock() };
        // Unresponsive cores are reported by /healthz.
        let (mut volumes, devices) = self.volumes().await.unwrap_or_default();
        let (health, cluster) = self.cluster().await;
        // The Raft thread may be blocked on disk I/O.
        let member = tokio::time::timeout(STATUS_TIMEOUT, self.plane.metrics()).await.ok().flatten();
        let sample = self.sample();
        let calls = self.calls.snapshot();
        volumes.retain(|volume| !self.trashed.lock().contains(&volume.id));
        let hidden_names = self.hidden_names.lock();
        for volume in &mut volumes {
            if let Some(name) = hidden_names.get(&volume.id) {
                volume.name.clone_from(name);
            }
        }
        let exemplars = traces::exemplars();
        Snapshot { sample, node, volumes, devices, cluster, health, member, calls, exemplars }
    }

    async fn health_error(&self) -> Option<String> {
        self.health.error().await
    }
}
