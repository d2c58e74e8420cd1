//! A notification, as `ashlard` passes it to a transfer process.

use serde::{Deserialize, Serialize};

/// A message with the address of its receiver. It has secrets, and therefore no `Debug`.
#[derive(Serialize, Deserialize)]
pub struct Notification {
    pub route: Route,
    /// PEM certificates that are trusted in addition to the system's.
    pub ca_certificates: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Route {
    Mail { route: MailRoute, subject: String, body: String },
    Webhook { url: String, json: String },
}

#[derive(Serialize, Deserialize)]
pub struct MailRoute {
    pub to: String,
    /// Defaults to `ashlar` at the host name.
    pub from: Option<String>,
    /// `smtp://HOST[:PORT]` or `smtps://HOST[:PORT]`.
    pub server: String,
    /// The user and the password.
    pub credentials: Option<(String, String)>,
}
