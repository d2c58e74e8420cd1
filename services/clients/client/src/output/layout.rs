//! Fits tables and text to the terminal width without truncating, and without splitting names that fit on a line.
//!
//! If a table is too wide, its typical cells decide the layout. An unusually wide cell then affects only its own row,
//! which continues on the next line:
//!
//! ```text
//! volume   size  health
//! db      1 GiB  healthy
//! vm-100-disk-0-1555fc095403
//!         8 GiB  degraded
//! ```
//!
//! If even the typical cells do not fit, the last columns are printed below each row:
//!
//! ```text
//! device                                 used   free
//! 47c4e13d-648a-4739-83f5-b6323569d949  1 GiB  3 GiB
//!   path: /dev/disk/by-id/nvme-…
//! ```

use super::{Column, NONE, Table};

/// Indentation of continuation lines.
const INDENT: &str = "  ";

/// Spaces before the first column.
const MARGIN: usize = 1;

/// Spaces between two columns.
const GAP: usize = 2;

/// Minimum readable width of a column with wrapped text.
const WRAP_WIDTH_MIN: usize = 24;

/// The position of a column in a line.
struct Slot {
    start: usize,
    width: usize,
}

/// Renders `table` in at most `width` columns, without trailing whitespace.
pub(super) fn fit_table(table: &Table, width: usize) -> String {
    let mut widths = typical_widths(table);
    while widths.len() > 1 && line_width(&widths) > width {
        widths.pop();
    }
    widen(&mut widths, &table.rows, width);

    let mut slots = Vec::new();
    let mut start = MARGIN;
    for width in widths {
        slots.push(Slot { start, width });
        start += width + GAP;
    }
    let header =
        Vec::from_iter(table.columns.iter().take(slots.len()).map(|column| column.header().to_owned()));
    let rows = std::iter::once(&header).chain(&table.rows);
    rows.map(|row| render_row(row, &table.columns, &slots, width)).collect()
}

