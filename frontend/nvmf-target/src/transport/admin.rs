//! Transport side of admin and Fabrics commands: transfers their data and passes them to the controller.

use std::rc::Rc;

use ashlar_backend::ReadData;
use ashlar_nvme::fabrics::{self, PropertyCommand, PropertySize};
use ashlar_nvme::opcode::{AdminOpcode, DataDirection, FABRICS, FabricsType};
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{CommandId, Cqe, Sqe, Status};
use ashlar_reactor::{IoBuf, first};

use crate::backend::OpenBackend;
use crate::controller::{AdminReply, Controller, PropertyEffect};
use crate::io::DataPort;
use crate::limits::{ADMIN_IN_CAPSULE_BYTES, SLICE_BYTES};
use crate::target::core_state::CoreState;
use crate::target::teardown;
use crate::transport::capsule::{CapsuleBytes, data_pointer};
use crate::transport::host_data::{Completion, HostData};
use crate::transport::queue::{CloseReason, IncomingCommand, Queue};
use crate::transport::transfers::DigestCheck;

impl<F: OpenBackend> Queue<F> {
    pub(super) fn start_admin(
        self: &Rc<Self>,
        state: &Rc<CoreState<F>>,
        controller: Rc<Controller>,
        incoming: IncomingCommand<F>,
    ) {
        if incoming.sqe.opcode == FABRICS {
            return self.start_fabrics_admin(state, &controller, incoming);
        }
        ashlar_reactor::spawn_now(execute(controller, incoming));
    }

    fn start_fabrics_admin(
        self: &Rc<Self>,
        state: &Rc<CoreState<F>>,
        controller: &Rc<Controller>,
        incoming: IncomingCommand<F>,
    ) {
        if is_authentication(&incoming.sqe) {
            return self.start_authentication(incoming);
        }
        let IncomingCommand { running, sqe, .. } = incoming;
        match fabrics::fctype(&sqe) {
            Ok(FabricsType::PropertyGet) => {
                let command = PropertyCommand::of(&sqe);
                let value = command.size().and_then(|size| controller.property_get(command.ofst.get(), size));
                ashlar_reactor::spawn_now(running.respond(move |cid, sqhd| match value {
                    Ok(value) => Cqe::new(cid, sqhd, Status::SUCCESS).with_result(value),
                    Err(status) => Cqe::new(cid, sqhd, status),
                }));
            }
            Ok(FabricsType::PropertySet) => {
                let command = PropertyCommand::of(&sqe);
                let effect = command.size().and_then(|size| {
                    let value = match size {
                        PropertySize::Four => command.value.get() & u64::from(u32::MAX),
                        PropertySize::Eight => command.value.get(),
                    };
                    controller.property_set(command.ofst.get(), size, value)
                });
                if let Ok(PropertyEffect::Disabled | PropertyEffect::ShutDown) = effect {
                    teardown::start_reset(state, &self.controller);
                }
                running.complete(effect.err().unwrap_or(Status::SUCCESS));
            }
            // The queue is already connected (NVMe Base 2.0 §6.3).
            Ok(FabricsType::Connect) => running.complete(Status::COMMAND_SEQUENCE_ERROR),
            Ok(FabricsType::Disconnect) => running.complete(Status::DISCONNECT_INVALID_QUEUE_TYPE),
            Ok(_) | Err(_) => running.complete(Status::INVALID_FIELD),
        }
    }

    /// Handles a Fabrics command on an I/O queue, where only Disconnect and authentication are valid.
    pub(super) fn start_fabrics_io(self: &Rc<Self>, incoming: IncomingCommand<F>) {
        if is_authentication(&incoming.sqe) {
            return self.start_authentication(incoming);
        }
        let IncomingCommand { running, sqe, .. } = incoming;
        match fabrics::fctype(&sqe) {
            Ok(FabricsType::Disconnect) if fabrics::DisconnectCommand::of(&sqe).recfmt.get() != 0 => {
                running.complete(Status::CONNECT_INCOMPATIBLE_FORMAT);
            }
            Ok(FabricsType::Disconnect) => {
                let queue = Rc::clone(self);
                ashlar_reactor::spawn_now(async move {
                    running.respond(|cid, sqhd| Cqe::new(cid, sqhd, Status::SUCCESS)).await;
                    queue.finish_sending(CloseReason::Disconnected);
                });
            }
            Ok(FabricsType::Connect) => running.complete(Status::COMMAND_SEQUENCE_ERROR),
            Ok(_) | Err(_) => running.complete(Status::INVALID_FIELD),
        }
    }
}

fn is_authentication(sqe: &Sqe) -> bool {
    matches!(fabrics::fctype(sqe), Ok(FabricsType::AuthenticationSend | FabricsType::AuthenticationReceive))
}

