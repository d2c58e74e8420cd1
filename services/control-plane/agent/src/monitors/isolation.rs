//! Withdraws the paths of a primary that reaches neither its replicas nor the control plane (CONTROL C17).
//!
//! Such a primary cannot learn of a failover. Hosts that still reach it would wait for their I/O timeout before they
//! try the new primary.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_io::PrimaryEpoch;
use ashlar_io::sync::Notify;
use ashlar_volume::Platform;

use crate::environment::Environment;
use crate::node::local_node::LocalNode;
use crate::state::volume_table::VolumeTable;

/// Interval for checking for blocked volumes, and between attempts to reach the control plane.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long the control plane must be unreachable. An election has usually ended by then.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct IsolationMonitor<E: Environment> {
    node: Rc<LocalNode<E>>,
    volumes: Rc<VolumeTable>,
    /// The volumes whose I/O waits for another node, with the epoch in which they are open.
    blocked: RefCell<BTreeMap<VolumeId, PrimaryEpoch>>,
    /// The same, while the control plane is unreachable too.
    isolated: RefCell<BTreeMap<VolumeId, PrimaryEpoch>>,
    blocked_changed: Notify,
}

impl<E: Environment> IsolationMonitor<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>, volumes: &Rc<VolumeTable>) -> Self {
        Self {
            node: Rc::clone(node),
            volumes: Rc::clone(volumes),
            blocked: RefCell::default(),
            isolated: RefCell::default(),
            blocked_changed: Notify::default(),
        }
    }

    pub(super) fn set_blocked(&self, id: VolumeId, epoch: PrimaryEpoch) {
        debug_assert_eq!(self.volumes.open_epoch(id), Some(epoch), "only an open volume can be blocked");
        if self.blocked.borrow_mut().insert(id, epoch) != Some(epoch) {
            self.blocked_changed.notify_one();
        }
    }

    pub(super) fn set_unblocked(&self, id: VolumeId) {
        if self.blocked.borrow_mut().remove(&id).is_some() {
            self.blocked_changed.notify_one();
        }
    }

    /// Returns whether the path of a volume that is open in `epoch` must be inaccessible.
    pub(crate) fn is_isolated(&self, id: VolumeId, epoch: PrimaryEpoch) -> bool {
        self.isolated.borrow().get(&id) == Some(&epoch)
    }

    /// Drops the state of a volume whose task ends.
    pub(crate) fn forget(&self, id: VolumeId) {
        self.blocked.borrow_mut().remove(&id);
        self.isolated.borrow_mut().remove(&id);
    }

    /// Marks blocked volumes as isolated for as long as the control plane is unreachable.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            self.blocked_changed.notified().await;
            loop {
                let has_blocked = !self.blocked.borrow().is_empty();
                if has_blocked && !self.reaches_control_plane().await {
                    self.set_isolated(&self.blocked.borrow());
                } else {
                    self.set_isolated(&BTreeMap::new());
                }
                if !has_blocked {
                    break;
                }
                self.node.platform().sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Wakes the volumes for which this is a change.
    fn set_isolated(&self, isolated: &BTreeMap<VolumeId, PrimaryEpoch>) {
        let previous = self.isolated.replace(isolated.clone());
        for id in BTreeSet::from_iter(previous.keys().chain(isolated.keys())) {
            if previous.get(id) != isolated.get(id)
                && let Some(slot) = self.volumes.get(*id)
            {
                slot.wake();
            }
        }
    }

    /// Uses a linearizable read, which also fails on a node that only receives from the leader.
    async fn reaches_control_plane(&self) -> bool {
        let read = async {
            while self.node.env().read().await.is_err() {
                self.node.platform().sleep(CHECK_INTERVAL).await;
            }
        };
        self.node.timeout(CONTROL_PLANE_TIMEOUT, read).await.is_some()
    }
}
