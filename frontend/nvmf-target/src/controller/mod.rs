//! The controller state machine and all admin commands. Has no sockets or tasks; the owner core drives it.
//!
//! # Lifecycle
//!
//! When a host connects an admin queue, [`connect::check_admin`] validates the request and the transport creates a
//! controller with a new ID ([`Controller::new`]). Existing associations of the same host are unaffected (NVME N6). The
//! controller lives on the core that owns the admin queue; other cores read its state from [`ControllerShared`].
//!
//! Until the host sets CC.EN, only Property Get and Set are allowed and other commands fail with Command Sequence
//! Error. Setting CC.EN makes the controller ready immediately, and I/O queues may connect
//! ([`Controller::admit_io_queue`]). [`Controller::execute`] completes admin commands immediately, except that an
//! Asynchronous Event Request waits for an event, an Abort for the core that owns the command, and the Reservation
//! Persistence feature for the backend. None outlives the controller.
//!
//! Clearing CC.EN or setting CC.SHN stops the controller. The shared state changes first, so no core starts another
//! command. The transport then aborts, closes and releases each I/O queue ([`Controller::release_io_queue`]). CSTS.RDY
//! and CSTS.SHST report completion only after the last release. The admin queue stays connected, and the host may
//! re-enable the controller within two minutes.
//!
//! The association ends permanently ([`Controller::end`]) when the admin queue disconnects, [`Controller::expires_at`]
//! passes, or the host loses access to the subsystem ([`Access::Revoked`]).
//!
//! Configuration changes arrive as new immutable inventories. [`Controller::inventory_changed`] raises events only for
//! differences visible to this host (NVME N13).
//!
//! | module | contents |
//! |---|---|
//! | [`connect`] | Connect validation |
//! | `binding` | what the controller knows about its transport |
//! | `property`, `registers` | CAP, VS, CC, CSTS, CRTO |
//! | `execute`, `reply` | dispatch by opcode; the result of a command |
//! | `identify` | Identify, by CNS |
//! | `logs` | Get Log Page, by LID |
//! | [`discovery`] | discovery log entries |
//! | `features`, `feature_values` | Get and Set Features, by FID |
//! | `events` | Asynchronous Event Requests and event masking |
//! | `reservations`, `persistence` | reservation notifications and features |
//! | `abort` | Abort |
//! | `changes`, `change_logs` | change notifications for inventory updates |
//! | `keep_alive` | association timeouts |
//! | `origin`, `failed_flushes` | whether the host has rebooted, and has been told of lost writes |

mod abort;
mod binding;
mod change_logs;
mod changes;
pub mod connect;
pub mod discovery;
mod events;
mod execute;
mod failed_flushes;
mod feature_values;
mod features;
mod health;
mod identify;
mod keep_alive;
mod logs;
pub(crate) mod origin;
mod paths;
mod persistence;
mod property;
mod queues;
mod registers;
mod reply;
mod reservations;
mod shared;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_nvme::Status;
use ashlar_nvme::ids::{Nsid, Qid};
use ashlar_reactor::Instant;

use crate::inventory::{Inventory, Namespace, Subsystem};
use crate::{WriteCache, limits};
use change_logs::{AnaCounts, ChangedNamespaces};
use discovery::DiscoveryView;
use events::Events;
use feature_values::Features;
use logs::errors::ErrorLog;
use logs::notifications::Notifications;
use registers::Registers;

pub(crate) use binding::AdminConnection;
pub use binding::Binding;
pub use health::{HealthCounters, HealthSource};
pub use logs::errors::CommandError;
pub use persistence::PersistenceFeature;
pub use property::PropertyEffect;
pub use queues::{AbortFuture, Aborted, Queues};
pub use reply::AdminReply;
pub(crate) use shared::ControllerKey;
pub use shared::{ControllerKind, ControllerShared, ControllerState, Host, Traffic};

/// Parameters for creating a controller.
pub struct ControllerSettings {
    pub inventory: Arc<Inventory>,
    /// KATO requested at Connect, in milliseconds ([`connect::AdminAdmission::kato_ms`]).
    pub kato_ms: u32,
    /// The transport of the admin queue.
    pub binding: Binding,
    /// Local address of the admin connection, which discovery reports for wildcard portals (NVME N13).
    pub local_address: SocketAddr,
    /// Access to the controller's queues, for Abort.
    pub queues: Rc<dyn Queues>,
    /// Source of the SMART log counters and of namespace utilization.
    pub health: Rc<dyn HealthSource>,
    /// Access to the Reservation Persistence feature.
    pub persistence: Rc<dyn PersistenceFeature>,
    /// The clock: [`ashlar_reactor::now`].
    pub now: fn() -> Instant,
}

/// Whether a connected host still has access to its subsystem.
#[must_use = "a controller whose host lost access has to be ended"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The host has access.
    Granted,
    /// The subsystem was removed or the host is no longer allowed. The association must be ended.
    Revoked,
}

/// Whether Identify Controller reports a volatile write cache (VWC). Fixed for the controller's lifetime, because hosts
/// read it only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReportedCache {
    Present,
    Absent,
}

/// A controller, on its owner core.
pub struct Controller {
    shared: Arc<ControllerShared>,
    inventory: RefCell<Arc<Inventory>>,
    binding: Binding,
    local_address: SocketAddr,
    queues: Rc<dyn Queues>,
    health: Rc<dyn HealthSource>,
    persistence: Rc<dyn PersistenceFeature>,
    now: fn() -> Instant,
    created: Instant,
    registers: Cell<Registers>,
    reported_cache: ReportedCache,
    kato_ms: Cell<u32>,
    features: RefCell<Features>,
    io_queues: RefCell<BTreeSet<Qid>>,
    aborts: Cell<usize>,
    events: Events,
    errors: RefCell<ErrorLog>,
    notifications: RefCell<Notifications>,
    changed: RefCell<ChangedNamespaces>,
    ana: RefCell<AnaCounts>,
    discovery: RefCell<DiscoveryView>,
}

