//! Shared and per-core namespace state.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_backend::{Backend, BackendError, ByteRange};
use ashlar_nvme::reservation::CommandGroup;
use ashlar_nvme::{Nsid, Status};
use ashlar_reactor::CoreId;

use super::fence::Fence;
use super::gate::{self, Gate, GateId, WriteGuard};
use super::port::DataPort;
use crate::backend::OpenBackend;
use crate::inventory::Namespace;

/// Namespace state shared by all cores. Must be opened on every core before any core serves it.
#[derive(Debug)]
pub struct SharedNamespace<O> {
    opener: O,
    gate: GateId,
    cores: usize,
}

impl<O: OpenBackend> SharedNamespace<O> {
    /// Creates a namespace backed by `opener`, to be opened on `cores` cores.
    pub fn new(opener: O, cores: usize) -> Arc<Self> {
        Arc::new(Self { opener, gate: GateId::unique(), cores: cores.max(1) })
    }

    pub fn opener(&self) -> &O {
        &self.opener
    }

    /// Opens the namespace on `core`, which must be the current core.
    pub async fn open(
        self: &Arc<Self>,
        core: CoreId,
        namespace: Arc<Namespace>,
    ) -> Result<NamespaceCore<O::Backend>, BackendError> {
        if core.index() >= self.cores {
            return Err(BackendError::NotReady);
        }
        let backend = self.opener.open(core).await?;
        let inner = Inner {
            namespace: RefCell::new(namespace),
            backend,
            gate: gate::local(self.gate),
            gate_id: self.gate,
            fence: Fence::default(),
            core,
            cores: self.cores,
        };
        Ok(NamespaceCore { inner: Rc::new(inner) })
    }
}

/// Reference-counted handle to a namespace on one core.
pub struct NamespaceCore<B> {
    inner: Rc<Inner<B>>,
}

impl<B> Clone for NamespaceCore<B> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

impl<B> fmt::Debug for NamespaceCore<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nsid = self.inner.namespace.borrow().nsid;
        let core = self.inner.core;
        f.debug_struct("NamespaceCore").field("nsid", &nsid).field("core", &core).finish_non_exhaustive()
    }
}

struct Inner<B> {
    namespace: RefCell<Arc<Namespace>>,
    backend: B,
    gate: Rc<Gate>,
    gate_id: GateId,
    fence: Fence,
    core: CoreId,
    cores: usize,
}

impl<B> Drop for Inner<B> {
    fn drop(&mut self) {
        gate::release(self.gate_id, &self.gate);
    }
}

impl<B: Backend> NamespaceCore<B> {
    pub fn namespace(&self) -> Arc<Namespace> {
        Arc::clone(&self.inner.namespace.borrow())
    }

    /// Calls `f` with the current description, without cloning the `Arc`.
    pub fn with_namespace<T>(&self, f: impl FnOnce(&Namespace) -> T) -> T {
        f(&self.inner.namespace.borrow())
    }

    /// Replaces the description after a resize or ANA state change. Commands validated earlier are checked against the
    /// new size when they start.
    pub fn set_namespace(&self, namespace: Arc<Namespace>) {
        *self.inner.namespace.borrow_mut() = namespace;
    }

    pub(crate) fn backend(&self) -> &B {
        &self.inner.backend
    }

    /// Waits until the command of `port` may modify `range`. The modification must end before the guard is dropped.
    ///
    /// # Errors
    /// Fails if the command was aborted, or now conflicts with a reservation (NVME N26).
    pub(super) async fn start_write(
        &self,
        range: ByteRange,
        port: &impl DataPort,
    ) -> Result<WriteGuard<'_>, Status> {
        let guard = port.wait(self.inner.gate.enter(range)).await?;
        self.fence().check(port.issuer(), port.ticket(), CommandGroup::Write)?;
        Ok(guard)
    }

    /// Like [`Self::start_write`], but returns `None` instead of waiting.
    #[inline]
    pub(super) fn try_start_write(
        &self,
        range: ByteRange,
        port: &impl DataPort,
    ) -> Result<Option<WriteGuard<'_>>, Status> {
        let Some(guard) = self.inner.gate.try_enter(range) else { return Ok(None) };
        self.fence().check(port.issuer(), port.ticket(), CommandGroup::Write)?;
        Ok(Some(guard))
    }

    pub(crate) fn fence(&self) -> &Fence {
        &self.inner.fence
    }

    /// Waits for the writes and fused pairs that are in the backend on any core, without blocking new writes. Returns
    /// `None` if a core has stopped.
    pub(crate) async fn drain_writes(&self) -> Option<()> {
        gate::run_exclusive(self.gate_id(), self.home(), ByteRange { offset: 0, len: 0 }, async {}).await
    }

    pub(super) fn gate_id(&self) -> GateId {
        self.inner.gate_id
    }

    /// Returns the core that serializes this namespace's fused pairs.
    pub(super) fn home(&self) -> CoreId {
        let Nsid(nsid) = self.inner.namespace.borrow().nsid;
        // Core numbers have 16 bits.
        CoreId((nsid as usize % self.inner.cores) as u16)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.with_namespace(|namespace| namespace.blocks << namespace.lba.shift())
    }

    pub(super) fn volatile_cache(&self) -> bool {
        self.with_namespace(|namespace| namespace.backend.volatile_cache)
    }
}
