//! Cards, tables and the other building blocks of pages.

use ashlar_client::units::format_bytes;
use maud::{Markup, html};

use super::icon::Icon;
use super::status::Tone;
use super::text::prose;
use crate::context::Context;

/// Shares of a capacity from which its bar is drawn as a warning, and as critical.
const USAGE_WARNING_PERCENT: f64 = 80.0;
const USAGE_CRITICAL_PERCENT: f64 = 95.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ButtonStyle {
    Primary,
    Plain,
    Danger,
}

pub(crate) fn card(title: &str, body: Markup) -> Markup {
    card_with(title, html! {}, body)
}

/// Renders a card with links or buttons beside its title.
pub(crate) fn card_with(title: &str, tools: Markup, body: Markup) -> Markup {
    html! {
        section.card data-key=(title) {
            div.card-head { h2 { (title) } div.row { (tools) } }
            div.card-body { (body) }
        }
    }
}

/// Renders a table that scrolls sideways if it must. `head` holds `th` cells, and `rows` holds `tr` elements.
pub(crate) fn table(caption: &str, head: Markup, rows: Markup) -> Markup {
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

pub(crate) fn facts(rows: Vec<(&str, Markup)>) -> Markup {
    html! { dl.facts { @for (name, value) in rows { div { dt { (name) } dd { (value) } } } } }
}

/// Renders a tile with one large figure.
pub(crate) fn stat(label: &str, value: &str, detail: Markup) -> Markup {
    html! {
        div.stat {
            div.stat-label { (label) }
            div.stat-value { (value) }
            div.stat-detail { (detail) }
        }
    }
}

/// Renders a bar and its figures. `label` is for screen readers. Unknown usage is not drawn as an empty bar.
pub(crate) fn usage_bar(label: &str, used_bytes: Option<u64>, total_bytes: u64) -> Markup {
    let total = format_bytes(total_bytes);
    let Some(used_bytes) = used_bytes else {
        return html! {
            div.usage { div.bar.unmeasured {} div.usage-text { (total) ", usage unknown" } }
        };
    };
    let percent = used_bytes as f64 * 100.0 / total_bytes.max(1) as f64;
    let tone = if percent >= USAGE_CRITICAL_PERCENT {
        Tone::Critical
    } else if percent >= USAGE_WARNING_PERCENT {
        Tone::Warning
    } else {
        Tone::Info
    };
    html! {
        div.usage {
            progress class={ "bar " (tone.class()) } aria-label=(label) max="100"
                value=(format!("{:.1}", percent.min(100.0))) {}
            div.usage-text {
                span { (format_bytes(used_bytes)) " of " (total) }
                span { (format!("{percent:.0}%")) }
            }
        }
    }
}

/// Says why a list is empty and what to do. `text` may contain code in backticks.
pub(crate) fn empty_state(title: &str, text: &str, action: Markup) -> Markup {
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
pub(crate) fn command(text: &str) -> Markup {
    html! {
        div.command {
            code { (text) }
            button.icon-button.needs-script type="button" data-copy aria-label="Copy command" title="Copy" {
                (Icon::Copy) (Icon::Check)
            }
        }
    }
}

/// Renders a link to the form of an action, or nothing if the user cannot change anything.
pub(crate) fn action_link(cx: &Context, label: &str, url: impl AsRef<str>, style: ButtonStyle) -> Markup {
    let class = match style {
        ButtonStyle::Primary => "button primary",
        ButtonStyle::Plain => "button",
        ButtonStyle::Danger => "button danger",
    };
    html! { @if cx.can_change() { a class=(class) href=(url.as_ref()) { (label) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_bar_tells_unknown_from_empty_and_full() {
        let render = |used_bytes| usage_bar("Used", used_bytes, 1024).into_string();
        assert!(!render(None).contains("<progress"));
        assert!(render(Some(0)).contains("0 B of 1 KiB"));
        assert!(render(Some(2048)).contains("bar critical"));
    }
}
