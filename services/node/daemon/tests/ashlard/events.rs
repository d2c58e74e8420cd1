//! Listing and watching cluster events.

use ashlar_proto::reason::Reason;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use ashlar_proto::v1::{Event, EventType, ListEventsRequest, ListEventsResponse, WatchEventsRequest};
use tonic::Status;

use crate::cluster::{Member, TIMEOUT};
use crate::devices::api;
use crate::replication::{Overwrite, cluster, create, use_volume};
use crate::volumes::temp_dir;

pub(crate) fn list(member: &Member, page_size: u32, page_token: String) -> ListEventsResponse {
    let request = ListEventsRequest { page_size, page_token, allow_stale: false };
    let listed = api(&member.dir, async |channel| {
        Ok(EventServiceClient::new(channel).list_events(request).await?.into_inner())
    });
    listed.expect("list events")
}

/// Watches from revision `after` until an event of each of `types` has arrived.
fn watch(member: &Member, after: u64, types: &[EventType]) -> Result<Vec<Event>, Status> {
    api(&member.dir, async |channel| {
        let request = WatchEventsRequest { after_revision: Some(after) };
        let mut responses = EventServiceClient::new(channel).watch_events(request).await?.into_inner();
        let mut seen: Vec<Event> = Vec::new();
        let until = tokio::time::Instant::now() + TIMEOUT;
        while !types.iter().all(|kind| seen.iter().any(|event| event.r#type() == *kind)) {
            let response = tokio::time::timeout_at(until, responses.message()).await;
            let response = response.unwrap_or_else(|_| panic!("{types:?}: {seen:#?}"))?;
            seen.extend(response.expect("stream stays open").events);
        }
        Ok(seen)
    })
}

#[test]
fn losing_the_only_device_emits_one_unavailable_and_one_available_event() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "");
    let created = create(&members[0], 1).expect("create volume");
    let primary = use_volume(&members, &created.subsystem_nqn, Overwrite::any(1));
    let before = list(&members[0], 1, String::new()).revision;
    let disk = dir.path().join(["a.disk", "b.disk", "c.disk"][primary]);
    let aside = dir.path().join("aside");
    std::fs::rename(&disk, &aside).expect("rename device");
    let types = [EventType::DeviceFailed, EventType::VolumeUnavailable];
    watch(&members[0], before, &types).expect("watch events");
    std::fs::rename(&aside, &disk).expect("rename device");
    use_volume(&members, &created.subsystem_nqn, Overwrite::verified(1, 2));
    let events = list(&members[0], 0, String::new()).events;
    let count_of =
        |kind| events.iter().filter(|event| event.revision > before && event.r#type() == kind).count();
    assert_eq!(count_of(EventType::VolumeUnavailable), 1, "{events:#?}");
    assert_eq!(count_of(EventType::VolumeAvailable), 1, "{events:#?}");
}

#[test]
fn failover_events_are_identical_on_all_nodes_and_replayable() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let created = create(&members[0], 3).expect("create volume");
    let primary = use_volume(&members, &created.subsystem_nqn, Overwrite::any(1));
    let before = list(&members[0], 1, String::new()).revision;
    members[primary].kill();
    let one = &members[(primary + 1) % 3];
    let other = &members[(primary + 2) % 3];
    let types = [EventType::VolumeFailedOver, EventType::NodeDown];
    let seen = watch(one, before, &types).expect("watch events");
    let moved = seen.iter().find(|event| event.r#type() == types[0]).expect("find failover event");
    assert_eq!(moved.volume.as_str(), "db");
    assert_eq!(moved.previous_node.as_str(), ["a", "b", "c"][primary]);
    let again = watch(other, before, &types).expect("watch events on another node");
    assert_eq!(seen[..seen.len().min(again.len())], again[..seen.len().min(again.len())]);

    // Page through all events, newest first.
    let mut all = Vec::new();
    let mut token = String::new();
    loop {
        let page = list(other, 7, token);
        all.extend(page.events);
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    assert!(all.is_sorted_by(|newer, older| newer.revision >= older.revision), "{all:#?}");
    assert_eq!(all.last().map(Event::r#type), Some(EventType::NodeAdded));
    assert_eq!(all.iter().filter(|event| event.r#type() == EventType::VolumeCreated).count(), 1);

    let rejection = watch(one, u64::MAX, &types).expect_err("the revision is in the future");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::RevisionGone), "{rejection}");
}
