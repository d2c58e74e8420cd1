//! Folds the events that one failure causes in many volumes.

use std::collections::BTreeSet;

use ashlar_proto::v1::{Event, EventType};

/// A burst is folded if it concerns more volumes than this.
const UNFOLDED_VOLUMES_MAX: usize = 3;

/// A longer silence ends a burst.
const BURST_GAP_S_MAX: u64 = 60;

/// Returns whether an event is a volume's automatic reaction to something else.
fn is_reaction(event: &Event) -> bool {
    let is_automatic = matches!(
        event.r#type(),
        EventType::VolumeFailedOver
            | EventType::VolumeMoved
            | EventType::VolumeUnavailable
            | EventType::VolumeAvailable
            | EventType::ReplicaPlaced
            | EventType::ReplicaInSync
            | EventType::ReplicaOutOfSync
            | EventType::ReplicaRemoved
            | EventType::ReconcileFailed
            | EventType::ReconcileRecovered
            | EventType::ConditionRaised
            | EventType::ConditionCleared
    );
    is_automatic && !event.volume_uid.is_empty()
}

fn are_in_one_burst(a: &Event, b: &Event) -> bool {
    let seconds = |event: &Event| event.time.map_or(0, |time| time.seconds);
    is_reaction(a) && is_reaction(b) && seconds(a).abs_diff(seconds(b)) <= BURST_GAP_S_MAX
}

/// Replaces each burst of reactions of many volumes by one event of each type, whose message counts the others. Keeps
/// the order, which may be oldest or newest first.
pub fn fold(events: &[Event]) -> Vec<Event> {
    let mut folded = Vec::new();
    for burst in events.chunk_by(are_in_one_burst) {
        let volumes = BTreeSet::from_iter(burst.iter().map(|event| &event.volume_uid));
        if volumes.len() <= UNFOLDED_VOLUMES_MAX {
            folded.extend_from_slice(burst);
        } else {
            folded.extend(one_of_each_type(burst));
        }
    }
    folded
}

fn one_of_each_type(burst: &[Event]) -> impl Iterator<Item = Event> {
    let mut examples: Vec<(&Event, usize)> = Vec::new();
    for event in burst {
        let is_alike =
            |other: &Event| other.r#type == event.r#type && other.condition_kind == event.condition_kind;
        match examples.iter_mut().find(|(example, _)| is_alike(example)) {
            Some((_, others)) => *others += 1,
            None => examples.push((event, 0)),
        }
    }
    examples.into_iter().map(|(example, others)| match others {
        0 => example.clone(),
        _ => Event { message: format!("{} (and {others} more like it)", example.message), ..example.clone() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: EventType, volume: &str) -> Event {
        let message = format!("{kind:?} {volume}");
        Event { r#type: kind.into(), volume_uid: volume.to_owned(), message, ..Event::default() }
    }

    fn failure_of(volumes: &[&str]) -> Vec<Event> {
        let mut events = vec![event(EventType::NodeDown, "")];
        for volume in volumes {
            events.push(event(EventType::VolumeFailedOver, volume));
            events.push(event(EventType::ReplicaOutOfSync, volume));
        }
        events.push(event(EventType::VolumePossibleWriteLoss, "a"));
        events
    }

    #[test]
    fn reactions_of_many_volumes_are_counted_and_other_events_are_kept() {
        let folded = fold(&failure_of(&["a", "b", "c", "d"]));
        let messages = Vec::from_iter(folded.iter().map(|event| event.message.trim_end()));
        let expected = [
            "NodeDown",
            "VolumeFailedOver a (and 3 more like it)",
            "ReplicaOutOfSync a (and 3 more like it)",
            "VolumePossibleWriteLoss a",
        ];
        assert_eq!(messages, expected);
    }

    #[test]
    fn reactions_of_a_few_volumes_are_kept() {
        let events = failure_of(&["a", "b", "c"]);
        assert_eq!(fold(&events), events);
    }
}
