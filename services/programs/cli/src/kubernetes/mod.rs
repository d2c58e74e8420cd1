//! The commands that the Helm chart runs in its pods.

pub(crate) mod bootstrap;
mod client;
mod drain_guard;
pub(crate) mod fencing;
mod membership;
mod node;
mod readiness;
mod secrets;

use std::io::Write as _;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use self::client::{Client, KubernetesArgs};
use crate::exit::{Exit, Failure, Outcome};

fn log(message: &str) {
    // Ignore write errors: stderr may be closed.
    let _ = writeln!(std::io::stderr(), "ashlar: {message}");
}

/// Runs passes until SIGTERM or the first error. Each returns the time until the next.
fn repeat(args: &KubernetesArgs, mut pass: impl FnMut(&Client) -> Outcome<Duration>) -> Outcome {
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
