//! Decides whether the node is healthy, for `/healthz` and the systemd watchdog.

use std::time::Duration;

use ashlar_reactor::CoresHandle;
use parking_lot::Mutex;

/// A core that does not respond within this time is unhealthy.
const CORE_TIMEOUT: Duration = Duration::from_secs(2);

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

/// A node is healthy while hosts can connect and all its data cores respond.
#[derive(Debug)]
pub(crate) struct HealthCheck {
    cores: CoresHandle,
    phase: Mutex<Phase>,
}

impl HealthCheck {
    pub(crate) fn new(cores: CoresHandle) -> Self {
        Self { cores, phase: Mutex::new(Phase::Starting) }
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
        None
    }
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{Cores, CoresConfig};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn node_is_healthy_only_while_hosts_can_connect() {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let check = HealthCheck::new(cores.handle());
        assert!(check.error().await.is_some_and(|reason| reason.contains("starting")));
        check.set_phase(Phase::Serving);
        assert_eq!(check.error().await, None);
        check.set_phase(Phase::Stopping);
        assert!(check.error().await.is_some_and(|reason| reason.contains("stopping")));
        drop(check);
        cores.stop(Duration::from_secs(60)).expect("stop cores");
    }
}
