//! The scheduled verification of backups, and what a restore could not read (BACKUP B18).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::backups::{JobFailure, RunLink};

/// The seconds between two verifications in a target that has no such setting.
pub const VERIFY_INTERVAL_DEFAULT_S: u32 = 30 * 86_400;

/// The scheduled verification of one series. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Verification {
    /// When the schedule began. The first pass is due one interval later.
    pub first_ms: u64,
    /// The start of the last pass that has finished.
    pub verified_ms: Option<u64>,
    pub pass: Option<VerificationPass>,
    /// The error of the last attempt, unless that was damage.
    pub failure: Option<JobFailure>,
}

/// A pass that has verified the manifests, and is going from the newest run to the oldest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerificationPass {
    pub started_ms: u64,
    /// The number of the newest backup that it covers.
    pub newest: u64,
    /// The run to verify next, if a backup still needs it.
    pub next: RunLink,
}

impl Verification {
    /// Returns the time from which the interval counts.
    pub fn since_ms(&self) -> u64 {
        self.verified_ms.unwrap_or(self.first_ms)
    }
}

/// The part of a backup that is missing or altered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DamagedPart {
    /// No other backup needs it.
    Manifest,
    /// All backups of the chain that end at this position or later need it.
    Run { chain: u64, position: u64 },
}

/// The parts of a volume that a restore has zeroed, because their newest contents may be in damaged objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unrestored {
    /// The backup as `VOLUME@NAME`.
    pub backup: String,
    /// At most 256 ascending byte ranges.
    pub ranges: Vec<Range<u64>>,
    /// Whether ranges have been merged to stay within that limit, so that they include restored blocks.
    pub is_widened: bool,
}

impl Unrestored {
    /// Returns the total length of the ranges.
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end.saturating_sub(range.start)).fold(0, u64::saturating_add)
    }
}
