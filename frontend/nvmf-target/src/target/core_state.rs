//! Per-core target state: namespaces, queues and the controllers that the core owns, and calls to other cores' state.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_backend::BackendError;
use ashlar_nvme::{Cntlid, Nqn, Nsid, Qid};
use ashlar_reactor::{CoreId, Instant, Notify, Reply, core_local};

use crate::backend::OpenBackend;
use crate::controller::{Access, ControllerKey, ControllerShared, ControllerState};
use crate::inventory::{Inventory, Namespace};
use crate::io::SharedNamespace;
use crate::target::association::{Association, ConnectedHost, Connection};
use crate::target::core_context::CoreContext;
use crate::target::hosts::HostTable;
use crate::target::metrics::NamespaceCounts;
use crate::target::namespaces::{ServedNamespace, SubsystemCore};
use crate::target::shared::TargetShared;
use crate::target::shares::ConnectionShares;
use crate::transport::acceptors::Acceptors;
use crate::transport::queue::{CloseReason, Queue};

/// One core's state for each target in the process, by target ID.
#[derive(Default)]
struct States(RefCell<BTreeMap<u64, Rc<dyn Any>>>);

/// Returns the current core's state for target `id`.
fn current<F: OpenBackend>(id: u64) -> Option<Rc<CoreState<F>>> {
    let state = Rc::clone(core_local::<States>().0.borrow().get(&id)?);
    state.downcast().ok()
}

impl TargetShared {
    /// Runs `function` on a core with that core's state. Yields `None` if the target has stopped there.
    pub(crate) fn run_on<F, T, Fut>(
        &self,
        core: CoreId,
        function: impl FnOnce(Rc<CoreState<F>>) -> Fut + Send + 'static,
    ) -> Reply<Option<T>>
    where
        F: OpenBackend,
        T: Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let id = self.id;
        self.cores.run_on(core, move || async move {
            match current::<F>(id) {
                Some(state) => Some(function(state).await),
                None => None,
            }
        })
    }
}

/// Namespaces that have been opened but are not in the inventory yet.
type OpenedNamespaces<B> = BTreeMap<(Nqn, Nsid), Rc<ServedNamespace<B>>>;

/// The state of one target on one data core.
pub(crate) struct CoreState<F: OpenBackend> {
    pub(crate) context: Rc<CoreContext>,
    pub(crate) shared: Arc<TargetShared>,
    pub(crate) queues: RefCell<Vec<Rc<Queue<F>>>>,
    pub(crate) associations: RefCell<BTreeMap<ControllerKey, Rc<Association<F>>>>,
    /// Empty except on the accepting core.
    pub(crate) hosts: HostTable,
    /// Likewise.
    pub(crate) shares: ConnectionShares,
    /// When the last stall was handled.
    pub(crate) stall_handled: Cell<Instant>,
    pub(crate) acceptors: Acceptors,
    pub(crate) lifecycle: Cell<Lifecycle>,
    /// Notified when a queue or association is added or removed.
    pub(crate) changed: Notify,
    discovery: Rc<SubsystemCore<F::Backend>>,
    subsystems: RefCell<BTreeMap<Nqn, Rc<SubsystemCore<F::Backend>>>>,
    opened: RefCell<OpenedNamespaces<F::Backend>>,
}

/// Whether the target is being stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    Running,
    Stopping,
}

impl<F: OpenBackend> CoreState<F> {
    /// Creates the current core's state and registers it for [`current`].
    pub(crate) fn install(id: CoreId, shared: Arc<TargetShared>) -> Rc<Self> {
        let state = Rc::new(Self {
            context: Rc::new(CoreContext::new(id, Arc::clone(&shared))),
            queues: RefCell::default(),
            associations: RefCell::default(),
            hosts: HostTable::default(),
            shares: ConnectionShares::default(),
            stall_handled: Cell::default(),
            acceptors: Acceptors::default(),
            discovery: SubsystemCore::empty(),
            lifecycle: Cell::new(Lifecycle::Running),
            changed: Notify::new(),
            subsystems: RefCell::default(),
            opened: RefCell::default(),
            shared,
        });
        let entry: Rc<dyn Any> = Rc::clone(&state) as Rc<dyn Any>;
        core_local::<States>().0.borrow_mut().insert(state.shared.id, entry);
        state
    }

    /// Unregisters this state.
    pub(crate) fn remove(&self) {
        let removed = core_local::<States>().0.borrow_mut().remove(&self.shared.id);
        drop(removed);
    }

