//! Multipath access to a namespace, with reconnects and retries modeled on Linux NVMe multipath.
//!
//! Each path has its own controller and reconnects when lost. Commands prefer an optimized path and keep using the same
//! one. Failures are handled as follows:
//!
//! | error | action |
//! |---|---|
//! | lost connection or path-related status | retry as soon as any path is usable |
//! | other status without Do Not Retry | retry after a short delay |
//! | anything else | return the error |
//!
//! A write on a lost connection may or may not have been executed. Retrying it is safe because the original cannot take
//! effect later: the host resets the connection first, the target starts no command after its controller is removed,
//! and replicas reject writes from a demoted primary (PROTOCOL R6, R9). It is not safe if another host writes the same
//! blocks, because the retry could overwrite that host's newer data.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_nvme::log::AnaState;
use ashlar_nvme::{Lba, Nqn, Nsid};
use ashlar_reactor::{IoBuf, JoinHandle, Notify, first, now, sleep, spawn_join, timeout};

use crate::association::Association;
use crate::config::HostConfig;
use crate::controller::Namespace;
use crate::data::Payload;
use crate::error::{HostError, ProtocolError};
use crate::path::{NamespaceInfo, Path, RETRY_DELAY, SessionState};
use crate::queue::{Fua, IoQueue};

/// Maximum paths per session. Each path needs a controller; an Ashlar volume has at most three.
pub const PATHS_MAX: usize = 16;

/// A session's paths and their reconnect tasks. Dropping it stops the tasks.
#[derive(Debug)]
struct Paths {
    session: Rc<SessionState>,
    all: Vec<Rc<Path>>,
    tasks: Vec<JoinHandle<()>>,
    /// Signals the tasks to stop.
    stop: Rc<StopSignal>,
    /// Index of the most recently used path.
    current: Cell<Option<usize>>,
    changes: Cell<u64>,
}

#[derive(Debug, Default)]
struct StopSignal {
    is_set: Cell<bool>,
    notify: Notify,
}

impl StopSignal {
    async fn wait(&self) {
        while !self.is_set.get() {
            self.notify.notified().await;
        }
    }
}

impl Drop for Paths {
    fn drop(&mut self) {
        self.stop.is_set.set(true);
        self.stop.notify.notify_all();
    }
}

impl Paths {
    fn new(addresses: &[SocketAddr], session: SessionState) -> Self {
        let session = Rc::new(session);
        let stop = Rc::new(StopSignal::default());
        let new_path = |address: &SocketAddr| Rc::new(Path::new(*address, Rc::clone(&session)));
        let all: Vec<_> = addresses.iter().map(new_path).collect();
        let spawn_path = |path: &Rc<Path>| {
            let path = Rc::clone(path);
            let stop = Rc::clone(&stop);
            spawn_join(async move {
                // `run` never returns, so only the stop signal ends this.
                let _ = first(stop.wait(), path.run()).await;
            })
        };
        let tasks = all.iter().map(spawn_path).collect();
        Self { session, all, tasks, stop, current: Cell::new(None), changes: Cell::new(0) }
    }

    /// Selects a usable path, preferring optimized paths and then the current one.
    fn best(&self) -> Option<(Rc<Path>, Rc<Association>)> {
        let current = self.current.get();
        let usable = self.all.iter().enumerate().filter_map(|(index, path)| {
            let is_optimized = match path.ana_state()? {
                AnaState::Optimized => true,
                AnaState::NonOptimized => false,
                _ => return None,
            };
            let is_current = Some(index) == current;
            Some((is_optimized, is_current, Reverse(index)))
        });
        let (.., Reverse(index)) = usable.max()?;
        let path = self.all.get(index)?;
        self.current.set(Some(index));
        if current.is_some_and(|last| last != index) {
            tracing::info!(address = %path.address, "switched to another path");
            self.changes.set(self.changes.get() + 1);
        }
        Some((Rc::clone(path), path.association()?))
    }

    /// Waits until [`Paths::best`] returns a path.
    async fn usable(&self) -> Result<(Rc<Path>, Rc<Association>), HostError> {
        loop {
            if let Some(best) = self.best() {
                return Ok(best);
            }
            self.check_not_all_failed()?;
            self.session.changed.notified().await;
        }
    }

