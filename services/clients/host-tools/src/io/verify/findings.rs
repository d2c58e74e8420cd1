//! Results of a check: block counts by verdict, and the ranges that failed.

use ashlar_client::output::{self, Column};
use ashlar_client::units::{format_bytes, format_count};
use serde::Serialize;

use super::pattern::{BLOCK_BYTES, Mismatch, Verdict};

/// Maximum number of failed blocks recorded individually, to bound memory use.
const RANGES_MAX: usize = 10_000;

/// Maximum number of ranges in table output.
const RANGES_SHOWN: usize = 20;

/// Adjacent blocks with the same mismatch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Range {
    /// Byte offset in the namespace.
    offset: u64,
    blocks: u64,
    kind: &'static str,
    detail: String,
}

/// Number of blocks of each kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
struct Counts {
    good: u64,
    unacknowledged: u64,
    untouched: u64,
    stale: u64,
    lost: u64,
    misplaced: u64,
    torn: u64,
    corrupt: u64,
    foreign: u64,
    unreadable: u64,
}

impl Counts {
    fn of(&mut self, verdict: Verdict) -> &mut u64 {
        match verdict {
            Verdict::Good(_) => &mut self.good,
            Verdict::Unacknowledged(_) => &mut self.unacknowledged,
            Verdict::Untouched => &mut self.untouched,
            Verdict::Mismatch(Mismatch::Stale { .. }) => &mut self.stale,
            Verdict::Mismatch(Mismatch::Lost) => &mut self.lost,
            Verdict::Mismatch(Mismatch::Misplaced { .. }) => &mut self.misplaced,
            Verdict::Mismatch(Mismatch::Torn) => &mut self.torn,
            Verdict::Mismatch(Mismatch::Corrupt) => &mut self.corrupt,
            Verdict::Mismatch(Mismatch::Foreign) => &mut self.foreign,
            Verdict::Mismatch(Mismatch::Unreadable) => &mut self.unreadable,
        }
    }
}

/// Results of a check. Serialized as `check` in the output of `ashlar io verify`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    counts: Counts,
    /// Offsets of failed blocks and their mismatches, in order of detection.
    mismatches: Vec<(u64, Mismatch)>,
    omitted: u64,
}

fn kind(mismatch: Mismatch) -> &'static str {
    match mismatch {
        Mismatch::Stale { .. } => "stale",
        Mismatch::Lost => "lost",
        Mismatch::Misplaced { .. } => "misplaced",
        Mismatch::Torn => "torn",
        Mismatch::Corrupt => "corrupt",
        Mismatch::Foreign => "foreign",
        Mismatch::Unreadable => "unreadable",
    }
}

fn detail(mismatch: Mismatch) -> String {
    match mismatch {
        Mismatch::Stale { found, acknowledged } => {
            format!("found generation {}, expected {}", found.0, acknowledged.0)
        }
        Mismatch::Lost => "found zeros, expected an acknowledged write".to_owned(),
        Mismatch::Misplaced { written_for } => format!("found the data for offset {written_for}"),
        Mismatch::Torn => "sectors come from different writes".to_owned(),
        Mismatch::Corrupt => "checksum mismatch".to_owned(),
        Mismatch::Foreign => "data was not written by this run".to_owned(),
        Mismatch::Unreadable => "read error".to_owned(),
    }
}

impl Findings {
    /// Records the verdict for the block at `offset`.
    pub(crate) fn add(&mut self, offset: u64, verdict: Verdict) {
        *self.counts.of(verdict) += 1;
        let Verdict::Mismatch(mismatch) = verdict else { return };
        if self.mismatches.len() < RANGES_MAX {
            self.mismatches.push((offset, mismatch));
        } else {
            self.omitted += 1;
        }
    }

    /// Returns the number of blocks that failed verification.
    pub(crate) fn failed_blocks(&self) -> u64 {
        let c = &self.counts;
        c.stale + c.lost + c.misplaced + c.torn + c.corrupt + c.foreign + c.unreadable
    }

    /// Returns the number of blocks that match the acknowledged write.
    pub(crate) fn good(&self) -> u64 {
        self.counts.good
    }

    fn ranges(&self) -> Vec<Range> {
        let mut mismatches = self.mismatches.clone();
        mismatches.sort_unstable();
        let block = BLOCK_BYTES as u64;
        let mut ranges: Vec<Range> = Vec::new();
        for (offset, mismatch) in mismatches {
            let detail = detail(mismatch);
            if let Some(last) = ranges.last_mut()
                && last.detail == detail
                && last.offset + last.blocks * block == offset
            {
                last.blocks += 1;
                continue;
            }
            ranges.push(Range { offset, blocks: 1, kind: kind(mismatch), detail });
        }
        ranges
    }

