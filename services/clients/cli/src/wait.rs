//! Polls the management API until a condition holds or `--timeout` expires.

use std::cell::Cell;
use std::time::{Duration, Instant};

use ashlar_client::api::{ApiArgs, EndpointArgs};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use ashlar_client::units::parse_duration;
use ashlar_proto::credential::Channel;
use ashlar_proto::readiness::Readiness;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::Operation;
use clap::Args;
use tonic::Status;

use crate::operation;

/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum timeout of one call, so that a call close to the deadline can still report the current state.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Interval between progress messages on stderr.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The default of `--timeout`.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// How long a command without `--timeout` waits for work that can copy a whole volume.
const COPY_TIMEOUT_DEFAULT: Duration = Duration::from_secs(24 * 3600);

/// Options of commands that wait for a condition.
#[derive(Debug, Clone, Args)]
pub(crate) struct WaitArgs {
    #[command(flatten)]
    endpoint: EndpointArgs,
    /// Maximum time to wait [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

impl WaitArgs {
    fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(TIMEOUT_DEFAULT)
    }

    /// Returns whether an explicit timeout has expired, for a wait that has no other limit.
    pub(crate) fn has_expired(&self, start: Instant) -> bool {
        self.timeout.is_some_and(|limit| start.elapsed() >= limit)
    }

    /// Starts the timeout.
    pub(crate) fn start(&self) -> Waiter<'_> {
        Waiter { args: self, start: Instant::now() }
    }

    /// Like [`Waiter::call`], but repeats `work` while it has to wait for a flatten.
    pub(crate) fn call_after_flatten<T>(
        &self,
        action: &str,
        work: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Outcome<T> {
        self.call_after(Reason::VolumeFlattening, "a flatten", action, work)
    }

    /// Like [`Waiter::call`], but repeats `work` while it fails for `reason`, which means that it has to wait for
    /// `awaited`. That can take hours, so the default timeout applies to each attempt.
    pub(crate) fn call_after<T>(
        &self,
        reason: Reason,
        awaited: &str,
        action: &str,
        work: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Outcome<T> {
        let start = Instant::now();
        let limit = self.timeout.unwrap_or(COPY_TIMEOUT_DEFAULT);
        loop {
            let attempt = self.start().call(action, async |channel| match work(channel).await {
                Err(status) if Reason::from_status(&status) == Some(reason) => Ok(None),
                result => result.map(Some),
            });
            let state = format!("waiting for {awaited}; see `ashlar operation list`");
            match attempt? {
                Some(value) => return Ok(value),
                None if start.elapsed() >= limit => {
                    return Err(Failure::new(
                        Exit::Unavailable,
                        action,
                        format!("timed out after {limit:?}: {state}"),
                    ));
                }
                None => output::note(&format!("ashlar: still {action}: {state}")),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Shows the progress of the operation with a resource name until it ends. Only an explicit timeout limits that.
    pub(crate) fn for_operation(&self, action: &str, label: &'static str, name: &str) -> Outcome {
        self.for_operation_unless(action, label, name, |_| false)
    }

    /// Like [`Self::for_operation`], but also returns once the operation `is_stuck`.
    pub(crate) fn for_operation_unless(
        &self,
        action: &str,
        label: &'static str,
        name: &str,
        is_stuck: impl Fn(&Operation) -> bool,
    ) -> Outcome {
        let start = Instant::now();
        let is_late = Cell::new(false);
        let node = ApiArgs { timeout: self.timeout().max(CALL_TIMEOUT_MIN), ..self.per_request() };
        operation::wait(&node, action, label, |operation| {
            if operation.name != name || is_stuck(operation) {
                return false;
            }
            // Reporting no match ends the wait.
            is_late.set(self.has_expired(start));
            !is_late.get()
        })?;
        if !is_late.get() {
            return Ok(());
        }
        Err(Failure::new(Exit::Unavailable, action, format!("timed out after {:?}", self.timeout()))
            .hint("it continues in the background; see `ashlar operation list`"))
    }

    /// Returns options with which the timeout applies to each request, for work whose duration depends on its size.
    pub(crate) fn per_request(&self) -> ApiArgs {
        ApiArgs { endpoint: self.endpoint.clone(), timeout: self.timeout() }
    }
}

/// Makes API calls that share one deadline.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    args: &'a WaitArgs,
    start: Instant,
}

impl Waiter<'_> {
    fn remaining(&self) -> Duration {
        self.args.timeout().saturating_sub(self.start.elapsed())
    }

    fn call_timeout(&self) -> Duration {
        self.remaining().max(CALL_TIMEOUT_MIN)
    }

    /// Waits until the API accepts connections, then runs `work` once, so `work` need not be idempotent.
    pub(crate) fn call<T>(
        &self,
        action: &str,
        work: impl AsyncFnOnce(Channel) -> Result<T, Status>,
    ) -> Outcome<T> {
        self.poll(action, async |_| Ok(Readiness::Ready(())))?;
        self.args.endpoint.call(self.call_timeout(), action, work)
    }

    /// Repeats `check` until it reports readiness. An unavailable API counts as pending; other errors are returned.
    pub(crate) fn poll<T>(
        &self,
        action: &str,
        check: impl AsyncFn(Channel) -> Result<Readiness<T>, Status>,
    ) -> Outcome<T> {
        let mut last_progress = Instant::now();
        loop {
            let state = match self.args.endpoint.call(self.call_timeout(), action, &check) {
                Ok(Readiness::Ready(value)) => return Ok(value),
                Ok(Readiness::Pending(state)) => state,
                Err(failure) if failure.exit() == Exit::Unavailable => {
                    format!("API unavailable: {}", failure.reason())
                }
                Err(failure) => return Err(failure),
            };
            if self.remaining().is_zero() {
                let reason = format!("timed out after {:?}: {state}", self.args.timeout());
                return Err(Failure::new(Exit::Unavailable, action, reason));
            }
            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                output::note(&format!("ashlar: still {action}: {state}"));
                last_progress = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn only_requests_that_wait_for_a_flatten_are_repeated() {
        let directory = tempfile::tempdir().expect("create directory");
        let path = directory.path().join("api.sock");
        let _listener = UnixListener::bind(&path).expect("bind socket");
        let run = |timeout| {
            let args = WaitArgs { endpoint: EndpointArgs::with_path(path.clone()), timeout };
            let attempts = Cell::new(0);
            let outcome: Outcome = args.call_after_flatten("cloning", async |_| {
                attempts.set(attempts.get() + 1);
                let reason =
                    if attempts.get() <= 2 { Reason::VolumeFlattening } else { Reason::SnapshotBusy };
                Err(reason.status("busy"))
            });
            (attempts.get(), outcome.map_err(|failure| failure.exit()))
        };
        assert_eq!(run(None), (3, Err(Exit::Conflict)));
        assert_eq!(run(Some(Duration::ZERO)), (1, Err(Exit::Unavailable)));
    }
}
