//! What the primary of a volume knows about its snapshots during one epoch.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_control::ids::Layer;
use ashlar_control::volumes::Volume;
use ashlar_io::PrimaryEpoch;
use ashlar_io::sync::Notify;
use ashlar_volume::task::CancelSignal;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::AgentError;

/// Maximum number of concurrent measurements of a volume. Each scans its index on the data cores, and continues after
/// its caller has timed out.
const MEASUREMENTS_MAX: usize = 2;

/// Maximum number of concurrent writes to a volume. A flush takes all their permits.
const WRITES_MAX: u32 = 32;

/// The history of a volume in one of this node's primary epochs.
#[derive(Debug)]
pub(crate) struct OpenHistory {
    epoch: PrimaryEpoch,
    /// The newest record of the epoch.
    committed: RefCell<Rc<Volume>>,
    /// The newest record whose history is in effect on the data cores.
    applied: RefCell<Option<Rc<Volume>>>,
    /// The last snapshot for which all cores have switched to the next layer.
    switched: Cell<Option<Layer>>,
    /// Whether any core listed lost blocks at the last check.
    has_lost_blocks: Cell<bool>,
    /// Notified when any of the above changes.
    changed: Notify,
    measurements: Semaphore,
    /// Orders the flushes of a transfer after its earlier writes.
    writes: Semaphore,
    closed: CancelSignal,
}

impl OpenHistory {
    /// Starts with the record with which the volume has just been taken over.
    pub(crate) fn new(volume: &Rc<Volume>) -> Self {
        // The takeover has persisted and applied the history, except for a pending snapshot.
        let is_applied = !volume.is_plain() && volume.history.cut.is_none();
        Self {
            epoch: volume.primary_epoch,
            committed: RefCell::new(Rc::clone(volume)),
            applied: RefCell::new(is_applied.then(|| Rc::clone(volume))),
            switched: Cell::default(),
            has_lost_blocks: Cell::default(),
            changed: Notify::new(),
            measurements: Semaphore::new(MEASUREMENTS_MAX),
            writes: Semaphore::new(WRITES_MAX as usize),
            closed: CancelSignal::default(),
        }
    }

    pub(crate) fn epoch(&self) -> PrimaryEpoch {
        self.epoch
    }

    /// Takes note of a committed record. One from a later epoch is for the next primary to act on.
    pub(super) fn update(&self, volume: &Rc<Volume>) {
        if volume.primary_epoch == self.epoch {
            self.committed.replace(Rc::clone(volume));
            self.changed.notify_all();
        }
    }

    pub(crate) fn set_has_lost_blocks(&self, has_lost_blocks: bool) {
        if self.has_lost_blocks.replace(has_lost_blocks) != has_lost_blocks {
            self.changed.notify_all();
        }
    }

    pub(crate) fn has_lost_blocks(&self) -> bool {
        self.has_lost_blocks.get()
    }

    /// Cancels all activities.
    pub(super) fn close(&self) {
        self.closed.cancel();
    }

    /// Runs `future`, or drops it and returns `None` once the volume is closed.
    pub(crate) fn until_closed<T>(&self, future: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
        self.closed.run(future)
    }

    pub(crate) fn committed(&self) -> Rc<Volume> {
        Rc::clone(&self.committed.borrow())
    }

    pub(crate) fn applied(&self) -> Option<Rc<Volume>> {
        self.applied.borrow().clone()
    }

    pub(crate) fn set_applied(&self, volume: Rc<Volume>) {
        debug_assert_eq!(
            volume.primary_epoch, self.epoch,
            "a primary applies only the records of its own epoch"
        );
        self.applied.replace(Some(volume));
        self.changed.notify_all();
    }

    pub(crate) fn switched(&self) -> Option<Layer> {
        self.switched.get()
    }

    /// Records that all cores write above `layer`. A repeated step of an older cut changes nothing.
    pub(crate) fn set_switched(&self, layer: Layer) {
        self.switched.set(self.switched.get().max(Some(layer)));
        self.changed.notify_all();
    }

    /// Admits a measurement of the volume's snapshots, unless too many are running.
    pub(crate) fn try_admit_measurement(&self) -> Result<SemaphorePermit<'_>, AgentError> {
        self.measurements.try_acquire().map_err(|_| AgentError::MeasurementBusy)
    }

    /// Waits until a write of a transfer may start.
    pub(crate) async fn admit_write(&self) -> SemaphorePermit<'_> {
        self.writes.acquire().await.expect("the semaphore is never closed")
    }

    /// Waits for the writes that were admitted earlier, and holds back later ones.
    pub(crate) async fn exclude_writes(&self) -> SemaphorePermit<'_> {
        self.writes.acquire_many(WRITES_MAX).await.expect("the semaphore is never closed")
    }

    /// Waits until `probe` finds something in this history.
    pub(crate) async fn wait_for<T>(&self, probe: impl Fn(&Self) -> Option<T>) -> T {
        loop {
            if let Some(found) = probe(self) {
                return found;
            }
            self.changed.notified().await;
        }
    }

    pub(crate) async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        self.wait_for(|history| condition(history).then_some(())).await;
    }
}
