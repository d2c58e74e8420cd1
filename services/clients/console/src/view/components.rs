//! Cards, tables and the other building blocks of pages.

use ashlar_client::describe::capacity::Capacity;
use ashlar_client::display::counted;
use ashlar_client::units::format_bytes;
use maud::{Html, html};

use super::icon::Icon;
use super::status::Tone;
use super::text::prose;
use crate::context::{Context, Quorum};

/// Shares of a capacity from which its bar is drawn as a warning, and as critical.
const USAGE_WARNING_PERCENT: f64 = 80.0;
const USAGE_CRITICAL_PERCENT: f64 = 95.0;

/// The ID of the banner that says why buttons are disabled. Every page has it while the quorum is lost.
pub(super) const NO_QUORUM_ID: &str = "no-quorum";

const NO_QUORUM_TOOLTIP: &str = "Not available while the control plane has no quorum";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ButtonStyle {
    Primary,
    Plain,
    Danger,
}

impl ButtonStyle {
    fn class(self) -> &'static str {
        match self {
            Self::Primary => "button primary",
            Self::Plain => "button",
            Self::Danger => "button danger",
        }
    }
}

pub(crate) fn card(title: &str, body: Html) -> Html {
    card_with(title, html! {}, body)
}

/// Renders a card with links or buttons beside its title.
pub(crate) fn card_with(title: &str, tools: Html, body: Html) -> Html {
    html! {
        section.card data-key=(title) {
            div.card-head { h2 { (title) } div.row { (tools) } }
            div.card-body { (body) }
        }
    }
}

/// Renders a table that scrolls sideways if it must. `head` holds `th` cells, and `rows` holds `tr` elements.
pub(crate) fn table(caption: &str, head: Html, rows: Html) -> Html {
    html! {
        div.table-scroll role="group" aria-label=(caption) tabindex="0" {
            table {
                caption.visually-hidden { (caption) }
                thead { tr { (head) } }
                tbody { (rows) }
            }
        }
    }
}

pub(crate) fn facts(rows: Vec<(&str, Html)>) -> Html {
    html! { dl.facts { @for (name, value) in rows { div { dt { (name) } dd { (value) } } } } }
}

/// Renders a tile with one large figure.
pub(crate) fn stat(label: &str, value: &str, detail: Html) -> Html {
    html! {
        div.stat {
            div.stat-label { (label) }
            div.stat-value { (value) }
            div.stat-detail { (detail) }
        }
    }
}

/// Renders a bar and its figures. `label` is for screen readers.
pub(crate) fn usage_bar(label: &str, used_bytes: u64, total_bytes: u64) -> Html {
    let percent = percent_of(used_bytes, total_bytes);
    html! {
        div.usage {
            (bar(label, usage_tone(percent).class(), percent))
            div.usage-text {
                span { (format_bytes(used_bytes)) " of " (format_bytes(total_bytes)) }
                span { (format!("{percent:.0}%")) }
            }
        }
    }
}

/// Renders the share of pools that is reserved or written, with the written part in a stronger color. Reservations
/// alone are no reason for a warning: writes within them cannot fail.
pub(crate) fn capacity_bar(capacity: &Capacity) -> Html {
    let committed_percent = percent_of(capacity.committed_bytes, capacity.total_bytes);
    let written_percent = percent_of(capacity.used_bytes, capacity.total_bytes);
    html! {
        div.usage {
            div.stacked-bars {
                (bar("Reserved or written", "reserved", committed_percent))
                @if capacity.unmeasured_pools < capacity.pools {
                    (bar("Written", usage_tone(written_percent).class(), written_percent))
                }
            }
            div.usage-text {
                span { (format_bytes(capacity.committed_bytes)) " of " (format_bytes(capacity.total_bytes)) }
                span { (format!("{committed_percent:.0}%")) }
            }
            div.usage-text {
                @if let Some(written) = capacity.total_used_bytes() {
                    (format_bytes(written)) " written, "
                    (format_bytes(capacity.committed_bytes.saturating_sub(written))) " more reserved"
                } @else {
                    "Written data is unknown"
                    @if capacity.pools > 1 { " for " (counted(capacity.unmeasured_pools, "pool")) }
                }
            }
        }
    }
}

fn percent_of(bytes: u64, total_bytes: u64) -> f64 {
    bytes as f64 * 100.0 / total_bytes.max(1) as f64
}

