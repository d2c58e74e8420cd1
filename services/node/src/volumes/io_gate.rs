//! The per-core I/O gate of a volume. It outlives reopens and holds host requests while the volume is suspended.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_reactor::CoreId;
use ashlar_replication::Layout;
use ashlar_replication::layout::Piece;

use super::core_state::CoreVolume;

/// How long a request waits for a suspended volume. Shorter than the host's 30 s command timeout, so that the host gets
/// a retryable error first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Maps volume offsets to shards and their cores.
#[derive(Debug, Clone)]
pub(super) struct ShardRoute {
    pub(super) layout: Layout,
    /// Owner core of each shard, indexed by `segment * shards + shard`.
    pub(super) shard_cores: Arc<[CoreId]>,
}

/// Admits, holds or rejects a volume's requests on one core.
pub(super) struct IoGate {
    layout: Cell<Layout>,
    shard_cores: RefCell<Arc<[CoreId]>>,
    volume: RefCell<Option<Rc<CoreVolume>>>,
    /// Number of times the volume has been opened.
    generation: Cell<u64>,
    /// Set once the volume is no longer exported.
    closed: Cell<bool>,
    /// Set while this node is not the primary. Requests fail immediately.
    redirected: Cell<bool>,
    changed: Notify,
}

impl IoGate {
    pub(super) fn new(route: ShardRoute) -> Self {
        let ShardRoute { layout, shard_cores } = route;
        Self {
            layout: Cell::new(layout),
            shard_cores: RefCell::new(shard_cores),
            volume: RefCell::default(),
            generation: Cell::new(0),
            closed: Cell::new(false),
            redirected: Cell::new(false),
            changed: Notify::new(),
        }
    }

    /// Replaces the route, for example after a resize.
    pub(super) fn set_route(&self, route: ShardRoute) {
        self.layout.set(route.layout);
        *self.shard_cores.borrow_mut() = route.shard_cores;
    }

    pub(super) fn layout(&self) -> Layout {
        self.layout.get()
    }

    /// Returns the core that owns a piece's shard.
    pub(super) fn owner_core(&self, piece: &Piece) -> Option<CoreId> {
        let index = piece.segment as usize * self.layout.get().shards() as usize + piece.shard as usize;
        self.shard_cores.borrow().get(index).copied()
    }

    /// Returns the volume if it is currently open.
    pub(super) fn current(&self) -> Option<Rc<CoreVolume>> {
        self.volume.borrow().clone()
    }

    /// Returns the number of times the volume has been opened.
    pub(super) fn generation(&self) -> u64 {
        self.generation.get()
    }

    /// Waits until the volume is open. Returns `None` on timeout, or if the gate is closed or redirected.
    pub(super) async fn wait_until_open(&self) -> Option<Rc<CoreVolume>> {
        match self.current() {
            Some(volume) => Some(volume),
            None => self.wait_for_reopen(0).await,
        }
    }

    /// Like [`IoGate::wait_until_open`], but waits for a generation newer than `generation`.
    pub(super) async fn wait_for_reopen(&self, generation: u64) -> Option<Rc<CoreVolume>> {
        let wait = async {
            while !self.closed.get() && !self.redirected.get() {
                if let Some(volume) = self.current().filter(|_| self.generation.get() > generation) {
                    return Some(volume);
                }
                self.changed.notified().await;
            }
            None
        };
        ashlar_reactor::timeout(OPEN_TIMEOUT, wait).await.ok().flatten()
    }

    /// Admits new and waiting requests to `volume`.
    pub(super) fn open(&self, volume: Rc<CoreVolume>) {
        *self.volume.borrow_mut() = Some(volume);
        self.redirected.set(false);
        self.generation.set(self.generation.get() + 1);
        self.changed.notify_all();
    }

    /// Returns whether hosts should use another path.
    pub(super) fn is_redirected(&self) -> bool {
        self.redirected.get()
    }

    /// Fails waiting and future requests, so that hosts switch to another path.
    pub(super) fn redirect(&self) {
        self.redirected.set(true);
        self.changed.notify_all();
    }

    /// Returns whether the volume was open and requests are now waiting for a reopen.
    pub(super) fn is_suspended(&self) -> bool {
        self.generation.get() > 0
            && !self.closed.get()
            && !self.redirected.get()
            && self.volume.borrow().is_none()
    }

    /// Starts holding requests and returns the previously open volume.
    pub(super) fn suspend(&self) -> Option<Rc<CoreVolume>> {
        self.volume.take()
    }

    /// Fails all waiting and future requests permanently.
    pub(super) fn close(&self) {
        self.closed.set(true);
        self.volume.take();
        self.changed.notify_all();
    }
}
