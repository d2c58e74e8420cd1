//! In whose name the console calls the API.

use ashlar_proto::login::Login;
use ashlar_proto::v1::GetCallerResponse;
use ring::digest::{SHA256, digest};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Identity {
    /// The console itself, with its own socket or credential.
    Local,
    User(Login),
}

/// Stands for the secret of a login in a table, so that the duration of a lookup reveals nothing about other secrets.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct LoginKey(Vec<u8>);

/// Who may read an entry of the cache.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum CredentialKey {
    Local,
    /// All logins of a credential. Its name alone could pass to one with fewer rights.
    User {
        name: String,
        role: i32,
        project: String,
    },
    /// One login, for the query that notices its revocation.
    Login(LoginKey),
}

impl CredentialKey {
    pub(super) fn of(caller: &GetCallerResponse) -> Self {
        Self::User { name: caller.display_name.clone(), role: caller.role, project: caller.project.clone() }
    }
}

impl Identity {
    pub(super) fn login(&self) -> Option<&Login> {
        match self {
            Self::Local => None,
            Self::User(login) => Some(login),
        }
    }

    /// Returns `None` unless this is a login to a shared console.
    pub(super) fn login_key(&self) -> Option<LoginKey> {
        let Self::User(Login::Shared(secret)) = self else { return None };
        Some(LoginKey(digest(&SHA256, secret.as_encoded_bytes()).as_ref().to_vec()))
    }
}
