//! The commands for the receivers of notifications.

use serde::{Deserialize, Serialize};

use super::ReceiverSettings;
use crate::ids::NodeId;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum NotificationCommand {
    /// Adds a receiver, or replaces its settings and keeps what it has yet to be sent.
    Set {
        name: String,
        settings: Box<ReceiverSettings>,
        /// The node that has delivered a test with these settings.
        sender: NodeId,
        /// Whether the name may be in use.
        replace: bool,
    },
    Remove {
        name: String,
    },
    /// Records an attempt to deliver the events up to sequence number `through`, unless those have been delivered.
    RecordAttempt {
        name: String,
        node: NodeId,
        through: u64,
        /// `None` after a success.
        error: Option<String>,
    },
}

impl NotificationCommand {
    pub(crate) fn is_idempotent(&self) -> bool {
        matches!(self, Self::RecordAttempt { .. })
    }
}
