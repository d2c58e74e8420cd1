//! Transfers a pool to another node (PROTOCOL R22).

use uuid::Uuid;

use crate::ids::{Instance, NodeId, PoolId};
use crate::replicas::{self, PrimaryChange};
use crate::state::{PrimaryChangeCause, Rejection, State};

/// Changes no in-sync set. The pool's members count as restarted, so a takeover decides whether to trust them (R3).
pub(super) fn apply(
    state: &mut State,
    id: PoolId,
    from: NodeId,
    to: NodeId,
    name: &str,
) -> Result<(), Rejection> {
    let instance = state.nodes.get(&to).ok_or_else(|| Rejection::NotFound(format!("node {to}")))?.instance;
    if state.pools.values().any(|pool| pool.node == to && pool.name == name) {
        return Err(Rejection::AlreadyExists(format!("pool {name} of node {to}")));
    }
    let pool = state.pools.get_mut(&id).filter(|pool| pool.node == from);
    let pool = pool.ok_or_else(|| Rejection::NotFound(format!("pool {id} of node {from}")))?;
    // Nothing must be placed in the pool until the new owner has attached and registered the devices.
    pool.node = to;
    pool.name = name.to_owned();
    pool.capacity_bytes = 0;
    pool.cache = None;
    // A replica that is out of sync needs a new epoch too. In the same one, its resync would wait for the updates in
    // flight to the previous owner, which may never answer (PROTOCOL R6).
    let affected = state.volumes.iter().filter(|(_, volume)| volume.pools().contains(&id));
    for volume in Vec::from_iter(affected.map(|(id, _)| *id)) {
        let Some(record) = state.volumes.get_mut(&volume) else { continue };
        for index in 0..record.segments.len() {
            let Some(segment) = record.segments.get_mut(index) else { continue };
            for replica in segment.replicas.values_mut() {
                // The pool may be returning to a process that had it before.
                if replica.pool == id && replica.in_sync == Some(instance) {
                    replica.in_sync = Some(Instance(Uuid::max()));
                }
            }
        }
        let epoch = record.primary_epoch;
        let cause = PrimaryChangeCause::Requested;
        // Cannot be rejected: the epoch is current, and no instance is named.
        replicas::change_primary(state, &PrimaryChange { volume, epoch, primary: None, cause })?;
    }
    replicas::unblock_volumes(state, to);
    Ok(())
}
