//! The two steps of sending, before and after the system call filter.

use std::error::Error;
use std::sync::Arc;

use ashlar_backup::Lookups;

use super::mail::Mail;
use super::message::{Notification, Route};
use super::webhook::Webhook;

/// A notification that is ready to be sent. Errors are for the operator, and have no secrets.
pub(crate) enum Sender {
    Mail(Box<Mail>),
    Webhook(Box<Webhook>),
}

impl Sender {
    /// Checks the addresses, and loads the system's certificates. Makes no connection.
    pub(crate) fn new(notification: Notification, lookups: Arc<dyn Lookups>) -> Result<Self, String> {
        let ca_certificates = notification.ca_certificates.as_deref();
        let sender = match notification.route {
            Route::Mail { route, letter, substitute } => {
                Mail::new(route, letter, substitute, ca_certificates, lookups).map(Box::new).map(Self::Mail)
            }
            Route::Webhook { url, json } => {
                Webhook::new(&url, json, ca_certificates, lookups).map(Box::new).map(Self::Webhook)
            }
        };
        sender.map_err(|error: Box<dyn Error>| error.to_string())
    }

    pub(crate) async fn send(self) -> Result<(), String> {
        match self {
            Self::Mail(mail) => mail.send().await,
            Self::Webhook(webhook) => webhook.send().await,
        }
    }
}
