//! Transport side of I/O commands: namespace lookup, validation, execution and completion.

use std::rc::Rc;
use std::time::Duration;

use ashlar_nvme::command::FusedOperation;
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{Cqe, Nsid, Sqe, Status};
use ashlar_reactor::Instant;
use ashlar_reactor::stages::{self, Direction, Stage};

use crate::backend::OpenBackend;
use crate::io::{
    self, Arrival, Fence, FusedRequest, FusedStatus, NamespaceScope, Pairing, Request, Ticket, Transfer,
};
use crate::limits::RECEIPT_POLL_INTERVAL;
use crate::target::metrics::{CommandTime, Operation};
use crate::target::namespaces::{NamespaceGuard, ServedNamespace};
use crate::transport::admission::Blocked;
use crate::transport::capsule::{CapsuleBytes, CapsuleData, data_pointer};
use crate::transport::error_reports::CommandLocation;
use crate::transport::failed_flush::{self, WRITES_LOST};
use crate::transport::host_data::{Completion, HostData};
use crate::transport::queue::{FirstHalf, IncomingCommand, Queue, RunningCommand};
use crate::transport::transfers::DigestCheck;

/// A validated command, ready to execute.
struct PreparedCommand<F: OpenBackend> {
    namespace: NamespaceGuard<F::Backend>,
    request: Request,
    ticket: Ticket,
    pointer: DataPointer,
    operation: Operation,
    location: CommandLocation,
    arrived_at: Instant,
}

impl<F: OpenBackend> Queue<F> {
    pub(super) fn start_single(self: &Rc<Self>, running: RunningCommand<F>, sqe: &Sqe, capsule: CapsuleData) {
        match self.prepare(sqe, &capsule) {
            Ok(prepared) => ashlar_reactor::spawn_now_with(|| execute(running, prepared, capsule.bytes)),
            Err(NotPrepared::Rejected(status)) => running.reject(CommandLocation::from_sqe(sqe), status),
            Err(NotPrepared::BroadcastFlush) => ashlar_reactor::spawn_now_with(|| flush_all(running, *sqe)),
        }
    }

    fn prepare(&self, sqe: &Sqe, capsule: &CapsuleData) -> Result<PreparedCommand<F>, NotPrepared> {
        // The host may retry after a data digest error (NVMe-TCP 1.0 §3.3.1.1).
        if capsule.digest == DigestCheck::Failed {
            return Err(NotPrepared::Rejected(Status::TRANSIENT_TRANSPORT_ERROR));
        }
        let pointer = data_pointer(sqe, capsule.bytes.len())?;
        let nsid = match io::namespace_scope(sqe)? {
            NamespaceScope::One(nsid) => nsid,
            NamespaceScope::All => return Err(NotPrepared::BroadcastFlush),
        };
        let served = self.find_namespace(nsid)?;
        let request = served.core.with_namespace(|namespace| io::check(sqe, namespace, pointer.len()))?;
        check_pointer(&request, pointer)?;
        request.check_permission(self.controller.permission)?;
        Ok(PreparedCommand {
            ticket: self.check_reservation(served.core.fence(), &request)?,
            namespace: NamespaceGuard::begin(served),
            request,
            pointer,
            operation: Operation::from_opcode(sqe.opcode),
            location: CommandLocation::from_sqe(sqe),
            arrived_at: ashlar_reactor::now(),
        })
    }

    #[inline]
    fn check_reservation(&self, fence: &Fence, request: &Request) -> Result<Ticket, Status> {
        fence.admit(&self.controller.issuer, request.command_group())
    }

    fn find_namespace(&self, nsid: Nsid) -> Result<Rc<ServedNamespace<F::Backend>>, Status> {
        self.subsystem.namespace(nsid).ok_or_else(|| io::absent_namespace(nsid))
    }

    pub(super) fn start_fused(self: &Rc<Self>, fused: FusedOperation, mut incoming: IncomingCommand<F>) {
        // Copy the data: one half may wait a long time for the other, and receive buffers are scarce.
        incoming.capsule.bytes.make_owned();
        let arrival = self.pairing.borrow_mut().arrive(fused, incoming);
        let held = matches!(arrival, Arrival::Pending | Arrival::MissingSecond { then: None, .. });
        self.first_half.set(if held { FirstHalf::Pending } else { FirstHalf::None });
        match arrival {
            Arrival::Single(single) => self.start_single(single.running, &single.sqe, single.capsule),
            Arrival::Pending => {}
            Arrival::Pair(first, second) => self.start_pair(first, second),
            Arrival::MissingSecond { first, then } => {
                reject_unpaired(first);
                if let Some(then) = then {
                    self.start_single(then.running, &then.sqe, then.capsule);
                }
            }
            Arrival::MissingFirst(second) => reject_unpaired(second),
        }
    }

    fn start_pair(self: &Rc<Self>, first: IncomingCommand<F>, second: IncomingCommand<F>) {
        ashlar_reactor::spawn_now_with(|| execute_pair(Rc::clone(self), first, second));
    }
}

