//! A notification, as `ashlard` passes it to a transfer process.

use serde::{Deserialize, Serialize};

/// The scheme of a mail server that need not have TLS, or a valid certificate.
pub const INSECURE_SCHEME: &str = "smtp+insecure";

/// A message with the address of its receiver. It has secrets, and therefore no `Debug`.
#[derive(Serialize, Deserialize)]
pub struct Notification {
    pub route: Route,
    /// PEM certificates that are trusted in addition to the system's.
    pub ca_certificates: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Route {
    Mail {
        route: MailRoute,
        letter: Letter,
        /// Is sent instead, to a server that cannot be verified.
        substitute: Option<Letter>,
    },
    Webhook {
        url: String,
        json: String,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Letter {
    pub subject: String,
    pub body: String,
}

#[derive(Serialize, Deserialize)]
pub struct MailRoute {
    pub to: String,
    /// Defaults to `ashlar` at the host name.
    pub from: Option<String>,
    /// `SCHEME://HOST[:PORT]`, where the scheme is `smtp`, `smtps` or `smtp+insecure`.
    pub server: String,
    /// The user and the password.
    pub credentials: Option<(String, String)>,
}
