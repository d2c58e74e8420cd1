//! Controller state shared by all cores: identity, readiness and host activity timestamps.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use ashlar_backend::{CancelToken, Sender};
use ashlar_nvme::ids::{Cntlid, HostId, Nqn, is_attachment};
use ashlar_nvme::reservation::Issuer;
use ashlar_reactor::{CoreId, Instant};

use super::failed_flushes::FailedFlushes;
use super::origin::Origin;
use super::paths::HostPath;
use crate::WriteCache;
use crate::inventory::Permission;

/// Discovery or I/O controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControllerKind {
    /// Serves namespaces.
    Io,
    /// Serves the discovery log.
    Discovery,
}

/// Whether commands may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ControllerState {
    /// CC.EN is 0 or the controller is shut down. Only Fabrics commands are allowed.
    Disabled = 0,
    /// CSTS.RDY is 1.
    Ready = 1,
    /// The association has ended and no new commands start (PROTOCOL R9).
    Ended = 2,
}

/// Time of the last host activity seen by one core, in nanoseconds of the reactor clock. Each occupies its own cache
/// line and is written only by its core (NVME N7).
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Traffic(AtomicU64);

impl Traffic {
    /// Records that a command arrived.
    pub fn record(&self, now: Instant) {
        self.0.store(now.as_ns(), Ordering::Relaxed);
    }

    /// Returns the time of the last recorded activity.
    pub fn last(&self) -> Instant {
        Instant::from_ns(self.0.load(Ordering::Relaxed))
    }
}

/// Subsystem NQN and controller ID. Each subsystem has its own ID space.
pub(crate) type ControllerKey = (Nqn, Cntlid);

/// The host of a controller, as of its Connect command.
#[derive(Debug, Clone)]
pub struct Host {
    pub nqn: Nqn,
    pub id: HostId,
    pub permission: Permission,
}

/// The part of a controller that all cores can read. All other state stays on the owner core.
#[derive(Debug)]
pub struct ControllerShared {
    /// Controller ID: unique within the subsystem and allocated cyclically to delay reuse (NVME N6).
    pub cntlid: Cntlid,
    /// Discovery or I/O.
    pub kind: ControllerKind,
    /// Host NQN given at Connect.
    pub host_nqn: Nqn,
    /// Host identifier given at Connect.
    pub host_id: HostId,
    /// The host NQN and identifier in the form that reservations use.
    pub issuer: Issuer,
    sender: Sender,
    /// The host's permission at Connect. The association ends if it changes.
    pub permission: Permission,
    /// Subsystem NQN given at Connect.
    pub subsystem: Nqn,
    /// The core that runs the admin queue and the controller state machine.
    pub owner: CoreId,
    pub(crate) path: HostPath,
    pub(crate) origin: Origin,
    pub(crate) failed_flushes: FailedFlushes,
    is_abandoned: AtomicBool,
    state: AtomicU8,
    cancel: CancelToken,
    write_cache: AtomicBool,
    traffic: Box<[Traffic]>,
}

impl ControllerShared {
    /// Creates the state of a disabled controller.
    pub fn new(
        cntlid: Cntlid,
        kind: ControllerKind,
        host: Host,
        subsystem: Nqn,
        owner: CoreId,
        cores: usize,
    ) -> Self {
        static NEXT_SERIAL: AtomicU64 = AtomicU64::new(1);
        let controller = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        // Only an attachment's identifier stands for a boot. Another host can change its own while it runs.
        let boot = if is_attachment(&host.nqn) { host.id } else { HostId([0; 16]) };
        Self {
            cntlid,
            kind,
            sender: Sender { host: boot.qualified(&host.nqn).as_u128(), controller, failures_received: 0 },
            issuer: Issuer::new(host.id, &host.nqn),
            host_nqn: host.nqn,
            host_id: host.id,
            permission: host.permission,
            subsystem,
            owner,
            path: HostPath::default(),
            origin: Origin::default(),
            failed_flushes: FailedFlushes::default(),
            is_abandoned: AtomicBool::new(false),
            state: AtomicU8::new(ControllerState::Disabled as u8),
            cancel: CancelToken::default(),
            write_cache: AtomicBool::new(true),
            traffic: (0..cores).map(|_| Traffic::default()).collect(),
        }
    }

    /// Returns the host and this controller in the form that the backend uses.
    #[inline]
    pub fn sender(&self) -> Sender {
        Sender { failures_received: self.failed_flushes.received(), ..self.sender }
    }

    /// Returns whether the controller can run commands, and its host has not closed it.
    pub(crate) fn is_open(&self) -> bool {
        self.state() == ControllerState::Ready && !self.path.is_closed()
    }

    /// Returns the key that identifies the controller within the target.
    pub(crate) fn key(&self) -> ControllerKey {
        (self.subsystem.clone(), self.cntlid)
    }

    /// Creates a queue's token. Ending the controller cancels it immediately, even if the queue's core is stalled.
    pub(crate) fn new_queue_token(&self) -> CancelToken {
        self.cancel.child()
    }

    /// Returns the current state. Checked before each command starts.
    #[inline]
    pub fn state(&self) -> ControllerState {
        match self.state.load(Ordering::Acquire) {
            0 => ControllerState::Disabled,
            1 => ControllerState::Ready,
            _ => ControllerState::Ended,
        }
    }

    /// Sets the state, unless the association has ended.
    pub fn set_state(&self, state: ControllerState) {
        if state == ControllerState::Ended {
            self.cancel.cancel();
            self.path.release();
        }
        let next = |before| (before != ControllerState::Ended as u8).then_some(state as u8);
        // The update fails if the association has ended.
        let _ = self.state.try_update(Ordering::AcqRel, Ordering::Acquire, next);
    }

    /// Cancels all commands, because the host may have retried them. The owner core closes the connections later.
    pub(crate) fn abandon(&self) {
        self.set_state(ControllerState::Ended);
        self.is_abandoned.store(true, Ordering::Release);
    }

    /// Returns whether [`Self::abandon`] was called.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Acquire)
    }

    /// Returns the write cache setting, which is checked before each write and matters only for backends with a
    /// volatile cache. Always disabled if VWC was not reported, because the host then never flushes.
    #[inline]
    pub fn write_cache(&self) -> WriteCache {
        if self.write_cache.load(Ordering::Acquire) { WriteCache::Enabled } else { WriteCache::Disabled }
    }

    /// Enables or disables the write cache. Called only by the owner core.
    pub fn set_write_cache(&self, write_cache: WriteCache) {
        self.write_cache.store(write_cache == WriteCache::Enabled, Ordering::Release);
    }

    /// Returns the activity timestamp of `core`.
    pub fn traffic(&self, core: CoreId) -> Option<&Traffic> {
        self.traffic.get(core.index())
    }

    /// Returns the time of the last host activity on any core.
    pub fn last_activity(&self) -> Instant {
        self.traffic.iter().map(Traffic::last).max().unwrap_or_default()
    }
}
