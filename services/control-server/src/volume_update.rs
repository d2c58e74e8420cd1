//! Volume updates. All requested changes are validated together before any is proposed.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use ashlar_control::apply::{Rejection, apply};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::scheduler::{self, Size};
use ashlar_control::state::State;
use ashlar_control::{Command, Entry};
use ashlar_io::BLOCK_BYTES;
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::clock::now_ms;
use crate::plane::ControlPlane;
use crate::rebuild::check_volume_capacity;
use crate::volumes::{
    ANY_HOST, ATTEMPTS_MAX, check_size, new_placements, placement_request, rejection_status, volume_not_found,
};

/// The fields to update. `None` leaves a field unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VolumeUpdate {
    /// Size in bytes.
    pub bytes: Option<u64>,
    /// Desired number of replicas.
    pub replica_count: Option<u32>,
    /// Required pool class. `Some(None)` allows any class.
    pub class: Option<Option<String>>,
    /// Resync limit in bytes per second. `Some(None)` removes the limit.
    pub resync_limit: Option<Option<NonZeroU64>>,
    /// NQNs of the hosts that may connect.
    pub hosts: Option<BTreeSet<String>>,
}

impl VolumeUpdate {
    /// Returns the commands for every change except the size.
    fn commands(&self, volume: VolumeId, before: &BTreeSet<String>) -> Vec<Command> {
        let Self { bytes: _, replica_count, class, resync_limit, hosts } = self.clone();
        let replica_count =
            replica_count.map(|replica_count| Command::SetReplicaCount { volume, replica_count });
        let class = class.map(|class| Command::SetClass { volume, class });
        let limit = resync_limit.map(|bytes_per_s| Command::SetResyncLimit { volume, bytes_per_s });
        // Removed hosts may still have I/O in flight, so they go through revocation, unless the new list allows any
        // host.
        let named = hosts.iter().filter(|hosts| !hosts.contains(ANY_HOST));
        let revoked = named.flat_map(|hosts| before.difference(hosts)).filter(|host| *host != ANY_HOST);
        let revoked: Vec<Command> =
            revoked.map(|host| Command::RevokeHost { volume, host: host.clone() }).collect();
        let hosts = hosts.map(|hosts| Command::SetHosts { volume, hosts });
        [replica_count, class, limit].into_iter().flatten().chain(revoked).chain(hosts).collect()
    }
}

/// Validates the new size and builds the command that expands the volume.
fn plan_expansion(state: &State, volume: VolumeId, bytes: u64) -> Result<Command, Status> {
    let existing = state.volumes.get(&volume).ok_or_else(|| volume_not_found(volume))?;
    check_size(bytes, existing.segment_bytes)?;
    if bytes < existing.bytes {
        let (name, current, desired) = (&existing.name, Size(existing.bytes), Size(bytes));
        let text = format!("size_bytes: cannot shrink volume {name} from {current} to {desired}");
        return Err(Reason::InvalidField.status(text));
    }
    if !bytes.is_multiple_of(BLOCK_BYTES as u64) {
        let text = format!("size_bytes: {bytes} is not a multiple of {BLOCK_BYTES}");
        return Err(Reason::InvalidField.status(text));
    }
    let policy = (existing.replica_count, existing.domain.clone(), existing.class.clone());
    let (first, sizes) = (existing.segments.len() as u64, (bytes, existing.segment_bytes));
    let pools = scheduler::place(
        state,
        &placement_request(policy, existing.preferred_topology.clone(), first, sizes),
    );
    let pools = pools.map_err(|source| Reason::NoSpace.status(source.to_string()))?;
    Ok(Command::GrowVolume { volume, bytes, segments: new_placements(pools) })
}

/// Converts a rejected expansion to a gRPC status.
fn expansion_error(state: &State, rejection: &Rejection) -> Status {
    let Rejection::NoSpace { pool, free_bytes } = rejection else { return rejection_status(rejection) };
    let (name, free) = (state.pool_name(*pool), Size(*free_bytes));
    Reason::NoSpace.status(format!(
        "pool {name} holds a replica of the volume's last segment but has only {free} of unprovisioned \
         capacity"
    ))
}