    /// Returns an error if all paths have failed. Prefers a controller's rejection, which is more informative than a
    /// connection error.
    fn check_not_all_failed(&self) -> Result<(), HostError> {
        let mut failures = Vec::new();
        for path in &self.all {
            let Some(failure) = path.failure() else { return Ok(()) };
            failures.push(failure);
        }
        match failures.into_iter().min_by_key(HostError::is_lost) {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Shuts down all associations gracefully.
    async fn close(mut self) -> Result<(), HostError> {
        self.stop.is_set.set(true);
        self.stop.notify.notify_all();
        for task in std::mem::take(&mut self.tasks) {
            // Joining fails only if the core is stopping.
            let _ = task.await;
        }
        // Shut down concurrently, because an unreachable controller has to time out.
        let shutdowns: Vec<_> = self
            .all
            .iter()
            .filter_map(|path| path.take())
            .map(|association| spawn_join(shut_down(association)))
            .collect();
        let mut result = Ok(());
        for shutdown in shutdowns {
            if let Ok(Err(error)) = shutdown.await
                && result.is_ok()
            {
                result = Err(error);
            }
        }
        result
    }
}

async fn shut_down(association: Rc<Association>) -> Result<(), HostError> {
    match Rc::try_unwrap(association) {
        Ok(Association { controller, queues }) => {
            drop(queues);
            controller.shut_down().await
        }
        // Still in use; the association closes when its last reference is dropped.
        Err(_) => Ok(()),
    }
}

/// Reads and writes a namespace, retrying across paths until a deadline. Not safe for blocks that another host writes
/// concurrently, because a retry could overwrite newer data.
#[derive(Debug)]
pub struct Session {
    paths: Paths,
    namespace_info: NamespaceInfo,
    limit: Duration,
    next_queue: Cell<usize>,
}

impl Session {
    /// Connects to the subsystem at each address and returns as soon as one path is connected. Further paths are used
    /// if they lead to the same namespace (by NGUID, UUID and EUI64).
    ///
    /// Each command is retried for up to `limit` and then fails with its last error. An attempt that is in flight at
    /// the deadline can take up to `config.io_timeout` longer.
    ///
    /// # Errors
    /// If the first attempt fails at every address; see [`Controller::connect`] and [`Controller::namespace`]. With
    /// [`MissingNamespace::Wait`], a missing namespace is retried until `config.reconnect` gives up.
    ///
    /// [`MissingNamespace::Wait`]: crate::MissingNamespace::Wait
    /// [`Controller::connect`]: crate::Controller::connect
    /// [`Controller::namespace`]: crate::Controller::namespace
    pub async fn open(
        addresses: &[SocketAddr],
        subsystem: Nqn,
        nsid: Nsid,
        config: HostConfig,
        limit: Duration,
    ) -> Result<Self, HostError> {
        if addresses.is_empty() || addresses.len() > PATHS_MAX {
            return Err(HostError::Limit {
                parameter: "number of paths",
                value: addresses.len() as u64,
                max: PATHS_MAX as u64,
            });
        }
        let namespace_info = RefCell::default();
        let paths = Paths::new(
            addresses,
            SessionState { subsystem, nsid, config, namespace_info, changed: Notify::new() },
        );
        loop {
            let namespace_info = paths.session.namespace_info.borrow().clone();
            if let Some(namespace_info) = namespace_info {
                return Ok(Self { paths, namespace_info, limit, next_queue: Cell::new(0) });
            }
            paths.check_not_all_failed()?;
            paths.session.changed.notified().await;
        }
    }

    /// Returns the namespace as identified when the session was opened.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.namespace_info.namespace
    }

    /// Returns the maximum size of a read or write in bytes, a multiple of the block size.
    #[must_use]
    pub fn transfer_max(&self) -> u32 {
        self.namespace_info.transfer_max
    }

    /// Returns the total queue depth of one path.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.namespace_info.depth
    }

    /// Returns the number of reconnects across all paths.
    #[must_use]
    pub fn reconnects(&self) -> u64 {
        self.paths.all.iter().map(|path| path.connections().saturating_sub(1)).sum()
    }

    /// Returns how many times I/O has switched to another path.
    #[must_use]
    pub fn path_changes(&self) -> u64 {
        self.paths.changes.get()
    }

