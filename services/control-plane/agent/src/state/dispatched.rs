//! The cluster state that was last dispatched to the volume tasks.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_control::ids::NodeId;
use ashlar_control::recovery::Revision;
use ashlar_control::state::State;
use ashlar_io::sync::Notify;

use crate::state::slow_pools::{LatencyLimits, SlowPools};

/// The state is written only by the dispatcher. Unlike the local member's state, it can be read without waiting, and
/// remains while the member is down.
#[derive(Default)]
pub(crate) struct DispatchedState {
    state: RefCell<Option<Rc<State>>>,
    revision: Cell<Revision>,
    /// The last revision whose volume records and roster are in the state directory.
    stored: Cell<Revision>,
    published: Notify,
    slow_pools: RefCell<Rc<SlowPools>>,
    latency_limits: Cell<Option<LatencyLimits>>,
}

impl DispatchedState {
    /// Returns `None` until the first dispatch.
    pub(crate) fn get(&self) -> Option<Rc<State>> {
        self.state.borrow().clone()
    }

    /// Returns the pools that are slow in the state, as seen from this node.
    pub(crate) fn slow_pools(&self) -> Rc<SlowPools> {
        Rc::clone(&self.slow_pools.borrow())
    }

    /// Returns `None` until the registration starts, before which the node is no primary.
    pub(crate) fn latency_limits(&self) -> Option<LatencyLimits> {
        self.latency_limits.get()
    }

    pub(crate) fn set_latency_limits(&self, limits: LatencyLimits) {
        self.latency_limits.set(Some(limits));
    }

    /// Waits until `revision` or a later one is dispatched. The dispatcher has then tried to save its volume records.
    pub(crate) async fn wait_for(&self, revision: Revision) {
        while self.revision.get() < revision {
            self.published.notified().await;
        }
    }

    /// Waits until the state directory has the volume records and the roster of `revision` or a later one.
    pub(crate) async fn wait_until_stored(&self, revision: Revision) {
        while self.stored.get() < revision {
            self.published.notified().await;
        }
    }

    pub(crate) fn mark_stored(&self, revision: Revision) {
        self.stored.set(revision);
        self.published.notify_all();
    }

    pub(crate) fn publish(&self, state: &Rc<State>, revision: Revision, local: NodeId) {
        self.state.replace(Some(Rc::clone(state)));
        self.slow_pools.replace(Rc::new(SlowPools::new(state, local)));
        self.revision.set(revision);
        self.published.notify_all();
    }
}
