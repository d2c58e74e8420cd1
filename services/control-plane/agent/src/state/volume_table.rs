//! The volumes that have a task on this node.
//!
//! The dispatcher adds a volume and sets its desired record. The volume's task sets its phase, and removes it after the
//! teardown. All other parts only read the table and wake tasks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::ids::VolumeId;
use ashlar_control::volumes::Volume;
use ashlar_io::sync::Notify;
use ashlar_io::{ControllerSerial, HostIdentity, PrimaryEpoch};

use crate::state::open_history::OpenHistory;
use crate::state::survivors::Survivors;

/// How far this node is involved with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Phase {
    #[default]
    Unexported,
    /// Exported as an inaccessible path.
    Standby,
    /// Being taken over in this primary epoch.
    Opening(PrimaryEpoch),
    /// Open in this primary epoch.
    Open(PrimaryEpoch),
}

impl Phase {
    fn may_become(self, next: Self) -> bool {
        match (self, next) {
            (Self::Opening(opening), Self::Open(open)) => opening == open,
            (Self::Unexported | Self::Standby, Self::Unexported)
            | (Self::Unexported | Self::Opening(_) | Self::Open(_), Self::Standby)
            | (Self::Standby, Self::Opening(_)) => true,
            _ => false,
        }
    }
}

/// The interface between a volume's task and the rest of the agent.
#[derive(Debug, Default)]
pub(crate) struct VolumeSlot {
    desired: RefCell<Option<Rc<Volume>>>,
    wake: Notify,
    phase: Cell<Phase>,
    history: RefCell<Option<Rc<OpenHistory>>>,
    survivors: Cell<Survivors>,
    /// The hosts whose writes the gates leave in caches.
    recorded_hosts: RefCell<BTreeSet<HostIdentity>>,
}

impl VolumeSlot {
    /// Returns the volume as the control plane describes it, or `None` if it is to be torn down.
    pub(crate) fn desired(&self) -> Option<Rc<Volume>> {
        self.desired.borrow().clone()
    }

    /// Wakes the task if `volume` differs from the desired record.
    pub(crate) fn set_desired(&self, volume: Option<&Volume>) {
        if self.desired.borrow().as_deref() == volume {
            return;
        }
        let volume = volume.cloned().map(Rc::new);
        if let Some(history) = self.history()
            && let Some(volume) = &volume
        {
            history.update(volume);
        }
        self.desired.replace(volume);
        self.wake();
    }

    /// Makes the task run another pass, after the current one if there is any.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase.get()
    }

    pub(crate) fn survivors(&self) -> Survivors {
        self.survivors.get()
    }

    pub(crate) fn has_recorded_hosts(&self, hosts: &BTreeSet<HostIdentity>) -> bool {
        *self.recorded_hosts.borrow() == *hosts
    }

    pub(crate) fn set_recorded_hosts(&self, hosts: BTreeSet<HostIdentity>) {
        self.recorded_hosts.replace(hosts);
    }

    /// See [`Survivors::with`].
    pub(crate) fn record_survivors(&self, loss: Option<PrimaryEpoch>, newest: ControllerSerial) {
        self.survivors.update(|survivors| survivors.with(loss, newest));
    }

    /// Returns `None` unless the volume is open.
    pub(crate) fn history(&self) -> Option<Rc<OpenHistory>> {
        self.history.borrow().clone()
    }

    /// Starts to track the history of a volume that has just been taken over with the record `volume`.
    pub(crate) fn open_history(&self, volume: &Rc<Volume>) -> Rc<OpenHistory> {
        debug_assert_eq!(
            self.phase(),
            Phase::Opening(volume.primary_epoch),
            "a history starts with a takeover"
        );
        let history = Rc::new(OpenHistory::new(volume));
        if let Some(newest) = self.desired() {
            history.update(&newest);
        }
        self.history.replace(Some(Rc::clone(&history)));
        history
    }

    /// Cancels all activities of the primary epoch.
    pub(crate) fn close_history(&self) {
        if let Some(history) = self.history.take() {
            history.close();
        }
    }
}

/// The volumes with a running task. They must not be garbage collected.
#[derive(Debug, Default)]
pub(crate) struct VolumeTable {
    slots: RefCell<BTreeMap<VolumeId, Rc<VolumeSlot>>>,
    changed: Notify,
}

impl VolumeTable {
    pub(crate) fn get(&self, id: VolumeId) -> Option<Rc<VolumeSlot>> {
        self.slots.borrow().get(&id).cloned()
    }

    pub(crate) fn contains(&self, id: VolumeId) -> bool {
        self.slots.borrow().contains_key(&id)
    }

    pub(crate) fn ids(&self) -> Vec<VolumeId> {
        self.slots.borrow().keys().copied().collect()
    }

    pub(crate) fn phase(&self, id: VolumeId) -> Option<Phase> {
        Some(self.slots.borrow().get(&id)?.phase())
    }

    pub(crate) fn open_epoch(&self, id: VolumeId) -> Option<PrimaryEpoch> {
        if let Phase::Open(epoch) = self.phase(id)? { Some(epoch) } else { None }
    }

    pub(crate) fn are_all_exported(&self) -> bool {
        self.slots.borrow().values().all(|slot| slot.phase() != Phase::Unexported)
    }

    pub(crate) fn wake_all(&self) {
        for slot in self.slots.borrow().values() {
            slot.wake();
        }
    }

    /// Waits until a dispatch has finished, a volume has changed its phase, or a volume has been removed.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Announces that every volume has its record from the dispatched state.
    pub(crate) fn finish_dispatch(&self) {
        self.changed.notify_all();
    }

    /// Adds a volume, whose task the caller must start.
    pub(crate) fn insert(&self, id: VolumeId, volume: &Volume) -> Rc<VolumeSlot> {
        let desired = RefCell::new(Some(Rc::new(volume.clone())));
        let slot = Rc::new(VolumeSlot { desired, ..VolumeSlot::default() });
        let previous = self.slots.borrow_mut().insert(id, Rc::clone(&slot));
        debug_assert!(previous.is_none(), "a volume has at most one task");
        slot
    }

    pub(crate) fn set_phase(&self, slot: &VolumeSlot, phase: Phase) {
        let previous = slot.phase.replace(phase);
        debug_assert!(previous.may_become(phase), "a volume cannot go from {previous:?} to {phase:?}");
        debug_assert_eq!(
            slot.history().is_some(),
            matches!(phase, Phase::Open(_)),
            "only an open volume has a history"
        );
        self.changed.notify_all();
    }

    pub(crate) fn remove(&self, id: VolumeId) {
        let slot = self.slots.borrow_mut().remove(&id);
        debug_assert!(
            slot.is_some_and(|slot| slot.desired().is_none() && slot.phase() == Phase::Unexported),
            "a task ends only after its volume has been torn down"
        );
        self.changed.notify_all();
    }
}
