//! The order in which the volumes of a congested session send their requests (PROTOCOL R36).
//!
//! This is start-time fair queuing by bytes. The requests of one volume keep their order.

use std::collections::BTreeMap;

use ashlar_io::VolumeId;

use super::message::{CallId, CallSequence};

/// Calls that wait for a congested connection.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Keyed by the position at which each call starts.
    calls: BTreeMap<(u64, CallSequence), CallId>,
    /// The position at which the last call of each volume ends. `None` stands for the session's own calls.
    ends: BTreeMap<Option<VolumeId>, u64>,
    /// The start of the call that was removed last, in bytes.
    position: u64,
}

impl Backlog {
    pub(super) fn push(&mut self, id: CallId, volume: Option<VolumeId>, bytes: u64) {
        let end = self.ends.entry(volume).or_default();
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
            backlog.push(id, Some(VolumeId(Uuid::from_u128(volume))), bytes);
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
