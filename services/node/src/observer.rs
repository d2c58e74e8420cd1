//! Looks at the running node for whoever asks: counters for metrics, health for supervisors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_control_server::ControlPlane;
use ashlar_reactor::{CoreId, CoresHandle, Instant};
use ashlar_target::Target;
use parking_lot::Mutex;

use crate::api::Calls;
use crate::apply::Outcome;
use crate::metrics::server::Source;
use crate::metrics::{CoreSnapshot, LastReload, NodeCounts, Snapshot};
use crate::storage::Storage;
use crate::traces;
use crate::volumes::{ClusterStatus, DeviceStatus, Engine, Serving, VolumeStatus};

/// How long a scrape waits for a core to tell the time that it has just slept. A core that is too busy for
/// that has not slept.
const FRESH: Duration = Duration::from_millis(100);

/// How long a core may take to answer and still be called healthy.
const HEALTHY: Duration = Duration::from_secs(2);

/// How far the node's life has gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Storage is opened; hosts cannot connect.
    Starting,
    /// Hosts can connect.
    Serving,
    /// Hosts are let go.
    Stopping,
}

/// See the module.
#[derive(Debug)]
pub struct Observer {
    cores: CoresHandle,
    target: Target<Storage>,
    engine: Option<Arc<Engine>>,
    /// If the node is in a cluster.
    serving: Option<Serving>,
    plane: Option<Arc<ControlPlane>>,
    calls: Calls,
    started: Instant,
    counts: Mutex<NodeCounts>,
    /// The configuration as it is in its file was refused.
    is_refused: AtomicBool,
    phase: Mutex<Phase>,
    /// Busy time that was told last, per core: a counter never falls.
    busy_ns: Mutex<Vec<u64>>,
    failovers: Mutex<Failovers>,
}

/// Failovers of the cluster since the first scrape.
#[derive(Debug, Default)]
struct Failovers {
    count: u64,
    /// The newest event that was looked at.
    newest: Option<u64>,
}

impl Observer {
    /// Observes cores that have just started.
    pub fn new(
        cores: CoresHandle,
        target: Target<Storage>,
        engine: Option<Arc<Engine>>,
        (plane, serving): (Option<Arc<ControlPlane>>, Option<Serving>),
        calls: Calls,
    ) -> Self {
        let start_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let busy_ns = Mutex::new(vec![0; cores.count()]);
        let counts = Mutex::new(NodeCounts { start_s, ..NodeCounts::default() });
        let (started, phase) = (ashlar_reactor::clock::read(), Mutex::new(Phase::Starting));
        let (failovers, is_refused) = (Mutex::default(), AtomicBool::new(false));
        Self {
            cores,
            target,
            engine,
            serving,
            plane,
            calls,
            started,
            counts,
            is_refused,
            phase,
            busy_ns,
            failovers,
        }
    }

    /// Hosts can connect from now on.
    pub fn note_serving(&self) {
        *self.phase.lock() = Phase::Serving;
    }

    /// Hosts are let go from now on.
    pub fn note_stopping(&self) {
        *self.phase.lock() = Phase::Stopping;
    }

    /// The configuration that is known was applied. One that was refused since stays refused.
    pub fn note_start(&self, outcome: Outcome) {
        if !self.is_refused.load(Ordering::Relaxed) {
            self.counts.lock().last_reload = result(outcome);
        }
    }

    /// A configuration was read again and applied.
    pub fn note_reload(&self, outcome: Outcome) {
        self.is_refused.store(false, Ordering::Relaxed);
        let mut counts = self.counts.lock();
        counts.last_reload = result(outcome);
        match counts.last_reload {
            LastReload::Applied => counts.reloads_applied += 1,
            LastReload::Failed => counts.reloads_failed += 1,
        }
    }

    /// A configuration was read again and refused.
    pub fn note_refusal(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
        let mut counts = self.counts.lock();
        counts.last_reload = LastReload::Failed;
        counts.reloads_failed += 1;
    }

