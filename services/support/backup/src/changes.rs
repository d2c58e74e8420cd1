//! The list of the ranges that a run of an incremental backup has changed (BACKUP B18).
//!
//! A chunk with a few blocks can cover most of a volume. If it is damaged, the list tells which blocks those were.
//! Nothing else reads it, so its own loss damages no backup. It is not part of the index, which is not encrypted, and
//! whose size must follow from its number of chunks for a listing to reveal a truncation.

use std::ops::Range;

use crate::bucket::Bucket;
use crate::chunk::BLOCK_BYTES;
use crate::error::BackupError;
use crate::key::{DIGEST_BYTES, Digest};
use crate::names::{RunId, SeriesName};
use crate::repository::Repository;

/// Number of ranges beyond which a run has no list. That is twice the blocks of data that a run can have.
const RANGES_MAX: usize = 65_536;

/// Returns `None` unless the ranges are aligned and ascend. Without a key, a list can be forged.
fn parse(table: &[u8]) -> Option<Vec<Range<u64>>> {
    let (words, _) = table.as_chunks::<8>();
    let (rows, _) = words.as_chunks::<2>();
    if rows.len() > RANGES_MAX || size_of_val(rows) != table.len() {
        return None;
    }
    let ranges =
        Vec::from_iter(rows.iter().map(|[start, end]| u64::from_le_bytes(*start)..u64::from_le_bytes(*end)));
    let is_valid = |range: &Range<u64>| {
        !range.is_empty() && (range.start | range.end).is_multiple_of(BLOCK_BYTES as u64)
    };
    let ascends = ranges.is_sorted_by(|before, after| before.end <= after.start);
    (ascends && ranges.iter().all(is_valid)).then_some(ranges)
}

impl<B: Bucket> Repository<B> {
    /// Stores the ascending ranges of all chunks of a run, unless there are too many.
    pub async fn put_changes(
        &self,
        series: &SeriesName,
        run: RunId,
        ranges: &[Range<u64>],
    ) -> Result<(), BackupError> {
        if ranges.len() > RANGES_MAX {
            return Ok(());
        }
        let name = series.changes(run);
        let offsets = ranges.iter().flat_map(|range| [range.start, range.end]);
        let mut table = Vec::from_iter(offsets.flat_map(u64::to_le_bytes));
        let digest = Digest::of(self.key.as_ref(), &name, &table);
        if let Some(key) = &self.key {
            key.encrypt(&digest, &mut table)
                .ok_or_else(|| BackupError::Invalid(format!("failed to encrypt {name}")))?;
        }
        self.bucket.put(&name, [digest.0.into_bytes(), table].concat()).await
    }

    /// Returns the ranges that a chunk of a run may have changed. Without an intact list, that is all that it covers.
    pub(crate) async fn changes_within(
        &self,
        series: &SeriesName,
        run: RunId,
        covered: Range<u64>,
    ) -> Result<Vec<Range<u64>>, BackupError> {
        let name = series.changes(run);
        let listed = match self.bucket.get(&name).await {
            Ok(bytes) => self.open_changes(&name, &bytes),
            Err(error) if error.is_damage() => None,
            Err(error) => return Err(error),
        };
        let Some(listed) = listed else { return Ok(vec![covered]) };
        let parts =
            listed.into_iter().map(|range| range.start.max(covered.start)..range.end.min(covered.end));
        Ok(parts.filter(|part| !part.is_empty()).collect())
    }

    fn open_changes(&self, name: &str, bytes: &[u8]) -> Option<Vec<Range<u64>>> {
        let (digest, table) = bytes.split_at_checked(DIGEST_BYTES)?;
        let digest = Digest(String::from_utf8(digest.to_vec()).ok()?);
        let mut table = table.to_vec();
        if let Some(key) = &self.key {
            key.decrypt(&digest, &mut table)?;
        }
        if Digest::of(self.key.as_ref(), name, &table) == digest { parse(&table) } else { None }
    }
}
