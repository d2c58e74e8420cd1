//! The condition of a volume with lost blocks (CONTROL C43).

use std::collections::BTreeSet;

use super::{LostData, queries};
use crate::State;
use crate::health::{Condition, Kind, Object};
use crate::ids::{PoolId, VolumeId};
use crate::report::VolumeSymptoms;
use crate::volumes::Volume;

/// Number of ranges that a condition names. It is also recorded as an event, and the API has the full list.
const NAMED_RANGES_MAX: usize = 4;

/// Returns the condition if the volume has or inherits lost blocks. `symptoms` is `None` unless it is being served.
pub(crate) fn check_health(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    symptoms: Option<&VolumeSymptoms>,
    damaged_pools: impl FnOnce() -> BTreeSet<PoolId>,
) -> Option<Condition> {
    let lost = queries::lost_data(state, id, volume);
    if lost.is_empty() {
        if !symptoms?.has_lost_blocks {
            return None;
        }
        // The ranges cannot be recorded without a quorum.
        return Some(Kind::VolumeDataLost.on(
            Object::Volume(id),
            "some blocks have no valid data on any in-sync replica, so reads of them fail",
            "bring back any absent replica; the blocks and further remedies are listed once the primary has \
             reached the control plane leader",
        ));
    }
    let blocks = lost.iter().map(|lost| lost.range.lost_blocks).fold(0, u64::saturating_add);
    let mut ranges = Vec::from_iter(lost.iter().take(NAMED_RANGES_MAX).map(|lost| describe(state, id, lost)));
    if lost.len() > ranges.len() {
        ranges.push(format!("and {} more ranges", lost.len() - ranges.len()));
    }
    let subject = if blocks == 1 { "1 block has".to_owned() } else { format!("{blocks} blocks have") };
    let cause = format!(
        "{subject} no valid data on any in-sync replica and cannot be read: bytes {}",
        ranges.join(", ")
    );
    let ancestors = BTreeSet::from_iter(lost.iter().map(|lost| lost.owner).filter(|owner| *owner != id));
    let remedy = remedy(state, id, volume, &lost, &damaged_pools());
    let condition = Kind::VolumeDataLost.on(Object::Volume(id), cause, remedy);
    Some(condition.caused_by(ancestors.into_iter().map(Object::Volume)))
}

fn describe(state: &State, id: VolumeId, lost: &LostData<'_>) -> String {
    let LostData { owner, snapshot, range } = lost;
    let bytes = format!("{}-{}", range.bytes().start, range.bytes().end.saturating_sub(1));
    match snapshot {
        None => bytes,
        Some(snapshot) if *owner == id => format!("{bytes} in snapshot {}", snapshot.name),
        Some(snapshot) => {
            format!("{bytes} inherited from snapshot {}@{}", state.volume_name(*owner), snapshot.name)
        }
    }
}

/// Lists the remedies that apply. While a replica may still repair the blocks, even overwriting them is none, because
/// that can destroy the proof that its other blocks are current (PROTOCOL R38).
fn remedy(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    lost: &[LostData<'_>],
    damaged: &BTreeSet<PoolId>,
) -> String {
    let sources = lost
        .iter()
        .filter_map(|lost| Some(queries::repair_sources(state, state.volumes.get(&lost.owner)?, lost.range)));
    let awaited = BTreeSet::from_iter(sources.flatten());
    if !awaited.is_empty() {
        let wait = queries::describe_wait(state, &awaited, |node| !state.is_down(node));
        return format!("a replica that is out of sync may still repair the blocks: {wait}");
    }
    let owners = BTreeSet::from_iter(lost.iter().map(|lost| lost.owner));
    let segments =
        owners.iter().filter_map(|owner| state.volumes.get(owner)).flat_map(|owner| &owner.segments);
    let mut replicas = segments.flat_map(|segment| segment.replicas.values());
    let undamaged = replicas.find(|replica| replica.in_sync.is_some() && !damaged.contains(&replica.pool));
    let name = volume.display_name(id);
    let mut steps = Vec::new();
    if !volume.is_hidden() {
        steps.push("overwrite the blocks, for example from a backup".to_owned());
    }
    if lost.iter().any(|lost| lost.snapshot.is_some()) {
        steps.push("a snapshot keeps its lost blocks until it is deleted and has no clones".to_owned());
    }
    // By default the bytes in place win, which on a rolled-back device are older than those that a resync has withheld.
    let source = match (damaged.first(), undamaged) {
        (Some(damaged), Some(other)) => format!(
            ", but if a device in {} has returned with older contents, add `--from {}` to keep that replica's data",
            state.pool_name(*damaged),
            state.pool_name(other.pool)
        ),
        _ => String::new(),
    };
    format!(
        "{}; or accept them as they are with `ashlar volume accept-lost-blocks {name} --accept-data-loss`{source}; \
         `ashlar volume show {name}` lists all ranges, and `ashlar volume scrub {name}` finds any others",
        steps.join("; ")
    )
}