    /// Whether a core answers in time.
    async fn answers(&self, core: CoreId, within: Duration) -> bool {
        let reply = self.cores.run_on(core, || async {});
        matches!(tokio::time::timeout(within, reply).await, Ok(Ok(())))
    }

    /// Volumes and devices as they are now; `None` if they do not answer in time.
    async fn volumes(&self) -> Option<(Vec<VolumeStatus>, Vec<DeviceStatus>)> {
        let engine = self.engine.as_ref()?;
        let both = async {
            let mut volumes = engine.volumes().await.ok()?;
            let shared = match &self.serving {
                // Outside of a cluster there are none.
                Some(serving) => serving.volumes().await.unwrap_or_default(),
                None => Vec::new(),
            };
            volumes.extend(shared);
            Some((volumes, engine.device_statuses().await.ok()?))
        };
        tokio::time::timeout(HEALTHY, both).await.ok()?
    }

    /// The cluster, if the node is in one.
    async fn cluster(&self) -> Option<ClusterStatus> {
        let after = self.failovers.lock().newest;
        let (status, newest) = self.serving.as_ref()?.cluster(after).await.ok()?;
        let mut told = self.failovers.lock();
        // Another scrape may have counted them meanwhile.
        if told.newest == after {
            told.count += status.failovers;
            told.newest = Some(newest);
        }
        Some(ClusterStatus { failovers: told.count, ..status })
    }

    async fn core(&self, core: CoreId) -> CoreSnapshot {
        // A sleeping core tells how long it slept when it wakes.
        self.answers(core, FRESH).await;
        let elapsed_ns =
            u64::try_from(ashlar_reactor::clock::read().since(self.started).as_nanos()).unwrap_or(u64::MAX);
        let counters = self.cores.counters(core);
        let now = elapsed_ns.saturating_sub(counters.spin_ns).saturating_sub(counters.sleep_ns);
        let mut told = self.busy_ns.lock();
        let busy_ns = match told.get_mut(core.index()) {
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
        // A core that does not answer is what /healthz tells.
        let (volumes, devices) = self.volumes().await.unwrap_or_default();
        let cluster = tokio::time::timeout(HEALTHY, self.cluster()).await.ok().flatten();
        let member = match &self.plane {
            // Its thread may be waiting for a disk.
            Some(plane) => tokio::time::timeout(HEALTHY, plane.figures()).await.ok().flatten(),
            None => None,
        };
        let (target, calls) = (self.target.metrics(), self.calls.noted());
        let stages = self.cores.stages();
        let examples = traces::examples();
        Snapshot { cores, stages, node, target, volumes, devices, cluster, member, calls, examples }
    }

    async fn trouble(&self) -> Option<String> {
        let phase = *self.phase.lock();
        match phase {
            Phase::Starting => return Some("the node is starting: hosts cannot connect yet".to_owned()),
            Phase::Stopping => return Some("the node is stopping".to_owned()),
            Phase::Serving => {}
        }
        for id in self.cores.ids() {
            if !self.answers(id, HEALTHY).await {
                return Some(format!("data core {id} does not answer"));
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
    async fn node_is_healthy_only_while_hosts_can_connect() {
        let cores = Cores::start(&CoresConfig::floating(1)).expect("a core");
        let target = Target::start(cores.handle()).await.expect("a target");
        let observer = Observer::new(cores.handle(), target.clone(), None, (None, None), Calls::default());
        assert!(observer.trouble().await.is_some_and(|reason| reason.contains("starting")));
        observer.note_serving();
        assert_eq!(observer.trouble().await, None);
        observer.note_stopping();
        assert!(observer.trouble().await.is_some_and(|reason| reason.contains("stopping")));
        target.stop().await.expect("nothing is under way");
        drop((observer, target));
        cores.stop(HEALTHY).expect("nothing is left over");
    }
}
