//! The cluster's setting for background I/O (PROTOCOL Q3).

use serde::{Deserialize, Serialize};

/// How busy devices are divided between hosts and background I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackgroundPriority {
    /// Hosts keep about 90% of a saturated device.
    Hosts,
    /// Hosts keep about 75%.
    #[default]
    Balanced,
    /// Hosts keep about 40%.
    Recovery,
}

impl BackgroundPriority {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
