//! `SnapshotService` handlers and pagination.

use ashlar_control::ids::{SnapshotId, VolumeId};
use ashlar_control::state::State;
use ashlar_proto::names::check_snapshot_name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::snapshot_service_server::SnapshotService;
use ashlar_proto::v1::{
    CreateSnapshotRequest, CreateSnapshotResponse, DeleteSnapshotRequest, DeleteSnapshotResponse,
    GetSnapshotRequest, GetSnapshotResponse, ListChangedRangesRequest, ListChangedRangesResponse,
    ListSnapshotsRequest, ListSnapshotsResponse,
};
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::{check_all_reported, page_size, resource_id};
use ashlar_workflows::snapshots::catalog::{Entry, Selector, SortKey, to_proto};
use tonic::{Request, Response, Status};

use super::layers::add_space;
use crate::context::Api;
use crate::pagination::truncate_page;

/// Maximum page size, which keeps a response below the 4 MiB gRPC message limit.
const PAGE_MAX: usize = 1000;

fn check_name(name: &str) -> Result<(), Status> {
    check_snapshot_name(name).map_err(|error| Reason::InvalidField.status(error.to_string()))
}

fn parse_token(token: &str) -> Option<SortKey> {
    let [time, snapshot, volume] = Vec::from_iter(token.splitn(3, '/'))[..] else { return None };
    Some(SortKey {
        created_ms: time.parse().ok()?,
        snapshot: SnapshotId(snapshot.parse().ok()?),
        volume: VolumeId(volume.parse().ok()?),
    })
}

/// Reduces `entries` to the requested page, and returns the token for the next. It is the sort key of the last entry,
/// so concurrent changes cause no duplicates or gaps.
fn page(entries: &mut Vec<Entry<'_>>, request: &ListSnapshotsRequest) -> Result<String, Status> {
    if !request.page_token.is_empty() {
        let after = parse_token(&request.page_token)
            .ok_or_else(|| Reason::InvalidField.status("invalid page_token"))?;
        entries.retain(|entry| entry.sort_key() > after);
    }
    let last = truncate_page(entries, page_size(request.page_size, PAGE_MAX)).map(Entry::sort_key);
    Ok(last.map(|key| format!("{}/{}/{}", key.created_ms, key.snapshot, key.volume)).unwrap_or_default())
}

#[tonic::async_trait]
impl SnapshotService for Api {
    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<CreateSnapshotResponse>, Status> {
        let CreateSnapshotRequest { display_name, volumes } = request.get_ref();
        check_name(display_name)?;
        workflows::snapshots::create_snapshot(self, display_name, volumes).await.map(Response::new)
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        let ListSnapshotsRequest { volume, snapshot, include_space, allow_stale, .. } = request.get_ref();
        let selector = Selector {
            volume: if volume.is_empty() { None } else { Some(resource_id("volumes", volume)?) },
            snapshot: if snapshot.is_empty() { None } else { Some(snapshot.as_str()) },
        };
        let read = self.read_state(*allow_stale).await?;
        let state = &read.state;
        let mut entries =
            selector.all_expanded(state, &self.scope).map_err(|error| read.lookup_error(error))?;
        if entries.is_empty() && selector.snapshot.is_some() {
            check_all_reported(state, &selector.to_string())?;
        }
        entries.retain(|entry| !entry.snapshot.is_temporary());
        let next_page_token = page(&mut entries, request.get_ref())?;
        let mut snapshots = to_proto(state, &self.scope, &entries);
        if *include_space {
            add_space(self, state, &entries, &mut snapshots).await;
        }
        Ok(Response::new(ListSnapshotsResponse { snapshots, next_page_token, stale: read.is_stale() }))
    }

    async fn get_snapshot(
        &self,
        request: Request<GetSnapshotRequest>,
    ) -> Result<Response<GetSnapshotResponse>, Status> {
        let selector = Selector::parse(&request.get_ref().name)?;
        let state = self.plane.read(State::clone).await?;
        let entries = [selector.one(&state, &self.scope)?];
        let mut snapshots = to_proto(&state, &self.scope, &entries);
        if request.get_ref().include_space {
            add_space(self, &state, &entries, &mut snapshots).await;
        }
        Ok(Response::new(GetSnapshotResponse { snapshot: snapshots.pop() }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        workflows::snapshots::delete_selected(self, Selector::parse(&request.get_ref().name)?).await?;
        self.secure_against_recovery().await;
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    async fn list_changed_ranges(
        &self,
        request: Request<ListChangedRangesRequest>,
    ) -> Result<Response<ListChangedRangesResponse>, Status> {
        workflows::snapshots::list_changed_ranges(self, request.get_ref()).await.map(Response::new)
    }
}
