//! Tells the work that failover depends on from management work, by the runtime that polls it (CONTROL C78).
//!
//! Callers do not declare a class, so a new handler cannot claim the wrong one.

use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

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

/// Finds out whether the tasks of a runtime have to wait long for their turn.
#[derive(Debug)]
pub(crate) struct LagProbe {
    runtime: Handle,
    task: JoinHandle<()>,
}

impl LagProbe {
    pub(crate) fn new(runtime: &Handle) -> Self {
        Self { runtime: runtime.clone(), task: runtime.spawn(async {}) }
    }

    /// Returns whether a task that was queued at an earlier call has still not run.
    pub(crate) fn is_lagging(&mut self) -> bool {
        if !self.task.is_finished() {
            return true;
        }
        self.task = self.runtime.spawn(async {});
        false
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
