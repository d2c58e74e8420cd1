//! The interface through which a controller aborts commands on its queues, which may be on other cores.

use std::future::Future;
use std::pin::Pin;

use ashlar_nvme::ids::{CommandId, Qid};

/// Outcome of an attempt to abort a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Aborted {
    /// The command was stopped and completes with Command Abort Requested.
    Yes,
    /// The command is unknown, has completed, or can no longer be stopped.
    No,
}

/// Future returned by [`Queues::abort`].
pub type AbortFuture = Pin<Box<dyn Future<Output = Aborted>>>;

/// The admin and I/O queues of one controller.
pub trait Queues {
    /// Aborts a command, or returns [`Aborted::No`] if the queue does not exist. The aborted command's completion is
    /// sent before the future resolves.
    fn abort(&self, queue: Qid, command: CommandId) -> AbortFuture;
}