    /// Renders the counts, followed by the failed ranges.
    pub(crate) fn render(&self) -> String {
        let c = &self.counts;
        let mut text = String::new();
        for (count, description) in [
            (c.good, "match the acknowledged write"),
            (c.unacknowledged, "hold a write that was sent but never acknowledged"),
            (c.untouched, "are untouched: no write was acknowledged"),
            (c.stale, "are STALE: older than the acknowledged write"),
            (c.lost, "are LOST: zeros instead of an acknowledged write"),
            (c.misplaced, "are MISPLACED: data written for another offset"),
            (c.torn, "are TORN: sectors from different writes"),
            (c.corrupt, "are CORRUPT: checksum mismatch"),
            (c.foreign, "are FOREIGN: data not written by this run"),
            (c.unreadable, "are UNREADABLE: the target returned a read error"),
        ] {
            if count > 0 {
                text.push_str(&format!("{:>12} blocks {description}\n", format_count(count)));
            }
        }
        let ranges = self.ranges();
        if ranges.is_empty() {
            return text;
        }
        let mut table = output::table(&[
            Column::Number("offset"),
            Column::Number("bytes"),
            Column::Text("error"),
            Column::Text("detail"),
        ]);
        for range in ranges.iter().take(RANGES_SHOWN) {
            let bytes = range.blocks * BLOCK_BYTES as u64;
            table.add_row([
                range.offset.to_string(),
                format_bytes(bytes),
                range.kind.to_owned(),
                range.detail.clone(),
            ]);
        }
        text.push('\n');
        text.push_str(&output::render_table(&table));
        if ranges.len() > RANGES_SHOWN {
            text.push_str(&format!("and {} more ranges; -o json lists them\n", ranges.len() - RANGES_SHOWN));
        }
        text
    }
}

impl Serialize for Findings {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Document<'a> {
            block_bytes: usize,
            blocks: &'a Counts,
            wrong_blocks: u64,
            wrong: Vec<Range>,
            wrong_not_listed: u64,
        }
        let document = Document {
            block_bytes: BLOCK_BYTES,
            blocks: &self.counts,
            wrong_blocks: self.failed_blocks(),
            wrong: self.ranges(),
            wrong_not_listed: self.omitted,
        };
        document.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::super::pattern::Generation;
    use super::*;

    fn stale(found: u32) -> Verdict {
        Verdict::Mismatch(Mismatch::Stale { found: Generation(found), acknowledged: Generation(5) })
    }

    #[test]
    fn adjacent_blocks_with_same_mismatch_are_merged() {
        let mut findings = Findings::default();
        // Blocks can be reported out of order.
        for (offset, verdict) in [
            (8192, stale(4)),
            (0, Verdict::Good(Generation(5))),
            (4096, stale(4)),
            (12288, stale(3)),
            (40960, stale(4)),
            (45056, Verdict::Mismatch(Mismatch::Lost)),
        ] {
            findings.add(offset, verdict);
        }
        let json = serde_json::to_value(&findings).expect("serialize findings");
        let ranges: Vec<_> = json["wrong"]
            .as_array()
            .expect("ranges are an array")
            .iter()
            .map(|range| (range["offset"].as_u64(), range["blocks"].as_u64()))
            .collect();
        assert_eq!(
            ranges,
            [(Some(4096), Some(2)), (Some(12288), Some(1)), (Some(40960), Some(1)), (Some(45056), Some(1))]
        );
        assert_eq!(json["wrong"][0]["detail"], "found generation 4, expected 5");
        assert_eq!(json["blocks"]["stale"], 4);
        assert_eq!(json["wrong_blocks"], 5);
    }

    #[test]
    fn table_lists_mismatches_within_80_columns() {
        let mut findings = Findings::default();
        for block in 0..100_u64 {
            findings.add(block * 8192, Verdict::Mismatch(Mismatch::Misplaced { written_for: u64::MAX }));
        }
        let text = findings.render();
        assert!(text.contains("100 blocks are MISPLACED") && text.contains("and 80 more ranges"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn recorded_mismatches_are_bounded() {
        let mut findings = Findings::default();
        for block in 0..RANGES_MAX as u64 + 5 {
            findings.add(block * 8192, Verdict::Mismatch(Mismatch::Foreign));
        }
        assert_eq!(findings.mismatches.len(), RANGES_MAX);
        assert_eq!(findings.omitted, 5);
        assert_eq!(findings.failed_blocks(), RANGES_MAX as u64 + 5);
    }
}
