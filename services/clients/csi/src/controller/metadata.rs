//! The CSI SnapshotMetadata service: the allocated and changed ranges of snapshots, for incremental backups.

use std::sync::Arc;

use ashlar_proto::v1::{ByteRange, ListChangedRangesRequest, ListChangedRangesResponse};
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tonic::{Request, Response, Status};

use super::Controller;
use crate::capacity::signed;
use crate::fields::{non_negative, required};
use crate::snapshot_id::SnapshotId;
use ashlar_csi::v1::snapshot_metadata_server::SnapshotMetadata;
use ashlar_csi::v1::{
    BlockMetadata, BlockMetadataType, GetMetadataAllocatedRequest, GetMetadataDeltaRequest,
    GetMetadataResponse,
};

/// Maximum number of ranges in a message, which keeps it below 100 KiB.
const MESSAGE_RANGES_MAX: usize = 4096;

type Messages = BoxStream<'static, Result<GetMetadataResponse, Status>>;

/// Splits a page into messages of at most `max_results` ranges, where 0 selects the default.
fn to_messages(page: &ListChangedRangesResponse, max_results: usize) -> Vec<GetMetadataResponse> {
    let to_block = |range: &ByteRange| BlockMetadata {
        byte_offset: signed(range.offset),
        size_bytes: signed(range.length),
    };
    let to_message = |ranges: &[ByteRange]| GetMetadataResponse {
        block_metadata_type: BlockMetadataType::VariableLength.into(),
        volume_capacity_bytes: signed(page.size_bytes),
        block_metadata: ranges.iter().map(to_block).collect(),
    };
    // Even a stream without ranges reports the capacity.
    if page.ranges.is_empty() && page.next_offset.is_none() {
        return vec![to_message(&[])];
    }
    let limit = if max_results == 0 { MESSAGE_RANGES_MAX } else { max_results.min(MESSAGE_RANGES_MAX) };
    page.ranges.chunks(limit).map(to_message).collect()
}

impl Controller {
    /// Streams the ranges in which `target` may differ from `base`, or from an empty volume. A page is fetched only
    /// when the previous one has been sent.
    async fn ranges(
        &self,
        base: Option<SnapshotId>,
        target: SnapshotId,
        starting_offset: i64,
        max_results: i32,
    ) -> Result<Messages, Status> {
        let max_results = non_negative("max_results", max_results)? as usize;
        let size_bytes = self.cluster.snapshot(target).await?.size_bytes;
        if let Some(base) = base {
            self.cluster.snapshot(base).await?;
            if base.volume != target.volume {
                let reason =
                    format!("base_snapshot_id: {base} is not a snapshot of volume {}", target.volume);
                return Err(Status::invalid_argument(reason));
            }
        }
        let Some(start) = u64::try_from(starting_offset).ok().filter(|offset| *offset <= size_bytes) else {
            return Err(Status::out_of_range(format!("starting_offset: must be between 0 and {size_bytes}")));
        };
        let pages = stream::try_unfold(
            (Arc::clone(&self.cluster), Some(start)),
            move |(cluster, offset)| async move {
                let Some(start_offset) = offset else { return Ok::<_, Status>(None) };
                let base = base.map(|base| base.to_string()).unwrap_or_default();
                let request =
                    ListChangedRangesRequest { name: target.to_string(), base, start_offset, page_size: 0 };
                let page = cluster.changed_ranges(request).await?;
                Ok(Some((to_messages(&page, max_results), (cluster, page.next_offset))))
            },
        );
        Ok(pages.map_ok(|messages| stream::iter(messages).map(Ok)).try_flatten().boxed())
    }
}

#[tonic::async_trait]
impl SnapshotMetadata for Controller {
    type GetMetadataAllocatedStream = Messages;
    type GetMetadataDeltaStream = Messages;

    async fn get_metadata_allocated(
        &self,
        request: Request<GetMetadataAllocatedRequest>,
    ) -> Result<Response<Messages>, Status> {
        let request = request.into_inner();
        let target = SnapshotId::parse(required("snapshot_id", &request.snapshot_id)?)?;
        Ok(Response::new(self.ranges(None, target, request.starting_offset, request.max_results).await?))
    }

    async fn get_metadata_delta(
        &self,
        request: Request<GetMetadataDeltaRequest>,
    ) -> Result<Response<Messages>, Status> {
        let request = request.into_inner();
        let base = required("base_snapshot_id", &request.base_snapshot_id)?;
        let target = required("target_snapshot_id", &request.target_snapshot_id)?;
        let base = Some(SnapshotId::parse(base)?);
        let target = SnapshotId::parse(target)?;
        Ok(Response::new(self.ranges(base, target, request.starting_offset, request.max_results).await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_split_and_only_the_last_message_can_be_empty() {
        let lengths = |count, next_offset, max_results| {
            let ranges = vec![ByteRange::default(); count];
            let page = ListChangedRangesResponse { ranges, next_offset, size_bytes: 1 << 30 };
            Vec::from_iter(to_messages(&page, max_results).iter().map(|message| message.block_metadata.len()))
        };
        assert_eq!(lengths(5, None, 2), [2, 2, 1]);
        for max_results in [0, usize::MAX] {
            assert_eq!(lengths(MESSAGE_RANGES_MAX + 1, None, max_results), [MESSAGE_RANGES_MAX, 1]);
        }
        assert!(lengths(0, Some(4096), 2).is_empty());
        assert_eq!(lengths(0, None, 2), [0]);
    }
}
