//! Event API handlers. Events are replicated, so a watch can resume on any member (CONTROL C12).

use std::sync::Arc;
use std::time::Duration;

use ashlar_control::health::IncidentPhase;
use ashlar_control::integrity::IntegrityEvent;
use ashlar_control::projects::QualifiedName;
use ashlar_control::revision::StateRevision;
use ashlar_control::state::{
    self, ClusterChange, DeviceChange, EventKind, HostKeyChange, NodeChange, PrimaryChangeCause,
    ReplicaChange, State, VolumeChange, VolumeRef,
};
use ashlar_control::trash::PurgeCause;
use ashlar_control_server::plane::ControlPlane;
use ashlar_proto::reason::Reason;
use ashlar_proto::rpc::ResponseStream;
use ashlar_proto::v1::event_service_server::EventService;
use ashlar_proto::v1::{
    Event, EventType, ListEventsRequest, ListEventsResponse, WatchEventsRequest, WatchEventsResponse,
};
use ashlar_workflows::scope::Scope;
use prost_types::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::authorization::acquire_watch_slot;
use crate::context::Api;
use crate::pagination::truncate_page;
use crate::scoping::project_slots::Slot;

const PAGE_DEFAULT: u32 = 100;

/// Maximum page size (a few hundred kilobytes).
const PAGE_MAX: u32 = 1000;

/// Interval at which an idle watch sends an empty response as a keepalive.
const IDLE_MAX: Duration = Duration::from_secs(5);

type WatchResult = Result<WatchEventsResponse, Status>;

