//! Who a member is, and its limits.

use raft::{Config, ReadOnlyOption};
use rand::{RngCore, SeedableRng};
use rand_xoshiro::SplitMix64;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{DiskId, MemberId};

/// Who a member is. It is written to its disk at the first start and must be the same ever after (CONTROL C7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The cluster.
    pub cluster: Uuid,
    /// Rises when a cluster that had lost its quorum was recovered: members of before are strangers (CONTROL C13).
    pub incarnation: u64,
    /// Its number, given by the leader when it joined.
    pub id: MemberId,
    /// Its disk.
    pub disk: DiskId,
}

/// How a member behaves. All members of a cluster should have the same but for the seed, which does not matter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Ticks without a leader until an election, at least; at most one less than twice as many.
    pub election_ticks: usize,
    /// Election timeouts are made of it (CONTROL C5).
    pub seed: u64,
    /// Bytes of the log above which its older half is dropped.
    pub log_bytes_max: u64,
    /// Ticks after which who waits for an answer is told that there is none.
    pub patience_ticks: u32,
    /// Bytes of a part of a snapshot; a single row may be more.
    pub part_bytes: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            heartbeat_ticks: 2,
            election_ticks: 10,
            seed: 0,
            // A member that was away for a while needs no snapshot: this is some hundred thousand commands.
            log_bytes_max: 64 << 20,
            patience_ticks: 100,
            part_bytes: 1 << 20,
        }
    }
}

/// Most bytes of a command: one that makes the largest volume has a third of it. The log is in memory, and a message
/// has at least one entry.
pub(super) const COMMAND_BYTES_MAX: usize = 16 << 20;

/// Bytes of entries after which a message is full: others wait behind it.
const MESSAGE_BYTES: u64 = 1 << 20;

/// Bytes of commands that were proposed and not agreed on yet. More are refused, so that a leader that cannot reach a
/// quorum does not fill its memory.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;

/// Bytes of commands that are applied in one go, between two looks at the inbox.
const APPLY_BYTES: u64 = 4 << 20;

/// Messages with entries that are under way to a member.
const INFLIGHT_MAX: usize = 64;

impl Settings {
    /// For Raft (CONTROL C6).
    pub(super) fn raft(&self, id: MemberId, applied: u64) -> Config {
        Config {
            id: id.0,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: INFLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: APPLY_BYTES,
            ..Config::default()
        }
    }

    /// Ticks without a leader after which this member stands for election in a term. Raft's own is drawn at random
    /// (CONTROL C5).
    pub(super) fn election_timeout(&self, id: MemberId, term: u64) -> usize {
        let mixed = mix(mix(mix(self.seed) ^ id.0) ^ term);
        let spread = self.election_ticks.max(1) as u64;
        self.election_ticks + usize::try_from(mixed % spread).unwrap_or(0)
    }
}

/// Scrambles a number deterministically.
fn mix(number: u64) -> u64 {
    SplitMix64::seed_from_u64(number).next_u64()
}
