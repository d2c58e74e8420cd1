//! Gives a controller access to its queues on other cores.

use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_nvme::{CommandId, Qid};

use crate::backend::OpenBackend;
use crate::controller::{AbortFuture, Aborted, ControllerShared, Queues};
use crate::target::association::IoQueueCores;
use crate::target::core_state::CoreState;
use crate::target::shared::TargetShared;

/// Forwards Abort requests to a controller's queues on any core.
pub(crate) struct RemoteQueues<F: OpenBackend> {
    pub(crate) shared: Arc<TargetShared>,
    pub(crate) controller: Arc<ControllerShared>,
    pub(crate) queue_cores: Rc<IoQueueCores>,
    pub(crate) opener: PhantomData<fn() -> F>,
}

impl<F: OpenBackend> Queues for RemoteQueues<F> {
    fn abort(&self, qid: Qid, command: CommandId) -> AbortFuture {
        let queue_core = if qid.is_admin() { Some(self.controller.owner) } else { self.queue_cores.get(qid) };
        let shared = Arc::clone(&self.shared);
        let controller = Arc::clone(&self.controller);
        Box::pin(async move {
            let Some(core) = queue_core else { return Aborted::No };
            let abort = move |state: Rc<CoreState<F>>| async move {
                let queue = if qid.is_admin() {
                    state.association_of(&controller).map(|association| Rc::clone(association.admin()))
                } else {
                    state.io_queue(&controller, qid)
                };
                match queue {
                    Some(queue) => queue.abort(command).await,
                    None => Aborted::No,
                }
            };
            match shared.run_on(core, abort).await {
                Ok(Some(aborted)) => aborted,
                Ok(None) | Err(_) => Aborted::No,
            }
        })
    }
}
