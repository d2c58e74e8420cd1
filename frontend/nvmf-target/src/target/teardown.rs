//! Closes the I/O queues of a controller on all cores, after a reset or at the end of its association.
//!
//! Teardown (NVME N6, PROTOCOL R9) first marks the controller as ended, so that no core starts another command. It then
//! waits for I/O queues that are still being placed. Next, every core closes its queues of the controller and waits for
//! their started commands. Finally the controller is removed.

use std::rc::Rc;
use std::sync::Arc;

use crate::backend::OpenBackend;
use crate::controller::ControllerShared;
use crate::target::association::Association;
use crate::target::core_state::CoreState;
use crate::target::hosts::HostSlot;
use crate::target::shared::{ACCEPT_CORE, TargetShared};

/// Closes the I/O queues of a controller that was disabled, in the background.
pub(crate) fn start_reset<F: OpenBackend>(state: &Rc<CoreState<F>>, controller: &Arc<ControllerShared>) {
    let Some(association) = state.association_of(controller) else { return };
    let shared = Arc::clone(&state.shared);
    ashlar_reactor::spawn(async move {
        let _blocked = association.block_admission().await;
        drain_io_queues(&shared, &association).await;
    });
}

/// Closes the I/O queues and removes the controller, after the admin queue has closed and drained.
pub(crate) async fn tear_down<F: OpenBackend>(state: &CoreState<F>, association: &Association<F>) {
    association.controller.end();
    drain_io_queues(&state.shared, association).await;
    let controller = Arc::clone(association.controller.shared());
    let removed = state.associations.borrow_mut().remove(&controller.key());
    drop(removed);
    state.shared.record_connection_change();
    let admin = association.admin();
    let slot = HostSlot::new(controller.kind, &controller.host_nqn, admin.peer, &admin.credentials.borrow());
    let release = move |remote_state: Rc<CoreState<F>>| async move {
        remote_state.hosts.release_slot(&slot, &controller.subsystem, controller.host_id);
        remote_state.hosts.remove_path(&controller);
    };
    let _stopped = state.shared.run_on(ACCEPT_CORE, release).await;
}

/// Closes the I/O queues on all cores and waits for their commands to finish.
async fn drain_io_queues<F: OpenBackend>(shared: &Arc<TargetShared>, association: &Association<F>) {
    association.wait_for_placements().await;
    let mut tasks = Vec::new();
    for core in shared.cores.ids() {
        let shared = Arc::clone(shared);
        let controller = Arc::clone(association.controller.shared());
        tasks.push(ashlar_reactor::spawn_join(async move {
            let drain = move |remote_state: Rc<CoreState<F>>| remote_state.drain_io_queues(controller);
            let _stopped = shared.run_on(core, drain).await;
        }));
    }
    for drain in tasks {
        // A stopping core drops its own queues.
        let _ = drain.await;
    }
}
