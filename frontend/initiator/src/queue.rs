//! An I/O queue: one connection on one core, with the commands of the NVM command set as async functions.

use std::rc::Rc;

use ashlar_nvme::command::FusedOperation;
use ashlar_nvme::nvm::{DSM_RANGES_MAX, DsmAttributes, DsmCommand, DsmRange, RwControl};
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::wire::{U32, Wire};
use ashlar_nvme::{CommandId, Lba, Nsid, Qid, Sqe, Status};
use ashlar_reactor::IoBuf;

use crate::command::PendingCommand;
use crate::completion::Completion;
use crate::connection::{self, Connection, ConnectionGuard};
use crate::connector::QueueConnector;
use crate::data::{Data, Payload, Sink};
use crate::error::{DisconnectReason, HostError};
use crate::handler::{Handler, RunResult, Submitter, blocks_command};
use crate::queue_state::SqhdMode;

/// Whether a write must be on the medium when it completes (FUA).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Fua {
    /// The data may stay in a volatile cache.
    #[default]
    No,
    /// The data must be on non-volatile media.
    Yes,
}

/// Whether Write Zeroes may deallocate (DEAC).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Deac {
    /// Do not request deallocation.
    #[default]
    No,
    /// Request deallocation.
    Yes,
}

/// An I/O queue, bound to the core that connected it. Clones share the queue, which closes when the last one is
/// dropped.
#[derive(Debug, Clone)]
pub struct IoQueue {
    link: Rc<ConnectionGuard>,
    qid: Qid,
    transfer_max: u32,
}

impl IoQueue {
    /// Connects I/O queue `qid` on the current core. Queue IDs range from 1 to the number of queues granted.
    ///
    /// # Errors
    /// If the connection fails or the controller rejects it.
    pub async fn connect(connector: &QueueConnector, qid: Qid) -> Result<Self, HostError> {
        let link = connector.connect_queue(qid).await?;
        Ok(Self { link: Rc::new(link), qid, transfer_max: connector.transfer_max() })
    }

    pub(crate) fn connection(&self) -> &Rc<Connection> {
        &self.link.connection
    }

    #[must_use]
    pub fn qid(&self) -> Qid {
        self.qid
    }

