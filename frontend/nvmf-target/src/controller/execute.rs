//! Dispatch of admin commands by opcode.

use std::rc::Rc;

use ashlar_nvme::command::FusedOperation;
use ashlar_nvme::opcode::AdminOpcode;
use ashlar_nvme::{Sqe, Status};

use super::reply::{AdminReply, CommandOutput, expect_length};
use super::{CommandError, Controller, ControllerState};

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
        let check_not_fused = || match sqe.fused() {
            Ok(FusedOperation::Normal) => Ok(()),
            _ => Err(Status::INVALID_FIELD),
        };
        // Each arm makes the check itself, because an unsupported opcode takes precedence.
        match opcode {
            AdminOpcode::Identify => {
                check_not_fused()?;
                self.identify(sqe)
            }
            AdminOpcode::GetLogPage => {
                check_not_fused()?;
                self.get_log_page(sqe)
            }
            AdminOpcode::GetFeatures => {
                check_not_fused()?;
                self.get_features(sqe).await
            }
            AdminOpcode::SetFeatures => {
                check_not_fused()?;
                self.set_features(sqe, data).await
            }
            AdminOpcode::Abort => {
                check_not_fused()?;
                expect_length(sqe, 0)?;
                self.abort(sqe).await
            }
            AdminOpcode::AsyncEventRequest => {
                check_not_fused()?;
                expect_length(sqe, 0)?;
                self.events.request(sqe.command_id()).await
            }
            // The queue has already recorded this command as traffic, which resets the timer.
            AdminOpcode::KeepAlive => {
                check_not_fused()?;
                expect_length(sqe, 0)?;
                Ok(CommandOutput::default())
            }
            _ => Err(Status::INVALID_OPCODE),
        }
    }
}
