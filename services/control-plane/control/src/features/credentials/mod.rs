//! The credentials of the management API.

mod apply;
mod command;
mod state;

pub(crate) use apply::apply;
pub use command::CredentialCommand;
pub use state::{Credential, CredentialRole, HostScope, Secret, authenticate};