/// Fails one half of a fused pair whose other half is missing.
fn reject_unpaired<F: OpenBackend>(half: IncomingCommand<F>) {
    let location = CommandLocation::from_sqe(&half.sqe);
    half.running.reject(location, Pairing::<IncomingCommand<F>>::MISSING);
}

/// Why a command does not run on a single namespace.
enum NotPrepared {
    Rejected(Status),
    BroadcastFlush,
}

impl From<Status> for NotPrepared {
    fn from(status: Status) -> Self {
        NotPrepared::Rejected(status)
    }
}

/// Rejects in-capsule SGLs on reads, and transport SGLs whose length is not a multiple of four bytes.
fn check_pointer(request: &Request, pointer: DataPointer) -> Result<(), Status> {
    match (request.transfer(), pointer) {
        (Transfer::ToHost(_), DataPointer::InCapsule { .. }) => Err(Status::SGL_DESCRIPTOR_TYPE_INVALID),
        (_, DataPointer::Transport { len }) if !len.is_multiple_of(4) => Err(Status::DATA_SGL_LENGTH_INVALID),
        _ => Ok(()),
    }
}

/// What remains of a command once its data transfers have ended.
struct Executed {
    status: Status,
    completion: Completion,
    /// Time spent in the backend.
    backend_ns: u64,
}

/// Returns the task of a command. An `async fn` would store the arguments twice, and copy them when first polled.
#[inline(always)]
fn execute<F: OpenBackend>(
    running: RunningCommand<F>,
    prepared: PreparedCommand<F>,
    capsule: CapsuleBytes,
) -> impl Future<Output = ()> {
    let PreparedCommand { namespace, request, ticket, pointer, operation, location, arrived_at } = prepared;
    let (to_host, bytes) = match request.transfer() {
        Transfer::None => (0, 0),
        Transfer::ToHost(bytes) => (bytes, bytes),
        Transfer::FromHost(bytes) => (0, bytes),
    };
    async move {
        let mut admitted_at = arrived_at;
        let mut throttled_ns = 0;
        let Executed { status, completion, backend_ns } = {
            let queue = &*running.queue;
            queue.core.batch_limit.record_command(to_host as usize);
            let mut port = HostData::new(queue, running.cid, pointer, capsule, to_host);
            port.ticket = ticket;
            let status = 'command: {
                let _permit = match queue.try_admit(&namespace, &request) {
                    Ok(permit) => permit,
                    Err(blocked) => {
                        let admitted = Box::pin(queue.admit(&namespace, &request, &port, blocked)).await;
                        admitted_at = ashlar_reactor::now();
                        match admitted {
                            Ok((permit, throttled)) => {
                                throttled_ns = throttled.as_nanos() as u64;
                                permit
                            }
                            Err(status) => break 'command status,
                        }
                    }
                };
                io::execute(namespace.core(), &request, &port, queue.controller.write_cache()).await
            };
            if port.has_transfers() {
                port.drain_transfers().await;
            }
            Executed { status, completion: port.completion(), backend_ns: port.backend_ns() }
        };
        running.report(location, status);
        let now_ns = ashlar_reactor::now().as_ns();
        let total_ns = now_ns.saturating_sub(arrived_at.as_ns());
        let transfer_ns = now_ns.saturating_sub(admitted_at.as_ns()).saturating_sub(backend_ns);
        let frontend_ns = total_ns.saturating_sub(throttled_ns).saturating_sub(backend_ns);
        record_frontend_latency(operation, bytes, Duration::from_nanos(frontend_ns));
        namespace.end(operation, bytes, status, CommandTime { total_ns, throttled_ns, transfer_ns });
        if completion == Completion::ByData {
            return running.completed_by_data();
        }
        if operation == Operation::Flush && status == WRITES_LOST {
            return failed_flush::complete(running);
        }
        running.respond(move |cid, sqhd| Cqe::new(cid, sqhd, status)).await;
    }
}

/// Records the time that a read or write spent outside the backend, apart from waiting for rate limits.
#[inline]
fn record_frontend_latency(operation: Operation, bytes: u32, elapsed: Duration) {
    let direction = match operation {
        Operation::Read => Direction::Read,
        Operation::Write => Direction::Write,
        _ => return,
    };
    stages::record(Stage::Frontend, direction, bytes as usize, elapsed);
}

/// A validated fused pair, ready to execute.
struct PreparedPair<F: OpenBackend> {
    namespace: NamespaceGuard<F::Backend>,
    request: FusedRequest,
    ticket: Ticket,
    compare_pointer: DataPointer,
    write_pointer: DataPointer,
}

