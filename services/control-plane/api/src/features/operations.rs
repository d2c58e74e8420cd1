//! `OperationService`: long-running operations, namely node and device drains, resyncs, rebuilds, flattening, reverts,
//! backups, restores, requested scrubs, the acceptance of lost blocks, replica removals, rebalancing and CA rotation.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::cluster::{ClusterCommand, ClusterUpdate};
use ashlar_control::health::Kind;
use ashlar_control::projects::QualifiedName;
use ashlar_control::rebuild::{CopyProgress, Resyncs};
use ashlar_control::{ClusterView, Command, state, volumes};
use ashlar_control_server::drain_operations;
use ashlar_proto::reason::Reason;
use ashlar_proto::rpc::ResponseStream;
use ashlar_proto::short_id;
use ashlar_proto::v1::operation_service_server::OperationService;
use ashlar_proto::v1::{
    BackgroundPriority, Backup, GetBackgroundPriorityRequest, GetBackgroundPriorityResponse,
    GetOperationRequest, GetOperationResponse, GetRebalanceSettingsRequest, GetRebalanceSettingsResponse,
    ListOperationsRequest, ListOperationsResponse, Operation, OperationType, Replica, RequestedScrubState,
    ScrubStage, SetBackgroundPriorityRequest, SetBackgroundPriorityResponse, UpdateRebalanceSettingsRequest,
    UpdateRebalanceSettingsResponse, Volume, WatchOperationsRequest, WatchOperationsResponse,
};
use ashlar_workflows as workflows;
use ashlar_workflows::backups::catalog::pending_backups;
use ashlar_workflows::lookup::{page_size, resource_id};
use ashlar_workflows::scope::Scope;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::authorization::acquire_watch_slot;
use crate::context::Api;
use crate::features::rebalance::settings::{self, rebalance_settings, update_rebalance};
use crate::features::volumes::requests::{resource_name, select_volumes};
use crate::features::volumes::status::add_observed_status;
use crate::pagination::truncate_page;
use crate::scoping::project_slots::Slot;

/// Maximum page size, which keeps a response below the 4 MiB gRPC message limit.
const PAGE_MAX: usize = 1000;

/// Interval at which a watch checks for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A watch resends unchanged state after this many polls, as a heartbeat.
const IDLE_POLLS_MAX: u32 = 5;

fn has_operation(volume: &volumes::Volume) -> bool {
    let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
    volume.is_flattening()
        || volume.contents.revert().is_some()
        || volume.contents.restore().is_some()
        || volume.integrity.running_scrub().is_some()
        || volume.integrity.acceptance.is_some()
        || replicas.any(|replica| replica.in_sync.is_none())
        || is_removing_replica(volume)
}

/// Returns whether a removal has been requested, or is held back by lost blocks.
fn is_removing_replica(volume: &volumes::Volume) -> bool {
    (0..).zip(&volume.segments).any(|(index, segment)| {
        let has_surplus = segment.in_sync().count() > volume.spec.replica_count as usize;
        !segment.removals.is_empty() || (has_surplus && volume.has_lost_blocks_in(index))
    })
}

/// Returns the part of an operation's name that identifies its volume. A hidden one shares its UID with others.
fn volume_key(volume: &Volume) -> &str {
    volume.name.trim_start_matches("volumes/")
}

pub(crate) fn flatten_operation_name(volume: &str) -> String {
    format!("operations/flatten-{volume}")
}

/// Like [`scrub_operation_name`], for a revert.
pub(crate) fn revert_operation_name(volume: &str) -> String {
    format!("operations/revert-{}", volume.trim_start_matches("volumes/"))
}

/// Returns the name of the scrub of the volume with the resource name `volume`.
pub(crate) fn scrub_operation_name(volume: &str) -> String {
    format!("operations/scrub-{}", volume.trim_start_matches("volumes/"))
}

/// Like [`scrub_operation_name`], for the acceptance of lost blocks.
pub(crate) fn accept_operation_name(volume: &str) -> String {
    format!("operations/accept-{}", volume.trim_start_matches("volumes/"))
}

/// Returns what keeps the primary of a volume from doing background work, or nothing.
fn blocked_reason(volume: &Volume) -> String {
    let kinds =
        [Kind::ReconcileFailing, Kind::VolumeUnavailable, Kind::VolumeStatusUnknown, Kind::VolumeStalled];
    let find = |kind: Kind| volume.conditions.iter().find(|condition| condition.kind == kind.name());
    kinds.into_iter().find_map(find).map(|condition| condition.cause.clone()).unwrap_or_default()
}

