//! The credentials of the management API.

mod apply;
mod command;
mod login;
mod revocation;
mod state;

pub(crate) use apply::{apply, check_creator};
pub use command::{CredentialCommand, NewLogin};
pub use login::{Login, LoginStage, find_login};
pub use revocation::Revocation;
pub use state::{Creator, Credential, CredentialRole, DEFAULT_TTL_S, HostScope, Secret, authenticate};
