//! Runs a transfer process for each location that has calls, and starts another when it fails.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_backup::{BackupError, Location};
use ashlar_io::Bug;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::bucket::{Call, Inbox, ProcessBucket};
use crate::notification::Notification;
use crate::process::{Ending, Pending, Process, Role, Settings};
use crate::protocol::{Confinement, Operation, Setup};

/// Number of processes of a node, including those that do not exit. A cluster has up to 64 targets and 16 receivers.
const PROCESSES_MAX: usize = 160;

/// The same for one location. The second takes over if the first is stuck in a file system that was since replaced.
const LOCATION_PROCESSES_MAX: usize = 2;

/// Number of locations that are kept while nothing uses them.
const LOCATIONS_MAX: usize = 64;

/// Delay before the next process after a failure. It doubles with each further one within [`STABLE_AFTER`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// What has happened to the transfer processes of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransferCounts {
    /// Includes processes that were killed, but have not exited.
    pub processes: u64,
    /// Processes that exited, failed to start or violated the protocol.
    pub crashes: u64,
    /// Processes that were killed because they, or their directory, did not respond.
    pub hangs: u64,
}

#[derive(Debug, Default)]
struct Status {
    counts: TransferCounts,
    is_unconfined: bool,
}

/// What a [`Supervisor`] reports. Clones share it, and can be read from any thread.
#[derive(Debug, Clone, Default)]
pub struct TransferStatus(Arc<Mutex<Status>>);

impl TransferStatus {
    pub fn counts(&self) -> TransferCounts {
        self.0.lock().counts
    }

    /// Returns whether the process of a directory has ever run without Landlock.
    pub fn is_unconfined(&self) -> bool {
        self.0.lock().is_unconfined
    }
}

struct Shared {
    settings: Settings,
    protected: Box<dyn Fn() -> BoxFuture<'static, Vec<PathBuf>> + Send + Sync>,
    processes: Arc<Semaphore>,
    status: TransferStatus,
}

/// The transfer processes of a node. They die with the thread of the runtime on which [`Self::open`] is called.
pub struct Supervisor {
    shared: Arc<Shared>,
    /// The most recently opened last.
    buckets: Mutex<VecDeque<(Location, ProcessBucket)>>,
}

fn directory_changed() -> BackupError {
    BackupError::Unreachable("the directory was replaced or unmounted".to_owned())
}

impl Supervisor {
    /// Starts no process yet. `protected` lists the files and directories that no target may contain or be part of.
    pub fn new(
        settings: Settings,
        status: TransferStatus,
        protected: impl Fn() -> BoxFuture<'static, Vec<PathBuf>> + Send + Sync + 'static,
    ) -> Self {
        let shared = Shared {
            settings,
            protected: Box::new(protected),
            processes: Arc::new(Semaphore::new(PROCESSES_MAX)),
            status,
        };
        Self { shared: Arc::new(shared), buckets: Mutex::default() }
    }

    /// Prepares the access to a target. Sends no request to S3.
    ///
    /// # Errors
    /// Fails if the location is unusable, or its process does not start.
    pub async fn open(&self, location: Location) -> Result<ProcessBucket, BackupError> {
        let bucket = self.bucket(location);
        let mut result = bucket.call(Operation::Check, Vec::new()).await;
        if result == Err(directory_changed()) {
            result = bucket.call(Operation::Check, Vec::new()).await;
        }
        result.map(|_| bucket)
    }

    /// Sends a notification from a new process, within 30 s. The future must not be dropped before a shutdown.
    ///
    /// # Errors
    /// Returns why the receiver has not accepted it. After a timeout, it may have.
    pub async fn notify(&self, notification: Notification) -> Result<(), String> {
        let Shared { settings, processes, .. } = &*self.shared;
        let permit =
            Arc::clone(processes).try_acquire_owned().map_err(|_| "too many transfer processes exist")?;
        let mut process = Process::spawn(settings, Role::Notification)
            .map_err(|error| format!("the transfer process failed to start: {error}"))?;
        let result = timeout(settings.notification_timeout, process.notify(notification)).await;
        let exit = process.kill().await;
        tokio::spawn(async move {
            process.reap().await;
            drop(permit);
        });
        match result {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(Ending::Exited)) => Err(format!("the transfer process ended with {exit}")),
            Ok(Err(_)) => Err("the transfer process sent an invalid message, and was killed".to_owned()),
            Err(_) => Err(format!("the receiver did not respond for {:?}", settings.notification_timeout)),
        }
    }

    pub(crate) fn bucket(&self, location: Location) -> ProcessBucket {
        let mut buckets = self.buckets.lock();
        let position = buckets.iter().position(|(known, _)| *known == location);
        let bucket = match position.and_then(|position| buckets.remove(position)) {
            Some((_, bucket)) => bucket,
            None => {
                let (bucket, inbox) = ProcessBucket::with_inbox();
                let target = Target {
                    shared: Arc::clone(&self.shared),
                    location: location.clone(),
                    inbox,
                    processes: Arc::new(Semaphore::new(LOCATION_PROCESSES_MAX)),
                    backoff: Duration::ZERO,
                };
                tokio::spawn(target.run());
                bucket
            }
        };
        while buckets.len() >= LOCATIONS_MAX
            && let Some(unused) = buckets.iter().position(|(_, bucket)| !bucket.has_clones())
        {
            buckets.remove(unused);
        }
        buckets.push_back((location, bucket.clone()));
        bucket
    }
}

