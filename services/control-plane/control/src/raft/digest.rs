//! Detects state divergence (CONTROL C8). Each member maintains a checksum over its rows and sends it to the leader for
//! comparison.
//!
//! A mismatch indicates disk corruption or a nondeterministic state machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::log::Position;
use crate::ids::MemberId;
use crate::state::{Changes, Row};

/// Number of past checksums to retain. Members apply entries in different batches, so they report different positions.
const HISTORY_LEN: usize = 64;

/// An incrementally updated checksum of the state.
#[derive(Debug, Default)]
pub(super) struct Digest {
    /// CRC-32C of each row by key, so that an update can subtract the old value without reading the row.
    rows: BTreeMap<Vec<u8>, u32>,
    pub(super) checksum: u64,
    pub(super) history: VecDeque<(Position, u64)>,
    /// The leader and log position of the last report.
    pub(super) last_report: Option<(MemberId, Position)>,
    /// Members whose most recently compared checksum did not match.
    pub(super) diverged: BTreeSet<MemberId>,
}

impl Digest {
    /// Computes the digest of a full state.
    pub(super) fn new(rows: &[Row], position: Position) -> Self {
        let mut digest = Self::default();
        digest.put(rows);
        digest.record(position);
        digest
    }

    fn put(&mut self, rows: &[Row]) {
        for Row { key, value } in rows {
            let new = crc32c::crc32c_append(crc32c::crc32c(key), value);
            let old = self.rows.insert(key.clone(), new).unwrap_or(0);
            self.checksum = self.checksum.wrapping_add(new.into()).wrapping_sub(old.into());
        }
    }

    fn remove(&mut self, key: &[u8]) {
        let old = self.rows.remove(key).unwrap_or(0);
        self.checksum = self.checksum.wrapping_sub(old.into());
    }

    fn record(&mut self, position: Position) {
        self.history.truncate(HISTORY_LEN - 1);
        self.history.push_front((position, self.checksum));
    }

    /// Updates the digest with the changes applied up to `position`.
    pub(super) fn update(&mut self, changes: &Changes, position: Position) {
        for prefix in &changes.delete_prefixes {
            let keys = self.rows.range(prefix.clone()..).map(|(key, _)| key);
            let keys: Vec<_> = keys.take_while(|key| key.starts_with(prefix)).cloned().collect();
            for key in keys.iter() {
                self.remove(key);
            }
        }
        for key in &changes.delete {
            self.remove(key);
        }
        self.put(&changes.put);
        self.record(position);
    }
}
