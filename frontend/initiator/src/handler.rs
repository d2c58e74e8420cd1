//! The callback API for I/O queues. Commands are submitted with a token and completions are passed to a handler, with
//! no task, allocation or wakeup per command.

use ashlar_nvme::opcode::NvmOpcode;
use ashlar_nvme::wire::U32;
use ashlar_nvme::{CommandId, Lba, Nsid, Sqe};

use crate::completion::{CompletedCommand, Token};
use crate::data::{Data, Payload, Sink};
use crate::error::HostError;
use crate::queue_state::QueueState;
use crate::slot::Owner;

/// Callbacks for the completions of one queue; see [`crate::IoQueue::run`].
pub trait Handler {
    /// Submits the first commands. Called once, when the handler starts.
    fn begin(&mut self, queue: &mut Submitter<'_>);

    /// Receives the data of a command with [`Sink::Handler`], chunk by chunk and in order.
    fn data(&mut self, _token: Token, _offset: u32, _bytes: &[u8]) {}

    /// Handles a completion. May submit new commands.
    fn complete(&mut self, queue: &mut Submitter<'_>, done: CompletedCommand);

    /// Called after `begin` and after each batch of received PDUs, before new commands are sent.
    fn end_of_batch(&mut self, _queue: &mut Submitter<'_>) {}

    /// Returns whether to stop once the handler has no outstanding commands.
    fn is_done(&self) -> bool {
        true
    }
}

/// The reason a command could not be submitted.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// All command slots are in use. Contains the command's data.
    #[error("the queue is full")]
    Full(Data),
    #[error("the connection is lost")]
    Lost,
}

/// Submits commands to a queue on behalf of a handler.
#[derive(Debug)]
pub struct Submitter<'a> {
    pub(crate) queue_state: &'a mut QueueState,
}

impl Submitter<'_> {
    /// Returns the number of commands that can be submitted now.
    #[must_use]
    pub fn free_slots(&self) -> usize {
        self.queue_state.free_slots()
    }

    /// Returns the number of the handler's outstanding commands.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.queue_state.handler_commands
    }

    /// Submits a command; its command identifier and data pointer are filled in.
    ///
    /// # Errors
    /// If the queue is full or lost.
    pub fn submit(&mut self, token: Token, sqe: Sqe, data: Data) -> Result<(), SubmitError> {
        self.queue_state.submit(Owner::Handler(token), sqe, data)?;
        Ok(())
    }

    /// Submits a Read of `len` bytes, which must be the bytes of `blocks` blocks.
    ///
    /// # Errors
    /// If the queue is full or lost.
    pub fn read(
        &mut self,
        token: Token,
        nsid: Nsid,
        slba: Lba,
        blocks: u32,
        len: u32,
        sink: Sink,
    ) -> Result<(), SubmitError> {
        self.submit(token, blocks_command(NvmOpcode::Read, nsid, slba, blocks), Data::In { len, sink })
    }

    /// Submits a Write of `payload`, which must have the bytes of `blocks` blocks.
    ///
    /// # Errors
    /// If the queue is full or lost.
    pub fn write(
        &mut self,
        token: Token,
        nsid: Nsid,
        slba: Lba,
        blocks: u32,
        payload: &Payload,
    ) -> Result<(), SubmitError> {
        let sqe = blocks_command(NvmOpcode::Write, nsid, slba, blocks);
        self.submit(token, sqe, Data::Out(payload.clone()))
    }
}

/// Builds a command that operates on a range of blocks.
pub(crate) fn blocks_command(opcode: NvmOpcode, nsid: Nsid, slba: Lba, blocks: u32) -> Sqe {
    let mut sqe = Sqe::new(opcode.code(), CommandId(0), nsid);
    sqe.set_cdw10_11(slba.0);
    sqe.cdw12 = U32::new(u32::from(nlb(blocks)));
    sqe
}

/// Converts a block count, clamped to 1..=65536, to the 0's based NLB field.
fn nlb(blocks: u32) -> u16 {
    (blocks.clamp(1, 1 << 16) - 1) as u16
}

/// The placeholder used while no handler is installed.
pub(crate) struct NoopHandler;

impl Handler for NoopHandler {
    fn begin(&mut self, _: &mut Submitter<'_>) {}

    fn complete(&mut self, _: &mut Submitter<'_>, _: CompletedCommand) {}
}

/// The result of [`crate::IoQueue::run`].
pub type RunResult = Result<(), HostError>;
