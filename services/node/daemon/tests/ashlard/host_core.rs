//! A reactor core for running NVMe initiator code in tests.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::task::Poll;
use std::thread;
use std::time::Duration;

use ashlar_reactor::{CoreId, Cores, CoresConfig, Reply};

/// A core on which a host runs.
pub(crate) struct HostCore(Cores);

/// Handle to the result of a host task.
pub(crate) struct Host<T>(Reply<thread::Result<T>>);

impl HostCore {
    pub(crate) fn start() -> Self {
        HostCore(Cores::start(&CoresConfig::unpinned(1)).expect("start core"))
    }

    pub(crate) fn run<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        host: impl FnOnce() -> F + Send + 'static,
    ) -> Host<T> {
        Host(self.0.handle().run_on(CoreId(0), move || catch_panics(host)))
    }

    pub(crate) fn stop(self) {
        self.0.stop(Duration::from_secs(60)).expect("stop core");
    }
}

impl<T: Send + 'static> Host<T> {
    /// Waits for the task and propagates its panic, if any.
    pub(crate) fn wait(self) -> T {
        self.0.wait().expect("the host's core runs").unwrap_or_else(|panic| resume_unwind(panic))
    }
}

/// Catches panics. An uncaught panic on a core aborts the test process, which would leak all running daemons.
async fn catch_panics<F: Future>(host: impl FnOnce() -> F) -> thread::Result<F::Output> {
    let mut host = pin!(host());
    std::future::poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| host.as_mut().poll(context))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}
