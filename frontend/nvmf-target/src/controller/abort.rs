//! The Abort command (NVMe Base 2.0 §5.1). Event requests are aborted here; other commands by their queue.

use std::cell::Cell;

use ashlar_nvme::admin::AbortCommand;
use ashlar_nvme::{Sqe, Status};

use super::reply::CommandOutput;
use super::{Aborted, Controller};

/// Maximum concurrent Abort commands (ACL + 1).
pub(super) const ABORTS_MAX: usize = 4;

impl Controller {
    pub(super) async fn abort(&self, sqe: &Sqe) -> Result<CommandOutput, Status> {
        let target = AbortCommand::from_sqe(sqe);
        if target.sqid.is_admin() {
            if self.events.abort(target.cid) {
                return Ok(CommandOutput::dw0(AbortCommand::DW0_ABORTED));
            }
        } else if !self.io_queues.borrow().contains(&target.sqid) {
            return Ok(CommandOutput::dw0(AbortCommand::DW0_NOT_ABORTED));
        }
        let _running = AbortGuard::start(&self.aborts)?;
        Ok(match self.queues.abort(target.sqid, target.cid).await {
            Aborted::Yes => CommandOutput::dw0(AbortCommand::DW0_ABORTED),
            Aborted::No => CommandOutput::dw0(AbortCommand::DW0_NOT_ABORTED),
        })
    }
}

/// Counts an Abort while it runs.
struct AbortGuard<'a>(&'a Cell<usize>);

impl<'a> AbortGuard<'a> {
    fn start(count: &'a Cell<usize>) -> Result<Self, Status> {
        if count.get() >= ABORTS_MAX {
            return Err(Status::ABORT_LIMIT_EXCEEDED);
        }
        count.set(count.get() + 1);
        Ok(Self(count))
    }
}

impl Drop for AbortGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
