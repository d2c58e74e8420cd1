//! Keeps the tables of the page short, whatever the number of volumes.

use ashlar_client::units::format_count;
use maud::{Html, html};

/// Rows of a table at first.
const SHORT_ROWS: usize = 10;
/// Rows of a table after "Show more". The CLI lists the rest.
const ROWS_MAX: usize = 1000;

/// The length of one table. The URL `/backups?expand=ID` selects the long form.
#[derive(Clone, Copy)]
pub(super) struct Rows {
    /// The `id` of the table's section.
    pub(super) id: &'static str,
    pub(super) limit: usize,
}

impl Rows {
    pub(super) fn new(id: &'static str, expanded: &str) -> Self {
        Self { id, limit: if id == expanded { ROWS_MAX } else { SHORT_ROWS } }
    }

    pub(super) fn expanded(self) -> Self {
        Self { limit: ROWS_MAX, ..self }
    }

    /// Says how many of `total` rows are left out, if any.
    pub(super) fn footer(self, total: usize) -> Html {
        html! {
            @if total > self.limit {
                p.muted.small {
                    "Showing " (format_count(self.limit as u64)) " of " (format_count(total as u64)) ". "
                    @if self.limit < ROWS_MAX {
                        a href={ "/backups?expand=" (self.id) "#" (self.id) } { "Show more" }
                    }
                }
            }
        }
    }
}
