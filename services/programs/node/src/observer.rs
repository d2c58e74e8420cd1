//! Collects metrics snapshots and runs health checks on a running node.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_agent::AgentHandle;
use ashlar_api::RequestMetrics;
use ashlar_control_server::ControlPlane;
use ashlar_data_path::storage::Storage;
use ashlar_reactor::{CoreId, CoresHandle, Instant};
use ashlar_target::Target;
use ashlar_volume::status::{DeviceStatus, VolumeStatus};
use parking_lot::Mutex;

use crate::cluster::status::{ClusterStatus, cluster_status};
use crate::cluster::volume_labels::VolumeLabels;
use crate::config_apply::Outcome;
use crate::metrics::server::Source;
use crate::metrics::{CoreSnapshot, HealthMetrics, LastReload, NodeCounts, Snapshot};
use crate::traces;

/// How long a scrape waits for a core to wake up and account for its sleep time. A core that takes longer is busy, so
/// it has no sleep time to add.
const CORE_WAKE_TIMEOUT: Duration = Duration::from_millis(100);

/// A core that does not respond within this time is unhealthy.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// Lifecycle phase of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Storage is being opened; hosts cannot connect yet.
    Starting,
    /// Hosts can connect.
    Serving,
    /// Hosts are being disconnected.
    Stopping,
}

/// Data source of the metrics and health endpoints.
#[derive(Debug)]
pub struct Observer {
    cores: CoresHandle,
    target: Target<Storage>,
    /// Unset if the node serves only static namespaces.
    cluster: Option<(Arc<ControlPlane>, AgentHandle)>,
    calls: RequestMetrics,
    cores_started: Instant,
    counts: Mutex<NodeCounts>,
    phase: Mutex<Phase>,
    /// Last reported busy time per core, used to keep the counter monotonic.
    busy_ns: Mutex<Vec<u64>>,
    events: Mutex<EventCounts>,
    /// From the last observation of the cluster, so that series keep their labels while the member is down.
    labels: Mutex<VolumeLabels>,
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
    /// Creates an observer. `cores_started` must precede the start of the cores, because busy time is the time since
    /// then minus all of a core's idle time.
    pub fn new(
        cores: CoresHandle,
        cores_started: Instant,
        target: Target<Storage>,
        cluster: Option<(Arc<ControlPlane>, AgentHandle)>,
        calls: RequestMetrics,
    ) -> Self {
        let start_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let busy_ns = Mutex::new(vec![0; cores.count()]);
        let counts = Mutex::new(NodeCounts { start_s, ..NodeCounts::default() });
        let phase = Mutex::new(Phase::Starting);
        let events = Mutex::default();
        let labels = Mutex::default();
        Self { cores, target, cluster, calls, cores_started, counts, phase, busy_ns, events, labels }
    }

    /// Records that the node accepts host connections.
    pub fn set_serving(&self) {
        *self.phase.lock() = Phase::Serving;
    }

    /// Records that the node is shutting down.
    pub fn set_stopping(&self) {
        *self.phase.lock() = Phase::Stopping;
    }

    /// Records the result of applying the initial configuration.
    pub fn record_apply(&self, outcome: Outcome) {
        self.counts.lock().last_reload = result(outcome);
    }

    /// Records the result of reloading a valid configuration.
    pub fn record_reload(&self, outcome: Outcome) {
        let mut counts = self.counts.lock();
        counts.last_reload = result(outcome);
        match counts.last_reload {
            LastReload::Applied => counts.reloads_applied += 1,
            LastReload::Failed => counts.reloads_failed += 1,
        }
    }

    /// Records a reload that failed validation.
    pub fn record_rejected_reload(&self) {
        let mut counts = self.counts.lock();
        counts.last_reload = LastReload::Failed;
        counts.reloads_failed += 1;
    }

    /// Returns whether a core responds within `timeout`.
    async fn is_responsive(&self, core: CoreId, timeout: Duration) -> bool {
        let reply = self.cores.run_on(core, || async {});
        matches!(tokio::time::timeout(timeout, reply).await, Ok(Ok(())))
    }

    /// Returns the current volume and device status, or `None` on error or timeout.
    async fn volumes(&self) -> Option<(Vec<VolumeStatus>, Vec<DeviceStatus>)> {
        let (_, agent) = self.cluster.as_ref()?;
        let both = async {
            // A node that has not joined a cluster has no volumes.
            Some((agent.volume_statuses().await.unwrap_or_default(), agent.device_statuses().await.ok()?))
        };
        tokio::time::timeout(HEALTH_TIMEOUT, both).await.ok()?
    }

