//! Member identity, Raft settings and size limits.

use std::time::Duration;

use ashlar_io::Bugs;
use raft::{Config, ReadOnlyOption};
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{DiskId, MemberId};

/// Tick interval. By default, heartbeats are sent every 2 ticks, and the election timeout is 10 to 19 ticks.
pub const TICK: Duration = Duration::from_millis(100);

/// A member's identity. It is persisted on first start and never changes (CONTROL C7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    pub cluster: Uuid,
    /// Incremented by disaster recovery. Messages from other incarnations are rejected (CONTROL C13).
    pub incarnation: u64,
    /// The Raft ID, assigned by the leader on join.
    pub id: MemberId,
    /// The ID of the member's storage.
    pub disk: DiskId,
}

/// Raft settings. Apart from the seed, they should be the same on all members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Minimum election timeout in ticks. The actual timeout is less than twice this value.
    pub election_ticks: usize,
    /// Seed for election timeouts (CONTROL C8).
    pub seed: u64,
    /// Log size in bytes above which the older half is compacted.
    pub log_bytes_max: u64,
    /// Ticks after which a pending proposal or read times out.
    pub request_timeout_ticks: u32,
    /// Approximate snapshot chunk size in bytes. Rows are never split.
    pub chunk_bytes: usize,
    /// The bugs to inject. Ignored in builds without debug assertions.
    pub bugs: Bugs,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            heartbeat_ticks: 2,
            election_ticks: 10,
            seed: 0,
            // Several hundred thousand commands, so that a short outage needs no snapshot.
            log_bytes_max: 64 << 20,
            request_timeout_ticks: 100,
            chunk_bytes: 1 << 20,
            bugs: Bugs::NONE,
        }
    }
}

/// Maximum command size, about three times that needed to create the largest volume. The limit exists because the log
/// is kept in memory and entries cannot be split across messages.
pub(super) const COMMAND_BYTES_MAX: usize = 16 << 20;

/// Maximum entry bytes per append message, which limits head-of-line blocking.
const MESSAGE_BYTES: u64 = 1 << 20;

/// Maximum size of uncommitted proposals, which bounds the memory use of a leader without quorum.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;

/// Maximum bytes of committed entries applied in one batch.
const APPLY_BYTES: u64 = 4 << 20;

/// Maximum number of in-flight append messages per peer.
const INFLIGHT_MAX: usize = 64;

impl Settings {
    /// Builds the raft-rs configuration.
    pub(super) fn raft_config(&self, id: MemberId, applied: u64) -> Config {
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

    /// Returns a deterministic election timeout in ticks, derived from the seed, member and term (CONTROL C8).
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
