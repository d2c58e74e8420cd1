//! Decides whether the node is healthy, for `/healthz` and the systemd watchdog (CONTROL C79).
//!
//! Both call the check on the worker of the failover runtime, so they get no answer if that thread stops.

use std::sync::Arc;
use std::time::Duration;

use ashlar_control_server::ControlPlane;
use ashlar_reactor::CoresHandle;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

/// A core that does not respond within this time is unhealthy.
const CORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for the Raft thread and the agent's thread, whose steps can take longer. With [`CORE_TIMEOUT`], it is less
/// than the timeout of the Helm chart's liveness probe.
const LOOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Lifecycle phase of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Storage is being opened; hosts cannot connect yet.
    Starting,
    /// Hosts can connect.
    Serving,
    /// Hosts are being disconnected.
    Stopping,
}

/// A node is healthy while hosts can connect and the threads that I/O and failover depend on respond.
#[derive(Debug)]
pub(crate) struct HealthCheck {
    cores: CoresHandle,
    plane: Arc<ControlPlane>,
    /// Leads to a task on the agent's thread, which answers each request at once.
    agent_pings: mpsc::Sender<oneshot::Sender<()>>,
    phase: Mutex<Phase>,
}

impl HealthCheck {
    /// Must be called on the agent's thread.
    pub(crate) fn new(cores: CoresHandle, plane: Arc<ControlPlane>) -> Self {
        let (agent_pings, mut pings) = mpsc::channel::<oneshot::Sender<()>>(1);
        tokio::task::spawn_local(async move {
            while let Some(reply) = pings.recv().await {
                // The check may have timed out.
                let _ = reply.send(());
            }
        });
        Self { cores, plane, agent_pings, phase: Mutex::new(Phase::Starting) }
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
    }

    /// Returns why the node is unhealthy, or `None` if it is healthy.
    pub(crate) async fn error(&self) -> Option<String> {
        let phase = *self.phase.lock();
        match phase {
            Phase::Starting => return Some("the node is starting: hosts cannot connect yet".to_owned()),
            Phase::Stopping => return Some("the node is stopping".to_owned()),
            Phase::Serving => {}
        }
        for core in self.cores.ids() {
            let reply = self.cores.run_on(core, || async {});
            if !matches!(tokio::time::timeout(CORE_TIMEOUT, reply).await, Ok(Ok(()))) {
                return Some(format!("data core {core} is not responding"));
            }
        }
        if self.plane.raft_stalled_for() > LOOP_TIMEOUT {
            return Some("the Raft thread is not responding".to_owned());
        }
        if !matches!(tokio::time::timeout(LOOP_TIMEOUT, self.ping_agent()).await, Ok(Some(()))) {
            return Some("the agent's thread is not responding".to_owned());
        }
        None
    }

    async fn ping_agent(&self) -> Option<()> {
        let (reply, response) = oneshot::channel();
        self.agent_pings.send(reply).await.ok()?;
        response.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use ashlar_control_server::Settings;
    use ashlar_reactor::{Cores, CoresConfig};
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn node_is_healthy_only_while_hosts_can_connect() {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let directory = tempfile::tempdir().expect("create directory");
        let plane = ControlPlane::start(Settings {
            directory: directory.path().join("control"),
            address: "127.0.0.1:1".to_owned(),
            fallback_addresses: Vec::new(),
            seeds: Vec::new(),
            name: "a".to_owned(),
            node: None,
            rebuild_after: None,
            open: crate::cluster::open_disk,
        });
        let agent_thread = LocalSet::new();
        let check = agent_thread.run_until(async { HealthCheck::new(cores.handle(), plane.await) }).await;
        assert!(check.error().await.is_some_and(|reason| reason.contains("starting")));
        check.set_phase(Phase::Serving);
        assert_eq!(agent_thread.run_until(check.error()).await, None);
        check.set_phase(Phase::Stopping);
        assert!(check.error().await.is_some_and(|reason| reason.contains("stopping")));
        drop(check);
        cores.stop(Duration::from_secs(60)).expect("stop cores");
    }
}
