//! Cuts listings into pages, and signs the page tokens that a handler has to trust.

use std::sync::LazyLock;

use ashlar_proto::reason::Reason;
use ring::hmac;
use ring::rand::SystemRandom;
use tonic::Status;

/// The key of this process. `None` if the system has no randomness.
static TOKEN_KEY: LazyLock<Option<hmac::Key>> =
    LazyLock::new(|| hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok());

/// Keeps the first `size` items. If that drops any, returns the last one kept, after which the next page starts.
pub(crate) fn truncate_page<T>(items: &mut Vec<T>, size: usize) -> Option<&T> {
    if items.len() <= size {
        return None;
    }
    items.truncate(size);
    items.last()
}

fn token_key() -> Result<&'static hmac::Key, Status> {
    TOKEN_KEY.as_ref().ok_or_else(|| Status::internal("failed to generate a key for page tokens"))
}

/// Returns `SIGNATURE.TOKEN`. The empty token of the last page stays empty.
pub(crate) fn sign_token(token: &str) -> Result<String, Status> {
    if token.is_empty() {
        return Ok(String::new());
    }
    let signature = hmac::sign(token_key()?, token.as_bytes());
    let digits = String::from_iter(signature.as_ref().iter().map(|byte| format!("{byte:02x}")));
    Ok(format!("{digits}.{token}"))
}

/// Returns the token that this process has passed to [`sign_token`].
pub(crate) fn verify_token(signed: &str) -> Result<&str, Status> {
    if signed.is_empty() {
        return Ok(signed);
    }
    let (digits, token) = signed.split_once('.').unwrap_or_default();
    let byte_at = |index: usize| u8::from_str_radix(digits.get(index..index + 2)?, 16).ok();
    let signature: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte_at).collect();
    match hmac::verify(token_key()?, token.as_bytes(), &signature.unwrap_or_default()) {
        Ok(()) => Ok(token),
        Err(_) => Err(Reason::InvalidField
            .status("invalid page_token: it is not from this node, or the node has restarted; start again")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_token_is_accepted() {
        for token in ["", "a.1/1-5-1-digest"] {
            assert_eq!(verify_token(&sign_token(token).expect("sign token")).ok(), Some(token));
        }
        let changed = sign_token("1-5-1").expect("sign token").replace("-5-", "-0-");
        for forged in [changed.as_str(), "1-5-1", ".1-5-1", "é.1", "."] {
            assert!(verify_token(forged).is_err(), "{forged}");
        }
    }
}