/// Returns the operation of a volume that is being flattened. Its size is unknown.
fn flatten_operation(volume: &Volume) -> Option<Operation> {
    let failure = volume.conditions.iter().find(|condition| condition.kind == Kind::ReconcileFailing.name());
    let origin = volume.origin.as_ref()?;
    if !origin.flattening {
        return None;
    }
    // A hidden volume has no subsystem.
    let message = if volume.subsystem_nqn.is_empty() {
        format!("copying snapshot {}@{} for further clones", origin.volume, origin.snapshot)
    } else {
        format!("flattening volume {}", volume.display_name)
    };
    Some(Operation {
        name: flatten_operation_name(volume_key(volume)),
        r#type: OperationType::FlattenVolume.into(),
        message,
        volume: volume.display_name.clone(),
        blocked_reason: failure.map_or(&volume.reason, |failure| &failure.cause).clone(),
        ..Operation::default()
    })
}

fn revert_operation(volume: &Volume) -> Option<Operation> {
    if volume.reverting_to.is_empty() {
        return None;
    }
    Some(Operation {
        name: revert_operation_name(&volume.name),
        r#type: OperationType::RevertVolume.into(),
        message: format!("reverting volume {} to snapshot {}", volume.display_name, volume.reverting_to),
        volume: volume.display_name.clone(),
        blocked_reason: blocked_reason(volume),
        ..Operation::default()
    })
}

fn restore_operation(volume: &Volume) -> Option<Operation> {
    let restore = volume.population.as_ref().filter(|restore| !restore.backup.is_empty())?;
    Some(Operation {
        name: format!("operations/restore-{}", volume.uid),
        r#type: OperationType::RestoreVolume.into(),
        message: format!("restoring backup {} to volume {}", restore.backup, volume.display_name),
        volume: volume.display_name.clone(),
        remaining_bytes: restore.total_bytes.saturating_sub(restore.done_bytes),
        total_bytes: Some(restore.total_bytes),
        blocked_reason: match (restore.error.as_str(), restore.previous_snapshot.as_str()) {
            ("", _) => blocked_reason(volume),
            (error, "") => error.to_owned(),
            (error, snapshot) => {
                format!("{error} (to cancel, run `ashlar volume revert {}@{snapshot}`)", volume.display_name)
            }
        },
        ..Operation::default()
    })
}

fn backup_operations(state: &state::State, scope: &Scope) -> Vec<Operation> {
    let mut all = Vec::new();
    for (key, series) in state.backups.series.iter() {
        let volume = series.display_name();
        if scope.contains(QualifiedName::parse(volume).project) {
            all.extend(
                pending_backups(key, series).map(|backup| backup_operation(volume, backup.to_proto())),
            );
        }
    }
    all
}

fn backup_operation(volume: &str, backup: Backup) -> Operation {
    Operation {
        name: format!("operations/backup-{}", backup.uid),
        r#type: OperationType::BackUpVolume.into(),
        message: format!("uploading backup {volume}@{} to target {}", backup.display_name, backup.target),
        volume: volume.to_owned(),
        remaining_bytes: backup.size_bytes.saturating_sub(backup.done_bytes),
        total_bytes: Some(backup.size_bytes),
        blocked_reason: backup.error,
        ..Operation::default()
    }
}

/// Returns the operation of a volume's requested scrub. The primary knows its progress better than the last checkpoint.
fn scrub_operation(volume: &Volume) -> Option<Operation> {
    let requested = volume.requested_scrub.filter(|scrub| scrub.state() == RequestedScrubState::Running)?;
    let live = volume.scrub.filter(|scrub| scrub.stage() == ScrubStage::Running);
    let action = if live.is_some() { "scrubbing" } else { "waiting to scrub" };
    let done_bytes = live.map_or(requested.done_bytes, |live| live.done_bytes);
    Some(Operation {
        name: scrub_operation_name(&volume.name),
        r#type: OperationType::ScrubVolume.into(),
        message: format!("{action} volume {}", volume.display_name),
        volume: volume.display_name.clone(),
        remaining_bytes: volume.size_bytes.saturating_sub(done_bytes),
        total_bytes: Some(volume.size_bytes),
        blocked_reason: blocked_reason(volume),
        ..Operation::default()
    })
}

fn accept_operation(volume: &Volume) -> Option<Operation> {
    if !volume.accepting_lost_blocks {
        return None;
    }
    Some(Operation {
        name: accept_operation_name(&volume.name),
        r#type: OperationType::AcceptLostBlocks.into(),
        message: format!("accepting the lost blocks of volume {}", volume.display_name),
        volume: volume.display_name.clone(),
        blocked_reason: blocked_reason(volume),
        ..Operation::default()
    })
}

