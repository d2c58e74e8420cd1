//! The receive and send tasks of a queue, and cleanup after it closes.

use std::rc::Rc;
use std::sync::Arc;

use ashlar_reactor::{first, sleep, timeout};

use crate::backend::OpenBackend;
use crate::target::core_state::CoreState;
use crate::target::teardown;
use crate::transport::handshake::{LINGER, linger};
use crate::transport::queue::{CloseReason, Queue};
use crate::transport::receive::{self, ReceiveExit};

/// Spawns the tasks for a queue that has been added to its core.
pub(crate) fn start<F: OpenBackend>(state: &Rc<CoreState<F>>, queue: &Rc<Queue<F>>, surplus: Vec<u8>) {
    ashlar_reactor::spawn(send(Rc::clone(queue)));
    ashlar_reactor::spawn(serve(Rc::clone(state), Rc::clone(queue), surplus));
}

async fn send<F: OpenBackend>(queue: Rc<Queue<F>>) {
    queue.outbox.run(&queue.stream).await;
    queue.sender_ended();
    match queue.reason() {
        None => queue.close(CloseReason::ConnectionLost),
        // The host should close the connection after Disconnect. Close it after a timeout otherwise.
        Some(CloseReason::Disconnected) => {
            let _ = first(sleep(LINGER), queue.wait_removed()).await;
            queue.close(CloseReason::Disconnected);
        }
        Some(_) => {}
    }
}

async fn serve<F: OpenBackend>(state: Rc<CoreState<F>>, queue: Rc<Queue<F>>, surplus: Vec<u8>) {
    match receive::run(&state, &queue, surplus).await {
        ReceiveExit::Close(reason @ CloseReason::Disconnected) => {
            // The response to Disconnect goes out first.
            send_and_linger(&queue).await;
            queue.close(reason);
        }
        ReceiveExit::Close(reason) => queue.close(reason),
        ReceiveExit::Terminate(error, head) => {
            queue.terminate(error, head.header());
            send_and_linger(&queue).await;
            queue.close(CloseReason::Violation(error));
        }
    }
    queue.wait_drained().await;
    state.remove_queue(&queue);
    queue.set_removed();
    release_queue(&state, queue).await;
}

/// Gives the host up to [`LINGER`] to read the last PDUs and close the connection.
async fn send_and_linger<F: OpenBackend>(queue: &Queue<F>) {
    let _ = timeout(LINGER, async {
        queue.wait_sent().await;
        linger(&queue.stream).await;
    })
    .await;
}

/// Releases an I/O queue from its controller, or tears down the association if this was the admin queue.
async fn release_queue<F: OpenBackend>(state: &CoreState<F>, queue: Rc<Queue<F>>) {
    let controller = Arc::clone(&queue.controller);
    let qid = queue.qid;
    drop(queue);
    let owner = controller.owner;
    if qid.is_admin() {
        if let Some(association) = state.association_of(&controller) {
            teardown::tear_down(state, &association).await;
            state.changed.notify_all();
        }
        return;
    }
    let release = move |remote_state: Rc<CoreState<F>>| async move {
        if let Some(association) = remote_state.association_of(&controller) {
            association.release(qid);
            remote_state.shared.record_connection_change();
        }
    };
    let _stopped = state.shared.run_on(owner, release).await;
}
