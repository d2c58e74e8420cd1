//! What the cluster decided about volumes, as far as this node has heard. A control plane that was restored from a
//! backup knows less than its nodes, and asks them (PROTOCOL R10, CONTROL C13).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_control::Command;
use ashlar_control::command::Recollection;
use ashlar_control::ids::{PoolId, ReplicaId, VolumeId};
use ashlar_control::state::{Memory, Moment, Volume};
use ashlar_control_server::ControlPlane;
use uuid::Uuid;

use super::serving::{NotServed, Serving, failed};
use crate::state::{Keeper, State, StateError};
use crate::volumes::records;

/// Segments of which a command tells, about: it has a few hundred bytes for each.
const SEGMENTS_TOGETHER: usize = 4096;

/// A revision of the control plane that this node knows.
pub(super) fn moment(plane: &ControlPlane, revision: u64) -> Moment {
    Moment { incarnation: plane.identity().map_or(0, |identity| identity.incarnation), revision }
}

/// Remembers volumes as they were at a moment, if that is news. It is durable at return.
pub(super) async fn remember(
    keeper: &Keeper,
    at: Moment,
    volumes: BTreeMap<VolumeId, Volume>,
) -> Result<(), StateError> {
    let known = keeper.state()?;
    let mut news = volumes;
    news.retain(|id, volume| is_news(&known, at, id.0, volume));
    if news.is_empty() {
        return Ok(());
    }
    let change = move |state: &mut State| {
        for (id, volume) in news {
            // Somebody else may have been faster.
            if is_news(state, at, id.0, &volume) {
                state.memories.insert(id.0, Arc::new(Memory { at, volume }));
            }
        }
    };
    keeper.change(change).await
}

fn is_news(state: &State, at: Moment, id: Uuid, volume: &Volume) -> bool {
    state.memories.get(&id).is_none_or(|memory| memory.at < at && memory.volume != *volume)
}

/// What a node remembers at a moment.
#[derive(Debug, Clone)]
pub struct Remembered(Arc<State>);

impl Remembered {
    /// What is decided about a volume is news to it: one that concerns it, or of which it still has something.
    pub fn lacks(&self, at: Moment, (id, volume): (VolumeId, &Volume), concerns_it: bool) -> bool {
        (concerns_it || self.0.held.contains_key(&id.0)) && is_news(&self.0, at, id.0, volume)
    }
}

/// All that this node knows of the cluster that it is in.
fn recollections(state: &State) -> Vec<Recollection> {
    let ids = state.held.keys().chain(state.memories.keys()).filter(|id| !state.elsewhere.contains_key(*id));
    let ids: BTreeSet<Uuid> = ids.copied().collect();
    let recollection = |id: Uuid| {
        let replicas = state.held.get(&id).into_iter().flatten().flat_map(|segment| &segment.replicas);
        // One that never had a device has nothing.
        let held = replicas.filter(|one| !one.devices.is_empty()).map(|one| ReplicaId(one.id));
        Recollection {
            volume: VolumeId(id),
            epoch: state.taken.get(&id).map_or(0, |taken| taken.epoch),
            memory: state.memories.get(&id).map(|memory| Memory::clone(memory)),
            held: held.collect(),
        }
    };
    ids.into_iter().map(recollection).collect()
}

/// In parts that fit a command.
fn parts(all: Vec<Recollection>) -> Vec<Vec<Recollection>> {
    let (mut parts, mut part, mut segments) = (Vec::new(), Vec::new(), 0);
    for one in all {
        segments += 1 + one.memory.as_ref().map_or(0, |memory| memory.volume.segments.len());
        part.push(one);
        if segments >= SEGMENTS_TOGETHER {
            parts.push(std::mem::take(&mut part));
            segments = 0;
        }
    }
    // The last one may be empty: it says that this was all.
    parts.push(part);
    parts
}

impl Serving {
    /// The cluster knows this process of the node, and its pools.
    pub fn is_known_to(&self, state: &ashlar_control::state::State) -> bool {
        let Ok(own) = self.target() else { return false };
        state.nodes.get(&own.node).is_some_and(|node| node.instance == own.instance)
            && self.engine.pools().values().all(|pool| state.pools.contains_key(&PoolId(*pool)))
    }

    /// Records that the node belongs to `cluster` and sets aside the volumes of other clusters. Must be called before
    /// any volume of `cluster` is recorded.
    ///
    /// # Errors
    /// The node metadata cannot be written.
    pub async fn enter(&self, cluster: Uuid) -> Result<(), NotServed> {
        if self.engine.keeper.state().map_err(failed)?.cluster == Some(cluster) {
            return Ok(());
        }
        let enter = move |state: &mut State| {
            records::enter(state, cluster);
            state.elsewhere.len()
        };
        let others = self.engine.keeper.change(enter).await.map_err(failed)?;
        if others > 0 {
            tracing::warn!(
                volumes = others,
                "this node has copies of volumes of another cluster: they stay, and take space, until it is there again"
            );
        }
        Ok(())
    }

    /// This node has something of volumes of a cluster, be it in one or not.
    pub fn holds_any(&self) -> bool {
        self.engine.keeper.state().is_ok_and(|state| !state.held.is_empty())
    }

    /// What this node remembers.
    ///
    /// # Errors
    /// The node is stopping.
    pub fn remembered(&self) -> Result<Remembered, NotServed> {
        self.engine.keeper.state().map(Remembered).map_err(failed)
    }

    /// Remembers volumes as the cluster has decided them at a moment.
    ///
    /// # Errors
    /// The node's state cannot be written.
    pub async fn remember(&self, at: Moment, volumes: BTreeMap<VolumeId, Volume>) -> Result<(), NotServed> {
        remember(&self.engine.keeper, at, volumes).await.map_err(failed)
    }

    /// Notes how far the control plane is. It is durable by and by.
    ///
    /// # Errors
    /// The node's state cannot be written.
    pub async fn hear(&self, at: Moment) -> Result<(), NotServed> {
        self.engine.keeper.change(move |state| state.heard = Some(at)).await.map_err(failed)
    }

    /// Tells a control plane that has lost data what this node remembers.
    ///
    /// # Errors
    /// It does not know the node yet, or no quorum answers.
    pub async fn recall(&self) -> Result<(), NotServed> {
        let (node, cluster) = (self.target()?.node, self.plane.identity().map(|identity| identity.cluster));
        let known = self.engine.keeper.state().map_err(failed)?;
        if known.cluster.is_some() && known.cluster != cluster {
            return Err(failed("the node has just gone to another cluster"));
        }
        let mut parts = parts(recollections(&known)).into_iter().peekable();
        while let Some(volumes) = parts.next() {
            let command = Command::Recall { node, volumes, is_all: parts.peek().is_none() };
            let told = self.plane.propose(command).await.map_err(|status| failed(status.message()))?;
            told.map_err(failed)?;
        }
        tracing::info!("the control plane has lost data, and was told what this node remembers");
        Ok(())
    }
}
