//! Fits tables and text to the terminal width without truncating, and without splitting names that fit on a line.
//!
//! Columns that do not fit are printed below each row:
//!
//! ```text
//! device                                  used   free
//! 47c4e13d-648a-4739-83f5-b6323569d949   1 GiB  3 GiB
//!   pool: a/fast, path: /dev/disk/by-id/nvme-…
//! ```

use comfy_table::{ColumnConstraint, Row, Table, Width};

/// Indentation of continuation lines.
const INDENT: &str = "  ";

/// Minimum readable width of a column with wrapped text.
const WRAP_WIDTH_MIN: usize = 24;

/// Renders `table` in at most `width` columns, without trailing whitespace.
pub(super) fn fit_table(table: &Table, width: usize) -> String {
    let mut table = table.clone();
    table.set_width(u16::try_from(width).unwrap_or(u16::MAX));
    let natural: Vec<usize> = table.column_max_content_widths().into_iter().map(usize::from).collect();
    let paddings: Vec<usize> =
        table.column_iter().map(|column| usize::from(column.padding_width())).collect();
    let total = |widths: &[usize]| widths.iter().chain(&paddings).sum::<usize>();
    if total(&natural) <= width {
        return trimmed(&table.to_string());
    }
    let minimum: Vec<usize> = natural
        .iter()
        .enumerate()
        .map(|(index, natural)| longest_word(&table, index).max(WRAP_WIDTH_MIN).min(*natural))
        .collect();
    if total(&minimum) <= width {
        for (column, minimum) in table.column_iter_mut().zip(minimum) {
            // An identifier is never wrapped.
            if matches!(column.constraint(), Some(ColumnConstraint::ContentWidth)) {
                continue;
            }
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(
                u16::try_from(minimum).unwrap_or(u16::MAX),
            )));
        }
        return trimmed(&table.to_string());
    }
    let mut table_width = total(&natural);
    let mut widest: Vec<usize> = (1..natural.len()).collect();
    widest.sort_by_key(|index| natural.get(*index));
    let mut below = Vec::new();
    while table_width > width
        && let Some(index) = widest.pop()
    {
        table_width -= natural.get(index).copied().unwrap_or(0) + paddings.get(index).copied().unwrap_or(0);
        below.push(index);
        if let Some(column) = table.column_mut(index) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }
    below.sort_unstable();
    render_with_columns_below(&table, &below, table_width > width, width)
}

/// Renders each row, followed by its cells in the hidden columns `below`. With `first_only`, the first column is the
/// only visible one, and is still too wide.
fn render_with_columns_below(table: &Table, below: &[usize], first_only: bool, width: usize) -> String {
    let rendered = table.to_string();
    let mut rendered = rendered.lines();
    let mut text = String::new();
    // Wrap an overlong first column here, because this loop expects one rendered table line per row.
    let mut render_row = |row: &Row| {
        if first_only {
            wrap(&format!(" {}", cell(row, 0)), width)
        } else {
            trimmed(rendered.next().unwrap_or_default())
        }
    };
    let mut names: Vec<String> = Vec::new();
    if let Some(header) = table.header() {
        text.push_str(&render_row(header));
        names.extend(header.cell_iter().map(|cell| cell.content()));
    }
    for row in table.row_iter() {
        text.push_str(&render_row(row));
        let mut rest = Vec::new();
        for &index in below {
            let value = cell(row, index);
            if !value.is_empty() {
                rest.push(format!("{}: {value}", names.get(index).map_or("", String::as_str)));
            }
        }
        if !rest.is_empty() {
            text.push_str(&wrap(&format!("{INDENT} {}", rest.join(", ")), width));
        }
    }
    text
}

fn cell(row: &Row, index: usize) -> String {
    row.cell_iter().nth(index).map(comfy_table::Cell::content).unwrap_or_default()
}

fn longest_word(table: &Table, index: usize) -> usize {
    let cells = table.column_cells_with_header_iter(index).flatten().map(comfy_table::Cell::content);
    cells.flat_map(|text| text.split(' ').map(text_width).max()).max().unwrap_or(0)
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
    use crate::output::{Column, table};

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
        wide.add_row([id, "12 GiB", ""]);
        let text = fit_table(&wide, WIDTH);
        assert_fits(&text);
        let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
        assert_eq!(lines[2], format!("path: {path}"));
        assert!(lines[1].ends_with("  1 GiB") && lines[3].ends_with(" 12 GiB") && lines.len() == 4, "{text}");
        assert_eq!(fit_table(&wide, 200).lines().count(), 3);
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
