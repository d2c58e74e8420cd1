//! Connects a core's replica server to the servers of the other cores, and to the persisted primary epochs with which
//! fencing survives a restart (PROTOCOL R1, M6).

use std::rc::Rc;

use ashlar_io::{CoreId, PrimaryEpoch, VolumeId};
use ashlar_replication::PeerError;
use ashlar_replication::remote::{ReplicaServer, ServerNode, TakeoverLedger, TakeoverRecord};
use ashlar_store::qos::NetworkThrottle;

use super::platform::CorePlatform;
use crate::state::{MetadataStore, TakeoverState};

/// The replica server of one core.
pub(super) type Server<C> = Rc<ReplicaServer<<C as CorePlatform>::World, CoreNode<C>>>;

/// Access to the replica servers of the other cores.
pub trait ServerCalls: CorePlatform {
    /// Runs a task on the server of a core, in the manner of [`super::CoreCalls::call`]. Resolves to `None` if that
    /// core has no server.
    fn call_server<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<Self, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Server<Self>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static;
}

/// The node as one core's replica server sees it.
pub struct CoreNode<C> {
    pub(super) id: CoreId,
    pub(super) platform: Rc<C>,
    pub(super) metadata: Rc<MetadataStore>,
    pub(super) network: NetworkThrottle,
}

impl<C> Clone for CoreNode<C> {
    fn clone(&self) -> Self {
        Self {
            id: self.id,
            platform: Rc::clone(&self.platform),
            metadata: Rc::clone(&self.metadata),
            network: self.network.clone(),
        }
    }
}

impl<C: ServerCalls> ServerNode<C::World> for CoreNode<C> {
    fn core(&self) -> CoreId {
        self.id
    }

    fn core_count(&self) -> u16 {
        self.platform.core_count()
    }

    #[inline]
    fn network_throttle(&self) -> Option<&NetworkThrottle> {
        Some(&self.network)
    }

    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<C, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<ReplicaServer<C::World, Self>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        self.platform.call_server(core, task)
    }
}

impl<C: CorePlatform> TakeoverLedger for CoreNode<C> {
    fn last(&self, volume: VolumeId) -> Option<TakeoverRecord> {
        let state = self.metadata.state().ok()?;
        state
            .takeovers
            .get(&volume)
            .map(|takeover| TakeoverRecord { epoch: takeover.epoch, node: takeover.node })
    }

    async fn record(&self, volume: VolumeId, takeover: TakeoverRecord) -> Result<(), PeerError> {
        let update = self.metadata.update(move |state| {
            let last = state.takeovers.get(&volume).map_or(PrimaryEpoch::ZERO, |last| last.epoch);
            if last < takeover.epoch {
                state.takeovers.insert(volume, TakeoverState { epoch: takeover.epoch, node: takeover.node });
            }
        });
        update.await.map_err(|error| PeerError::Stopped { cause: error.to_string() })
    }
}