    /// Opens a namespace. It is served once an inventory containing it is applied.
    pub(crate) async fn open(
        &self,
        subsystem: Nqn,
        namespace: Arc<Namespace>,
        storage: Arc<SharedNamespace<F>>,
        counts: Arc<NamespaceCounts>,
    ) -> Result<(), BackendError> {
        let nsid = namespace.nsid;
        let core = storage.open(self.context.id, namespace).await?;
        let served = ServedNamespace::new(core, self.context.id, counts);
        self.opened.borrow_mut().insert((subsystem, nsid), served);
        Ok(())
    }

    /// Discards a namespace that was opened but never served.
    pub(crate) fn discard_opened(&self, subsystem: &Nqn, nsid: Nsid) {
        let removed = self.opened.borrow_mut().remove(&(subsystem.clone(), nsid));
        drop(removed);
    }

    /// Returns a subsystem's namespaces on this core. The discovery subsystem has none.
    pub(crate) fn subsystem(&self, nqn: &Nqn) -> Option<Rc<SubsystemCore<F::Backend>>> {
        if nqn.is_discovery() {
            return Some(Rc::clone(&self.discovery));
        }
        self.subsystems.borrow().get(nqn).cloned()
    }

    /// Ends this core's associations with a subsystem.
    pub(crate) fn end_associations(&self, subsystem: &Nqn) {
        let mut associations: Vec<_> = self.associations.borrow().values().cloned().collect();
        associations.retain(|association| association.controller.shared().subsystem == *subsystem);
        for association in associations {
            association.end(CloseReason::Withdrawn);
        }
    }

    /// Switches to `inventory`, then waits for running commands on removed namespaces to finish.
    pub(crate) async fn apply(self: Rc<Self>, inventory: Arc<Inventory>) {
        let removed = self.replace_inventory(&inventory);
        let associations: Vec<_> = self.associations.borrow().values().cloned().collect();
        for association in associations {
            if association.controller.inventory_changed(&inventory) == Access::Revoked {
                association.end(CloseReason::Withdrawn);
            }
        }
        // Closing a queue only wakes its tasks, which remove it later.
        for queue in self.queues.borrow().iter() {
            queue.enforce_policy();
        }
        for served in removed {
            served.idle().await;
        }
    }

    fn replace_inventory(&self, inventory: &Arc<Inventory>) -> Vec<Rc<ServedNamespace<F::Backend>>> {
        let old = self.context.replace_inventory(Arc::clone(inventory));
        let mut removed = Vec::new();
        let mut subsystems = self.subsystems.borrow_mut();
        for (nqn, subsystem) in old.changed(inventory) {
            let Some(subsystem) = subsystem else {
                if let Some(core) = subsystems.remove(nqn) {
                    removed.extend(core.remove_all());
                }
                continue;
            };
            let core = subsystems.entry(nqn.clone()).or_insert_with(SubsystemCore::empty);
            for (nsid, namespace) in &subsystem.namespaces {
                if let Some(opened) = self.opened.borrow_mut().remove(&(nqn.clone(), *nsid)) {
                    removed.extend(core.insert(*nsid, opened));
                }
                if let Some(served) = core.namespace(*nsid) {
                    served.core.set_namespace(Arc::clone(namespace));
                }
            }
        }
        removed
    }

    /// Allocates a controller ID that is unused in the subsystem, cyclically to delay reuse. The ID modulo the core
    /// count identifies the owner core (NVME N6).
    pub(crate) fn next_cntlid(&self, nqn: &Nqn) -> Option<Cntlid> {
        let subsystem = self.subsystem(nqn)?;
        let cores = u32::try_from(self.shared.cores.count()).ok()?;
        // Each target has its own discovery subsystem, so those IDs cannot collide with another target's.
        let ids =
            if nqn.is_discovery() { 0..u32::from(Cntlid::RESERVED_FROM) } else { self.shared.cntlids() };
        // Find the lowest ID that maps to this core. ID 0 is never used.
        let core_index = u32::from(self.context.id.0);
        let first = ids.start.max(1);
        let first = first + (core_index + cores - first % cores) % cores;
        let associations = self.associations.borrow();
        let mut id = u32::from(subsystem.last_cntlid.get());
        for _ in 0..ids.len() as u32 / cores {
            let next = id + cores;
            id = if id >= first && next < ids.end { next } else { first };
            let cntlid = Cntlid(u16::try_from(id).ok()?);
            if !associations.contains_key(&(nqn.clone(), cntlid)) {
                subsystem.last_cntlid.set(cntlid.0);
                return Some(cntlid);
            }
        }
        None
    }

