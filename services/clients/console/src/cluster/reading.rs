//! What a page knows about a part of the cluster, and how far it can rely on that.

use std::sync::Arc;
use std::time::SystemTime;

/// The result of a query. Each `reason` is a lowercase phrase for the user.
#[derive(Debug)]
pub(crate) enum Reading<T> {
    Fresh(Arc<T>),
    /// The last known value, or one from a node without a quorum.
    Stale {
        value: Arc<T>,
        /// When the value was last known to be current, or else when it was first received.
        as_of: SystemTime,
        reason: String,
    },
    Unknown {
        reason: String,
    },
    NotFound {
        reason: String,
    },
    Forbidden {
        reason: String,
    },
}

impl<T> Reading<T> {
    pub(crate) fn value(&self) -> Option<&T> {
        match self {
            Self::Fresh(value) | Self::Stale { value, .. } => Some(value),
            Self::Unknown { .. } | Self::NotFound { .. } | Self::Forbidden { .. } => None,
        }
    }

    pub(crate) fn freshness(&self) -> Freshness {
        match self {
            Self::Fresh(_) => Freshness::Fresh,
            _ => Freshness::Stale,
        }
    }
}

/// Whether something may be shown as healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Fresh,
    Stale,
}
