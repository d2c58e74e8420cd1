//! The order in which the volumes of a congested session send their requests (PROTOCOL R35).
//!
//! This is start-time fair queuing by bytes. The requests of one [`Flow`] keep their order.

use std::collections::BTreeMap;

use ashlar_io::VolumeId;
use ashlar_store::lane::Origin;

use super::message::{CallId, CallSequence, Request, ShardRequest};

/// Requests that share one turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flow {
    /// Renewals and probes.
    Session,
    /// The background I/O of a volume. It has few requests in flight, so behind the queue of a host it would get less
    /// than its share (PROTOCOL Q3), and would hold its range locks for several times the host's latency. The replica
    /// lets it overtake host I/O too (Q3).
    Background(VolumeId),
    /// All other requests of a volume.
    Volume(VolumeId),
}

impl Flow {
    pub(super) fn of(request: &Request) -> Self {
        match request {
            Request::Renew | Request::Ping | Request::Echo | Request::Probe { .. } => Self::Session,
            Request::Apply { address, update } if update.origin != Origin::Shard => {
                Self::Background(address.volume)
            }
            Request::Shard {
                address,
                request:
                    ShardRequest::ReserveBackground { .. }
                    | ShardRequest::ReserveNetwork { .. }
                    | ShardRequest::Checksums { .. }
                    | ShardRequest::Digest { .. }
                    | ShardRequest::ReadInternal { .. },
                ..
            } => Self::Background(address.volume),
            Request::Shard { address, .. } | Request::Apply { address, .. } => Self::Volume(address.volume),
            Request::TakeOver { volume, .. } | Request::Release { volume, .. } => Self::Volume(*volume),
        }
    }
}

/// Calls that wait for a congested connection.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Keyed by the position at which each call starts.
    calls: BTreeMap<(u64, CallSequence), CallId>,
    /// The position at which the last call of each flow ends.
    ends: BTreeMap<Flow, u64>,
    /// The start of the call that was removed last, in bytes.
    position: u64,
}

impl Backlog {
    pub(super) fn push(&mut self, id: CallId, flow: Flow, bytes: u64) {
        let end = self.ends.entry(flow).or_default();
        let start = self.position.max(*end);
        *end = start + bytes;
        self.calls.insert((start, id.sequence), id);
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<CallId> {
        let ((start, _), id) = self.calls.pop_first()?;
        self.position = start;
        if self.calls.is_empty() {
            *self = Self::default();
        }
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn volumes_share_by_bytes_and_keep_their_order() {
        let mut backlog = Backlog::default();
        let mut push = |sequence, volume, bytes| {
            let id = CallId { sequence: CallSequence(sequence), slot: 0 };
            backlog.push(id, Flow::Volume(VolumeId(Uuid::from_u128(volume))), bytes);
        };
        for sequence in 0..3 {
            push(sequence, 1, 100);
        }
        for sequence in 3..7 {
            push(sequence, 2, 40);
        }
        let order = Vec::from_iter(std::iter::from_fn(|| backlog.pop()).map(|id| id.sequence.0));
        assert_eq!(order, [0, 3, 4, 5, 1, 6, 2]);
    }
}
