//! The namespaces that one core serves, and the commands that run on them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_backend::Backend;
use ashlar_nvme::{Nsid, Status};
use ashlar_reactor::{CoreId, Notify};

use crate::io::NamespaceCore;
use crate::target::metrics::{CommandTime, CoreCounts, NamespaceCounts, Operation};

/// A namespace served by this core, with its counters.
pub(crate) struct ServedNamespace<B: Backend> {
    pub(crate) core: NamespaceCore<B>,
    core_id: CoreId,
    counts: Arc<NamespaceCounts>,
    running: Cell<u32>,
    idle: Notify,
}

impl<B: Backend> ServedNamespace<B> {
    pub(super) fn new(core: NamespaceCore<B>, core_id: CoreId, counts: Arc<NamespaceCounts>) -> Rc<Self> {
        Rc::new(Self { core, core_id, counts, running: Cell::new(0), idle: Notify::new() })
    }

    /// Waits until no command is running on this namespace on this core.
    pub(crate) async fn idle(&self) {
        while self.running.get() > 0 {
            self.idle.notified().await;
        }
    }

    fn with_counts(&self, record: impl FnOnce(&CoreCounts)) {
        if let Some(counts) = self.counts.core(self.core_id) {
            record(counts);
        }
    }

    /// Counts a command that was rejected before execution.
    pub(crate) fn record_rejection(&self, status: Status) {
        self.with_counts(|counts| counts.record_error(status));
    }

    pub(crate) fn counts(&self) -> &Arc<NamespaceCounts> {
        &self.counts
    }
}

/// Marks a command as running on a namespace. The removal of its subsystem waits until all guards are dropped.
pub(crate) struct NamespaceGuard<B: Backend>(Rc<ServedNamespace<B>>);

impl<B: Backend> NamespaceGuard<B> {
    pub(crate) fn begin(served: Rc<ServedNamespace<B>>) -> Self {
        served.running.set(served.running.get() + 1);
        served.with_counts(CoreCounts::command_started);
        Self(served)
    }

    pub(crate) fn core(&self) -> &NamespaceCore<B> {
        &self.0.core
    }

    /// Records a completed operation in the metrics.
    #[inline]
    pub(crate) fn record(&self, operation: Operation, bytes: u32, status: Status, time: CommandTime) {
        self.0.with_counts(|counts| counts.record(operation, bytes, status, time));
    }

    /// Records the time that the command waited for a rate limit.
    pub(crate) fn record_throttled(&self, time: Duration) {
        self.0.with_counts(|counts| counts.record_throttled(time));
    }

    /// Records that the command waits while its queue receives no more.
    pub(crate) fn record_backlogged(&self) {
        self.0.with_counts(CoreCounts::record_backlogged);
    }

    /// Records the completed operation and releases the namespace.
    #[inline]
    pub(crate) fn end(self, operation: Operation, bytes: u32, status: Status, time: CommandTime) {
        self.record(operation, bytes, status, time);
    }
}

impl<B: Backend> Drop for NamespaceGuard<B> {
    #[inline]
    fn drop(&mut self) {
        let served = &self.0;
        served.running.set(served.running.get() - 1);
        served.with_counts(CoreCounts::command_finished);
        if served.running.get() == 0 {
            served.idle.notify_all();
        }
    }
}

/// A subsystem's namespaces on this core, by id.
pub(crate) struct SubsystemCore<B: Backend> {
    namespaces: RefCell<Vec<Option<Rc<ServedNamespace<B>>>>>,
    /// The controller ID that this core allocated last.
    pub(super) last_cntlid: Cell<u16>,
}

impl<B: Backend> SubsystemCore<B> {
    pub(crate) fn empty() -> Rc<Self> {
        Rc::new(Self { namespaces: RefCell::default(), last_cntlid: Cell::new(0) })
    }

    pub(crate) fn namespace(&self, nsid: Nsid) -> Option<Rc<ServedNamespace<B>>> {
        self.namespaces.borrow().get(nsid.0 as usize)?.clone()
    }

    /// Returns all namespaces in ascending ID order.
    pub(crate) fn all(&self) -> Vec<Rc<ServedNamespace<B>>> {
        self.namespaces.borrow().iter().flatten().cloned().collect()
    }

    /// Returns the sum of the [`Backend::core_weights`] of all namespaces.
    pub(crate) fn core_weights(&self) -> BTreeMap<CoreId, usize> {
        let mut sums = BTreeMap::new();
        for served in self.all() {
            for (core, weight) in served.core.backend().core_weights() {
                *sums.entry(core).or_default() += weight;
            }
        }
        sums
    }

    pub(super) fn remove_all(&self) -> impl Iterator<Item = Rc<ServedNamespace<B>>> + use<B> {
        self.namespaces.take().into_iter().flatten()
    }

    /// Adds or replaces a namespace, and returns the previous one.
    pub(super) fn insert(
        &self,
        nsid: Nsid,
        served: Rc<ServedNamespace<B>>,
    ) -> Option<Rc<ServedNamespace<B>>> {
        let mut namespaces = self.namespaces.borrow_mut();
        let index = nsid.0 as usize;
        if namespaces.len() <= index {
            namespaces.resize_with(index + 1, || None);
        }
        namespaces[index].replace(served)
    }
}
