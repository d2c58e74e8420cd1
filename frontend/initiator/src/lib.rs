//! A user-space NVMe/TCP host that runs on the reactor.
//!
//! It supports every command that the Ashlar target implements. Each received PDU is validated against the outstanding
//! commands, using a decoder that is independent of the target's.
//!
//! | module | contents |
//! |---|---|
//! | [`config`] | host settings |
//! | [`controller`] | controller initialization, shutdown and admin commands |
//! | `connector` | connecting and authenticating a queue |
//! | `completion` | the result of a command |
//! | [`queue`] | async API for I/O queues |
//! | [`handler`] | callback API for I/O queues, for load generators |
//! | [`data`] | command data buffers |
//! | [`discovery`] | the discovery log |
//! | [`association`] | a controller with all its queues |
//! | [`session`] | multipath access to a namespace, with reconnects and retries |
//! | [`error`] | error types |

mod admin;
pub mod association;
mod authentication;
mod command;
mod completion;
pub mod config;
mod connection;
mod connector;
pub mod controller;
pub mod data;
pub mod discovery;
pub mod error;
pub mod handler;
mod handshake;
mod parser;
mod path;
mod pdu_header;
pub mod queue;
mod queue_state;
pub mod session;
mod slot;
mod tls;

pub use association::Association;
pub use command::PendingCommand;
pub use completion::{CompletedCommand, Completion, Outcome, Token};
pub use config::{FlowControl, HostConfig, MissingNamespace, ReconnectPolicy, TlsMode};
pub use connector::QueueConnector;
pub use controller::{Aborted, Controller, ControllerInfo, Event, Namespace};
pub use data::{Data, Payload, Sink};
pub use discovery::{DiscoveryLog, discover};
pub use error::{CommandError, DisconnectReason, HostError, ProtocolError};
pub use handler::{Handler, SubmitError, Submitter};
pub use queue::{Deac, Fua, IoQueue};
pub use session::Session;