fn check_pair<F: OpenBackend>(
    queue: &Queue<F>,
    first: &IncomingCommand<F>,
    second: &IncomingCommand<F>,
) -> Result<PreparedPair<F>, FusedStatus> {
    if first.capsule.digest == DigestCheck::Failed {
        return Err(FusedStatus::first_failed(Status::TRANSIENT_TRANSPORT_ERROR));
    }
    if second.capsule.digest == DigestCheck::Failed {
        return Err(FusedStatus::second_failed(Status::TRANSIENT_TRANSPORT_ERROR));
    }
    let compare_pointer =
        data_pointer(&first.sqe, first.capsule.bytes.len()).map_err(FusedStatus::first_failed)?;
    let write_pointer =
        data_pointer(&second.sqe, second.capsule.bytes.len()).map_err(FusedStatus::second_failed)?;
    let served = queue.find_namespace(first.sqe.namespace()).map_err(FusedStatus::first_failed)?;
    let request = served.core.with_namespace(|namespace| {
        io::check_fused(&first.sqe, compare_pointer.len(), &second.sqe, write_pointer.len(), namespace)
    })?;
    check_pointer(request.compare(), compare_pointer).map_err(FusedStatus::first_failed)?;
    check_pointer(request.write(), write_pointer).map_err(FusedStatus::second_failed)?;
    request.write().check_permission(queue.controller.permission).map_err(FusedStatus::second_failed)?;
    let fence = served.core.fence();
    queue.check_reservation(fence, request.compare()).map_err(FusedStatus::first_failed)?;
    let ticket = queue.check_reservation(fence, request.write()).map_err(FusedStatus::second_failed)?;
    Ok(PreparedPair {
        namespace: NamespaceGuard::begin(served),
        request,
        ticket,
        compare_pointer,
        write_pointer,
    })
}

async fn execute_pair<F: OpenBackend>(
    queue: Rc<Queue<F>>,
    first: IncomingCommand<F>,
    second: IncomingCommand<F>,
) {
    let arrived_at = ashlar_reactor::now();
    let status = match check_pair(&queue, &first, &second) {
        Err(status) => {
            queue.count_rejection(first.sqe.namespace(), status.first);
            queue.count_rejection(second.sqe.namespace(), status.second);
            status
        }
        Ok(PreparedPair { namespace, request, ticket, compare_pointer, write_pointer }) => {
            let compare = HostData::new(&queue, first.running.cid, compare_pointer, first.capsule.bytes, 0);
            let mut write = HostData::new(&queue, second.running.cid, write_pointer, second.capsule.bytes, 0);
            write.ticket = ticket;
            let mut throttled_ns = 0;
            // The pair is admitted as one write.
            let status = match queue.admit(&namespace, request.write(), &write, Blocked::RateLimit).await {
                Ok((_permit, throttled)) => {
                    throttled_ns = throttled.as_nanos() as u64;
                    let cache = queue.controller.write_cache();
                    io::execute_fused(namespace.core(), &request, &compare, &write, cache).await
                }
                Err(status) => FusedStatus::second_failed(status),
            };
            compare.drain_transfers().await;
            write.drain_transfers().await;
            let time = CommandTime { throttled_ns, ..CommandTime::since(arrived_at) };
            namespace.record(Operation::Compare, compare_pointer.len(), status.first, time);
            namespace.end(Operation::Write, write_pointer.len(), status.second, time);
            status
        }
    };
    first.running.report(CommandLocation::from_sqe(&first.sqe), status.first);
    second.running.report(CommandLocation::from_sqe(&second.sqe), status.second);
    // The two commands must complete in order.
    first.running.respond(move |cid, sqhd| Cqe::new(cid, sqhd, status.first)).await;
    second.running.respond(move |cid, sqhd| Cqe::new(cid, sqhd, status.second)).await;
}

/// Executes Flush with NSID FFFFFFFFh on all namespaces of the subsystem, stopping at the first failure (NVME N2).
async fn flush_all<F: OpenBackend>(running: RunningCommand<F>, mut sqe: Sqe) {
    let mut status = Status::SUCCESS;
    let queue = Rc::clone(&running.queue);
    while queue.controller.failed_flushes.are_in_transit() && !queue.is_closed() {
        ashlar_reactor::sleep(RECEIPT_POLL_INTERVAL).await;
    }
    for served in queue.subsystem.all() {
        let arrived_at = ashlar_reactor::now();
        let namespace = NamespaceGuard::begin(served);
        let nsid = namespace.core().with_namespace(|namespace| namespace.nsid);
        sqe.nsid.set(nsid.0);
        let checked =
            namespace.core().with_namespace(|namespace| io::check(&sqe, namespace, sqe.dptr.length.get()));
        let admitted =
            checked.and_then(|request| queue.check_reservation(namespace.core().fence(), &request));
        let flushed = match admitted {
            // The flush starts at once, so the reservations cannot have changed.
            Ok(_ticket) => io::flush(namespace.core(), queue.controller.sender()).await,
            Err(status) => Err(status),
        };
        let outcome = flushed.err().unwrap_or(Status::SUCCESS);
        namespace.end(Operation::Flush, 0, outcome, CommandTime::since(arrived_at));
        if !outcome.is_success() {
            status = outcome;
            break;
        }
    }
    if status == WRITES_LOST {
        return failed_flush::complete(running);
    }
    running.respond(move |cid, sqhd| Cqe::new(cid, sqhd, status)).await;
}
