//! The file system that a volume or snapshot holds.

use serde::{Deserialize, Serialize};

/// A started or completed file system creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Format {
    /// The file system type, such as `ext4`.
    pub filesystem: String,
    /// Formatting has completed, so the volume may contain user data.
    pub is_done: bool,
}
