//! Decides whether a host may have abandoned a controller and retried its writes on another (PROTOCOL R9).
//!
//! A stalled core finds writes in its sockets that may be old. They are dangerous only if the host has since retried
//! them and then written newer data. On this target, that takes another controller of the same host and subsystem: a
//! *sibling*. Retries on other nodes are fenced by the primary epoch.
//!
//! Siblings share a record of which one the host used last, and of when it switched to that one:
//!
//! - After a stall, a core keeps a busy controller only if its connections are open and the host has used no sibling
//!   meanwhile. The controller then has a *hold* for a while, because its old writes may still be on the way to a
//!   shard.
//! - A sibling that receives a command during the hold ends itself. The host retries that command on the holder.
//! - A new sibling ends the holder instead, and all siblings whose admin connection the host has closed.
//!
//! Each side first publishes itself and then looks for the other, so at least one of them notices a race.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ashlar_reactor::{Instant, clock};

use super::binding::AdminConnection;

const STALL_HOLD: Duration = Duration::from_secs(1);

/// Switches are recorded at most this often, so that a host that alternates between paths causes no contention.
const SWITCH_INTERVAL: Duration = Duration::from_millis(25);

/// Identifies a path among its siblings, starting at 1.
type PathId = u64;

const NO_PATH: PathId = 0;

/// What the controllers of one host and subsystem share.
#[derive(Debug, Default)]
struct Siblings {
    last_id: AtomicU64,
    /// The path that the host has switched to.
    active: AtomicU64,
    /// The host may have used other paths than `active` until this time.
    switching_until_ns: AtomicU64,
    holder: AtomicU64,
    held_until_ns: AtomicU64,
}

impl Siblings {
    fn record_switch(&self, to: PathId, now: Instant) {
        self.switching_until_ns.fetch_max((now + SWITCH_INTERVAL).as_ns(), SeqCst);
        self.active.store(to, SeqCst);
    }

    /// Returns whether the host has used only `path` from `since` on.
    fn has_used_only(&self, path: PathId, since: Instant) -> bool {
        self.active.load(SeqCst) == path && self.switching_until_ns.load(SeqCst) <= since.as_ns()
    }

    /// Starts or extends a hold of `path`, unless another path has one.
    fn try_hold(&self, path: PathId, now: Instant) -> bool {
        let previous = self.holder.load(SeqCst);
        if self.is_held_by_other(path, now) {
            return false;
        }
        self.held_until_ns.fetch_max((now + STALL_HOLD).as_ns(), SeqCst);
        let is_unchanged = |holder| holder == previous || holder == path;
        self.holder.try_update(SeqCst, SeqCst, |holder| is_unchanged(holder).then_some(path)).is_ok()
    }

    fn is_held_by_other(&self, path: PathId, now: Instant) -> bool {
        self.holder(now).is_some_and(|holder| holder != path)
    }

    fn holder(&self, now: Instant) -> Option<PathId> {
        let holder = self.holder.load(SeqCst);
        (holder != NO_PATH && now.as_ns() < self.held_until_ns.load(SeqCst)).then_some(holder)
    }
}

/// A controller's state as one of its host's paths to this target.
#[derive(Debug, Default)]
pub(crate) struct HostPath {
    admin: OnceLock<Box<dyn AdminConnection>>,
    siblings: OnceLock<(PathId, Arc<Siblings>)>,
}

impl HostPath {
    /// Records the connection of the admin queue.
    pub(crate) fn watch(&self, admin: Box<dyn AdminConnection>) {
        self.admin.get_or_init(|| admin);
    }

    /// Makes this path a sibling of `other` and of its siblings. Returns false if it has joined before.
    pub(crate) fn join(&self, other: Option<&Self>) -> bool {
        if self.siblings.get().is_some() {
            return false;
        }
        let existing = other.and_then(|other| other.siblings.get()).map(|(_, siblings)| siblings);
        let siblings = existing.cloned().unwrap_or_default();
        let id = siblings.last_id.fetch_add(1, SeqCst) + 1;
        match existing {
            Some(_) => siblings.record_switch(id, clock::read()),
            None => siblings.active.store(id, SeqCst),
        }
        self.siblings.set((id, siblings)).is_ok()
    }

    /// Returns whether this path must end because a sibling has joined.
    pub(crate) fn must_yield(&self) -> bool {
        let is_holder = self.siblings.get().is_some_and(|(id, all)| all.holder(clock::read()) == Some(*id));
        is_holder || self.is_closed()
    }

    /// Records that I/O commands are about to start. Returns false if they must not, because a sibling has a hold.
    pub(crate) fn record_use(&self) -> bool {
        let Some((id, siblings)) = self.siblings.get() else { return true };
        if siblings.active.load(SeqCst) == *id {
            return !siblings.is_held_by_other(*id, ashlar_reactor::now());
        }
        let now = clock::read();
        if siblings.switching_until_ns.load(SeqCst) <= now.as_ns() {
            siblings.record_switch(*id, now);
        }
        !siblings.is_held_by_other(*id, now)
    }

    /// Returns whether commands that a stall has delayed `since` then may still start. If so, this path has a hold.
    pub(crate) fn survives_stall(&self, since: Instant) -> bool {
        let Some((id, siblings)) = self.siblings.get() else { return false };
        if !siblings.has_used_only(*id, since) {
            return false;
        }
        if !siblings.try_hold(*id, clock::read()) {
            return false;
        }
        // Check again now that the hold is visible: the host may have switched in between.
        siblings.has_used_only(*id, since) && !self.is_closed()
    }

    /// Gives up a hold, after all commands of the controller have been canceled.
    pub(crate) fn release(&self) {
        if let Some((id, siblings)) = self.siblings.get() {
            // Fails if this path is not the holder.
            let _ = siblings.holder.compare_exchange(*id, NO_PATH, SeqCst, SeqCst);
        }
    }

    /// Has the admin connection closed soon unless the host still answers.
    pub(crate) fn probe(&self) {
        if let Some(admin) = self.admin.get() {
            admin.probe();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.admin.get().is_none_or(|admin| !admin.is_established())
    }
}
