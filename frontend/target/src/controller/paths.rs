//! Decides whether a host may have abandoned a controller and retried its writes on another (PROTOCOL R9).
//!
//! A stalled core finds writes in its sockets that may be old. They are dangerous only if the host has since retried
//! them and then written newer data. On this target, that takes another controller of the same host and subsystem: a
//! *sibling*. Retries on other nodes are fenced by the primary epoch. Two checks cover all orders of events:
//!
//! - After a stall, a core keeps a controller only if its connections are open and it had no sibling meanwhile.
//! - Before a controller gets its first I/O queue, it ends the siblings whose admin connection the host has closed,
//!   and those that were just kept after a stall, because their old writes may still be on the way to a shard.
//!
//! Each side first publishes itself and then looks for the other, so at least one of them notices a race.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ashlar_reactor::Instant;
use ashlar_reactor::clock;
use ashlar_reactor::net::TcpWatch;

/// How long a controller that was kept after a stall must yield to a new sibling.
const STALL_HOLD: Duration = Duration::from_secs(1);

/// What the controllers of one host and subsystem share.
#[derive(Debug, Default)]
struct Siblings {
    count: AtomicUsize,
    /// When one of them was last removed.
    removed_ns: AtomicU64,
}

/// A controller's state as one of its host's paths to this target.
#[derive(Debug, Default)]
pub(crate) struct HostPath {
    admin: OnceLock<TcpWatch>,
    siblings: OnceLock<Arc<Siblings>>,
    held_until_ns: AtomicU64,
}

impl HostPath {
    /// Records the connection of the admin queue.
    pub(crate) fn watch(&self, admin: TcpWatch) {
        self.admin.get_or_init(|| admin);
    }

    /// Makes this path a sibling of `other` and of its siblings. Returns false if it has joined before.
    pub(crate) fn join(&self, other: Option<&Self>) -> bool {
        let siblings = other.and_then(|other| other.siblings.get().cloned()).unwrap_or_default();
        let is_new = self.siblings.set(Arc::clone(&siblings)).is_ok();
        siblings.count.fetch_add(is_new.into(), SeqCst);
        is_new
    }

    /// Returns whether this path must end because a sibling has joined.
    pub(crate) fn must_yield(&self) -> bool {
        clock::read().as_ns() < self.held_until_ns.load(SeqCst) || self.is_closed()
    }

    /// Returns whether commands that a stall has delayed `since` then may still start.
    pub(crate) fn survives_stall(&self, since: Instant) -> bool {
        self.held_until_ns.store((clock::read() + STALL_HOLD).as_ns(), SeqCst);
        let is_alone =
            |all: &Arc<Siblings>| all.count.load(SeqCst) == 1 && all.removed_ns.load(SeqCst) < since.as_ns();
        self.siblings.get().is_some_and(is_alone) && !self.is_closed()
    }

    fn is_closed(&self) -> bool {
        self.admin.get().is_none_or(|admin| !admin.is_established())
    }
}

impl Drop for HostPath {
    fn drop(&mut self) {
        if let Some(siblings) = self.siblings.get() {
            siblings.removed_ns.fetch_max(clock::read().as_ns(), SeqCst);
            siblings.count.fetch_sub(1, SeqCst);
        }
    }
}
