//! The writes that a running member submits to its storage, and how several of them share a sync (CONTROL C4).

use super::storage::{LogWrite, Storage, StorageFailure, Write};

/// Performs queued writes. The result is that of performing them in order, but updates of the log share one sync.
///
/// # Errors
/// After an error, it is unknown which writes are durable, and the member must halt.
pub fn write_batch(storage: &mut impl Storage, writes: Vec<Write>) -> Result<(), StorageFailure> {
    let mut merged: Option<LogWrite> = None;
    for write in writes {
        match (write, &mut merged) {
            (Write::Log(next), Some(earlier)) => merge(earlier, next),
            (Write::Log(first), None) => merged = Some(first),
            // It may overtake the log, because a member applies only entries that are durable already.
            (Write::State(changes), _) => storage.write_state(&changes)?,
            (barrier @ (Write::SyncState | Write::ReplaceState(_)), _) => {
                if let Some(earlier) = merged.take() {
                    storage.write_log(&earlier)?;
                }
                barrier.perform(storage)?;
            }
        }
    }
    merged.map_or(Ok(()), |merged| storage.write_log(&merged))
}

/// Extends `write` so that it also has the effect of `next`.
fn merge(write: &mut LogWrite, next: LogWrite) {
    let kept = next.drop_before.unwrap_or(0)..next.drop_from.unwrap_or(u64::MAX);
    write.entries.retain(|entry| kept.contains(&entry.index));
    write.entries.extend(next.entries);
    write.drop_before = write.drop_before.max(next.drop_before);
    write.drop_from = write.drop_from.into_iter().chain(next.drop_from).min();
    write.header = next.header;
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::raft::storage::LogEntry;

    fn entries(indexes: Range<u64>, term: u8) -> Vec<LogEntry> {
        indexes.map(|index| LogEntry { index, bytes: vec![term] }).collect()
    }

    #[test]
    fn merged_write_omits_entries_that_a_later_one_truncates_or_compacts() {
        let mut write = LogWrite { drop_from: Some(3), entries: entries(3..9, 1), ..LogWrite::default() };
        merge(&mut write, LogWrite { drop_from: Some(6), entries: entries(6..7, 2), ..LogWrite::default() });
        merge(&mut write, LogWrite { header: vec![7], drop_before: Some(5), ..LogWrite::default() });
        let entries = [entries(5..6, 1), entries(6..7, 2)].concat();
        assert_eq!(write, LogWrite { header: vec![7], drop_before: Some(5), drop_from: Some(3), entries });
    }
}
