//! The main loop of a controller.

use std::time::Duration;

use ashlar_client::exit::{Exit, Failure, Outcome};
use tokio::signal::unix::{SignalKind, signal};

use super::client::{Client, KubernetesArgs};

/// Runs passes until SIGTERM or the first error. Each returns the time until the next.
pub(super) fn repeat(args: &KubernetesArgs, mut pass: impl FnMut(&Client) -> Outcome<Duration>) -> Outcome {
    let failed = |error| Failure::new(Exit::Failed, "starting the Kubernetes client", error);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    // The first process of a container ignores signals that it has no handler for.
    let mut terminate = runtime.block_on(async { signal(SignalKind::terminate()) }).map_err(failed)?;
    loop {
        let interval = pass(&Client { args, runtime: &runtime })?;
        if runtime.block_on(async { tokio::time::timeout(interval, terminate.recv()).await }).is_ok() {
            return Ok(());
        }
    }
}
