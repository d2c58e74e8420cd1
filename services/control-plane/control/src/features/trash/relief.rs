//! Purges old volumes from the trash for a request or a rebuild that lacks space (CONTROL C64).
//!
//! A blocked caller runs its ordinary planning on a copy of the state without them, so there is no second definition of
//! what fits. Volumes go in a fixed order, whether or not each of them helps.

use ashlar_io::Bug;

use super::{PurgeCause, TrashCommand, TrashRef, apply, queries};
use crate::apply::execute;
use crate::ids::PoolId;
use crate::snapshots;
use crate::state::State;
use crate::volumes::{Volume, VolumeCommand};
use crate::{ClusterView, Command, nodes, replicas};

/// What the trash can do about a shortage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Relief {
    /// Nothing, even if all that may be purged were gone.
    Impossible,
    /// Space is being freed or measured, which may be enough.
    Pending,
    Purge(Box<Command>),
}

/// Returns the state once `volumes` have been purged, and the nodes that are up have freed all deleted replicas. A
/// volume that remains for its snapshots frees nothing here.
pub fn without(view: ClusterView<'_>, volumes: &[TrashRef]) -> State {
    let mut state = view.state.clone();
    if queries::is_recovering(view.state) {
        return state;
    }
    for reference in volumes {
        apply::purge(&mut state, reference.volume, PurgeCause::Requested);
    }
    for (&pool, tombstones) in state.tombstones.clone().iter().filter(|(pool, _)| can_free(view, **pool)) {
        let replicas = tombstones.keys().copied().collect();
        execute(&mut state, &Command::Volume(VolumeCommand::ClearTombstones { pool, replicas }))
            .expect("a pool that can free replicas exists");
    }
    state.update_index();
    state
}

/// Like [`without`], for all volumes that have been in the trash for the minimum time.
pub fn without_purgeable(view: ClusterView<'_>) -> State {
    without(view, &candidates(view.state, None))
}

/// Returns the best case for what is being freed, and for the deleted volumes that are about to be measured.
fn after_pending_frees(view: ClusterView<'_>) -> State {
    let mut state = without(view, &[]);
    for (id, volume) in &view.state.volumes {
        if queries::is_releasing_space(volume) && can_be_measured(view, volume) {
            snapshots::update_space(&mut state, *id, snapshots::clear_usage);
        }
    }
    state
}

fn can_free(view: ClusterView<'_>, pool: PoolId) -> bool {
    let state = view.state;
    state.node_of(pool).is_some_and(|node| view.is_live(node) && !state.is_down(node))
        && !nodes::has_missing_device(state, pool)
}

fn can_be_measured(view: ClusterView<'_>, volume: &Volume) -> bool {
    volume.segments.iter().all(|segment| {
        replicas::latest_data(view.state, volume, segment).is_available(|node| view.is_live(node))
    })
}

/// Returns the volumes that may be purged early, in order of preference. Those of the `requester` come first.
fn candidates(state: &State, requester: Option<&str>) -> Vec<TrashRef> {
    let mut all = queries::purgeable(state);
    all.sort_by_key(|trashed| Some(trashed.volume.project()) != requester);
    all.iter().map(|trashed| trashed.reference()).collect()
}

/// Finds out how to lower a `shortage` as far as the trash can. It measures what is blocked, in any unit.
pub(crate) fn relief(
    view: ClusterView<'_>,
    cause: PurgeCause,
    requester: Option<&str>,
    shortage: impl Fn(ClusterView<'_>) -> u64,
) -> Relief {
    if queries::is_recovering(view.state) || !queries::has_deleted_data(view.state) {
        return Relief::Impossible;
    }
    let shortage_in = |state: State| shortage(ClusterView { state: &state, ..view });
    let present = shortage(view);
    if shortage_in(after_pending_frees(view)) < present {
        return Relief::Pending;
    }
    let mut volumes = candidates(view.state, requester);
    if volumes.is_empty() {
        return Relief::Impossible;
    }
    let lowest = shortage_in(without(view, &volumes));
    if lowest >= present && !view.state.has_bug(Bug::PurgeInVain) {
        return Relief::Impossible;
    }
    let counts = Vec::from_iter(1..volumes.len());
    let too_few = counts.partition_point(|count| shortage_in(without(view, &volumes[..*count])) > lowest);
    volumes.truncate(too_few + 1);
    Relief::Purge(Box::new(Command::Trash(TrashCommand::Purge { volumes, cause })))
}

/// Like [`relief`], for a request that either succeeds or is refused. The volumes of other projects are purged only if
/// those of `project` are not enough.
pub fn relief_for_request(
    view: ClusterView<'_>,
    project: Option<&str>,
    succeeds: impl Fn(ClusterView<'_>) -> bool,
) -> Relief {
    relief(view, PurgeCause::BlockedRequest, project, |view| u64::from(!succeeds(view)))
}
