//! Dispatch of admin commands by opcode.

use std::rc::Rc;

use ashlar_nvme::command::FusedOperation;
use ashlar_nvme::opcode::AdminOpcode;
use ashlar_nvme::{Sqe, Status};

use super::{CommandError, Controller, ControllerState};

/// The response to an admin command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminReply {
    /// Completion status, which also determines the DNR bit (NVME N12).
    pub status: Status,
    /// DW0 of the completion.
    pub dw0: u32,
    /// Data for the host. Never empty, exactly the length in the command's data pointer, and at most
    /// [`crate::limits::MAX_TRANSFER_BYTES`].
    pub data: Option<Vec<u8>>,
}

impl AdminReply {
    /// A status without data.
    pub fn status(status: Status) -> Self {
        AdminReply { status, dw0: 0, data: None }
    }
}

/// Output of a successful admin command.
#[derive(Debug, Default)]
pub(super) struct CommandOutput {
    dw0: u32,
    data: Option<Vec<u8>>,
}

impl CommandOutput {
    /// Success with DW0.
    pub(super) fn dw0(dw0: u32) -> Self {
        Self { dw0, data: None }
    }

    /// Success with data.
    pub(super) fn data(data: Vec<u8>) -> Self {
        Self { dw0: 0, data: Some(data) }
    }
}

/// Checks that the SGL length equals the transfer size. SGLS does not advertise support for longer SGLs (NVME N5).
pub(super) fn expect_length(sqe: &Sqe, bytes: u64) -> Result<(), Status> {
    if u64::from(sqe.dptr.length.get()) == bytes { Ok(()) } else { Err(Status::DATA_SGL_LENGTH_INVALID) }
}

impl Controller {
    /// Executes a non-Fabrics admin command with its host `data`. The caller has validated the SGL type; the length is
    /// validated here. An Asynchronous Event Request stays pending until an event occurs. Dropping the future cancels
    /// the command.
    pub async fn execute(self: &Rc<Self>, sqe: &Sqe, data: &[u8]) -> AdminReply {
        match self.dispatch(sqe, data).await {
            Ok(CommandOutput { dw0, data }) => {
                AdminReply { status: Status::SUCCESS, dw0, data: data.filter(|data| !data.is_empty()) }
            }
            Err(status) => {
                // Aborted commands are not recorded in the error log.
                if status != Status::ABORT_REQUESTED && status != Status::ABORTED_SQ_DELETION {
                    self.record_error(CommandError::from_admin_command(sqe, status));
                }
                AdminReply::status(status)
            }
        }
    }

    async fn dispatch(&self, sqe: &Sqe, data: &[u8]) -> Result<CommandOutput, Status> {
        match self.shared.state() {
            ControllerState::Ready => {}
            // Only Fabrics commands are allowed until the controller is ready (NVME N6).
            ControllerState::Disabled => return Err(Status::COMMAND_SEQUENCE_ERROR),
            ControllerState::Ended => return Err(Status::ABORTED_SQ_DELETION),
        }
        let opcode = AdminOpcode::try_from(sqe.opcode).map_err(|_| Status::INVALID_OPCODE)?;
        // There are no fused admin commands.
        let not_fused = || match sqe.fused() {
            Ok(FusedOperation::Normal) => Ok(()),
            _ => Err(Status::INVALID_FIELD),
        };
        match opcode {
            AdminOpcode::Identify => not_fused().and_then(|()| self.identify(sqe)),
            AdminOpcode::GetLogPage => not_fused().and_then(|()| self.get_log_page(sqe)),
            AdminOpcode::GetFeatures => not_fused().map(|()| self.get_features(sqe))?.await,
            AdminOpcode::SetFeatures => not_fused().map(|()| self.set_features(sqe, data))?.await,
            AdminOpcode::Abort => {
                not_fused().and_then(|()| expect_length(sqe, 0))?;
                self.abort(sqe).await
            }
            AdminOpcode::AsyncEventRequest => {
                not_fused().and_then(|()| expect_length(sqe, 0))?;
                self.events.request(sqe.command_id()).await
            }
            // The queue has already recorded this command as traffic, which resets the timer.
            AdminOpcode::KeepAlive => {
                not_fused().and_then(|()| expect_length(sqe, 0)).map(|()| CommandOutput::default())
            }
            _ => Err(Status::INVALID_OPCODE),
        }
    }
}
