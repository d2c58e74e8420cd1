//! The runtime for API calls and metrics scrapes, on which no failover depends (CONTROL C78).

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// The nice value of its threads: below the data and failover threads, and above the transfers.
const NICE: i32 = 0;

/// How long shutdown waits for the handlers to be dropped, which writes their audit records.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Unlike a [`Runtime`], it can be dropped in a task.
pub(crate) struct ManagementRuntime {
    /// Taken at shutdown.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl ManagementRuntime {
    pub(crate) fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("management")
            .on_thread_start(lower_priority)
            .enable_all()
            .build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Cancels all calls.
    pub(crate) async fn stop(mut self) {
        if let Some(runtime) = self.runtime.take() {
            // A panic has already been reported.
            let _ = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(STOP_TIMEOUT)).await;
        }
    }
}

impl Drop for ManagementRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn lower_priority() {
    // Fails only if the process already has a lower priority.
    let _ = rustix::process::setpriority_process(None, NICE);
}
