//! Short IDs: the beginning of a UUID in place of the whole.
//!
//! A lookup tries names and whole IDs first. The minimum length keeps a misspelled name, such as `db01`, from selecting
//! another object whose ID happens to start with it.

use std::fmt;

use tonic::Status;

use crate::reason::Reason;

/// Minimum length of a short ID: the first group of a UUID.
pub const DIGITS_MIN: usize = 8;

/// Length of a whole UUID with its hyphens.
const UUID_CHARS: usize = 36;

/// A short ID is the beginning of several IDs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("ID {text} is ambiguous: it matches {first} and {second}; specify more of it")]
pub struct Ambiguous {
    text: String,
    first: String,
    second: String,
}

impl From<Ambiguous> for Status {
    fn from(error: Ambiguous) -> Self {
        Reason::InvalidField.status(error.to_string())
    }
}

/// Returns whether `text` has the form of a short ID. A whole UUID does not.
pub fn is_short(text: &str) -> bool {
    (DIGITS_MIN..UUID_CHARS).contains(&text.len())
        && text.bytes().take(DIGITS_MIN).all(|byte| byte.is_ascii_hexdigit())
        && text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
}

/// Returns the one of `ids` that `text` abbreviates. `ids` may repeat, and is not read unless `text` [`is_short`].
///
/// # Errors
/// `text` abbreviates several IDs.
pub fn expand<T: fmt::Display + PartialEq>(
    text: &str,
    ids: impl IntoIterator<Item = T>,
) -> Result<Option<T>, Ambiguous> {
    if is_short(text) { starting_with(text, ids) } else { Ok(None) }
}

/// Like [`expand`], for IDs that consist of a kind and a UUID, such as `drain-UUID`.
///
/// # Errors
/// `text` abbreviates several IDs.
pub fn expand_prefixed<T: fmt::Display + PartialEq>(
    text: &str,
    ids: impl IntoIterator<Item = T>,
) -> Result<Option<T>, Ambiguous> {
    let ends_in_short_id = text.match_indices('-').any(|(at, _)| is_short(&text[at + 1..]));
    if ends_in_short_id { starting_with(text, ids) } else { Ok(None) }
}

fn starting_with<T: fmt::Display + PartialEq>(
    text: &str,
    ids: impl IntoIterator<Item = T>,
) -> Result<Option<T>, Ambiguous> {
    let prefix = text.to_ascii_lowercase();
    let mut matches = ids.into_iter().filter(|id| id.to_string().starts_with(&prefix));
    let Some(first) = matches.next() else { return Ok(None) };
    match matches.find(|id| *id != first) {
        None => Ok(Some(first)),
        Some(second) => {
            Err(Ambiguous { text: text.to_owned(), first: first.to_string(), second: second.to_string() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "db01c7f0-3b1a-4c58-9e27-6a41f8d2b903";
    const OTHER: &str = "db01c7f0-77aa-4c58-9e27-6a41f8d2b903";

    #[test]
    fn short_id_has_at_least_eight_digits() {
        for text in ["db01c7f0", "DB01C7F0", "db01c7f0-3b"] {
            assert_eq!(expand(text, [ONE, ONE]), Ok(Some(ONE)), "{text}");
        }
        for text in ["", "db", "db01", "db01c7f", "db01c7f1", "3b1a-4c58", "db01c7f0é"] {
            assert_eq!(expand(text, [ONE]), Ok(None), "{text}");
        }
    }

    #[test]
    fn ambiguous_id_selects_nothing_and_names_the_matches() {
        let error = expand("db01c7f0", [ONE, ONE, OTHER]).expect_err("two IDs match").to_string();
        assert!(error.contains(ONE) && error.contains(OTHER), "{error}");
        assert_eq!(expand("db01c7f0-7", [ONE, OTHER]), Ok(Some(OTHER)));
    }

    #[test]
    fn prefixed_id_needs_its_kind_and_eight_digits() {
        let drain = format!("drain-{ONE}");
        let backup = format!("backup-{ONE}.10");
        assert_eq!(expand_prefixed("drain-db01c7f0", [&drain, &backup]), Ok(Some(&drain)));
        for text in ["drain", "drain-db01", "db01c7f0", &format!("backup-{ONE}.1")] {
            assert_eq!(expand_prefixed(text, [&drain, &backup]), Ok(None), "{text}");
        }
    }
}
