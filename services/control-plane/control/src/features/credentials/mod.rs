//! The credentials of the management API.

mod apply;
mod command;
mod login;
mod state;

pub(crate) use apply::apply;
pub use command::{CredentialCommand, NewLogin};
pub use login::{Login, LoginStage, find_login};
pub use state::{Credential, CredentialRole, HostScope, Secret, authenticate};