    /// Returns the cluster's health and status, as far as the node is in a cluster and can observe it.
    async fn cluster(&self) -> (Option<HealthMetrics>, Option<ClusterStatus>) {
        let Some((plane, agent)) = self.cluster.as_ref().filter(|(plane, _)| !plane.is_unjoined()) else {
            return (None, None);
        };
        let after = self.events.lock().last_event;
        let observed = plane.observe().await;
        let status = observed.as_ref().ok().map(|observation| {
            *self.labels.lock() = VolumeLabels::new(&observation.state);
            let mut reported = self.events.lock();
            let (status, last_event) = cluster_status(observation, agent.local().node, after);
            // A concurrent scrape may already have counted these events.
            if reported.last_event == after {
                reported.failovers += status.failovers;
                reported.snapshot_aborts += status.snapshot_aborts;
                reported.last_event = Some(last_event);
            }
            ClusterStatus {
                failovers: reported.failovers,
                snapshot_aborts: reported.snapshot_aborts,
                ..status
            }
        });
        (Some(HealthMetrics::new(&observed)), status)
    }

    async fn core(&self, core: CoreId) -> CoreSnapshot {
        // A core updates its sleep counter only when it wakes up.
        self.is_responsive(core, CORE_WAKE_TIMEOUT).await;
        let counters = self.cores.counters(core);
        let elapsed = ashlar_reactor::clock::read().since(self.cores_started);
        let elapsed_ns = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        let now = elapsed_ns.saturating_sub(counters.spin_ns).saturating_sub(counters.sleep_ns);
        let mut reported = self.busy_ns.lock();
        let busy_ns = match reported.get_mut(core.index()) {
            Some(before) => {
                *before = now.max(*before);
                *before
            }
            None => now,
        };
        CoreSnapshot { counters, busy_ns }
    }
}

fn result(outcome: Outcome) -> LastReload {
    if outcome.failed == 0 { LastReload::Applied } else { LastReload::Failed }
}

impl Source for Observer {
    async fn snapshot(&self) -> Snapshot {
        let mut cores = Vec::new();
        for id in self.cores.ids() {
            cores.push(self.core(id).await);
        }
        let node = *self.counts.lock();
        // Unresponsive cores are reported by /healthz.
        let (volumes, devices) = self.volumes().await.unwrap_or_default();
        let (health, cluster) = self.cluster().await;
        let member = match &self.cluster {
            // The Raft thread may be blocked on disk I/O.
            Some((plane, _)) => tokio::time::timeout(HEALTH_TIMEOUT, plane.metrics()).await.ok().flatten(),
            None => None,
        };
        let target = self.target.metrics();
        let calls = self.calls.snapshot();
        let stages = self.cores.stages();
        let labels = self.labels.lock();
        let volumes = labels.apply(volumes);
        let exemplars = traces::exemplars().into_iter().map(|(id, slow)| (labels.get(id), slow)).collect();
        Snapshot { cores, stages, node, target, volumes, devices, cluster, health, member, calls, exemplars }
    }

    async fn health_error(&self) -> Option<String> {
        let phase = *self.phase.lock();
        match phase {
            Phase::Starting => return Some("the node is starting: hosts cannot connect yet".to_owned()),
            Phase::Stopping => return Some("the node is stopping".to_owned()),
            Phase::Serving => {}
        }
        for id in self.cores.ids() {
            if !self.is_responsive(id, HEALTH_TIMEOUT).await {
                return Some(format!("data core {id} is not responding"));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{Cores, CoresConfig};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_time_during_startup_does_not_hide_busy_time() {
        let started = ashlar_reactor::clock::read();
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let handle = cores.handle();
        let core = CoreId(0);
        let target = Target::start(cores.handle()).await.expect("start target");
        while handle.counters(core).sleep_ns < 200_000_000 {
            let idle = || ashlar_reactor::sleep(Duration::from_millis(50));
            handle.run_on(core, idle).await.expect("run on core");
        }
        let observer = Observer::new(handle, started, target.clone(), None, RequestMetrics::default());
        assert!(observer.core(core).await.busy_ns > 0);
        target.stop().await.expect("stop target");
        drop((observer, target));
        cores.stop(HEALTH_TIMEOUT).expect("stop cores");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn node_is_healthy_only_while_hosts_can_connect() {
        let started = ashlar_reactor::clock::read();
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let target = Target::start(cores.handle()).await.expect("start target");
        let observer =
            Observer::new(cores.handle(), started, target.clone(), None, RequestMetrics::default());
        assert!(observer.health_error().await.is_some_and(|reason| reason.contains("starting")));
        observer.set_serving();
        assert_eq!(observer.health_error().await, None);
        observer.set_stopping();
        assert!(observer.health_error().await.is_some_and(|reason| reason.contains("stopping")));
        target.stop().await.expect("stop target");
        drop((observer, target));
        cores.stop(HEALTH_TIMEOUT).expect("stop cores");
    }
}
