//! A command in flight, as a future.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_nvme::CommandId;

use crate::completion::{Completion, Outcome};
use crate::connection::Connection;
use crate::error::{CommandError, HostError};

/// A future for a submitted command. Dropping it discards the result but does not abort the command.
#[derive(Debug)]
pub struct PendingCommand {
    connection: Rc<Connection>,
    index: usize,
    opcode: u8,
    completed: bool,
}

impl PendingCommand {
    pub(crate) fn new(connection: Rc<Connection>, index: usize, opcode: u8) -> Self {
        Self { connection, index, opcode, completed: false }
    }

    /// Returns the command identifier, for use with Abort.
    #[must_use]
    pub fn command_id(&self) -> CommandId {
        self.connection.with_queue_state(|queue_state| queue_state.command_id(self.index))
    }
}

impl Future for PendingCommand {
    type Output = Result<Completion, HostError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let index = self.index;
        let completed = self.connection.with_queue_state(|queue_state| {
            let completed = queue_state.take_completed(index);
            if completed.is_none() {
                queue_state.set_waker(index, context.waker());
            }
            completed
        });
        let Some((outcome, completion)) = completed else { return Poll::Pending };
        self.completed = true;
        self.connection.notify_slot_freed();
        Poll::Ready(match outcome {
            Outcome::Completed(field) if field.status().is_success() => Ok(completion),
            Outcome::Completed(field) => Err(HostError::Command(CommandError {
                field,
                result: completion.result,
                opcode: self.opcode,
            })),
            Outcome::DataDigest => Err(HostError::DataDigest),
            Outcome::Lost => Err(self.connection.lost_error()),
        })
    }
}

impl Drop for PendingCommand {
    fn drop(&mut self) {
        if !self.completed {
            self.connection.with_queue_state(|queue_state| queue_state.detach(self.index));
            self.connection.notify_slot_freed();
        }
    }
}