fn removal_operation(volume: &Volume) -> Operation {
    Operation {
        name: format!("operations/remove-replica-{}", volume_key(volume)),
        r#type: OperationType::RemoveReplica.into(),
        message: format!("verifying the replicas of volume {} before one is removed", volume.display_name),
        volume: volume.display_name.clone(),
        blocked_reason: blocked_reason(volume),
        ..Operation::default()
    }
}

/// Returns the resyncs of `volumes` whose size is known.
fn resyncs(volumes: &[Volume]) -> Resyncs {
    let mut all = Resyncs::new();
    for volume in volumes {
        for replica in &volume.replicas {
            let Some(resync) = replica.resync.as_ref().filter(|resync| resync.total_bytes > 0) else {
                continue;
            };
            let progress = CopyProgress {
                remaining_bytes: resync.total_bytes.saturating_sub(resync.done_bytes),
                total_bytes: resync.total_bytes,
                bytes_per_s: resync.bytes_per_second,
            };
            all.insert(
                (volume.display_name.clone(), replica.pool.clone()),
                (replica.segments_resyncing, progress),
            );
        }
    }
    all
}

/// Returns why `replica` is not being resynced.
fn offline_reason(volume: &Volume, replica: &Replica) -> String {
    if !volume.reason.is_empty() {
        volume.reason.clone()
    } else if !replica.reason.is_empty() {
        replica.reason.clone()
    } else {
        format!("the replica in pool {} is offline", replica.pool)
    }
}

/// Returns the operation for a volume's resyncing or offline replicas, if it has any.
fn sync_operation(volume: &Volume) -> Option<Operation> {
    let degraded =
        volume.replicas.iter().filter(|replica| replica.segments_offline + replica.segments_resyncing > 0);
    let pools = |is_running: bool| {
        let replicas = degraded.clone().filter(|replica| replica.resync.is_some() == is_running);
        Vec::from_iter(replicas.map(|replica| replica.pool.as_str())).join(", ")
    };
    let name = &volume.display_name;
    let message = match (pools(true).as_str(), pools(false).as_str()) {
        ("", "") => return None,
        ("", offline) => format!("waiting to sync offline replicas of volume {name} in {offline}"),
        (running, "") => format!("syncing replicas of volume {name} in {running}"),
        (running, offline) => format!("syncing replicas of volume {name} in {running}; offline: {offline}"),
    };
    let progress: Vec<_> = degraded.clone().filter_map(|replica| replica.resync.as_ref()).collect();
    let total_bytes: u64 = progress.iter().map(|resync| resync.total_bytes).sum();
    let done_bytes: u64 = progress.iter().map(|resync| resync.done_bytes).sum();
    let blocked_reason = match degraded.clone().next() {
        Some(replica) if progress.is_empty() => offline_reason(volume, replica),
        _ => String::new(),
    };
    Some(Operation {
        name: format!("operations/sync-{}", volume_key(volume)),
        r#type: OperationType::SyncReplicas.into(),
        message,
        volume: volume.display_name.clone(),
        remaining_bytes: total_bytes.saturating_sub(done_bytes),
        total_bytes: (!progress.is_empty()).then_some(total_bytes),
        bytes_per_second: progress.iter().map(|resync| resync.bytes_per_second).sum(),
        remaining: progress
            .iter()
            .filter_map(|resync| resync.remaining)
            .max_by_key(|remaining| remaining.seconds),
        blocked_reason,
        ..Operation::default()
    })
}

/// Returns the requested page of `all`, which must be sorted by name.
fn page(mut all: Vec<Operation>, request: &ListOperationsRequest) -> ListOperationsResponse {
    all.retain(|operation| operation.name > request.page_token);
    let last = truncate_page(&mut all, page_size(request.page_size, PAGE_MAX));
    let next_page_token = last.map_or_else(String::new, |last| last.name.clone());
    ListOperationsResponse { operations: all, next_page_token, stale: false }
}

/// Returns the drains and the rebalancing in progress.
fn moves(view: ClusterView<'_>, resyncs: &Resyncs) -> Vec<Operation> {
    let mut all = drain_operations(view, resyncs);
    all.extend(settings::operation(view, resyncs));
    all.extend(settings::primary_operation(view));
    all
}

/// Where a listing gets the state from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Quorum,
    /// May be out of date, and omits a CA rotation.
    LocalState,
}