/// Returns the least width of each column that holds its header and half of its cells.
fn typical_widths(table: &Table) -> Vec<usize> {
    let mut widths = Vec::new();
    for (index, &column) in table.columns.iter().enumerate() {
        let cells = table.rows.iter().filter_map(|row| row.get(index));
        let mut needed = Vec::from_iter(cells.map(|cell| least_width(cell, column)));
        needed.sort_unstable();
        let median = needed.get(needed.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        widths.push(median.max(text_width(column.header())));
    }
    widths
}

/// Returns the width that a cell needs to be readable.
fn least_width(cell: &str, column: Column) -> usize {
    match column {
        Column::Id(_) | Column::Number(_) => text_width(cell),
        Column::Text(_) => {
            let longest_word = cell.split(' ').map(text_width).max().unwrap_or(0);
            (INDENT.len() + longest_word).max(WRAP_WIDTH_MIN).min(text_width(cell))
        }
    }
}

/// Uses the rest of a line to fit whole rows, the narrowest first, and then single cells of the other rows.
fn widen(widths: &mut Vec<usize>, rows: &[Vec<String>], limit: usize) {
    let mut demands = Vec::new();
    for row in rows {
        demands.push(Vec::from_iter(row.iter().take(widths.len()).map(|cell| text_width(cell)).enumerate()));
    }
    demands.sort_by_key(|row| row.iter().map(|(_, width)| width).sum::<usize>());
    let mut cells = demands.concat();
    cells.sort_by_key(|(index, width)| width.saturating_sub(widths.get(*index).copied().unwrap_or(0)));
    for demand in demands.iter().map(Vec::as_slice).chain(cells.chunks(1)) {
        let mut wider = widths.clone();
        for &(index, needed) in demand {
            if let Some(width) = wider.get_mut(index) {
                *width = needed.max(*width);
            }
        }
        if line_width(&wider) <= limit {
            *widths = wider;
        }
    }
}

fn line_width(widths: &[usize]) -> usize {
    MARGIN + widths.iter().sum::<usize>() + GAP * widths.len().saturating_sub(1)
}

/// Renders each cell under its header, on a new line if the previous cell is in the way. Cells that cannot be shown
/// there follow with their header as a label.
fn render_row(row: &[String], columns: &[Column], slots: &[Slot], width: usize) -> String {
    let mut text = String::new();
    let mut used = 0;
    let mut below = Vec::new();
    for (index, (cell, &column)) in row.iter().zip(columns).enumerate() {
        if cell.is_empty() {
            continue;
        }
        // The first column identifies the row, so it stays even if it must be split.
        let slot = slots.get(index);
        let slot = slot.filter(|slot| index == 0 || slot.start + least_width(cell, column) <= width);
        let Some(slot) = slot else {
            if cell != NONE {
                below.push(format!("{}: {cell}", column.header()));
            }
            continue;
        };
        for part in wrap(cell, width.saturating_sub(slot.start)).lines() {
            let padding = if matches!(column, Column::Number(_)) {
                slot.width.saturating_sub(text_width(part))
            } else {
                0
            };
            let start = slot.start + padding;
            if used > 0 && used + GAP > start {
                text.push('\n');
                used = 0;
            }
            text.push_str(&" ".repeat(start - used));
            text.push_str(part);
            used = start + text_width(part);
        }
    }
    text.push('\n');
    if !below.is_empty() {
        text.push_str(&wrap(&format!("{INDENT} {}", below.join(", ")), width));
    }
    trimmed(&text)
}

fn text_width(text: &str) -> usize {
    text.chars().count()
}

fn trimmed(text: &str) -> String {
    text.lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// Word-wraps `text` to `width` and indents continuation lines. Splits a word only if it is wider than a line.
pub fn wrap(text: &str, width: usize) -> String {
    let mut wrapped = String::new();
    for line in text.lines() {
        let prefix = &line[..line.len() - line.trim_start().len()];
        let indent = format!("{prefix}{INDENT}");
        let available = width.saturating_sub(text_width(&indent)).max(1);
        let mut used = text_width(prefix);
        let mut is_first = true;
        wrapped.push_str(prefix);
        for word in line.trim_start().split(' ') {
            let gap = usize::from(!is_first);
            if used + gap + text_width(word) <= width {
                wrapped.push_str(&" ".repeat(gap));
                wrapped.push_str(word);
                used += gap + text_width(word);
            } else {
                let letters: Vec<char> = word.chars().collect();
                for chunk in letters.chunks(available) {
                    if used > text_width(prefix) {
                        wrapped.push('\n');
                        wrapped.push_str(&indent);
                    }
                    wrapped.extend(chunk);
                    used = text_width(&indent) + chunk.len();
                }
            }
            is_first = false;
        }
        wrapped.push('\n');
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::table;

    const WIDTH: usize = 80;

    fn assert_fits(text: &str) {
        assert!(text.lines().all(|line| text_width(line) <= WIDTH && line == line.trim_end()), "{text}");
    }

    #[test]
    fn overflowing_columns_move_below_the_row() {
        let id = "47c4e13d-648a-4739-83f5-b6323569d949";
        let path = format!("/dev/disk/by-id/{}", "x".repeat(40));
        let mut wide = table(&[Column::Id("device"), Column::Number("used"), Column::Text("path")]);
        wide.add_row([id, "1 GiB", &path]);
        wide.add_row([id, "12 GiB", &path]);
        wide.add_row([id, "123 GiB", ""]);
        let text = fit_table(&wide, WIDTH);
        assert_fits(&text);
        let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
        assert_eq!(lines[2], format!("path: {path}"));
        assert!(lines[1].ends_with("  1 GiB") && lines[3].ends_with(" 12 GiB") && lines.len() == 6, "{text}");
        assert_eq!(fit_table(&wide, 200).lines().count(), 4);
    }

    #[test]
    fn wide_cell_affects_only_its_own_row() {
        let columns =
            [Column::Text("volume"), Column::Number("size"), Column::Text("health"), Column::Text("host")];
        let mut rows = table(&columns);
        rows.add_row(["db", "1 GiB", "healthy", "web1"]);
        rows.add_row(["vm-100-disk-0-1555fc095403", "16 GiB", "degraded", "pve1"]);
        rows.add_row(["logs", "2 GiB", "healthy", "nqn.2026-01.example:web2"]);
        let expected = [
            " volume    size  health    host",
            " db       1 GiB  healthy   web1",
            " vm-100-disk-0-1555fc095403",
            "         16 GiB  degraded  pve1",
            " logs     2 GiB  healthy",
            "   host: nqn.2026-01.example:web2",
        ];
        assert_eq!(Vec::from_iter(fit_table(&rows, 40).lines()), expected);
    }

    proptest::proptest! {
        #[test]
        fn nothing_is_lost_and_only_a_limited_width_folds_rows(
            rows in proptest::collection::vec(proptest::array::uniform4("x[x ]{0,9}[x\n]{0,70}"), 0..6),
            width in 20..120_usize,
        ) {
            let mut all = table(&[Column::Text("a"), Column::Number("b"), Column::Id("c"), Column::Text("d")]);
            all.add_rows(rows.clone());
            let unlimited = fit_table(&all, usize::MAX);
            assert_eq!(unlimited.lines().count(), 1 + rows.len(), "{unlimited}");
            let fitted = fit_table(&all, width);
            assert!(fitted.lines().all(|line| text_width(line) <= width), "{fitted}");
            assert_eq!(fitted.matches('x').count(), rows.concat().concat().matches('x').count(), "{fitted}");
        }
    }

    #[test]
    fn text_wraps_within_a_wide_enough_column() {
        let mut long = table(&[Column::Text("field"), Column::Text("value")]);
        long.add_row(["reason", &"it does not answer ".repeat(8)]);
        let text = fit_table(&long, WIDTH);
        assert_fits(&text);
        assert!(text.lines().count() > 3 && !text.contains("value:"), "{text}");
    }

    #[test]
    fn identifier_stays_whole_beside_wrapped_text() {
        let mut rows = table(&[Column::Id("disk"), Column::Text("status")]);
        rows.add_row(["node2:/dev/nvme10n1", &"it does not answer ".repeat(8)]);
        let text = fit_table(&rows, WIDTH);
        assert_fits(&text);
        assert!(text.contains("node2:/dev/nvme10n1"), "{text}");
    }

    #[test]
    fn overlong_name_is_split_without_truncation() {
        let name = "0123456789".repeat(20);
        let mut long = table(&[Column::Id("name"), Column::Number("count")]);
        long.add_row([&name, "7"]);
        let text = fit_table(&long, WIDTH);
        assert_fits(&text);
        let all: String = text.split_whitespace().collect();
        assert!(all.contains(&name) && all.ends_with("count:7"), "{text}");
    }

    #[test]
    fn lines_wrap_at_word_boundaries() {
        assert_eq!(wrap("  one two three\nfour\n", 10), "  one two\n    three\nfour\n");
        assert_eq!(wrap("abcdefghij k", 6), "abcd\n  efgh\n  ij k\n");
        assert_eq!(wrap("", 10), "");
    }
}
