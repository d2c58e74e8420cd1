//! The row that records how far the state is applied.

use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};

use super::log::Position;
use crate::ids::MemberId;
use crate::state::Row;

/// The applied position and the Raft configuration at that position, written atomically with the state (CONTROL C4).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AppliedState {
    pub(super) position: Position,
    pub(super) voters: Vec<u64>,
    pub(super) learners: Vec<u64>,
    pub(super) voters_outgoing: Vec<u64>,
    pub(super) learners_next: Vec<u64>,
    pub(super) auto_leave: bool,
    /// Whether the position is that of a Raft snapshot. Only then can the state be ahead of an intact log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_snapshot: bool,
}

/// Row key of the [`AppliedState`].
pub(super) const APPLIED_KEY: &[u8] = b"applied";

impl AppliedState {
    /// Stores a configuration. The lists are sorted because raft-rs returns them in hash order.
    pub(super) fn set_conf(&mut self, conf: ConfState) {
        self.voters = sorted(conf.voters);
        self.learners = sorted(conf.learners);
        self.voters_outgoing = sorted(conf.voters_outgoing);
        self.learners_next = sorted(conf.learners_next);
        self.auto_leave = conf.auto_leave;
    }

    pub(super) fn is_sole_voter(&self, member: MemberId) -> bool {
        self.voters == [member.0] && self.voters_outgoing.is_empty()
    }

    pub(super) fn conf(&self) -> ConfState {
        ConfState {
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            voters_outgoing: self.voters_outgoing.clone(),
            learners_next: self.learners_next.clone(),
            auto_leave: self.auto_leave,
        }
    }

    pub(super) fn row(&self) -> Result<Row, serde_json::Error> {
        Ok(Row { key: APPLIED_KEY.to_vec(), value: serde_json::to_vec(self)? })
    }
}

fn sorted(mut ids: Vec<u64>) -> Vec<u64> {
    ids.sort_unstable();
    ids
}
