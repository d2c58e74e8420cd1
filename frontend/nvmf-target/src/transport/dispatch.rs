//! Passes each received command to the code for its kind: I/O, fused, admin or Fabrics.

use std::rc::Rc;

use ashlar_nvme::Sqe;
use ashlar_nvme::command::FusedOperation;
use ashlar_nvme::opcode::{FABRICS, NvmOpcode};
use ashlar_nvme::pdu::HeaderError;

use crate::backend::OpenBackend;
use crate::controller::ControllerState;
use crate::target::core_state::CoreState;
use crate::transport::capsule::CapsuleData;
use crate::transport::error_reports::CommandLocation;
use crate::transport::queue::{CloseReason, FirstHalf, IncomingCommand, Queue, QueueRole, RunningCommand};

/// Starts a received command. An error is fatal to the connection.
pub(super) fn start_command<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    queue: &Rc<Queue<F>>,
    sqe: &Sqe,
    mut capsule: CapsuleData,
) -> Result<(), HeaderError> {
    let Some(running) = queue.begin_command(sqe)? else { return Ok(()) };
    // Receive buffers are shared by a whole thread, so only a Write, which consumes its data at once, may borrow one.
    // Other commands could pin it indefinitely: an event request may never complete, and a Compare may flush first.
    if queue.qid.is_admin() || sqe.opcode != NvmOpcode::Write.code() {
        capsule.bytes.make_owned();
    }
    match &queue.role {
        QueueRole::Io => start_io(queue, running, sqe, capsule),
        QueueRole::Admin(controller) => {
            queue.start_admin(state, Rc::clone(controller), IncomingCommand { running, sqe: *sqe, capsule });
        }
    }
    Ok(())
}

fn start_io<F: OpenBackend>(
    queue: &Rc<Queue<F>>,
    running: RunningCommand<F>,
    sqe: &Sqe,
    capsule: CapsuleData,
) {
    // A command is bound to its controller and never starts after that has ended (PROTOCOL R9).
    if queue.controller.state() != ControllerState::Ready {
        return queue.close(CloseReason::ControllerEnded);
    }
    if sqe.opcode == FABRICS {
        return queue.start_fabrics_io(IncomingCommand { running, sqe: *sqe, capsule });
    }
    match sqe.fused() {
        Ok(FusedOperation::Normal) if queue.first_half.get() == FirstHalf::None => {
            queue.start_single(running, sqe, capsule)
        }
        Ok(fused) => queue.start_fused(fused, IncomingCommand { running, sqe: *sqe, capsule }),
        Err(status) => running.reject(CommandLocation::from_sqe(sqe), status),
    }
}