#[tonic::async_trait]
impl EventService for Api {
    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> Result<Response<ListEventsResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let ListEventsRequest { page_size, page_token, allow_stale } = request.into_inner();
        let before = match page_token.as_str() {
            "" => u64::MAX,
            token => token.parse().map_err(|_| Reason::InvalidField.status("invalid page_token"))?,
        };
        let size = if page_size == 0 { PAGE_DEFAULT } else { page_size.min(PAGE_MAX) };
        let read = self.read_state(allow_stale).await?;
        let earlier = read.state.events.range(..before).rev();
        let listed = earlier.filter(|(_, event)| is_listed(&read.state, &self.scope, event));
        let mut page = Vec::from_iter(listed.take(size as usize + 1));
        let last = truncate_page(&mut page, size as usize);
        let next_page_token = last.map(|(number, _)| number.to_string()).unwrap_or_default();
        Ok(Response::new(ListEventsResponse {
            next_page_token,
            events: page.into_iter().map(|(_, event)| to_proto(event)).collect(),
            revision: read.state.revision.0,
            stale: read.is_stale(),
        }))
    }

    async fn watch_events(
        &self,
        request: Request<WatchEventsRequest>,
    ) -> Result<Response<ResponseStream<WatchEventsResponse>>, Status> {
        self.check_caller(request.metadata()).await?;
        let after = request.get_ref().after_revision.map(StateRevision);
        let first = self.plane.read(move |state| {
            let after = after.unwrap_or(state.revision);
            if after > state.revision { None } else { state.event_after(after) }
        });
        let first = first.await?.ok_or_else(revision_gone)?;
        let revisions = self.plane.revisions()?;
        let slot = acquire_watch_slot(&self.scope)?;
        // Slow clients get backpressure. No buffer is needed, because unsent events remain in the state.
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(stream_events(
            Arc::clone(&self.plane),
            self.scope.clone(),
            first,
            slot,
            revisions,
            sender,
        ));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

fn revision_gone() -> Status {
    Reason::RevisionGone.status("events after that revision are no longer available; list the events again")
}

/// Streams events from sequence number `next` until the client disconnects.
async fn stream_events(
    plane: Arc<ControlPlane>,
    scope: Scope,
    mut next: u64,
    _slot: Slot,
    mut revisions: watch::Receiver<StateRevision>,
    sender: mpsc::Sender<WatchResult>,
) {
    loop {
        revisions.borrow_and_update();
        let batch = plane.read_local(|state| read_batch(state, &scope, next)).await;
        let result = match batch {
            Ok(Some(batch)) => {
                next = batch.next;
                Ok(batch.response)
            }
            Ok(None) => Err(revision_gone()),
            Err(status) => Err(status),
        };
        let is_failed = result.is_err();
        let is_idle = result.as_ref().is_ok_and(|response| response.events.is_empty());
        if sender.send(result).await.is_err() || is_failed {
            return;
        }
        if is_idle {
            let next_event = async {
                // Revisions without events do not trigger a response.
                while revisions.changed().await.is_ok() {
                    let is_new =
                        plane.read_local(move |state| state.events.range(next..).next().is_some()).await;
                    if is_new.unwrap_or(true) {
                        return;
                    }
                }
            };
            tokio::select! {
                _ = tokio::time::timeout(IDLE_MAX, next_event) => {}
                () = sender.closed() => return,
            }
        }
    }
}

/// One response of a watch.
struct Batch {
    response: WatchEventsResponse,
    /// The sequence number with which the next batch starts.
    next: u64,
}

/// Returns the events from sequence number `next`, or `None` if some were dropped.
fn read_batch(state: &State, scope: &Scope, mut next: u64) -> Option<Batch> {
    if !state.has_events_from(next) {
        return None;
    }
    let mut events: Vec<Event> = Vec::new();
    for (number, event) in state.events.range(next..) {
        // Never split the events of one revision across batches.
        if events.len() >= PAGE_MAX as usize
            && let Some(last) = events.last()
            && last.revision != event.revision.0
        {
            let response = WatchEventsResponse { revision: last.revision, events };
            return Some(Batch { response, next: *number });
        }
        if is_listed(state, scope, event) {
            events.push(to_proto(event));
        }
        next = number + 1;
    }
    Some(Batch { response: WatchEventsResponse { events, revision: state.revision.0 }, next })
}

fn volume_of(kind: &EventKind) -> Option<&VolumeRef> {
    match kind {
        EventKind::Volume { volume, .. }
        | EventKind::Access { volume, .. }
        | EventKind::Snapshot { volume, .. }
        | EventKind::BackupDeleted { volume, .. }
        | EventKind::Integrity { volume, .. }
        | EventKind::Primary { volume, .. }
        | EventKind::Replica { volume, .. } => Some(volume),
        EventKind::Reconcile { volume, .. } | EventKind::Condition { volume, .. } => volume.as_ref(),
        EventKind::Incident(_)
        | EventKind::SeriesDeleted { .. }
        | EventKind::Device { .. }
        | EventKind::Host { .. }
        | EventKind::Node { .. }
        | EventKind::Cluster { .. } => None,
    }
}

/// Returns whether the caller gets an event. It belongs to the project that its volume or host had at the time.
fn is_listed(state: &State, scope: &Scope, event: &state::Event) -> bool {
    if scope.predecessor(state).is_some_and(|deleted| event.revision <= deleted.revision) {
        return false;
    }
    let kind = &event.kind;
    let stored_name = match kind {
        EventKind::Host { host, .. } => Some(host),
        _ => volume_of(kind).map(|volume| &volume.name),
    };
    match stored_name {
        Some(name) => scope.lists(QualifiedName::parse(name).project),
        None => scope.limit().is_none(),
    }
}

fn to_proto(event: &state::Event) -> Event {
    let mut proto = Event {
        revision: event.revision.0,
        time: Some(Timestamp {
            seconds: i64::try_from(event.timestamp_ms / 1000).unwrap_or(i64::MAX),
            nanos: i32::try_from(event.timestamp_ms % 1000 * 1_000_000).unwrap_or(0),
        }),
        message: event.kind.to_string(),
        ..Event::default()
    };
    if let Some(volume) = volume_of(&event.kind) {
        proto.volume.clone_from(&volume.name);
        proto.volume_uid = volume.id.to_string();
    }
    proto.r#type = add_details(&event.kind, &mut proto).into();
    proto
}

fn volume_event_type(change: VolumeChange) -> EventType {
    match change {
        VolumeChange::Created => EventType::VolumeCreated,
        VolumeChange::Resized => EventType::VolumeResized,
        VolumeChange::Renamed => EventType::VolumeRenamed,
        VolumeChange::HolderReplaced => EventType::VolumeHostsChanged,
        VolumeChange::ReplicaCountChanged => EventType::VolumeReplicaCountChanged,
        VolumeChange::FailureDomainChanged => EventType::VolumeFailureDomainChanged,
        VolumeChange::ClassChanged => EventType::VolumeClassChanged,
        VolumeChange::NodeChanged => EventType::VolumePinnedNodeChanged,
        VolumeChange::Deleted | VolumeChange::Trashed => EventType::VolumeDeleted,
        VolumeChange::Undeleted | VolumeChange::UndeletedThin => EventType::VolumeUndeleted,
        VolumeChange::Purged(PurgeCause::Requested | PurgeCause::Expired) => EventType::VolumePurged,
        VolumeChange::Purged(_) => EventType::VolumePurgedEarly,
        VolumeChange::Protected | VolumeChange::Unprotected => EventType::VolumeProtectionChanged,
        VolumeChange::PossibleWriteLoss => EventType::VolumePossibleWriteLoss,
        VolumeChange::Recovered => EventType::VolumeRecovered,
        VolumeChange::Reverted => EventType::VolumeReverted,
        VolumeChange::Restored => EventType::VolumeRestored,
        VolumeChange::Flattened => EventType::VolumeFlattened,
    }
}

fn integrity_event_type(change: IntegrityEvent) -> EventType {
    match change {
        IntegrityEvent::ScrubStarted => EventType::ScrubStarted,
        IntegrityEvent::ScrubCanceled => EventType::ScrubCanceled,
        IntegrityEvent::ScrubFinished(_) => EventType::ScrubFinished,
        IntegrityEvent::AcceptanceRequested { .. } => EventType::LostBlocksAcceptRequested,
        IntegrityEvent::LostBlocksAccepted(_) => EventType::LostBlocksAccepted,
    }
}

/// Sets the fields that depend on the kind of event, and returns its type.
fn add_details(kind: &EventKind, proto: &mut Event) -> EventType {
    match kind {
        EventKind::Volume { change, .. } => volume_event_type(*change),
        EventKind::Access { .. } => EventType::VolumeHostsChanged,
        EventKind::Snapshot { change, .. } => match change {
            state::SnapshotEvent::Created => EventType::SnapshotCreated,
            state::SnapshotEvent::Aborted(_) => EventType::SnapshotAborted,
            state::SnapshotEvent::Deleted => EventType::SnapshotDeleted,
            state::SnapshotEvent::Released => EventType::SnapshotReleased,
        },
        EventKind::BackupDeleted { .. } | EventKind::SeriesDeleted { .. } => EventType::BackupDeleted,
        EventKind::Integrity { change, .. } => integrity_event_type(*change),
        EventKind::Primary { from, to, cause, .. } => {
            proto.node = to.clone().unwrap_or_default();
            proto.previous_node = from.clone().unwrap_or_default();
            match (from, to, cause) {
                (_, None, _) => EventType::VolumeUnavailable,
                (None, Some(_), _) => EventType::VolumeAvailable,
                (Some(_), Some(_), PrimaryChangeCause::NodeDown) => EventType::VolumeFailedOver,
                (Some(_), Some(_), _) => EventType::VolumeMoved,
            }
        }
        EventKind::Replica { node, change, segments, .. } => {
            proto.node = node.clone();
            proto.segments = *segments;
            match change {
                ReplicaChange::Placed => EventType::ReplicaPlaced,
                ReplicaChange::InSync => EventType::ReplicaInSync,
                ReplicaChange::OutOfSync => EventType::ReplicaOutOfSync,
                ReplicaChange::Removed => EventType::ReplicaRemoved,
            }
        }
        EventKind::Reconcile { node, error, .. } => {
            proto.node = node.clone().unwrap_or_default();
            if error.is_some() { EventType::ReconcileFailed } else { EventType::ReconcileRecovered }
        }
        EventKind::Incident(notice) => {
            proto.incident_id = notice.id.0;
            proto.condition_kind.clone_from(&notice.kind);
            match notice.phase {
                IncidentPhase::Began => EventType::IncidentBegan,
                IncidentPhase::Worsened => EventType::IncidentWorsened,
                IncidentPhase::Ended => EventType::IncidentEnded,
            }
        }
        EventKind::Condition { key, cause, .. } => {
            proto.condition_kind = key.kind.clone();
            if cause.is_some() { EventType::ConditionRaised } else { EventType::ConditionCleared }
        }
        EventKind::Cluster { change } => match change {
            ClusterChange::Recovered => EventType::ClusterRecovered,
            ClusterChange::Restored => EventType::ClusterRestored,
            ClusterChange::RebalanceStarted => EventType::RebalanceStarted,
            ClusterChange::RebalanceFinished => EventType::RebalanceFinished,
            ClusterChange::RebalancePaused => EventType::RebalancePaused,
            ClusterChange::RebalanceResumed => EventType::RebalanceResumed,
            ClusterChange::BackgroundPriorityChanged => EventType::BackgroundPriorityChanged,
            ClusterChange::TimeRewound => EventType::ClusterTimeRewound,
            ClusterChange::MasterKeyActivated => EventType::MasterKeyActivated,
            ClusterChange::CaRotationStarted => EventType::CaRotationStarted,
            ClusterChange::CaRotationFinished => EventType::CaRotationFinished,
            ClusterChange::Upgraded => EventType::ClusterUpgraded,
        },
        EventKind::Device { device, node, pool, change, .. } => {
            proto.pool.clone_from(pool);
            proto.node = node.clone();
            proto.device_uid = device.to_string();
            match change {
                DeviceChange::Added => EventType::DeviceAdded,
                DeviceChange::Failed | DeviceChange::ReadOnly => EventType::DeviceFailed,
                DeviceChange::Recovered => EventType::DeviceRecovered,
                DeviceChange::Enlarged { .. } => EventType::DeviceEnlarged,
                DeviceChange::CacheVolatile | DeviceChange::CacheDurable => EventType::DeviceCacheChanged,
                DeviceChange::Draining => EventType::DeviceDraining,
                DeviceChange::RemovalCanceled => EventType::DeviceRemovalCanceled,
                DeviceChange::Removed => EventType::DeviceRemoved,
            }
        }
        EventKind::Host { host, change } => {
            QualifiedName::parse(host).name.clone_into(&mut proto.host_nqn);
            match change {
                HostKeyChange::Created => EventType::HostCreated,
                HostKeyChange::RotationStarted => EventType::HostKeyRotationStarted,
                HostKeyChange::RotationFinished => EventType::HostKeyRotationFinished,
                HostKeyChange::Replaced => EventType::HostKeysReplaced,
                HostKeyChange::Revoked => EventType::HostKeysRevoked,
                HostKeyChange::Deleted => EventType::HostDeleted,
            }
        }
        EventKind::Node { node, change } => {
            proto.node.clone_from(node);
            match change {
                NodeChange::Added => EventType::NodeAdded,
                NodeChange::Started => EventType::NodeStarted,
                NodeChange::Down => EventType::NodeDown,
                NodeChange::Up => EventType::NodeUp,
                NodeChange::Uncordoned => EventType::NodeUncordoned,
                NodeChange::Cordoned => EventType::NodeCordoned,
                NodeChange::Draining => EventType::NodeDraining,
                NodeChange::MaintenanceStarted => EventType::NodeMaintenanceStarted,
                NodeChange::MaintenanceEnded => EventType::NodeMaintenanceEnded,
                NodeChange::Removed => EventType::NodeRemoved,
                NodeChange::RolledBack => EventType::NodeRolledBack,
            }
        }
    }
}
