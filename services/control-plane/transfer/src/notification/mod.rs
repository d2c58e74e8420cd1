//! Sends one notification from a transfer process of its own (CONTROL C85).
//!
//! The process has the sandbox of an S3 target, without its cloud role. It gets the message and the secret of one
//! receiver, and is killed after its reply.

mod mail;
mod message;
mod sender;
mod webhook;

pub use message::{INSECURE_SCHEME, Letter, MailRoute, Notification, Route};
pub(crate) use sender::Sender;
