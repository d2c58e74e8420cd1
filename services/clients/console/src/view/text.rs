//! Messages from the API, and times.

use std::time::UNIX_EPOCH;

use ashlar_client::display::{format_age, format_time};
use maud::{Html, html};
use prost_types::Timestamp;

use crate::context::Context;

/// A time that is less than this in the future is due to a difference between clocks.
const CLOCK_SKEW_SECONDS: i64 = 5;

/// Renders text in which backticks enclose code. A backtick without a partner stays as it is.
pub(crate) fn prose(text: &str) -> Html {
    let parts = Vec::from_iter(text.split('`'));
    html! {
        @for (index, part) in parts.iter().enumerate() {
            @if index.is_multiple_of(2) {
                (part)
            } @else if index + 1 == parts.len() {
                "`" (part)
            } @else {
                code { (part) }
            }
        }
    }
}

/// Renders a message of the API as a sentence, with the names that users know.
pub(crate) fn sentence(cx: &Context, message: &str) -> Html {
    prose(&cx.names.apply(&capitalize(message)))
}

/// Turns a message of the API, which starts in lower case, into the start of a sentence.
pub(crate) fn capitalize(text: &str) -> String {
    let mut characters = text.chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    String::from_iter(first.into_iter().chain(characters))
}

/// Renders a time relative to now, with the time in UTC as a tooltip.
pub(crate) fn time(cx: &Context, time: &Timestamp) -> Html {
    let exact = format_time(Some(*time));
    html! { time datetime=(exact) title=(exact) { (relative(time.seconds.saturating_sub(now_seconds(cx)))) } }
}

/// Returns the time of the request in seconds since the Unix epoch.
pub(super) fn now_seconds(cx: &Context) -> i64 {
    let elapsed = cx.now.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX)
}

fn relative(ahead_seconds: i64) -> String {
    let distance = format_age(ahead_seconds.unsigned_abs());
    match ahead_seconds {
        ..0 => format!("{distance} ago"),
        0..CLOCK_SKEW_SECONDS => "just now".to_owned(),
        _ => format!("in {distance}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_escapes_text_and_code() {
        let markup = prose("<b> run `a <i>` or `<u>").into_string();
        assert_eq!(markup, "&lt;b&gt; run <code>a &lt;i&gt;</code> or `&lt;u&gt;");
    }

    #[test]
    fn times_are_relative_in_both_directions() {
        assert_eq!([-90, 2, 7200].map(relative), ["1 min ago", "just now", "in 2 h"]);
    }
}
