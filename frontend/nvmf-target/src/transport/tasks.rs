//! The receive and send tasks of a queue, and cleanup after it closes.

use std::rc::Rc;

use ashlar_reactor::{first, sleep, timeout};

use crate::backend::OpenBackend;
use crate::transport::handshake::{LINGER, linger};
use crate::transport::queue::{CloseReason, Queue};
use crate::transport::receive::{self, ReceiveExit};

/// Spawns the tasks for a queue that has been added to its core.
pub(crate) fn start<F: OpenBackend>(queue: &Rc<Queue<F>>, surplus: Vec<u8>) {
    ashlar_reactor::spawn(send(Rc::clone(queue)));
    ashlar_reactor::spawn(serve(Rc::clone(queue), surplus));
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

async fn serve<F: OpenBackend>(queue: Rc<Queue<F>>, surplus: Vec<u8>) {
    match receive::run(&queue, surplus).await {
        ReceiveExit::Close(reason @ CloseReason::Disconnected) => {
            // The response to Disconnect goes out first.
            let _ = timeout(LINGER, async {
                queue.wait_sent().await;
                linger(&queue.stream).await;
            })
            .await;
            queue.close(reason);
        }
        ReceiveExit::Close(reason) => queue.close(reason),
        ReceiveExit::Terminate(error, head) => {
            queue.terminate(error, head.header());
            let _ = timeout(LINGER, async {
                queue.wait_sent().await;
                linger(&queue.stream).await;
            })
            .await;
            queue.close(CloseReason::Violation(error));
        }
    }
    queue.wait_drained().await;
    queue.core.remove_queue(&queue);
    queue.set_removed();
    release_queue(queue).await;
}

/// Releases an I/O queue from its controller, or tears down the association if this was the admin queue.
async fn release_queue<F: OpenBackend>(queue: Rc<Queue<F>>) {
    let state = Rc::clone(&queue.core);
    let controller = std::sync::Arc::clone(&queue.controller);
    let qid = queue.qid;
    drop(queue);
    let cntlid = controller.cntlid;
    if qid.is_admin() {
        if let Some(association) = state.association_of(&controller) {
            association.tear_down(&state).await;
            state.changed.notify_all();
        }
        return;
    }
    let shared = std::sync::Arc::clone(&state.shared);
    let release = move |remote_state: Rc<crate::target::core_state::CoreState<F>>| async move {
        if let Some(association) = remote_state.association_of(&controller) {
            association.release(qid);
            remote_state.shared.record_connection_change();
        }
    };
    let owner = shared.owner_of(cntlid);
    let _stopped = shared.run_on(owner, release).await;
}
