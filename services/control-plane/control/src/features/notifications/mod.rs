//! The receivers that are notified of incidents by mail or a webhook, and what each node sends to them (CONTROL C85).

mod apply;
mod command;
mod health;
mod outbox;
mod queries;
mod state;

pub(crate) use apply::{apply, omit_secrets};
pub use command::NotificationCommand;
pub(crate) use health::check_health;
pub use outbox::{Batch, Outbox, Situation, Step, undelivered};
pub use state::{Channel, DeliveryFailure, Receiver, ReceiverSecret, ReceiverSettings};
