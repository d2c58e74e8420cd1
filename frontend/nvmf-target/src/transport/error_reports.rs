//! Reports failed I/O commands to the namespace's counters and the controller's error log.

use std::rc::Rc;
use std::sync::Arc;

use ashlar_nvme::{Lba, Nsid, Sqe, Status};

use crate::backend::OpenBackend;
use crate::controller::CommandError;
use crate::target::core_state::CoreState;
use crate::transport::queue::{Queue, RunningCommand};

/// Maximum error reports in transit per queue. Excess reports are dropped, which is acceptable because the log keeps
/// only the newest 64 anyway.
const REPORTS_MAX: u32 = 16;

/// The namespace and starting LBA of a command.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommandLocation {
    nsid: Nsid,
    lba: Lba,
}

impl CommandLocation {
    pub(crate) fn from_sqe(sqe: &Sqe) -> Self {
        Self { nsid: sqe.namespace(), lba: Lba(sqe.cdw10_11()) }
    }
}

impl<F: OpenBackend> RunningCommand<F> {
    /// Fails a command without executing it.
    #[cold]
    pub(super) fn reject(self, location: CommandLocation, status: Status) {
        self.queue.count_rejection(location.nsid, status);
        self.report(location, status);
        self.complete(status);
    }

    /// If the command has failed, adds it to the controller's error log, asynchronously on the owner core.
    #[inline]
    pub(super) fn report(&self, location: CommandLocation, status: Status) {
        if !status.is_success() {
            self.report_failure(location, status);
        }
    }

    #[cold]
    fn report_failure(&self, location: CommandLocation, status: Status) {
        let queue = &self.queue;
        if queue.is_closed() || queue.pending_reports.get() >= REPORTS_MAX {
            return;
        }
        queue.pending_reports.set(queue.pending_reports.get() + 1);
        let error = CommandError {
            qid: queue.qid,
            command: self.cid,
            status,
            lba: location.lba,
            nsid: location.nsid,
        };
        ashlar_reactor::spawn(send(Rc::clone(queue), error));
    }
}

async fn send<F: OpenBackend>(queue: Rc<Queue<F>>, error: CommandError) {
    let shared = Arc::clone(&queue.core.shared);
    let controller = Arc::clone(&queue.controller);
    let record = move |remote_state: Rc<CoreState<F>>| async move {
        if let Some(association) = remote_state.association_of(&controller) {
            association.controller.record_error(error);
        }
    };
    // Best effort: the entry is dropped if the owner core cannot be reached.
    let _ = shared.run_on(shared.owner_of(queue.controller.cntlid), record).await;
    queue.pending_reports.set(queue.pending_reports.get().saturating_sub(1));
}