    pub(crate) fn add_queue(&self, queue: &Rc<Queue<F>>) {
        self.queues.borrow_mut().push(Rc::clone(queue));
        self.changed.notify_all();
    }

    /// Removes a drained queue and updates the connection counts.
    pub(crate) fn remove_queue(&self, queue: &Rc<Queue<F>>) {
        self.queues.borrow_mut().retain(|existing| !Rc::ptr_eq(existing, queue));
        let counts = &self.shared.connection_counts;
        let count =
            if queue.qid.is_admin() { counts.admin(self.context.id) } else { counts.io(self.context.id) };
        if let Some(count) = count {
            count.fetch_sub(1, Ordering::AcqRel);
        }
        counts.connections.fetch_sub(1, Ordering::AcqRel);
        self.changed.notify_all();
    }

    fn queues_of(&self, controller: &ControllerShared) -> Vec<Rc<Queue<F>>> {
        let queues = self.queues.borrow();
        let matching = queues.iter().filter(|queue| {
            !queue.qid.is_admin() && std::ptr::eq(Arc::as_ptr(&queue.controller), controller)
        });
        matching.cloned().collect()
    }

    /// Looks up an association owned by this core.
    pub(crate) fn association(&self, key: &ControllerKey) -> Option<Rc<Association<F>>> {
        self.associations.borrow().get(key).cloned()
    }

    /// Returns the association of a controller owned by this core, unless it has been removed.
    pub(crate) fn association_of(&self, controller: &Arc<ControllerShared>) -> Option<Rc<Association<F>>> {
        let association = self.association(&controller.key())?;
        // The ID may have been reused by a newer controller.
        Arc::ptr_eq(association.controller.shared(), controller).then_some(association)
    }

    /// Lists this core's controllers that have not ended.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        self.associations.borrow().values().filter_map(|association| association.connection()).collect()
    }

    /// Returns the hosts of this core's controllers that have I/O queues.
    pub(crate) fn connected(&self) -> BTreeSet<ConnectedHost> {
        let associations = self.associations.borrow();
        let connected = associations.values().filter(|association| association.has_io());
        connected.map(|association| association.host()).collect()
    }

    /// Returns whether this core owns a controller of `host` for `subsystem`, including an ended one with commands
    /// still in flight.
    pub(crate) fn has_host(&self, subsystem: &Nqn, host: &Nqn) -> bool {
        let associations = self.associations.borrow();
        let mut controllers = associations.values().map(|association| association.controller.shared());
        controllers.any(|shared| shared.subsystem == *subsystem && shared.host_nqn == *host)
    }

    /// Closes a controller's I/O queues on this core and waits for their commands to finish.
    pub(crate) async fn drain_io_queues(self: Rc<Self>, controller: Arc<ControllerShared>) {
        let queues = self.queues_of(&controller);
        for queue in &queues {
            queue.close(CloseReason::ControllerEnded);
        }
        drop(queues);
        while !self.queues_of(&controller).is_empty() {
            self.changed.notified().await;
        }
    }

    /// Looks up an I/O queue of a controller on this core.
    pub(crate) fn io_queue(&self, controller: &ControllerShared, qid: Qid) -> Option<Rc<Queue<F>>> {
        self.queues_of(controller).into_iter().find(|queue| queue.qid == qid)
    }

    /// Returns whether the target has finished stopping on this core.
    pub(crate) fn is_stopped(&self) -> bool {
        self.lifecycle.get() == Lifecycle::Stopping && self.is_empty()
    }

    /// Returns whether this core has no queues or associations.
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.borrow().is_empty() && self.associations.borrow().is_empty()
    }

    /// Stops accepting connections, closes all queues and waits for them to drain.
    pub(crate) async fn stop(self: Rc<Self>) {
        self.lifecycle.set(Lifecycle::Stopping);
        self.acceptors.remove_all();
        while !self.is_empty() {
            self.close_all(CloseReason::Withdrawn);
            self.changed.notified().await;
        }
        self.changed.notify_all();
        let subsystems = std::mem::take(&mut *self.subsystems.borrow_mut());
        let served: Vec<_> = subsystems.values().flat_map(|subsystem| subsystem.all()).collect();
        for served in served {
            served.idle().await;
        }
        self.opened.borrow_mut().clear();
        self.remove();
    }

    /// Closes every queue on this core, discarding commands that have not started.
    pub(crate) fn close_all(&self, reason: CloseReason) {
        let queues = self.queues.borrow().clone();
        for queue in queues {
            if queue.qid.is_admin() {
                queue.controller.set_state(ControllerState::Ended);
            }
            queue.close(reason);
        }
    }
}
