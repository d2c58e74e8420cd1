//! Requested scrubs and lost blocks (CONTROL C43).

use std::collections::BTreeSet;

use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::integrity::{self, IntegrityCommand, LostData};
use ashlar_control::state::{BLOCK_BYTES, State};
use ashlar_control::{Command, volumes};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{AcceptLostBlocksRequest, LostRange, RequestedScrub, RequestedScrubState};
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::{find_node, find_pool, resource_id};
use ashlar_workflows::scope::relative_name;
use tonic::Status;

use crate::context::Api;
use crate::convert::timestamp;
use crate::features::volumes::requests::{resolve_mutable_volume, resource_name};

pub(crate) fn lost_ranges(state: &State, id: VolumeId, volume: &volumes::Volume) -> Vec<LostRange> {
    let convert = |LostData { owner, snapshot, range }| LostRange {
        offset_bytes: range.bytes().start,
        length_bytes: range.bytes().end.saturating_sub(range.bytes().start),
        lost_blocks: range.lost_blocks,
        snapshot: snapshot.map(|snapshot| snapshot.name.clone()).unwrap_or_default(),
        inherited_from: if owner == id {
            String::new()
        } else {
            relative_name(&state.volume_name(owner), volume.project())
        },
    };
    integrity::lost_data(state, id, volume).into_iter().map(convert).collect()
}

pub(crate) fn requested_scrub(scrub: integrity::Scrub) -> RequestedScrub {
    let state = match scrub.stage {
        integrity::ScrubStage::Running => RequestedScrubState::Running,
        integrity::ScrubStage::Finished => RequestedScrubState::Finished,
        integrity::ScrubStage::Canceled => RequestedScrubState::Canceled,
    };
    RequestedScrub {
        state: state.into(),
        start_time: Some(timestamp(scrub.started_ms / 1000)),
        update_time: Some(timestamp(scrub.updated_ms / 1000)),
        done_bytes: scrub.offset,
        verified_bytes: scrub.counts.verified_bytes,
        bad_blocks: scrub.counts.bad_blocks,
        repaired_blocks: scrub.counts.repaired_blocks,
        divergent_blocks: scrub.counts.divergent_blocks,
        lost_blocks: scrub.counts.lost_blocks,
        unread_blocks: scrub.counts.unread_blocks,
    }
}

/// Returns the resource names of those `volumes` that exist.
fn resource_names(state: &State, volumes: impl IntoIterator<Item = VolumeId>) -> Vec<String> {
    volumes.into_iter().filter_map(|id| Some(resource_name(id, state.volumes.get(&id)?))).collect()
}

/// Returns the pool named `source`, or all pools of the node with that name. An empty name yields none.
fn source_pools(state: &State, source: &str) -> Result<BTreeSet<PoolId>, Status> {
    let node = find_node(state, source)?;
    let pool = find_pool(state, source)?;
    let pools = state.pools.iter().filter(|(id, item)| Some(item.node) == node || Some(**id) == pool);
    let pools = BTreeSet::from_iter(pools.map(|(id, _)| *id));
    if pools.is_empty() && !source.is_empty() {
        return Err(Reason::NoSuchResource.status(format!("pool or node with pools {source} not found")));
    }
    Ok(pools)
}

/// Starts or cancels scrubs, and returns the resource names of the volumes concerned, starting with `name`.
pub(crate) async fn change_scrub(
    api: &Api,
    name: &str,
    change: fn(VolumeId) -> IntegrityCommand,
) -> Result<Vec<String>, Status> {
    let volume = resolve_mutable_volume(api, resource_id("volumes", name)?).await?;
    workflows::submit(api, Command::Integrity(change(volume))).await?;
    // Operations are listed from local state, which this read brings up to date.
    let state = api.plane.read(State::clone).await?;
    let others = integrity::data_holders(&state, volume)
        .into_iter()
        .filter(|other| *other != volume && api.scope.has_volume(&state, *other));
    Ok(resource_names(&state, [volume].into_iter().chain(others)))
}

/// Returns the resource names of the volumes whose primaries have yet to accept the blocks.
pub(crate) async fn accept_lost(api: &Api, request: &AcceptLostBlocksRequest) -> Result<Vec<String>, Status> {
    let AcceptLostBlocksRequest { name, offset_bytes, length_bytes, source, accept_data_loss } = request;
    if !accept_data_loss {
        let text = "the blocks may hold wrong data; set accept_data_loss to proceed";
        return Err(Reason::InvalidField.status(text));
    }
    let volume = resolve_mutable_volume(api, resource_id("volumes", name)?).await?;
    let end = length_bytes.map_or(u64::MAX, |length| offset_bytes.saturating_add(length));
    if end == *offset_bytes {
        return Err(Reason::InvalidField.status("invalid length_bytes: the range is empty"));
    }
    let blocks = offset_bytes / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
    let state = api.plane.read_local(State::clone).await?;
    if !integrity::data_holders(&state, volume).into_iter().all(|holder| api.scope.has_volume(&state, holder))
    {
        api.scope.check_unlimited("accept lost blocks of a clone whose source is in another project")?;
    }
    let sources = source_pools(&state, source)?;
    let change = IntegrityCommand::AcceptLost { volume, blocks, sources };
    workflows::submit(api, Command::Integrity(change)).await?;
    let state = api.plane.read(State::clone).await?;
    let is_pending =
        |id: &VolumeId| state.volumes.get(id).is_some_and(|item| item.integrity.acceptance.is_some());
    Ok(resource_names(&state, integrity::data_holders(&state, volume).into_iter().filter(is_pending)))
}