async fn execute<F: OpenBackend>(controller: Rc<Controller>, incoming: IncomingCommand<F>) {
    let IncomingCommand { running, sqe, capsule } = incoming;
    let queue = Rc::clone(&running.queue);
    if capsule.digest == DigestCheck::Failed {
        return running.respond(|cid, sqhd| Cqe::new(cid, sqhd, Status::TRANSIENT_TRANSPORT_ERROR)).await;
    }
    let pointer = match data_pointer(&sqe, capsule.bytes.len()) {
        Ok(pointer) => pointer,
        Err(status) => return running.respond(move |cid, sqhd| Cqe::new(cid, sqhd, status)).await,
    };
    let port = HostData::new(&queue, running.cid, pointer, capsule.bytes, 0);
    // Response data stays in memory until the host reads it, so limit how much any peer can request at once.
    let returns_data =
        DataDirection::of(sqe.opcode) == DataDirection::ControllerToHost && !pointer.is_empty();
    let _permit = if returns_data {
        Some(queue.budgets.large.acquire(pointer.len().min(SLICE_BYTES) as usize).await)
    } else {
        None
    };
    let mut reply = match fetch_all(&sqe, pointer, &port).await {
        // An Abort may wait for a command on an I/O queue, and those close only after the admin queue. Cancel it on
        // close to avoid a deadlock.
        Ok(data) => first(controller.execute(&sqe, &data), queue.wait_closed())
            .await
            .unwrap_or_else(|()| AdminReply::status(Status::ABORTED_SQ_DELETION)),
        Err(status) => AdminReply::status(status),
    };
    port.drain_transfers().await;
    drop(port);
    if let Some(data) = reply.data.take()
        && !data.is_empty()
        && reply.status.is_success()
    {
        match deliver_all(&running.queue, running.cid, pointer, data, reply.dw0).await {
            Ok(Completion::ByData) => return running.completed_by_data(),
            Ok(Completion::NeedsResponse) => {}
            Err(status) => reply = AdminReply::status(status),
        }
    }
    if sqe.opcode == AdminOpcode::Abort.code() {
        // Let the aborted command queue its completion first; the outbox serves waiters in FIFO order.
        ashlar_reactor::yield_now().await;
    }
    running.respond(move |cid, sqhd| Cqe::new(cid, sqhd, reply.status).with_dw0(reply.dw0)).await;
}

/// Receives the host data of an admin command. No supported command needs more than fits in a capsule.
async fn fetch_all<F: OpenBackend>(
    sqe: &Sqe,
    pointer: DataPointer,
    port: &HostData<'_, F>,
) -> Result<Vec<u8>, Status> {
    if DataDirection::of(sqe.opcode) != DataDirection::HostToController || pointer.is_empty() {
        return Ok(Vec::new());
    }
    if pointer.len() > ADMIN_IN_CAPSULE_BYTES || !pointer.len().is_multiple_of(4) {
        return Err(Status::DATA_SGL_LENGTH_INVALID);
    }
    port.fetch(0, pointer.len()).await.map(|data| data.to_vec())
}

pub(super) async fn deliver_all<F: OpenBackend>(
    queue: &Queue<F>,
    cid: CommandId,
    pointer: DataPointer,
    mut data: Vec<u8>,
    dw0: u32,
) -> Result<Completion, Status> {
    let DataPointer::Transport { len } = pointer else { return Err(Status::SGL_DESCRIPTOR_TYPE_INVALID) };
    if data.len() > len as usize || !data.len().is_multiple_of(4) {
        return Err(Status::DATA_SGL_LENGTH_INVALID);
    }
    let port = HostData::new(queue, cid, pointer, CapsuleBytes::None, data.len() as u32);
    // The SUCCESS flag implies that DW0 is 0.
    if dw0 != 0 {
        port.require_response();
    }
    let len = data.len();
    let slice_bytes = SLICE_BYTES as usize;
    // Log pages are padded with zeroes to the requested length. Those need no memory while the host is not reading.
    drop_trailing_zero_slices(&mut data);
    let _held = queue.budgets.large.charge(data.len().saturating_sub(slice_bytes));
    for offset in (0..len).step_by(slice_bytes) {
        let bytes = slice_bytes.min(len - offset);
        let slice = match data.get(offset..offset + bytes) {
            Some(slice) => {
                // Use the heap so as not to compete with I/O commands for pool buffers.
                let mut buffer = IoBuf::heap(bytes);
                buffer.copy_from_slice(slice);
                ReadData::Buffer(buffer)
            }
            None => ReadData::Zeroes,
        };
        port.deliver(offset as u32, bytes as u32, slice).await?;
    }
    Ok(port.completion())
}

/// Frees the slices at the end of `data` that contain only zeroes.
fn drop_trailing_zero_slices(data: &mut Vec<u8>) {
    let slice_bytes = SLICE_BYTES as usize;
    // The first byte is zero and each byte equals its predecessor. This is faster than a loop over the bytes.
    let is_zero = |slice: &[u8]| slice.first() == Some(&0) && slice[1..] == slice[..slice.len() - 1];
    let used_slices = data.chunks(slice_bytes).rposition(|slice| !is_zero(slice)).map_or(0, |last| last + 1);
    data.truncate(used_slices * slice_bytes);
    data.shrink_to_fit();
}
