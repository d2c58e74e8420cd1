//! A node's handle on the control plane, and the state of its member.

use std::fmt;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::raft::Identity;
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use crate::channels::ChannelCache;
use crate::client_shares::ClientShares;
use crate::dialer::Dialer;
use crate::pki::Pki;
use crate::raft_counters::RaftCounters;
use crate::raft_driver::RaftHandle;
use crate::route_table::RouteTable;
use crate::runtimes::FailoverRuntime;
use crate::storage::OpenStorage;

/// The remedy for a member whose identity another copy of its state directory has.
pub(crate) const DUPLICATE_REMEDY: &str = "if the state directory was copied from another node, delete it here and \
    format the copied devices; otherwise run `ashlar cluster token` on another node and `ashlar cluster join TOKEN \
    --leave-current` here";

/// Configuration of a node's control plane member.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The directory that holds the member's files.
    pub directory: PathBuf,
    /// The advertised peer address at startup, as `HOST:PORT`.
    pub address: String,
    /// The addresses that peers use while that one fails, in order of preference, as far as they are known at startup.
    pub fallback_addresses: Vec<String>,
    /// Addresses or DNS names, as `HOST:PORT`, at which to look for members that have moved.
    pub seeds: Vec<String>,
    pub name: String,
    /// The node ID recorded on its devices. A node without devices uses its member's disk ID.
    pub node: Option<Uuid>,
    /// How long a node or device may be down before its replicas are rebuilt elsewhere. `None` disables this.
    pub rebuild_after: Option<Duration>,
    /// Opens the log and state databases in a directory.
    pub open: OpenStorage,
}

#[derive(Clone)]
pub(crate) enum Lifecycle {
    Unjoined,
    Running(Arc<RaftHandle>, Identity),
    Failed(Arc<str>),
    Stopping,
}

impl Lifecycle {
    /// Returns whether this is that very failure, and not a later one with the same text.
    pub(crate) fn is_failure(&self, failure: &Arc<str>) -> bool {
        matches!(self, Self::Failed(current) if Arc::ptr_eq(current, failure))
    }
}

/// The reason a node has no running member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemberUnavailable {
    #[error(
        "this node is not in a cluster; create one with `ashlar cluster init`, join one with `ashlar \
         cluster join`, or bring back a lost one with `ashlar cluster restore` or `ashlar cluster recover`"
    )]
    Unjoined,
    #[error("this node's control plane has stopped: {0}")]
    Failed(Arc<str>),
    #[error("the node is stopping")]
    Stopping,
}

/// A node's interface to the control plane. Owns the local Raft member, if there is one.
pub struct ControlPlane {
    pub(crate) settings: Settings,
    pub(crate) runtime: FailoverRuntime,
    pub(crate) counters: Arc<RaftCounters>,
    /// A random ID of this process, used to detect duplicate members.
    pub(crate) process: Uuid,
    lifecycle: Mutex<Lifecycle>,
    pub(crate) pki: Arc<Pki>,
    pub(crate) dialer: Dialer,
    pub(crate) channels: ChannelCache,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) client_shares: Arc<ClientShares>,
    address: Mutex<String>,
    fallback_addresses: Mutex<Vec<String>>,
    /// Serializes bootstrap, join, restore and leave.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
}

