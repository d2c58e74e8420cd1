//! The receivers of notifications, and how far each has been notified.

use ashlar_cipher::Wrapped;
use serde::{Deserialize, Serialize};

use crate::credentials::Secret;
use crate::ids::NodeId;
use crate::revision::StateRevision;

/// A mailbox or a webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Receiver {
    pub settings: ReceiverSettings,
    /// The revision at which the settings were last set. A change ends the backoff of the nodes.
    pub revision: StateRevision,
    /// The sequence number of the last event that needs no further delivery.
    pub cursor: u64,
    /// The node that delivered the last message, which may be the test. It is the first to try the next one.
    pub sender: NodeId,
    /// When it did, in milliseconds since the Unix epoch.
    pub delivered_ms: u64,
    /// Set if a delivery has failed since.
    pub failure: Option<DeliveryFailure>,
    /// Unset if it was last set below feature level 16, when its mail server did not have to be verified. It would
    /// otherwise fall silent, so such a server gets a message that says what to do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requires_verification: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReceiverSettings {
    pub channel: Channel,
    /// PEM certificates that are trusted in addition to the system's.
    pub ca_certificates: Option<String>,
    /// The URL of a webhook, or the password for a mail server that needs one.
    pub secret: Option<ReceiverSecret>,
}

/// How a receiver is reached, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Channel {
    Mail {
        to: String,
        /// `None` stands for `ashlar` at the host name of the node that sends.
        from: Option<String>,
        /// `SCHEME://HOST[:PORT]`, where the scheme is `smtp`, `smtps` or `smtp+insecure`.
        server: String,
        user: Option<String>,
    },
    Webhook {
        /// The scheme, host and port of the URL.
        origin: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ReceiverSecret {
    /// The cluster has no master key, or has only just activated its first (ENCRYPTION E14).
    Plain(Secret),
    Wrapped(Wrapped),
    /// The control plane was restored from a backup, which has no secrets.
    Lost,
}

/// An unbroken series of failed deliveries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeliveryFailure {
    /// The time of the first, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The node that made the latest attempt.
    pub node: NodeId,
    pub error: String,
}

impl ReceiverSecret {
    /// Why nothing can be sent with a secret that is [`Self::Lost`].
    pub const LOST: &str = "its password or URL was lost in a restore of the control plane";
}

impl Receiver {
    pub fn wrapped_secret(&self) -> Option<&Wrapped> {
        match &self.settings.secret {
            Some(ReceiverSecret::Wrapped(wrapped)) => Some(wrapped),
            _ => None,
        }
    }
}
