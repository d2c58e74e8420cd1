//! The public handle for starting, reconfiguring, inspecting and stopping a target.
//!
//! Each change builds a new inventory and sends it to every core. It completes when all cores have applied it and no
//! command is running on a removed namespace. A lock, taken only by control threads, ensures that all cores see changes
//! in the same order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_auth::dhchap::Algorithms;
use ashlar_auth::{SecurityPolicy, WorkerPool};
use ashlar_nvme::reservation::{Effects, Reservations};
use ashlar_nvme::{Nqn, Nsid};
use ashlar_reactor::numa::Topology;
use ashlar_reactor::{CoresHandle, Reply};
use parking_lot::{Mutex, MutexGuard};

use crate::backend::OpenBackend;
use crate::inventory::{AnaState, HostAccess, Inventory, Namespace, Portal, RemoteSubsystem, Subsystem};
use crate::io::SharedNamespace;
use crate::limits::Limits;
use crate::target::association::{ConnectedHost, Connection};
use crate::target::black_hole::BlockedPath;
use crate::target::change::{ChangeError, NewNamespace, NewSubsystem, check_size};
use crate::target::core_state::CoreState;
use crate::target::metrics::{CoreCounts, CoreMetrics, Counts, Metrics, NamespaceCounts, NamespaceMetrics};
use crate::target::refused_boots::RefusedBoot;
use crate::target::shared::{ACCEPT_CORE, TargetShared};
use crate::target::shares::ConnectionShortage;
use crate::target::watchdog::run_watchdog;
use crate::transport::accept;

/// Cloneable handle to a target running on the data cores. The target runs until [`Target::stop`].
pub struct Target<F: OpenBackend> {
    shared: Arc<TargetShared>,
    control: Arc<Mutex<ControlState<F>>>,
}

impl<F: OpenBackend> Clone for Target<F> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), control: Arc::clone(&self.control) }
    }
}

impl<F: OpenBackend> std::fmt::Debug for Target<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target").field("cores", &self.shared.cores.count()).finish_non_exhaustive()
    }
}

/// State accessed only by control threads.
struct ControlState<F: OpenBackend> {
    inventory: Arc<Inventory>,
    /// Namespaces being opened, whose NSIDs, UUIDs and NGUIDs are reserved.
    opening: Vec<(Nqn, Arc<Namespace>)>,
    storage: BTreeMap<(Nqn, Nsid), NamespaceStorage<F>>,
    /// Per-core counters of removed namespaces, retained so that totals never decrease.
    removed: Vec<Counts>,
    stopped: bool,
}

struct NamespaceStorage<F: OpenBackend> {
    storage: Arc<SharedNamespace<F>>,
    counts: Arc<NamespaceCounts>,
}

impl<F: OpenBackend> ControlState<F> {
    fn remove_storage(&mut self, nqn: &Nqn) {
        let removed = &mut self.removed;
        self.storage.retain(|(subsystem, _), storage| {
            if subsystem != nqn {
                return true;
            }
            for (sum, counts) in removed.iter_mut().zip(storage.counts.snapshot()) {
                *sum += &Counts { in_flight: 0, ..counts };
            }
            false
        });
    }
}

/// Pending replies from all cores.
type Replies = Vec<Reply<Option<()>>>;

async fn await_all(replies: Replies) -> Result<(), ChangeError> {
    for reply in replies {
        reply.await?.ok_or(ChangeError::Stopped)?;
    }
    Ok(())
}

impl<F: OpenBackend> Target<F> {
    /// Starts a target with no subsystems or portals.
    pub async fn start(cores: CoresHandle) -> Result<Self, ChangeError> {
        Self::start_with(cores, Limits::default()).await
    }