fn usage_tone(percent: f64) -> Tone {
    if percent >= USAGE_CRITICAL_PERCENT {
        Tone::Critical
    } else if percent >= USAGE_WARNING_PERCENT {
        Tone::Warning
    } else {
        Tone::Info
    }
}

fn bar(label: &str, class: &str, percent: f64) -> Html {
    html! {
        progress class={ "bar " (class) } aria-label=(label) max="100" value=(format!("{:.1}", percent.min(100.0))) {}
    }
}

/// Says why a list is empty and what to do. `text` may contain code in backticks.
pub(crate) fn empty_state(title: &str, text: &str, action: Html) -> Html {
    html! {
        div.empty {
            div.empty-icon { (Icon::Empty) }
            p.empty-title { (title) }
            p.muted { (prose(text)) }
            div.row { (action) }
        }
    }
}

/// Renders a shell command with a button that copies it.
pub(crate) fn command(text: &str) -> Html {
    html! {
        div.command {
            code { (text) }
            button.icon-button.needs-script type="button" data-copy aria-label="Copy command" title="Copy" {
                (Icon::Copy) (Icon::Check)
            }
        }
    }
}

/// Renders a link to the form of an action, or nothing if the user cannot change anything. Without a quorum it is
/// disabled, but can still get the focus, so that a screen reader announces the reason.
pub(crate) fn action_link(cx: &Context, label: &str, url: impl AsRef<str>, style: ButtonStyle) -> Html {
    if !cx.can_change() {
        return html! {};
    }
    match cx.quorum {
        Quorum::Presumed => html! { a class=(style.class()) href=(url.as_ref()) { (label) } },
        Quorum::Lost => html! {
            a class=(style.class()) role="link" tabindex="0" aria-disabled="true" aria-describedby=(NO_QUORUM_ID)
                title=(NO_QUORUM_TOOLTIP) { (label) }
        },
    }
}

/// Renders the button that runs an action. It follows the quorum while the rest of its form stays as it was loaded.
pub(crate) fn submit_button(cx: &Context, label: &str, style: ButtonStyle) -> Html {
    let is_disabled = cx.quorum == Quorum::Lost;
    html! {
        button id="run-action" class=(style.class()) type="submit" data-live
            aria-disabled=[is_disabled.then_some("true")] aria-describedby=[is_disabled.then_some(NO_QUORUM_ID)]
            title=[is_disabled.then_some(NO_QUORUM_TOOLTIP)] { (label) }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::{CredentialRole, Pool};

    use super::*;

    #[test]
    fn usage_bar_tells_empty_from_full() {
        let render = |used_bytes| usage_bar("Used", used_bytes, 1024).into_string();
        assert!(render(0).contains("0 B of 1 KiB"));
        assert!(render(2048).contains("bar critical"));
    }

    #[test]
    fn buttons_are_disabled_with_the_reason_only_without_a_quorum() {
        let render = |quorum| {
            let cx = Context { quorum, ..Context::example(CredentialRole::Admin) };
            let link = action_link(&cx, "Resize", "/actions/resize-volume", ButtonStyle::Plain);
            link.into_string() + &submit_button(&cx, "Resize", ButtonStyle::Primary).into_string()
        };
        let enabled = render(Quorum::Presumed);
        assert!(enabled.contains("href=") && !enabled.contains("aria-"), "{enabled}");
        let disabled = render(Quorum::Lost);
        assert!(!disabled.contains("href="), "{disabled}");
        assert_eq!(disabled.matches(r#"aria-disabled="true" aria-describedby="no-quorum""#).count(), 2);
    }

    #[test]
    fn capacity_bar_counts_reservations_and_thin_data_once_each() {
        let render = |available_bytes, used_bytes| {
            let pool = Pool {
                capacity_bytes: 100,
                provisioned_bytes: 46,
                available_bytes,
                used_bytes,
                ..Pool::default()
            };
            capacity_bar(&Capacity::of_pools([&pool])).into_string()
        };
        let empty = render(54, Some(0));
        assert!(empty.contains("46%") && empty.contains("0 B written, 46 B more reserved"), "{empty}");
        let with_thin_data = render(24, Some(40));
        assert!(with_thin_data.contains("76%") && with_thin_data.contains("36 B more"), "{with_thin_data}");
        let unmeasured = render(54, None);
        assert!(unmeasured.contains("46%") && !unmeasured.contains("0 B written"), "{unmeasured}");
    }
}