/// Applies the update to a clone of the state and returns the commands to propose.
fn dry_run(
    mut state: State,
    live_nodes: &BTreeSet<NodeId>,
    volume: VolumeId,
    update: &VolumeUpdate,
) -> Result<Vec<Command>, Status> {
    let existing = state.volumes.get(&volume).ok_or_else(|| volume_not_found(volume))?;
    let commands = update.commands(volume, &existing.hosts);
    let entry = |command| Entry { now_ms: now_ms(), request: None, command };
    for command in &commands {
        apply(&mut state, &entry(command.clone())).map_err(|rejection| rejection_status(&rejection))?;
    }
    if let Some(bytes) = update.bytes {
        let expansion = plan_expansion(&state, volume, bytes)?;
        if let Err(rejection) = apply(&mut state, &entry(expansion)) {
            return Err(expansion_error(&state, &rejection));
        }
    }
    if (update.replica_count.is_some() || update.class.is_some())
        && let Some(desired) = state.volumes.get(&volume)
    {
        let capacity = check_volume_capacity(&state, live_nodes, (volume, desired));
        capacity.map_err(|error| Reason::NoSpace.status(error.to_string()))?;
    }
    Ok(commands)
}

impl ControlPlane {
    /// Updates a volume. Replicas are added, moved and removed asynchronously, and the primary reopens an expanded
    /// volume.
    ///
    /// # Errors
    /// Fails if the volume does not exist, capacity is insufficient or there is no quorum. A failed validation changes
    /// nothing; a later failure can leave the update partially applied.
    pub async fn update_volume(&self, volume: VolumeId, update: VolumeUpdate) -> Result<(), Status> {
        let live_nodes = match update.replica_count.is_some() || update.class.is_some() {
            true => self.live_nodes().await?,
            false => BTreeSet::new(),
        };
        let bytes = update.bytes;
        // Cloning the state is cheap.
        let planned = self.read(move |state| dry_run(state.clone(), &live_nodes, volume, &update));
        let commands = planned.await??;
        for command in &commands {
            self.check_feature_level(command).await?;
        }
        for command in commands {
            self.propose(command).await?.map_err(|rejection| rejection_status(&rejection))?;
        }
        match bytes {
            Some(bytes) => self.grow_volume(volume, bytes).await,
            None => Ok(()),
        }
    }

    async fn grow_volume(&self, volume: VolumeId, bytes: u64) -> Result<(), Status> {
        let mut attempt = 0;
        loop {
            let expansion = self.read(move |state| plan_expansion(state, volume, bytes)).await??;
            attempt += 1;
            match self.propose(expansion).await? {
                Ok(_) => return Ok(()),
                // A concurrent request took the capacity.
                Err(Rejection::NoSpace { .. }) if attempt < ATTEMPTS_MAX => {}
                Err(rejection) => {
                    return Err(self.read(move |state| expansion_error(state, &rejection)).await?);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::tests::{apply_ok, cluster, id};

    fn try_update(state: &State, update: &VolumeUpdate) -> Result<Vec<Command>, String> {
        let live_nodes = state.nodes.keys().copied().collect();
        dry_run(state.clone(), &live_nodes, VolumeId(id(1)), update)
            .map_err(|status| status.message().to_owned())
    }

    #[test]
    fn update_is_rejected_if_any_change_is_invalid() {
        let state = cluster(1);
        let replica_count = VolumeUpdate { replica_count: Some(3), ..VolumeUpdate::default() };
        assert_eq!(try_update(&state, &replica_count).map(|commands| commands.len()), Ok(1));
        let class = VolumeUpdate { class: Some(Some("nowhere".to_owned())), ..replica_count.clone() };
        assert!(try_update(&state, &class).is_err());
        let smaller = try_update(&state, &VolumeUpdate { bytes: Some(4096), ..replica_count.clone() });
        assert!(smaller.is_err_and(|reason| reason.contains("cannot shrink")));
        let larger = VolumeUpdate { bytes: Some(1 << 50), ..replica_count };
        assert!(try_update(&state, &larger).is_err());
    }

    #[test]
    fn removed_host_is_revoked() {
        let mut state = cluster(1);
        let volume = VolumeId(id(1));
        let hosts = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        apply_ok(&mut state, Command::SetHosts { volume, hosts: hosts(&["one", "two"]) });
        let set = |names| {
            try_update(&state, &VolumeUpdate { hosts: Some(hosts(names)), ..VolumeUpdate::default() })
        };
        let revoked = Command::RevokeHost { volume, host: "one".to_owned() };
        assert_eq!(set(&["two"]), Ok(vec![revoked, Command::SetHosts { volume, hosts: hosts(&["two"]) }]));
        // Allowing any host revokes none.
        assert_eq!(set(&[ANY_HOST]).map(|commands| commands.len()), Ok(1));
    }
}