    /// Like [`Target::start`], with custom limits.
    pub async fn start_with(cores: CoresHandle, limits: Limits) -> Result<Self, ChangeError> {
        let shared = TargetShared::new(cores, limits, WorkerPool::start().map_err(ChangeError::Workers)?);
        let control = ControlState {
            inventory: Arc::default(),
            opening: Vec::new(),
            storage: BTreeMap::new(),
            removed: vec![Counts::default(); shared.cores.count()],
            stopped: false,
        };
        let mut replies = Vec::new();
        for core in shared.cores.ids() {
            let core_shared = Arc::clone(&shared);
            replies.push(shared.cores.run_on(core, move || async move {
                let state = CoreState::<F>::install(core, core_shared);
                ashlar_reactor::spawn(run_watchdog(state));
            }));
        }
        for reply in replies {
            reply.await?;
        }
        Ok(Self { shared, control: Arc::new(Mutex::new(control)) })
    }

    fn control(&self) -> MutexGuard<'_, ControlState<F>> {
        self.control.lock()
    }

    /// Applies `change` to the inventory and sends the result to every core, preserving the order of changes.
    fn publish(
        &self,
        change: impl FnOnce(&mut Inventory, &mut ControlState<F>) -> Result<(), ChangeError>,
    ) -> Result<Replies, ChangeError> {
        let mut control = self.control();
        if control.stopped {
            return Err(ChangeError::Stopped);
        }
        let mut inventory = Inventory::clone(&control.inventory);
        change(&mut inventory, &mut control)?;
        inventory.revision += 1;
        control.inventory = Arc::new(inventory);
        let inventory = &control.inventory;
        let apply = |core| {
            let inventory = Arc::clone(inventory);
            self.shared.run_on(core, move |state: Rc<CoreState<F>>| state.apply(inventory))
        };
        Ok(self.shared.cores.ids().map(apply).collect())
    }

    /// Sets the range from which each NVM subsystem allocates controller IDs. It needs at least one ID per core.
    /// Targets that serve the same subsystem need disjoint ranges (NVMe Base 2.0 §3.1.1).
    pub fn set_controller_ids(&self, ids: &Range<u16>) {
        self.shared.set_cntlids(ids);
    }

    pub fn inventory(&self) -> Arc<Inventory> {
        Arc::clone(&self.control().inventory)
    }

    /// Adds a subsystem with no namespaces.
    pub async fn add_subsystem(&self, new: NewSubsystem) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            let subsystem = new.check(inventory)?;
            inventory.subsystems.insert(subsystem.nqn.clone(), Arc::new(subsystem));
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Removes a subsystem and its namespaces, disconnects its hosts, and waits for its running commands on all cores.
    pub async fn remove_subsystem(&self, nqn: &Nqn) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, control| {
            inventory.subsystems.remove(nqn).ok_or_else(|| ChangeError::NoSubsystem(nqn.clone()))?;
            control.remove_storage(nqn);
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Sets the hosts allowed to connect to a subsystem, and disconnects all others.
    pub async fn set_hosts(&self, nqn: &Nqn, hosts: HostAccess) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            let subsystem = subsystem_mut(inventory, nqn)?;
            subsystem.hosts = hosts;
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Moves a subsystem to another project. Established connections stay in the share of the old one.
    pub async fn set_project(&self, nqn: &Nqn, project: &str) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            subsystem_mut(inventory, nqn)?.project = project.to_owned();
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Sets the security policy of a subsystem, or of discovery if `nqn` is the well-known discovery NQN. Closes the
    /// connections that do not satisfy it (NVME N21).
    pub async fn set_security(
        &self,
        nqn: &Nqn,
        security: impl Into<Arc<SecurityPolicy>>,
    ) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            if nqn.is_discovery() {
                inventory.discovery_security = security.into();
            } else {
                subsystem_mut(inventory, nqn)?.security = security.into();
            }
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Combines [`Self::set_hosts`] and [`Self::set_security`] atomically. Separate calls, in either order, can leave a
    /// host allowed without its keys in between.
    pub async fn set_access(
        &self,
        nqn: &Nqn,
        hosts: HostAccess,
        security: impl Into<Arc<SecurityPolicy>>,
    ) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            let subsystem = subsystem_mut(inventory, nqn)?;
            subsystem.hosts = hosts;
            subsystem.security = security.into();
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Sets the algorithms for future DH-HMAC-CHAP transactions on all subsystems.
    pub async fn set_dhchap_algorithms(&self, algorithms: Algorithms) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            inventory.dhchap_algorithms = Arc::new(algorithms);
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Ends all controllers of a subsystem. Their hosts may reconnect.
    pub async fn disconnect_hosts(&self, nqn: &Nqn) -> Result<(), ChangeError> {
        let disconnect = |core| {
            let nqn = nqn.clone();
            self.shared
                .run_on(core, move |state: Rc<CoreState<F>>| async move { state.end_associations(&nqn) })
        };
        let replies: Replies = self.shared.cores.ids().map(disconnect).collect();
        await_all(replies).await
    }

    /// Adds a namespace backed by `opener`, and notifies hosts with an asynchronous event.
    pub async fn add_namespace(&self, nqn: &Nqn, new: NewNamespace, opener: F) -> Result<(), ChangeError> {
        let cores = self.shared.cores.count();
        let namespace = self.reserve(nqn, new, &opener)?;
        let opened = NamespaceStorage {
            storage: SharedNamespace::new(opener, cores),
            counts: NamespaceCounts::new(cores),
        };
        let result = match self.open_on_all_cores(nqn, &namespace, &opened).await {
            Ok(()) => self.publish(|inventory, control| {
                let subsystem = subsystem_mut(inventory, nqn)?;
                subsystem.namespaces.insert(namespace.nsid, Arc::clone(&namespace));
                control.storage.insert((nqn.clone(), namespace.nsid), opened);
                Ok(())
            }),
            Err(error) => Err(error),
        };
        self.control().opening.retain(|(_, opening)| !Arc::ptr_eq(opening, &namespace));
        match result {
            Ok(replies) => await_all(replies).await,
            Err(error) => {
                // Report the original error, not a cleanup failure.
                let _ = self.discard_on_all_cores(nqn, namespace.nsid).await;
                Err(error)
            }
        }
    }

    /// Closes a namespace that was opened but could not be added.
    async fn discard_on_all_cores(&self, nqn: &Nqn, nsid: Nsid) -> Result<(), ChangeError> {
        let discard = |core| {
            let nqn = nqn.clone();
            self.shared
                .run_on(core, move |state: Rc<CoreState<F>>| async move { state.discard_opened(&nqn, nsid) })
        };
        let replies: Replies = self.shared.cores.ids().map(discard).collect();
        await_all(replies).await
    }

    /// Validates a new namespace, and reserves its NSID, UUID and NGUID while it is being opened.
    fn reserve(&self, nqn: &Nqn, new: NewNamespace, opener: &F) -> Result<Arc<Namespace>, ChangeError> {
        let mut control = self.control();
        if control.stopped {
            return Err(ChangeError::Stopped);
        }
        if !control.inventory.subsystems.contains_key(nqn) {
            return Err(ChangeError::NoSubsystem(nqn.clone()));
        }
        let served = control.inventory.subsystems.iter();
        let served =
            served.flat_map(|(nqn, subsystem)| subsystem.namespaces.values().map(move |other| (nqn, other)));
        let opening = control.opening.iter().map(|(nqn, other)| (nqn, other));
        let namespace = Arc::new(new.check(nqn, opener, served.chain(opening))?);
        control.opening.push((nqn.clone(), Arc::clone(&namespace)));
        Ok(namespace)
    }

    async fn open_on_all_cores(
        &self,
        nqn: &Nqn,
        namespace: &Arc<Namespace>,
        opened: &NamespaceStorage<F>,
    ) -> Result<(), ChangeError> {
        let nsid = namespace.nsid;
        let open = |core| {
            let nqn = nqn.clone();
            let namespace = Arc::clone(namespace);
            let storage = Arc::clone(&opened.storage);
            let counts = Arc::clone(&opened.counts);
            self.shared.run_on(core, move |state: Rc<CoreState<F>>| async move {
                state.open(nqn, namespace, storage, counts).await
            })
        };
        let replies: Vec<_> = self.shared.cores.ids().map(open).collect();
        let mut result = Ok(());
        for reply in replies {
            let outcome = reply.await?.ok_or(ChangeError::Stopped)?;
            if let Err(source) = outcome {
                result = Err(ChangeError::Open { nsid, source });
            }
        }
        result
    }

    /// Resizes a namespace within the capacity of its backend, and notifies hosts.
    pub async fn resize_namespace(&self, nqn: &Nqn, nsid: Nsid, blocks: u64) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, control| {
            let info =
                control.storage.get(&(nqn.clone(), nsid)).map(|storage| storage.storage.opener().info());
            change_namespace(inventory, nqn, nsid, |namespace| {
                let backend = info.unwrap_or(namespace.backend);
                namespace.blocks = check_size(nsid, namespace.lba, Some(blocks), &backend)?;
                namespace.backend = backend;
                Ok(())
            })
        })?;
        await_all(replies).await
    }

    /// Sets the ANA state of a namespace on this target, and notifies hosts.
    pub async fn set_ana_state(&self, nqn: &Nqn, nsid: Nsid, state: AnaState) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            change_namespace(inventory, nqn, nsid, |namespace| {
                namespace.ana_state = state;
                Ok(())
            })
        })?;
        await_all(replies).await
    }

    /// Advertises reservations for a namespace, whose backend must implement them, and notifies hosts.
    pub async fn enable_reservations(&self, nqn: &Nqn, nsid: Nsid) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            change_namespace(inventory, nqn, nsid, |namespace| {
                namespace.supports_reservations = true;
                Ok(())
            })
        })?;
        await_all(replies).await
    }

    /// Changes the name that hosts see in Identify Namespace.
    pub async fn rename_namespace(&self, nqn: &Nqn, nsid: Nsid, name: &str) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            change_namespace(inventory, nqn, nsid, |namespace| {
                namespace.name = Some(name.to_owned());
                Ok(())
            })
        })?;
        await_all(replies).await
    }

    /// Makes all cores check commands against `reservations`, and applies `effects` to the connected hosts. On return,
    /// no write that the reservations forbid or that `effects` aborts can take effect any more (NVME N26). Cores apply
    /// calls in the order in which they were first polled.
    pub async fn enforce_reservations(
        &self,
        nqn: &Nqn,
        nsid: Nsid,
        reservations: &Arc<Reservations>,
        effects: &Effects,
    ) -> Result<(), ChangeError> {
        super::reservations::enforce::<F>(&self.shared, nqn, nsid, reservations, effects).await
    }

    /// Sets whether more subsystems are still being loaded. If so, a Connect to an unknown subsystem is retryable;
    /// otherwise Linux stops reconnecting permanently (NVME N12).
    pub async fn set_incomplete(&self, is_incomplete: bool) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            inventory.is_incomplete = is_incomplete;
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Sets the remote subsystems listed by discovery and the base of this target's PORTIDs. Notifies hosts whose
    /// discovery log changes.
    pub async fn set_remote_subsystems(
        &self,
        remote_subsystems: BTreeMap<Nqn, RemoteSubsystem>,
        port_id_base: u16,
    ) -> Result<(), ChangeError> {
        let before = self.inventory();
        if *before.remote_subsystems == remote_subsystems && before.port_id_base == port_id_base {
            return Ok(());
        }
        let replies = self.publish(|inventory, _| {
            inventory.remote_subsystems = Arc::new(remote_subsystems);
            inventory.port_id_base = port_id_base;
            Ok(())
        })?;
        await_all(replies).await
    }

    /// Starts listening on a portal and returns the bound address. Port 0 selects a free port.
    pub async fn add_portal(&self, portal: Portal) -> Result<SocketAddr, ChangeError> {
        let taken = |inventory: &Inventory, address: &SocketAddr| {
            inventory.portals.iter().any(|existing| existing.listen == *address)
        };
        if taken(&self.inventory(), &portal.listen) {
            return Err(ChangeError::PortalExists(portal.listen));
        }
        let nic_nodes = Topology::system().address_nodes();
        let listen = move |state: Rc<CoreState<F>>| async move { accept::listen(&state, portal, nic_nodes) };
        let bound = self.shared.run_on(ACCEPT_CORE, listen).await?.ok_or(ChangeError::Stopped)?;
        let listen = bound.map_err(|source| ChangeError::Listen { address: portal.listen, source })?;
        let replies = self.publish(|inventory, _| {
            inventory.portals.push(Portal { listen, ..portal });
            Ok(())
        })?;
        await_all(replies).await?;
        Ok(listen)
    }

    /// Stops listening on all portals but those in `port_ids`, which maps their bound addresses to their new PORTIDs.
    /// Established connections stay open.
    pub async fn retain_portals(&self, port_ids: BTreeMap<SocketAddr, u16>) -> Result<(), ChangeError> {
        let replies = self.publish(|inventory, _| {
            let renumber =
                |portal: &Portal| Some(Portal { port_id: *port_ids.get(&portal.listen)?, ..*portal });
            inventory.portals = inventory.portals.iter().filter_map(renumber).collect();
            Ok(())
        })?;
        await_all(replies).await?;
        let kept = Vec::from_iter(port_ids.into_keys());
        let close = move |state: Rc<CoreState<F>>| async move { state.acceptors.retain(&kept) };
        self.shared.run_on(ACCEPT_CORE, close).await?.ok_or(ChangeError::Stopped)
    }

    /// Returns a number that changes after the result of [`Self::connected`] has changed. Wakes no core.
    pub fn connection_generation(&self) -> u64 {
        self.shared.connection_generation()
    }

    /// Waits until [`Self::connection_generation`] differs from `generation`. Only one task may wait at a time.
    pub async fn wait_for_connection_change(&self, generation: u64) {
        self.shared.wait_for_connection_change(generation).await
    }

    /// Returns the hosts that have I/O queues, regardless of ANA state.
    pub async fn connected(&self) -> Result<BTreeSet<ConnectedHost>, ChangeError> {
        let query =
            |core| self.shared.run_on(core, |state: Rc<CoreState<F>>| async move { state.connected() });
        let mut connected = BTreeSet::new();
        for reply in self.shared.cores.ids().map(query).collect::<Vec<_>>() {
            connected.append(&mut reply.await?.ok_or(ChangeError::Stopped)?);
        }
        Ok(connected)
    }

    /// Lists all controllers, including discovery controllers, ordered by subsystem and host.
    pub async fn connections(&self) -> Result<Vec<Connection>, ChangeError> {
        let query =
            |core| self.shared.run_on(core, |state: Rc<CoreState<F>>| async move { state.connections() });
        let mut connections = Vec::new();
        for reply in self.shared.cores.ids().map(query).collect::<Vec<_>>() {
            connections.append(&mut reply.await?.ok_or(ChangeError::Stopped)?);
        }
        connections.sort();
        Ok(connections)
    }

    /// Returns the paths that drop data (NVME N18). Wakes no core.
    pub fn black_holes(&self) -> Vec<BlockedPath> {
        self.shared.black_holes.lock().current(ashlar_reactor::clock::read())
    }

    /// Waits until a boot has been refused an exclusive attachment, and returns all since the last call. Only one task
    /// may wait at a time.
    pub async fn refused_boots(&self) -> BTreeSet<RefusedBoot> {
        self.shared.refused_boots.take().await
    }

    /// Returns why connections have recently been refused, if it was for lack of them (NVME N27). Wakes no core.
    pub fn connection_shortage(&self) -> Option<ConnectionShortage> {
        self.shared.recent_shortage(ashlar_reactor::clock::read())
    }

    /// Returns whether `host` is connected to `subsystem` or still has commands in flight. If its access was revoked
    /// before this call and the result is false, it can issue no further writes.
    pub async fn has_host(&self, subsystem: &Nqn, host: &Nqn) -> Result<bool, ChangeError> {
        let query = |core| {
            let subsystem = subsystem.clone();
            let host = host.clone();
            let check = move |state: Rc<CoreState<F>>| async move { state.has_host(&subsystem, &host) };
            self.shared.run_on(core, check)
        };
        let mut found = false;
        for reply in self.shared.cores.ids().map(query).collect::<Vec<_>>() {
            found |= reply.await?.ok_or(ChangeError::Stopped)?;
        }
        Ok(found)
    }

    /// Returns a snapshot of all counters.
    pub fn metrics(&self) -> Metrics {
        self.metrics_where(|_| true)
    }

    /// Like [`Self::metrics`], but leaves out a namespace on each core on which it has never completed a read, write or
    /// flush. Much cheaper if most have not, as on the inaccessible paths of a cluster.
    pub fn active_metrics(&self) -> Metrics {
        self.metrics_where(CoreCounts::is_active)
    }

    fn metrics_where(&self, is_included: fn(&CoreCounts) -> bool) -> Metrics {
        let control = self.control();
        let mut cores = control.removed.clone();
        let mut namespaces = Vec::new();
        for ((nqn, nsid), storage) in &control.storage {
            if !storage.counts.cores().iter().any(is_included) {
                continue;
            }
            let subsystem = control.inventory.subsystems.get(nqn);
            let Some(namespace) = subsystem.and_then(|subsystem| subsystem.namespaces.get(nsid)) else {
                continue;
            };
            let mut counts = Counts::default();
            for (sum, core) in cores.iter_mut().zip(storage.counts.cores()) {
                if is_included(core) {
                    let core_counts = core.snapshot();
                    *sum += &core_counts;
                    counts += &core_counts;
                }
            }
            namespaces.push(NamespaceMetrics {
                subsystem: nqn.clone(),
                nsid: *nsid,
                uuid: namespace.uuid,
                bytes: namespace.blocks << namespace.lba.shift(),
                counts,
            });
        }
        let connection_counts = &self.shared.connection_counts;
        let cores = connection_counts.per_core().into_iter().zip(cores);
        Metrics {
            namespaces,
            cores: cores.map(|(queues, counts)| CoreMetrics { queues, counts }).collect(),
            connections: connection_counts.connections.load(Ordering::Acquire),
            refused: connection_counts.refused.load(Ordering::Relaxed),
            authentication: self.shared.authentication.snapshot(),
        }
    }

    /// Disconnects all hosts, stops the target and waits for all started commands to finish.
    pub async fn stop(&self) -> Result<(), ChangeError> {
        let replies: Replies = {
            let mut control = self.control();
            if control.stopped {
                return Ok(());
            }
            control.stopped = true;
            let stop = |core| self.shared.run_on(core, move |state: Rc<CoreState<F>>| state.stop());
            self.shared.cores.ids().map(stop).collect()
        };
        await_all(replies).await
    }
}

fn subsystem_mut<'a>(inventory: &'a mut Inventory, nqn: &Nqn) -> Result<&'a mut Subsystem, ChangeError> {
    let subsystem = inventory.subsystems.get_mut(nqn);
    subsystem.map(Arc::make_mut).ok_or_else(|| ChangeError::NoSubsystem(nqn.clone()))
}

fn change_namespace(
    inventory: &mut Inventory,
    nqn: &Nqn,
    nsid: Nsid,
    change: impl FnOnce(&mut Namespace) -> Result<(), ChangeError>,
) -> Result<(), ChangeError> {
    let subsystem = subsystem_mut(inventory, nqn)?;
    match subsystem.namespaces.get_mut(&nsid) {
        Some(namespace) => change(Arc::make_mut(namespace)),
        None => Err(ChangeError::NoNamespace { subsystem: nqn.clone(), nsid }),
    }
}
