//! The write cache mode of volumes (NVME N16).

use super::{Rejection, records, snapshots};
use crate::command::Placement;
use crate::ids::VolumeId;
use crate::state::{ANY_HOST, State, WriteCache};

/// Returns the mode for the command that creates a volume with the replicas in `segments`. Unless one is `requested`,
/// that is write-through if none of their pools has a volatile cache.
pub(crate) fn choose(
    state: &State,
    requested: Option<WriteCache>,
    segments: &[Vec<Placement>],
) -> WriteCache {
    let is_protected =
        |placement: &Placement| state.pools.get(&placement.pool).is_some_and(|pool| !pool.is_volatile);
    match requested {
        Some(mode) => mode,
        None if segments.iter().flatten().all(is_protected) => WriteCache::WriteThrough,
        None => WriteCache::WriteBack,
    }
}

/// Makes a volume write-through while no host has access. A later grant follows the change in the log, so a node that
/// admits a host because of it already uses the new mode.
///
/// The opposite change is always rejected. A block device that was created without a cache may never flush, and it
/// outlasts reconnects and revocations. The target cannot tell when the last one is gone.
pub(super) fn set(state: &mut State, id: VolumeId, mode: WriteCache) -> Result<(), Rejection> {
    let volume = records::visible(state, id)?;
    if volume.write_cache == mode {
        return Ok(());
    }
    if mode == WriteCache::WriteBack {
        return Err(Rejection::Invalid(format!(
            "cannot make volume {name} write-back, because hosts that have seen it as write-through may never \
             flush: use a copy from `ashlar volume clone {name} NEW --write-cache write-back`",
            name = volume.name
        )));
    }
    if let Some(host) = volume.hosts.iter().chain(&volume.revoking_hosts).next() {
        let host = if host == ANY_HOST { "any host".to_owned() } else { format!("host {host}") };
        return Err(Rejection::InUse(format!(
            "cannot change the write cache mode of volume {name} while {host} has access: run `nvme disconnect` on \
             every host, and then `ashlar volume revoke {name} --all`",
            name = volume.name
        )));
    }
    let volume = records::find(state, id)?;
    volume.write_cache = mode;
    if volume.primary.is_some() {
        // The primary reopens the volume, which also makes all earlier writes durable.
        volume.primary_epoch.advance();
        snapshots::on_new_epoch(state, id);
    }
    Ok(())
}