impl Controller {
    /// Creates a disabled controller for a newly connected host.
    pub fn new(shared: Arc<ControllerShared>, settings: ControllerSettings) -> Rc<Controller> {
        let now = (settings.now)();
        let namespaces = settings.inventory.subsystems.get(&shared.subsystem).map(|s| &s.namespaces);
        // Report a cache for an empty subsystem too. A namespace added later may have one, and if the host never
        // flushed, every write would have to be durable.
        let cached = namespaces.is_some_and(|all| {
            all.is_empty() || all.values().any(|namespace| namespace.backend.volatile_cache)
        });
        let reported_cache = if cached { ReportedCache::Present } else { ReportedCache::Absent };
        let entries = match shared.kind {
            ControllerKind::Discovery => discovery::entries(
                &settings.inventory,
                &shared.host_nqn,
                settings.binding,
                settings.local_address,
            ),
            ControllerKind::Io => Vec::new(),
        };
        let discovery = DiscoveryView { entries, generation: settings.inventory.revision };
        let controller = Controller {
            inventory: RefCell::new(settings.inventory),
            binding: settings.binding,
            local_address: settings.local_address,
            queues: settings.queues,
            health: settings.health,
            persistence: settings.persistence,
            now: settings.now,
            created: now,
            registers: Cell::new(Registers::new(now)),
            reported_cache,
            kato_ms: Cell::new(keep_alive::granted_ms(settings.kato_ms)),
            features: RefCell::default(),
            io_queues: RefCell::default(),
            aborts: Cell::new(0),
            events: Events::default(),
            errors: RefCell::default(),
            notifications: RefCell::default(),
            changed: RefCell::default(),
            ana: RefCell::default(),
            discovery: RefCell::new(discovery),
            shared,
        };
        controller.reset_write_cache();
        Rc::new(controller)
    }

    /// Returns the state shared with other cores.
    pub fn shared(&self) -> &Arc<ControllerShared> {
        &self.shared
    }

    /// Ends the association: no new commands start, and pending Asynchronous Event Requests are aborted. Idempotent.
    pub fn end(&self) {
        self.shared.set_state(ControllerState::Ended);
        self.events.abort_requests();
    }

    /// Returns when the association expires unless the host sends more traffic, or `None` if it never does. Call it
    /// again at that time and after every Property Set and Set Features, because the deadline may have moved. A stalled
    /// core must process pending input first (NVME N7).
    pub fn expires_at(&self) -> Option<Instant> {
        if self.shared.state() == ControllerState::Ended {
            return None;
        }
        let last_activity = self.shared.last_activity().max(self.created);
        let idle_timeout = keep_alive::idle_timeout(self.kato_ms.get(), self.shared.kind);
        let idle_deadline = idle_timeout.map(|timeout| last_activity + timeout);
        let disabled_deadline =
            self.registers.get().disabled_since().map(|since| since + limits::DISABLED_ASSOCIATION_TIMEOUT);
        idle_deadline.into_iter().chain(disabled_deadline).min()
    }

    /// Returns the granted KATO in milliseconds; 0 means disabled.
    pub fn kato_ms(&self) -> u32 {
        self.kato_ms.get()
    }

    /// Records a failed command from any queue in the error log.
    pub fn record_error(&self, error: CommandError) {
        self.errors.borrow_mut().record(error, self.binding.trtype);
    }

    /// Performs a Controller Level Reset (NVMe Base 2.0 §3.7.2). The keep-alive timeout belongs to the association and
    /// is preserved.
    fn reset(&self) {
        self.features.replace(Features::default());
        self.events.reset();
        self.notifications.take();
        self.changed.replace(ChangedNamespaces::default());
        self.reset_write_cache();
    }

    /// Disables the write cache unless VWC was reported. Without VWC the host never flushes, so writes to a cached
    /// namespace added later must be durable immediately.
    fn reset_write_cache(&self) {
        self.shared.set_write_cache(match self.reported_cache {
            ReportedCache::Present => WriteCache::Enabled,
            ReportedCache::Absent => WriteCache::Disabled,
        });
    }

    /// Returns this controller's subsystem from the current inventory.
    fn subsystem(&self) -> Option<Arc<Subsystem>> {
        self.inventory.borrow().subsystems.get(&self.shared.subsystem).cloned()
    }

    /// Returns whether the host still has the access to the subsystem that it connected with.
    pub fn access(&self) -> Access {
        let allowed = |subsystem: Arc<Subsystem>| {
            subsystem.hosts.permission(&self.shared.host_nqn) == Some(self.shared.permission)
                && subsystem.security.admits_boot(&self.shared.host_nqn, self.shared.host_id)
        };
        if self.is_discovery() || self.subsystem().is_some_and(allowed) {
            Access::Granted
        } else {
            Access::Revoked
        }
    }

    fn namespace(&self, nsid: Nsid) -> Option<Arc<Namespace>> {
        self.inventory.borrow().subsystems.get(&self.shared.subsystem)?.namespaces.get(&nsid).cloned()
    }

    /// Returns the namespace, or Invalid Namespace or Format if `nsid` is not active.
    fn active_namespace(&self, nsid: Nsid) -> Result<Arc<Namespace>, Status> {
        self.namespace(nsid).ok_or(Status::INVALID_NAMESPACE_OR_FORMAT)
    }

    fn is_discovery(&self) -> bool {
        self.shared.kind == ControllerKind::Discovery
    }
}
