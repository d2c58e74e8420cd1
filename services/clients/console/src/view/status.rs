//! Badges and callouts, and the rule that stale or unknown data never looks healthy.

use std::time::SystemTime;

use ashlar_client::display::format_time;
use maud::{Html, html};

use super::icon::Icon;
use super::text::{capitalize, prose};
use crate::cluster::{Freshness, Reading};

/// The meaning of a state. Each tone has an icon as well as a color.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    Good,
    Warning,
    Critical,
    Info,
    Neutral,
    Unknown,
}

impl Tone {
    /// Returns the tone in which a state may be shown. A problem remains one until its end is known.
    pub(crate) fn given(self, freshness: Freshness) -> Self {
        match (self, freshness) {
            (Self::Good, Freshness::Stale) => Self::Unknown,
            _ => self,
        }
    }

    /// Returns the CSS class that sets the variables `--tone` and `--tone-soft`.
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Warning => "warning",
            Self::Critical => "critical",
            Self::Info => "info",
            Self::Neutral => "neutral",
            Self::Unknown => "unknown",
        }
    }

    pub(super) fn icon(self) -> Icon {
        match self {
            Self::Good => Icon::Check,
            Self::Warning => Icon::Warning,
            Self::Critical => Icon::Critical,
            Self::Info => Icon::Info,
            Self::Neutral => Icon::Neutral,
            Self::Unknown => Icon::Unknown,
        }
    }
}

/// Renders a state. A good state that is stale reads "Was healthy", in the tone of unknown states.
pub(crate) fn badge(tone: Tone, label: &str, freshness: Freshness) -> Html {
    let shown = tone.given(freshness);
    let label = if shown == tone { capitalize(label) } else { format!("Was {}", label.to_lowercase()) };
    html! { span class={ "badge " (shown.class()) } { (shown.icon()) span { (label) } } }
}

/// Renders a message in a colored box.
pub(crate) fn callout(tone: Tone, message: Html) -> Html {
    html! { div class={ "callout " (tone.class()) } { (tone.icon()) div { (message) } } }
}

/// Renders the value of a reading, or why there is none. `what` is a noun in lower case, such as "volumes".
pub(crate) fn reading<T>(
    reading: &Reading<T>,
    what: &str,
    render: impl FnOnce(&T, Freshness) -> Html,
) -> Html {
    match reading {
        Reading::Fresh(value) => render(value, Freshness::Fresh),
        Reading::Stale { value, as_of, reason } => html! {
            p.stale-note title=(reason) { (Icon::Unknown) span { "Last known " (what) ", as of " (clock(*as_of)) } }
            (render(value, Freshness::Stale))
        },
        Reading::Unknown { reason } => absence(Icon::Unknown, &format!("{what}: unknown"), reason),
        Reading::NotFound { reason } => absence(Icon::Neutral, &format!("{what}: not found"), reason),
        Reading::Forbidden { reason } => absence(Icon::Lock, &format!("{what}: no access"), reason),
    }
}

fn absence(icon: Icon, title: &str, reason: &str) -> Html {
    html! {
        div.callout.unknown { (icon) div { strong { (capitalize(title)) } p { (prose(&capitalize(reason))) } } }
    }
}

fn clock(time: SystemTime) -> Html {
    let exact = format_time(Some(time.into()));
    html! { time datetime=(exact) { (exact.replace('T', " ").replace('Z', " UTC")) } }
}

/// Says why a node must not be stopped.
pub(crate) fn stop_blockers(blockers: &[String]) -> Html {
    callout(
        Tone::Warning,
        html! {
            strong { "The node must not be stopped now" }
            @for blocker in blockers { p { (super::prose(&super::capitalize(blocker))) } }
        },
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn render(state: &Reading<Tone>) -> String {
        reading(state, "state", |tone, freshness| badge(*tone, "healthy", freshness)).into_string()
    }

    fn stale(tone: Tone) -> Reading<Tone> {
        Reading::Stale {
            value: Arc::new(tone),
            as_of: SystemTime::UNIX_EPOCH,
            reason: "no quorum".to_owned(),
        }
    }

    #[test]
    fn only_fresh_data_looks_good() {
        assert!(render(&Reading::Fresh(Arc::new(Tone::Good))).contains("badge good"));
        let markup = render(&stale(Tone::Good));
        assert!(!markup.contains("good"), "{markup}");
        assert!(markup.contains("Was healthy"), "{markup}");
        assert!(markup.contains("1970-01-01 00:00:00 UTC"), "{markup}");
    }

    #[test]
    fn stale_problem_remains_a_problem() {
        assert!(render(&stale(Tone::Critical)).contains("badge critical"));
    }

    #[test]
    fn unknown_reading_gives_its_reason() {
        let markup = render(&Reading::Unknown { reason: "node <a> is down".to_owned() });
        assert!(markup.contains("Node &lt;a&gt; is down"), "{markup}");
    }
}