/// Returns all operations that the caller may see, sorted by name.
async fn current_operations(api: &Api, source: Source) -> Result<Vec<Operation>, Status> {
    if api.plane.is_unjoined() {
        return Ok(Vec::new());
    }
    let (mut volumes, observation) = select_volumes(api, has_operation).await?;
    add_observed_status(api, observation, &mut volumes).await;
    // Operations have no field for the project.
    for volume in &mut volumes {
        volume.display_name = QualifiedName::new(&volume.project, &volume.display_name).to_string();
    }
    let state = match source {
        Source::Quorum => api.plane.read(state::State::clone).await?,
        Source::LocalState => api.plane.read_local(state::State::clone).await?,
    };
    let mut all = backup_operations(&state, &api.scope);
    for operation in [
        sync_operation,
        flatten_operation,
        revert_operation,
        restore_operation,
        scrub_operation,
        accept_operation,
    ] {
        all.extend(volumes.iter().filter_map(operation));
    }
    let removing = state.volumes.iter().filter(|(_, volume)| is_removing_replica(volume));
    let removing = BTreeSet::from_iter(removing.map(|(id, volume)| resource_name(*id, volume)));
    all.extend(volumes.iter().filter(|volume| removing.contains(&volume.name)).map(removal_operation));
    if api.scope.limit().is_none() {
        all.extend(cluster_operations(api, source, &resyncs(&volumes)).await?);
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

/// Returns the operations that belong to no project.
async fn cluster_operations(api: &Api, source: Source, resyncs: &Resyncs) -> Result<Vec<Operation>, Status> {
    if source == Source::LocalState {
        let observation =
            api.plane.observe().await.map_err(|failure| Reason::NotReady.status(failure.cause))?;
        return Ok(moves(observation.view(), resyncs));
    }
    let mut all = api.plane.query(|view| moves(view, resyncs)).await?;
    all.extend(api.plane.ca_rotation_operation().await?);
    Ok(all)
}

/// Like [`current_operations`], without those of volumes outside the selected project.
async fn listed_operations(api: &Api, source: Source) -> Result<Vec<Operation>, Status> {
    let mut all = current_operations(api, source).await?;
    all.retain(|item| item.volume.is_empty() || api.scope.lists(QualifiedName::parse(&item.volume).project));
    Ok(all)
}

/// Streams operations until the client disconnects or an error occurs.
async fn stream_operations(
    api: Api,
    _slot: Slot,
    sender: mpsc::Sender<Result<WatchOperationsResponse, Status>>,
) {
    let mut previous = None;
    let mut idle_polls = 0;
    while !sender.is_closed() {
        let current = listed_operations(&api, Source::Quorum).await;
        let current = current.map(|all| page(all, &ListOperationsRequest::default()).operations);
        let is_error = current.is_err();
        idle_polls += 1;
        if previous.as_ref() != current.as_ref().ok() || idle_polls == IDLE_POLLS_MAX {
            previous = current.as_ref().ok().cloned();
            idle_polls = 0;
            let response = current.map(|operations| WatchOperationsResponse { operations });
            if sender.send(response).await.is_err() || is_error {
                return;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tonic::async_trait]
impl OperationService for Api {
    async fn list_operations(
        &self,
        request: Request<ListOperationsRequest>,
    ) -> Result<Response<ListOperationsResponse>, Status> {
        let request = request.get_ref();
        let stale = request.allow_stale && self.read_state(request.allow_stale).await?.is_stale();
        let source = if stale { Source::LocalState } else { Source::Quorum };
        let response = page(listed_operations(self, source).await?, request);
        Ok(Response::new(ListOperationsResponse { stale, ..response }))
    }

    async fn get_operation(
        &self,
        request: Request<GetOperationRequest>,
    ) -> Result<Response<GetOperationResponse>, Status> {
        let name = &request.get_ref().name;
        let id = resource_id("operations", name)?;
        let all = current_operations(self, Source::Quorum).await?;
        let whole = short_id::expand_prefixed(name, all.iter().map(|operation| &operation.name))?;
        let found = all.iter().find(|operation| operation.name == *whole.unwrap_or(name)).cloned();
        let operation = found.ok_or_else(|| {
            Reason::NoSuchResource.status(format!("operation {id} not found; it may have finished"))
        })?;
        Ok(Response::new(GetOperationResponse { operation: Some(operation) }))
    }

    async fn get_rebalance_settings(
        &self,
        _: Request<GetRebalanceSettingsRequest>,
    ) -> Result<Response<GetRebalanceSettingsResponse>, Status> {
        Ok(Response::new(GetRebalanceSettingsResponse { settings: Some(rebalance_settings(self).await?) }))
    }

    async fn update_rebalance_settings(
        &self,
        request: Request<UpdateRebalanceSettingsRequest>,
    ) -> Result<Response<UpdateRebalanceSettingsResponse>, Status> {
        update_rebalance(self, request.into_inner()).await?;
        Ok(Response::new(UpdateRebalanceSettingsResponse { settings: Some(rebalance_settings(self).await?) }))
    }

    async fn get_background_priority(
        &self,
        _: Request<GetBackgroundPriorityRequest>,
    ) -> Result<Response<GetBackgroundPriorityResponse>, Status> {
        let priority = match self.plane.read(|state| state.background_priority).await? {
            ashlar_control::rebalance::BackgroundPriority::Hosts => BackgroundPriority::Hosts,
            ashlar_control::rebalance::BackgroundPriority::Balanced => BackgroundPriority::Balanced,
            ashlar_control::rebalance::BackgroundPriority::Recovery => BackgroundPriority::Recovery,
        };
        Ok(Response::new(GetBackgroundPriorityResponse { priority: priority.into() }))
    }

    async fn set_background_priority(
        &self,
        request: Request<SetBackgroundPriorityRequest>,
    ) -> Result<Response<SetBackgroundPriorityResponse>, Status> {
        let priority = match request.get_ref().priority() {
            BackgroundPriority::Hosts => ashlar_control::rebalance::BackgroundPriority::Hosts,
            BackgroundPriority::Balanced => ashlar_control::rebalance::BackgroundPriority::Balanced,
            BackgroundPriority::Recovery => ashlar_control::rebalance::BackgroundPriority::Recovery,
            BackgroundPriority::Unspecified => {
                return Err(
                    Reason::InvalidField.status("invalid priority: expected hosts, balanced or recovery")
                );
            }
        };
        let update = ClusterUpdate { background_priority: Some(priority), ..ClusterUpdate::default() };
        workflows::submit(self, Command::Cluster(ClusterCommand::Update { update })).await?;
        Ok(Response::new(SetBackgroundPriorityResponse { priority: request.get_ref().priority }))
    }

    async fn watch_operations(
        &self,
        _request: Request<WatchOperationsRequest>,
    ) -> Result<Response<ResponseStream<WatchOperationsResponse>>, Status> {
        // Capacity 1 applies backpressure, so a slow client skips intermediate states.
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(stream_operations(self.clone(), acquire_watch_slot(&self.scope)?, sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Resync;

    use super::*;

    fn volume(uid: &str, resync: Option<Resync>) -> Volume {
        let replica =
            Replica { pool: "b/fast".to_owned(), segments_offline: 1, resync, ..Replica::default() };
        Volume {
            name: format!("volumes/{uid}"),
            replicas: vec![Replica::default(), replica],
            ..Volume::default()
        }
    }

    #[test]
    fn sync_operation_reports_progress_or_blocked_reason() {
        assert_eq!(sync_operation(&Volume::default()), None);
        let progress = Resync { done_bytes: 30, total_bytes: 100, bytes_per_second: 7, remaining: None };
        let running = sync_operation(&volume("1", Some(progress))).expect("volume has a sync operation");
        assert_eq!(running.remaining_bytes, 70);
        assert_eq!(running.total_bytes, Some(100));
        assert_eq!(running.blocked_reason, "");
        let waiting = sync_operation(&volume("1", None)).expect("volume has a sync operation");
        assert_eq!(waiting.total_bytes, None);
        assert!(waiting.blocked_reason.contains("b/fast"), "{}", waiting.blocked_reason);
        assert!(running.message.starts_with("syncing replicas"), "{}", running.message);
        assert!(waiting.message.starts_with("waiting to sync offline replicas"), "{}", waiting.message);
    }

    #[test]
    fn pagination_resumes_after_token() {
        let all: Vec<_> =
            ["1", "2", "3"].iter().filter_map(|uid| sync_operation(&volume(uid, None))).collect();
        let first = page(
            all.clone(),
            &ListOperationsRequest { page_size: 2, page_token: String::new(), allow_stale: false },
        );
        assert_eq!(first.operations.len(), 2);
        assert_ne!(first.next_page_token, "");
        let rest = page(
            all,
            &ListOperationsRequest { page_size: 2, page_token: first.next_page_token, allow_stale: false },
        );
        assert_eq!(rest.operations.len(), 1);
        assert_eq!(rest.next_page_token, "");
    }
}