    /// Returns the maximum number of outstanding commands.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.connection().with_queue_state(|queue_state| queue_state.depth())
    }

    /// Returns whether flow control is disabled, which lets reads complete without a response capsule.
    #[must_use]
    pub fn flow_control_is_disabled(&self) -> bool {
        self.connection().with_queue_state(|queue_state| queue_state.sqhd_mode == SqhdMode::Disabled)
    }

    /// Reads `blocks` blocks into `buffer`, whose length must match exactly.
    ///
    /// # Errors
    /// See [`IoQueue::command`].
    pub async fn read(&self, nsid: Nsid, slba: Lba, blocks: u32, buffer: IoBuf) -> Result<IoBuf, HostError> {
        let sqe = blocks_command(NvmOpcode::Read, nsid, slba, blocks);
        let completion = self.command(sqe, Data::into_buffer(buffer)).await?;
        completion.buffer.ok_or_else(|| self.connection().lost_error())
    }

    /// Writes `blocks` blocks from `payload`, whose length must match exactly.
    ///
    /// # Errors
    /// See [`IoQueue::command`].
    pub async fn write(
        &self,
        nsid: Nsid,
        slba: Lba,
        blocks: u32,
        payload: Payload,
        fua: Fua,
    ) -> Result<(), HostError> {
        let mut sqe = blocks_command(NvmOpcode::Write, nsid, slba, blocks);
        sqe.cdw12 = U32::new(RwControl(sqe.cdw12.get()).with_fua(fua == Fua::Yes).0);
        self.command(sqe, Data::Out(payload)).await?;
        Ok(())
    }

    /// Makes all previously completed writes durable.
    ///
    /// # Errors
    /// See [`IoQueue::command`].
    pub async fn flush(&self, nsid: Nsid) -> Result<(), HostError> {
        self.command(ashlar_nvme::nvm::flush(CommandId(0), nsid), Data::None).await?;
        Ok(())
    }

    /// Makes blocks read as zeroes.
    ///
    /// # Errors
    /// As for [`IoQueue::command`].
    pub async fn write_zeroes(
        &self,
        nsid: Nsid,
        slba: Lba,
        blocks: u32,
        deac: Deac,
    ) -> Result<(), HostError> {
        let mut sqe = blocks_command(NvmOpcode::WriteZeroes, nsid, slba, blocks);
        sqe.cdw12 = U32::new(RwControl(sqe.cdw12.get()).with_deac(deac == Deac::Yes).0);
        self.command(sqe, Data::None).await?;
        Ok(())
    }

    /// Deallocates 1 to 256 ranges.
    ///
    /// # Errors
    /// As for [`IoQueue::command`].
    pub async fn deallocate(&self, nsid: Nsid, ranges: &[DsmRange]) -> Result<(), HostError> {
        if ranges.is_empty() || ranges.len() > DSM_RANGES_MAX {
            return Err(HostError::Limit {
                parameter: "number of ranges to deallocate",
                value: ranges.len() as u64,
                max: DSM_RANGES_MAX as u64,
            });
        }
        let attributes = DsmAttributes(0).with_ad(true);
        let command = DsmCommand { nr: ranges.len() as u16, attributes };
        let sqe = command.to_sqe(CommandId(0), nsid, DataPointer::None);
        let bytes: Vec<u8> = ranges.iter().flat_map(|range| range.bytes().iter().copied()).collect();
        self.command(sqe, Data::Out(Payload::copy_of(&bytes))).await?;
        Ok(())
    }

    /// Compares blocks with `payload`. A mismatch fails with Compare Failure.
    ///
    /// # Errors
    /// See [`IoQueue::command`].
    pub async fn compare(
        &self,
        nsid: Nsid,
        slba: Lba,
        blocks: u32,
        payload: Payload,
    ) -> Result<(), HostError> {
        let sqe = blocks_command(NvmOpcode::Compare, nsid, slba, blocks);
        self.command(sqe, Data::Out(payload)).await?;
        Ok(())
    }

    /// Runs a fused Compare and Write: writes `new` if the blocks contain `expected`.
    ///
    /// # Errors
    /// See [`IoQueue::command`]. If both commands fail, returns the root cause.
    pub async fn compare_and_write(
        &self,
        nsid: Nsid,
        slba: Lba,
        blocks: u32,
        expected: Payload,
        new: Payload,
    ) -> Result<(), HostError> {
        self.check_length(expected.len() as u32)?;
        self.check_length(new.len() as u32)?;
        let mut compare = blocks_command(NvmOpcode::Compare, nsid, slba, blocks);
        compare.set_fused(FusedOperation::First);
        let mut write = blocks_command(NvmOpcode::Write, nsid, slba, blocks);
        write.set_fused(FusedOperation::Second);
        let (compare, write) =
            self.connection().submit_pair(compare, Data::Out(expected), write, Data::Out(new)).await?;
        match (compare.await, write.await) {
            (Err(error), Err(cause)) if error.status() == Some(Status::ABORTED_FAILED_FUSED) => Err(cause),
            (Err(error), _) | (Ok(_), Err(error)) => Err(error),
            (Ok(_), Ok(_)) => Ok(()),
        }
    }

    /// Verifies blocks on the controller without transferring data.
    ///
    /// # Errors
    /// See [`IoQueue::command`].
    pub async fn verify(&self, nsid: Nsid, slba: Lba, blocks: u32) -> Result<(), HostError> {
        let sqe = blocks_command(NvmOpcode::Verify, nsid, slba, blocks);
        self.command(sqe, Data::None).await?;
        Ok(())
    }

    /// Runs an arbitrary command once a slot is free, filling in its command identifier and data pointer. Dropping the
    /// future does not abort the command.
    ///
    /// # Errors
    /// If the command fails, its data digest does not match, or the connection is lost.
    pub async fn command(&self, sqe: Sqe, data: Data) -> Result<Completion, HostError> {
        self.submit(sqe, data).await?.await
    }

    /// Like [`IoQueue::command`], but returns after submission, when the command identifier is known.
    ///
    /// # Errors
    /// If the connection is lost or the data exceeds the maximum transfer size.
    pub async fn submit(&self, sqe: Sqe, data: Data) -> Result<PendingCommand, HostError> {
        self.check_length(data.len())?;
        if let Data::In { len, sink: Sink::Into(buffer) } = &data
            && buffer.len() < *len as usize
        {
            return Err(HostError::Limit {
                parameter: "read length for this buffer",
                value: u64::from(*len),
                max: buffer.len() as u64,
            });
        }
        self.connection().submit(sqe, data).await
    }

    fn check_length(&self, len: u32) -> Result<(), HostError> {
        if len > self.transfer_max {
            return Err(HostError::Limit {
                parameter: "transfer length",
                value: u64::from(len),
                max: u64::from(self.transfer_max),
            });
        }
        Ok(())
    }

    /// Runs `handler` until it is done and has no outstanding commands. If the connection is lost, each outstanding
    /// command first completes with [`crate::Outcome::Lost`]. Only one handler may run at a time.
    pub async fn run<H: Handler + 'static>(&self, handler: H) -> (RunResult, H) {
        connection::run(self.connection(), handler).await
    }

    /// Submits commands for the running handler from outside its callbacks, for example from a rate limiter's timer.
    /// Must not be called from within the handler.
    pub fn submit_with<R>(&self, submit: impl FnOnce(&mut Submitter<'_>) -> R) -> R {
        self.connection().submit_with(submit)
    }

    /// Closes the connection once all submitted commands have been sent. Outstanding commands fail.
    pub fn close(&self) {
        self.connection().close();
    }

    /// Aborts the connection because the association has failed.
    pub(crate) fn tear_down(&self) {
        self.connection().disconnect(DisconnectReason::Association, None);
    }

    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.connection().disconnect_reason().is_some()
    }

    /// Waits until the connection is lost and returns the cause.
    pub async fn lost(&self) -> HostError {
        self.connection().until_lost().await
    }
}
