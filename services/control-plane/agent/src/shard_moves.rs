//! Derives the engine's policy for shard moves and other background I/O from the cluster state (PROTOCOL V5–V7, Q3).

use std::collections::BTreeSet;

use ashlar_control::command::IntegrityChange;
use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::state::{Access, BackgroundPriority, CopyStage, EXTENT_BYTES, State, Volume};
use ashlar_control::{Command, FeatureLevel};
use ashlar_store::SegmentId;
use ashlar_store::qos::BackgroundShare;
use ashlar_volume::{HeadSpace, LayeredSpace, MovePolicy};
use uuid::Uuid;

use crate::agent::{Agent, layout};
use crate::environment::Environment;
use crate::error::AgentError;

/// Returns the space of a segment, unless it is provisioned like that of a plain volume (CONTROL C33).
fn layered_space(volume: &Volume, index: u32) -> Option<LayeredSpace> {
    let history = &volume.history;
    let segment = volume.segments.get(index as usize)?;
    let is_copying = history.flatten == Some(CopyStage::Copying) && segment.parent().is_some();
    let head = match history.access {
        Access::Hidden if is_copying => HeadSpace::Thin,
        Access::ReadOnly | Access::Hidden => HeadSpace::None,
        Access::ReadWrite if history.is_plain() => return None,
        Access::ReadWrite if is_copying && !history.snapshots.is_empty() => HeadSpace::Flattening,
        Access::ReadWrite if history.has_thin_snapshots() => HeadSpace::Thin,
        Access::ReadWrite => HeadSpace::Packed,
    };
    let held_bytes = if history.is_thin() { 0 } else { segment.history.usage.held_bytes };
    Some(LayeredSpace { head, held_extents: held_bytes.div_ceil(EXTENT_BYTES) })
}

impl<E: Environment> Agent<E> {
    /// Returns the local devices that must not receive shards.
    pub(crate) fn excluded_devices(&self, state: &State) -> Result<BTreeSet<Uuid>, AgentError> {
        // If the whole pool is draining, a replica that was placed before the drain must still be created.
        let has_alternative = |pool| {
            state
                .devices
                .values()
                .any(|other| other.pool == pool && other.draining.is_none() && !other.is_missing)
        };
        let draining = state
            .devices
            .iter()
            .filter(|(_, device)| device.draining.is_some() && has_alternative(device.pool));
        // Until a volatile cache is registered, the control plane would trust the device after a power failure.
        let local = self.engine.state()?;
        let unannounced = local.devices.iter().filter(|(_, device)| {
            device.is_volatile && state.pools.get(&PoolId(device.pool)).is_some_and(|pool| !pool.is_volatile)
        });
        Ok(draining.map(|(id, _)| id.0).chain(unannounced.map(|(id, _)| *id)).collect())
    }

    pub(crate) async fn reconcile_moves(&self) -> Result<(), AgentError> {
        let state = self.env.read_local().await?.state;
        let local = self.engine.state()?;
        // Until then, the member may still be replaying old log entries.
        if !self.is_registered(&state) {
            return Ok(());
        }
        let share = match state.background_priority {
            BackgroundPriority::Hosts => BackgroundShare::Low,
            BackgroundPriority::Balanced => BackgroundShare::Balanced,
            BackgroundPriority::Recovery => BackgroundShare::High,
        };
        self.engine.set_background_share(share).await?;
        let mut policy = MovePolicy::default();
        let excluded = self.excluded_devices(&state)?;
        for (id, device) in state.devices.iter().filter(|(id, _)| self.engine.is_attached(id.0)) {
            match &device.draining {
                None if !excluded.contains(&id.0) => _ = policy.destinations.insert(id.0),
                Some(replicas) if replicas.is_empty() => _ = policy.evacuating.insert(id.0),
                _ => {}
            }
            policy.slow.extend(device.is_slow.then_some(id.0));
        }
        let volume = |id: &Uuid| state.volumes.get(&VolumeId(*id));
        policy.layouts =
            local.replicas.keys().filter_map(|id| Some((*id, layout(volume(id)?).ok()?))).collect();
        let space = |id: SegmentId| Some((id, layered_space(volume(&id.volume)?, id.index)?));
        policy.layered = local.all_replicas().filter_map(|(id, _)| space(id)).collect();
        for (segment, replica) in policy.evacuating.iter().flat_map(|device| local.replicas_on(*device)) {
            let segment =
                volume(&segment.volume).and_then(|volume| volume.segments.get(segment.index as usize));
            if segment.is_some_and(|segment| segment.in_sync().any(|other| other.0 != replica)) {
                policy.redundant.insert(replica);
            }
        }
        policy.is_rebalance_paused = state.rebalance.is_paused;
        let moves = self.engine.reconcile_moves(policy).await;
        self.start_due_scrubs(&state).await?;
        Ok(moves?)
    }

    /// Has the volumes scrubbed whose damage stops a move (PROTOCOL V1).
    async fn start_due_scrubs(&self, state: &State) -> Result<(), AgentError> {
        for volume in self.engine.due_scrubs().into_iter().map(VolumeId) {
            if state.feature_level >= FeatureLevel::INTEGRITY && state.volumes.contains_key(&volume) {
                self.commit(Command::ChangeIntegrity { change: IntegrityChange::StartScrub { volume } })
                    .await?;
            }
            self.engine.forget_due_scrub(volume.0);
        }
        Ok(())
    }
}