    /// Returns each path's address and its ANA state, if known.
    #[must_use]
    pub fn paths(&self) -> Vec<(SocketAddr, Option<AnaState>)> {
        self.paths.all.iter().map(|path| (path.address, path.ana_state())).collect()
    }

    /// Returns the error of a command that has found no path. The loss of one path does not explain why the others
    /// could not take over.
    fn give_up(&self, last_error: Option<HostError>) -> HostError {
        match last_error {
            Some(error) if !error.is_lost() || self.paths.all.len() == 1 => error,
            _ => {
                let paths = self.paths.all.iter().map(|path| path.describe_problem()).collect();
                HostError::NoPath { limit: self.limit, paths }
            }
        }
    }

    /// Retries a command until it succeeds, fails permanently, or the deadline passes.
    async fn retry<T>(&self, attempt: impl AsyncFn(IoQueue) -> Result<T, HostError>) -> Result<T, HostError> {
        let deadline = now() + self.limit;
        let mut last_error = None;
        loop {
            let (path, association) = match timeout(deadline - now(), self.paths.usable()).await {
                Ok(Ok(usable)) => usable,
                Ok(Err(error)) => return Err(self.give_up(Some(last_error.unwrap_or(error)))),
                Err(_) => return Err(self.give_up(last_error)),
            };
            let queue = self.queue(&association)?;
            // Commands in flight do not keep an association alive.
            drop(association);
            let error = match attempt(queue).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            if error.is_path_error() && !error.is_lost() && error.is_retryable() {
                path.invalidate_ana_state();
            }
            if !error.is_retryable() || now() >= deadline {
                return Err(error);
            }
            if !error.is_path_error() {
                sleep(RETRY_DELAY).await;
            }
            last_error = Some(error);
        }
    }

    /// Selects a queue in round-robin order.
    fn queue(&self, association: &Association) -> Result<IoQueue, HostError> {
        let counter = self.next_queue.get();
        self.next_queue.set(counter.wrapping_add(1));
        let queues = &association.queues;
        if queues.is_empty() {
            // Not expected: `NamespaceInfo::identify` rejects paths without I/O queues.
            return Err(ProtocolError::InvalidData { field: "number of I/O queues", value: 0 }.into());
        }
        Ok(queues[counter % queues.len()].clone())
    }

    fn blocks(&self, len: u32) -> Result<u32, HostError> {
        let block = self.namespace().block_bytes;
        if len == 0 || !len.is_multiple_of(block) || len > self.transfer_max() {
            return Err(HostError::Limit {
                parameter: "transfer length (must be a nonzero multiple of the block size)",
                value: u64::from(len),
                max: u64::from(self.transfer_max()),
            });
        }
        Ok(len / block)
    }

    /// Reads `len` bytes starting at block `slba`, with retries. `len` must be a multiple of the block size.
    ///
    /// # Errors
    /// A non-retryable error, or the last error when the deadline passes.
    pub async fn read(&self, slba: Lba, len: u32) -> Result<IoBuf, HostError> {
        let blocks = self.blocks(len)?;
        let nsid = self.namespace().nsid;
        self.retry(async |queue| {
            let buffer = IoBuf::allocate(len as usize);
            queue.read(nsid, slba, blocks, buffer).await
        })
        .await
    }

    /// Writes `payload` starting at block `slba`, with retries. After an error, the write may or may not have been
    /// executed.
    ///
    /// # Errors
    /// See [`Session::read`].
    pub async fn write(&self, slba: Lba, payload: Payload, fua: Fua) -> Result<(), HostError> {
        let blocks = self.blocks(payload.len() as u32)?;
        let nsid = self.namespace().nsid;
        self.retry(async |queue| queue.write(nsid, slba, blocks, payload.clone(), fua).await).await
    }

    /// Flushes the namespace. Writes that completed on an association that has since been lost are not resent; their
    /// durability is the target's responsibility.
    ///
    /// # Errors
    /// See [`Session::read`].
    pub async fn flush(&self) -> Result<(), HostError> {
        let nsid = self.namespace().nsid;
        self.retry(async |queue| queue.flush(nsid).await).await
    }

    /// Shuts down all controllers and closes the session.
    ///
    /// # Errors
    /// If a controller does not report that shutdown is complete.
    pub async fn close(self) -> Result<(), HostError> {
        self.paths.close().await
    }
}
