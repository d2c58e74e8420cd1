//! Tells the work that failover depends on from management work, by the runtime that polls it (CONTROL C78).
//!
//! Callers do not declare a class, so a new handler cannot claim the wrong one.

use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// Each class has its own connections to the other members, and its own part of the Raft driver's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WorkClass {
    /// Raft, the agent, and what the agents of other nodes request.
    Failover,
    /// API calls, metrics scrapes and transfers.
    Management,
}

/// The runtime on which the control plane was started. The agent's thread belongs to it too.
#[derive(Debug, Clone)]
pub(crate) struct FailoverRuntime(Handle);

impl FailoverRuntime {
    pub(crate) fn current() -> Self {
        Self(Handle::current())
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.0
    }

    /// Returns the class of the calling task.
    pub(crate) fn caller_class(&self) -> WorkClass {
        match Handle::try_current() {
            Ok(current) if current.id() == self.0.id() => WorkClass::Failover,
            _ => WorkClass::Management,
        }
    }
}

/// Runs `work` on `runtime`, for as long as the result is awaited. Returns `None` if the runtime has shut down.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let mut task = JoinSet::new();
    task.spawn_on(work, runtime);
    task.join_next().await?.ok()
}
