//! Completes a Flush that reports lost writes, and finds out whether the host receives that (PROTOCOL R37).

use std::rc::Rc;

use ashlar_nvme::{Cqe, Status};

use crate::backend::OpenBackend;
use crate::limits::RECEIPT_POLL_INTERVAL;
use crate::transport::queue::{Queue, RunningCommand};

/// The status of such a Flush.
pub(super) const WRITES_LOST: Status = Status::UNRECOVERED_WRITE;

#[cold]
pub(super) fn complete<F: OpenBackend>(running: RunningCommand<F>) {
    ashlar_reactor::spawn_now(async move {
        let queue = Rc::clone(&running.queue);
        let failures = &queue.controller.failed_flushes;
        failures.start_transit();
        running.respond(|cid, sqhd| Cqe::new(cid, sqhd, WRITES_LOST)).await;
        if is_output_acknowledged(&queue).await {
            failures.record_receipt();
        }
        failures.end_transit();
    });
}

/// Waits until the host's TCP has acknowledged all that is in the outbox now. Returns false if the queue closes first.
async fn is_output_acknowledged<F: OpenBackend>(queue: &Queue<F>) -> bool {
    let Ok(start) = queue.stream.tcp_status() else { return false };
    // A busy connection never runs empty. TLS less than doubles even the smallest PDU.
    let end = start.bytes_written + 2 * queue.outbox.unsent() as u64;
    loop {
        ashlar_reactor::sleep(RECEIPT_POLL_INTERVAL).await;
        if queue.is_closed() {
            return false;
        }
        let Ok(tcp) = queue.stream.tcp_status() else { return false };
        // A connection that has been reset has nothing left to send either.
        let is_empty = queue.outbox.unsent() == 0 && !tcp.is_sending && queue.stream.is_established();
        if is_empty || tcp.bytes_acked >= end {
            return true;
        }
    }
}
