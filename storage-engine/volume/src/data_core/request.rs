//! Host requests as the gates see them, and their results.

use ashlar_replication::{PeerError, ShardError, Traced, VolumeError};

/// When a write may be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The data may still be in a volatile cache.
    Cached,
    /// The data must be durable (FUA).
    Durable,
}

/// The operation to perform on one piece of a host request.
#[derive(Debug, Clone)]
pub enum ShardRequest<D> {
    Read,
    /// A write from the start of a buffer from [`super::IoGate::seal`], or from a block boundary within it.
    Write(D, Durability),
    /// A write from any offset in a buffer. Always uses read-modify-write.
    PartialWrite(D, Durability),
    /// Deallocation or zeroing.
    Clear(Durability),
}

/// Result of a [`ShardRequest`].
#[derive(Debug)]
pub enum ShardResponse<B> {
    /// A completed write or clear, or a read of only zeroes.
    Done,
    /// A completed write that was sampled for tracing.
    Traced(Traced),
    /// The whole blocks that cover the piece. Only its own bytes are decrypted.
    Blocks(B),
}

/// A failed host request, classified by what the host should do.
#[derive(Debug, thiserror::Error)]
pub enum IoError {
    /// The host should retry on this path.
    #[error("volume is suspended")]
    NotReady,
    /// The host should retry on another path.
    #[error("this node is not the primary")]
    NotPrimary,
    /// The request was not started, because its controller has ended (PROTOCOL R9).
    #[error("request was canceled")]
    Canceled,
    /// A pool or device is full. Host writes fail with this only if the volume is thin (SNAPSHOTS F10).
    #[error("no space left")]
    NoSpace,
    /// A write has waited for space, or for a read-only device. The host should submit it again, however often.
    #[error("waiting for space to be freed")]
    AwaitingSpace,
    /// No replica has valid data.
    #[error("unrecovered read error")]
    Unrecovered,
    /// A Flush covers writes that may have been lost (PROTOCOL R37). Not retryable.
    #[error("acknowledged writes may have been lost with a volatile write cache")]
    WritesLost,
    /// Any other failure. Not retryable.
    #[error(transparent)]
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

pub(super) fn is_demoted(error: &VolumeError) -> bool {
    matches!(
        error,
        VolumeError::Shard(
            ShardError::Demoted { .. } | ShardError::Failed { cause: PeerError::Fenced { .. }, .. }
        )
    )
}

impl From<VolumeError> for IoError {
    fn from(error: VolumeError) -> Self {
        match error {
            error if is_demoted(&error) => Self::NotPrimary,
            VolumeError::Shard(
                ShardError::NoSpace { is_temporary: true, .. } | ShardError::ReadOnly { .. },
            ) => Self::AwaitingSpace,
            VolumeError::Shard(ShardError::NoSpace { .. }) => Self::NoSpace,
            VolumeError::Shard(ShardError::Failed { cause, .. }) if cause.is_out_of_space() => Self::NoSpace,
            VolumeError::Shard(ShardError::Unrecovered { .. }) => Self::Unrecovered,
            VolumeError::Shard(ShardError::NoHead { .. }) => Self::NotPrimary,
            // The last in-sync device is missing but may return.
            VolumeError::ShardNotOpen { .. }
            | VolumeError::Shard(ShardError::Failed {
                cause: PeerError::Stopped { .. } | PeerError::TimedOut | PeerError::Detached,
                ..
            }) => Self::NotReady,
            error => Self::Failed(Box::new(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::{SegmentIndex, VolumeId};
    use ashlar_store::{SegmentId, ShardId, ShardIndex};
    use uuid::Uuid;

    use super::*;

    fn after_device_error(cause: &str) -> IoError {
        let segment = SegmentId { volume: VolumeId(Uuid::nil()), index: SegmentIndex::FIRST };
        let shard = ShardId { segment, index: ShardIndex::FIRST };
        let cause = PeerError::Device { cause: cause.to_owned() };
        VolumeError::Shard(ShardError::Failed { shard, cause }).into()
    }

    #[test]
    fn full_damaged_shard_counts_as_a_lack_of_space() {
        let full = after_device_error("no space left for a shard that has lost metadata");
        assert!(matches!(full, IoError::NoSpace), "{full}");
        assert!(matches!(after_device_error("failed to write block 7"), IoError::Failed(_)));
    }
}
