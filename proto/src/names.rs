//! Validated names of nodes, pools, classes, volumes and snapshots, and topology labels.

use std::fmt;

/// Maximum name length in bytes.
const NAME_BYTES_MAX: usize = 63;

/// Prefix of the host NQN of a CSI attachment. It is followed by the CSI node ID, a dot and a UUID.
pub const CSI_HOST_NQN_PREFIX: &str = "nqn.2026-01.io.ashlar:csi.";

/// Prefix of the NQN that is generated for `ashlar volume attach`. The host's name and a dot follow (CONTROL C60).
pub const ATTACHMENT_NQN_PREFIX: &str = "nqn.2026-01.io.ashlar:host.";

/// Prefix of a volume's subsystem NQN. It is followed by the volume ID.
pub const SUBSYSTEM_NQN_PREFIX: &str = "nqn.2026-01.io.ashlar:volume.";

/// The parts of the host NQN of a CSI attachment. Neither is validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CsiHostNqn<'a> {
    pub node_id: &'a str,
    pub uuid: &'a str,
}

/// Splits the host NQN of a CSI attachment. Returns `None` for another host.
pub fn parse_csi_host_nqn(nqn: &str) -> Option<CsiHostNqn<'_>> {
    let (node_id, uuid) = nqn.strip_prefix(CSI_HOST_NQN_PREFIX)?.rsplit_once('.')?;
    Some(CsiHostNqn { node_id, uuid })
}

/// Maximum number of topology labels, and maximum length of a key or value in bytes.
const TOPOLOGY_MAX: usize = 64;

/// Validates one topology label out of `count`.
pub fn check_topology(count: usize, pair: [&String; 2]) -> Result<(), LabelError> {
    let is_valid =
        |text: &String| (1..=TOPOLOGY_MAX).contains(&text.len()) && !text.chars().any(char::is_control);
    if count <= TOPOLOGY_MAX && pair.into_iter().all(is_valid) { Ok(()) } else { Err(LabelError::Topology) }
}

/// A name of 1 to 63 lowercase letters, digits, `-`, `_` and `.`, starting with a letter or digit. Safe to use
/// unescaped in NQNs and metric labels.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(String);

/// Error parsing a [`Name`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid name; expected 1 to {NAME_BYTES_MAX} lowercase letters, digits, \"-\", \"_\" \
     and \".\", beginning with a letter or digit"
)]
pub struct NameError(String);

impl Name {
    /// Parses a name.
    ///
    /// # Errors
    /// Fails if the length or a character is invalid.
    pub fn parse(text: &str) -> Result<Name, NameError> {
        let first =
            text.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        let rest = text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte));
        if first && rest && text.len() <= NAME_BYTES_MAX {
            return Ok(Name(text.to_owned()));
        }
        Err(NameError(text.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Maximum length of a label value: that of a Kubernetes object name.
pub const LABEL_VALUE_BYTES_MAX: usize = 253;

/// Checks a label key or value, or a host name. No allowed character needs escaping in a metric or a terminal.
pub fn check_label(text: &str, bytes_max: usize) -> Result<(), LabelError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    if (1..=bytes_max).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(LabelError::Text(text.to_owned(), bytes_max))
}

/// Checks the characters of a snapshot or policy name, and that it cannot be mistaken for a UID. The state machine
/// limits the length.
pub fn check_snapshot_name(text: &str) -> Result<(), SnapshotNameError> {
    let is_valid = text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && uuid::Uuid::try_parse(text).is_err();
    if is_valid { Ok(()) } else { Err(SnapshotNameError(text.to_owned())) }
}

/// A label, or a set of labels, exceeds its limits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// There are too many topology labels, or one is malformed.
    #[error(
        "expected at most {TOPOLOGY_MAX} labels, with keys and values of 1 to {TOPOLOGY_MAX} bytes and no control \
         characters"
    )]
    Topology,
    /// The text is empty, is longer than this many bytes, or has a character that would need escaping.
    #[error("invalid text {0:?}: expected 1 to {1} ASCII letters, digits, '-', '_', '.' and '/'")]
    Text(String, usize),
}

/// The text cannot name a snapshot or a policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid name; expected ASCII letters, digits, '-', '_' and '.', beginning with a letter or digit, \
     and not a UUID"
)]
pub struct SnapshotNameError(String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_length_and_characters() {
        for good in ["a", "0", "db-1", "pool_a.b", &"a".repeat(63)] {
            assert!(Name::parse(good).is_ok(), "{good}");
        }
        for bad in ["", "-a", ".", "A", "a b", "a/b", "ä", &"a".repeat(64)] {
            assert!(Name::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn snapshot_name_is_neither_a_uid_nor_temporary() {
        assert!(check_snapshot_name("Before-v1.2_a").is_ok());
        for bad in ["", "-", "a/b", "a@b", "clone:", &uuid::Uuid::nil().to_string()] {
            assert!(check_snapshot_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn labels_need_no_escaping() {
        assert!(check_label("a.io/B_7-", 9).is_ok());
        for bad in ["", "a\"", "a\n", "a b", "0123456789"] {
            assert!(check_label(bad, 9).is_err(), "{bad}");
        }
    }
}
