//! The confirmation that a page shows after an action.
//!
//! Its text travels in the URL of the redirect. It is signed with a secret of the session and soon expires, so that no
//! link can make the console claim, for example, that a node can be stopped.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use maud::{Html, html};
use ring::hmac;

use super::status::{Tone, callout};
use crate::context::Context;

/// Long enough to be read, and short enough to still be true.
const LIFETIME: Duration = Duration::from_secs(30);

const PARAMETER: &str = "done=";

/// Returns `path`, which has no query, with a notice for this session.
pub(crate) fn attach(cx: &Context, path: &str, text: &str) -> String {
    // An action can take longer than the lifetime, so the time of its request is of no use.
    format!("{path}?{PARAMETER}{}", sign(&cx.csrf_token, text, SystemTime::now()))
}

/// Renders the notice in the URL, if there is a valid one.
pub(crate) fn render(cx: &Context) -> Html {
    let token =
        cx.uri.query().and_then(|query| query.split('&').find_map(|pair| pair.strip_prefix(PARAMETER)));
    html! {
        @if let Some(text) = token.and_then(|token| verify(&cx.csrf_token, token, cx.now)) {
            div id="done" role="status" { (callout(Tone::Info, html! { (cx.names.apply(&text)) })) }
        }
    }
}

fn key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns `EXPIRY.TEXT.SIGNATURE`.
fn sign(secret: &str, text: &str, now: SystemTime) -> String {
    let payload = format!("{}.{}", unix_seconds(now + LIFETIME), BASE64_URL_SAFE_NO_PAD.encode(text));
    let signature = BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&key(secret), payload.as_bytes()));
    format!("{payload}.{signature}")
}

fn verify(secret: &str, token: &str, now: SystemTime) -> Option<String> {
    let (payload, signature) = token.rsplit_once('.')?;
    hmac::verify(&key(secret), payload.as_bytes(), &BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
    let (expiry, text) = payload.split_once('.')?;
    if expiry.parse::<u64>().ok()? <= unix_seconds(now) {
        return None;
    }
    String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_is_valid_only_unaltered_in_its_session_and_for_a_while() {
        let token = sign("secret", "a", UNIX_EPOCH);
        assert_eq!(verify("secret", &token, UNIX_EPOCH).as_deref(), Some("a"));
        assert_eq!(verify("another", &token, UNIX_EPOCH), None);
        assert_eq!(verify("secret", &token, UNIX_EPOCH + LIFETIME), None);
        assert_eq!(verify("secret", &token.replacen(".YQ.", ".Yg.", 1), UNIX_EPOCH), None);
    }
}