/// The task of one location.
struct Target {
    shared: Arc<Shared>,
    location: Location,
    inbox: Inbox,
    processes: Arc<Semaphore>,
    backoff: Duration,
}

impl Target {
    async fn run(mut self) {
        while let Some(first) = self.inbox.calls.recv().await {
            if !first.caller.reply.is_closed() {
                self.run_process(first).await;
                sleep(self.backoff).await;
            }
        }
    }

    /// Runs one process until it ends, and fails the calls that it leaves.
    async fn run_process(&mut self, first: Call) {
        let shared = Arc::clone(&self.shared);
        let settings = &shared.settings;
        let started_at = Instant::now();
        let permits = [&self.processes, &shared.processes].map(|all| Arc::clone(all).try_acquire_owned());
        if permits.iter().any(Result::is_err) {
            let cause = "too many transfer processes exist; killed ones remain while their file system hangs";
            return self.fail_queued(first, &BackupError::Unreachable(cause.to_owned()));
        }
        let setup = Setup { location: self.location.clone(), protected: (shared.protected)().await };
        let mut process = match Process::spawn(settings, Role::of(&self.location)) {
            Ok(process) => process,
            Err(error) => {
                shared.status.0.lock().counts.crashes += 1;
                let error = self.record_failure(&format!("failed to start: {error}"), started_at);
                return self.fail_queued(first, &error);
            }
        };
        shared.status.0.lock().counts.processes += 1;
        let mut unsent = None;
        let ending = match process.set_up(setup, settings).await {
            Ok(confinement) => {
                if confinement == Confinement::WithoutLandlock {
                    shared.status.0.lock().is_unconfined = true;
                }
                process.serve(first, &mut self.inbox, settings).await
            }
            Err(ending) => {
                unsent = Some(first);
                ending
            }
        };
        let exit = process.kill().await;
        let error = self.record_ending(ending, &exit, started_at);
        for Pending { caller, read, .. } in process.take_pending() {
            let has_bug = settings.bugs.contains(Bug::TransferCrashIsMissing);
            caller.finish(Err(match read {
                Some(name) if has_bug => BackupError::Missing(name),
                _ => error.clone(),
            }));
        }
        if let Some(first) = unsent {
            self.fail_queued(first, &error);
        }
        tokio::spawn(async move {
            process.reap().await;
            shared.status.0.lock().counts.processes -= 1;
            drop(permits);
        });
    }

    /// Fails all calls that have waited for a process that did not start.
    fn fail_queued(&mut self, first: Call, error: &BackupError) {
        first.caller.finish(Err(error.clone()));
        while let Ok(call) = self.inbox.calls.try_recv() {
            call.caller.finish(Err(error.clone()));
        }
    }

    /// Returns the error for the calls that a process leaves. It never means that an object is damaged.
    fn record_ending(&mut self, ending: Ending, exit: &str, started_at: Instant) -> BackupError {
        let previous_backoff = std::mem::take(&mut self.backoff);
        let is_hang = matches!(ending, Ending::Silent(_) | Ending::Stalled(_));
        let cause = match ending {
            Ending::Idle => return BackupError::Unreachable("the transfer process was ended".to_owned()),
            Ending::Outdated => return directory_changed(),
            Ending::Refused(error) => return error,
            Ending::Silent(time) => format!("did not respond for {time:?}, and was killed"),
            Ending::Stalled(time) => {
                format!("was killed, because the directory did not respond for {time:?}")
            }
            Ending::InvalidMessage => "sent an invalid message, and was killed".to_owned(),
            Ending::Exited => format!("ended with {exit}"),
        };
        if is_hang {
            self.shared.status.0.lock().counts.hangs += 1;
        } else {
            self.shared.status.0.lock().counts.crashes += 1;
        }
        self.backoff = previous_backoff;
        self.record_failure(&cause, started_at)
    }

    fn record_failure(&mut self, cause: &str, started_at: Instant) -> BackupError {
        let is_stable = started_at.elapsed() > STABLE_AFTER;
        self.backoff =
            if is_stable { BACKOFF_MIN } else { (self.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX) };
        let message = format!("the transfer process {cause}");
        tracing::warn!(location = %self.location.url, error = %message, "transfer process failed");
        BackupError::Unreachable(message)
    }
}