impl fmt::Debug for ControlPlane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlPlane").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl ControlPlane {
    /// Creates a control plane that has no member yet. The current runtime becomes the failover runtime.
    pub(crate) fn new(settings: Settings) -> Self {
        let pki = Arc::new(Pki::new(&settings.directory));
        let runtime = FailoverRuntime::current();
        let dialer = Dialer::Member(Arc::clone(&pki), runtime.clone());
        Self {
            routes: Arc::new(RouteTable::new()),
            address: Mutex::new(settings.address.clone()),
            fallback_addresses: Mutex::new(settings.fallback_addresses.clone()),
            settings,
            counters: Arc::default(),
            client_shares: Arc::default(),
            process: Uuid::new_v4(),
            lifecycle: Mutex::new(Lifecycle::Unjoined),
            pki,
            channels: ChannelCache::new(dialer.clone(), runtime.clone()),
            runtime,
            dialer,
            membership_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Stops the member because another copy of its directory has its identity.
    pub(crate) async fn stop_duplicate(&self, evidence: &str) {
        self.stop_member(failure(&format!("duplicate node: {evidence}"), DUPLICATE_REMEDY)).await;
    }

    /// Stops the member because the node is leaving its cluster.
    pub(crate) async fn stop_for_leave(&self) {
        self.stop_member(Lifecycle::Unjoined).await;
    }

    pub(crate) async fn stop_member(&self, next: Lifecycle) {
        let lifecycle = std::mem::replace(&mut *self.lifecycle(), next);
        // Joining the driver thread can block on disk I/O.
        let stopped = tokio::task::spawn_blocking(move || {
            if let Lifecycle::Running(raft, _) = lifecycle {
                raft.stop();
            }
        });
        if let Err(error) = stopped.await {
            tracing::error!(%error, "control thread did not shut down cleanly");
        }
    }

    pub(crate) fn lifecycle(&self) -> MutexGuard<'_, Lifecycle> {
        self.lifecycle.lock()
    }

    /// Returns whether `failure` is still the reason that the member is stopped.
    pub(crate) fn has_failure(&self, failure: &Arc<str>) -> bool {
        self.lifecycle().is_failure(failure)
    }

    /// Returns the Raft handle if the member is running.
    pub(crate) fn raft(&self) -> Result<Arc<RaftHandle>, MemberUnavailable> {
        match &*self.lifecycle() {
            Lifecycle::Running(raft, _) => Ok(Arc::clone(raft)),
            Lifecycle::Unjoined => Err(MemberUnavailable::Unjoined),
            Lifecycle::Failed(reason) => Err(MemberUnavailable::Failed(Arc::clone(reason))),
            Lifecycle::Stopping => Err(MemberUnavailable::Stopping),
        }
    }

    /// Returns the identity of the running member, if any.
    pub fn identity(&self) -> Option<Identity> {
        match &*self.lifecycle() {
            Lifecycle::Running(_, identity) => Some(*identity),
            Lifecycle::Unjoined | Lifecycle::Failed(_) | Lifecycle::Stopping => None,
        }
    }

    /// Returns whether the node belongs to no cluster, as opposed to having a failed or stopping member.
    pub fn is_unjoined(&self) -> bool {
        matches!(&*self.lifecycle(), Lifecycle::Unjoined)
    }

    /// Returns this node's advertised peer address.
    pub fn address(&self) -> String {
        self.address.lock().clone()
    }

    /// Replaces the advertised peer address. A running member registers it within a few seconds.
    pub fn set_address(&self, address: String) {
        *self.address.lock() = address;
    }

    /// Returns all advertised addresses, in order of preference.
    pub fn addresses(&self) -> Vec<String> {
        std::iter::once(self.address()).chain(self.fallback_addresses()).collect()
    }

    /// Returns the addresses that peers use while [`Self::address`] fails.
    pub fn fallback_addresses(&self) -> Vec<String> {
        self.fallback_addresses.lock().clone()
    }

    /// Replaces the fallback addresses. A running member registers them within about a second.
    pub fn set_fallback_addresses(&self, addresses: Vec<String>) {
        *self.fallback_addresses.lock() = addresses;
    }

    /// Returns the addresses at which other members are reached.
    pub fn routes(&self) -> &Arc<RouteTable> {
        &self.routes
    }

    /// Returns whether `condition` holds for the socket of any TLS connection that this node has opened to `address`.
    pub fn any_connection_to(&self, address: SocketAddr, condition: impl Fn(BorrowedFd<'_>) -> bool) -> bool {
        self.pki.any_connection_to(address, condition)
    }
}

/// Logs why the member has stopped, and returns the resulting lifecycle state.
pub(crate) fn failure(reason: &str, remedy: &str) -> Lifecycle {
    tracing::error!(reason, remedy, "control plane member failed");
    Lifecycle::Failed(format!("{reason}; {remedy}").into())
}
