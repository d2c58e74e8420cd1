//! What a web console sends with the calls that it makes for a user (decision 85).

use std::time::SystemTime;

use tonic::metadata::AsciiMetadataValue;
use uuid::Uuid;

/// The gRPC metadata key under which a shared console sends the secret of a login.
pub const LOGIN_HEADER: &str = "ashlar-login";

/// The key under which a loopback console sends the age of its session in seconds. It can only restrict a call.
pub const LOGIN_AGE_HEADER: &str = "ashlar-login-age";

/// Returns 122 random bits as text that needs no escaping in a URL, a cookie or HTML.
pub fn generate_secret() -> String {
    Uuid::new_v4().simple().to_string()
}

/// Returns whether `text` has the form of a result of [`generate_secret`].
pub fn is_well_formed(text: &str) -> bool {
    text.len() == uuid::fmt::Simple::LENGTH && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the URL with which a browser logs in to the console at `origin`.
pub fn link(origin: &str, code: &str) -> String {
    format!("{origin}/login?token={code}")
}

/// The login for which a console makes a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Login {
    /// The secret of a login to a shared console. It is marked as sensitive, which hides it from debug output.
    Shared(AsciiMetadataValue),
    /// A session of a loopback console, which calls the API with the identity of its own process.
    Local { started_at: SystemTime },
}

impl Login {
    /// Returns `None` if the secret is malformed. Only the API can tell whether it is valid.
    pub fn from_secret(secret: &str) -> Option<Self> {
        if !is_well_formed(secret) {
            return None;
        }
        let mut value = AsciiMetadataValue::try_from(secret).ok()?;
        value.set_sensitive(true);
        Some(Self::Shared(value))
    }

    /// Returns the key and the value to add to the metadata of a call.
    pub fn header(&self) -> (&'static str, AsciiMetadataValue) {
        match self {
            Self::Shared(secret) => (LOGIN_HEADER, secret.clone()),
            Self::Local { started_at } => {
                (LOGIN_AGE_HEADER, started_at.elapsed().unwrap_or_default().as_secs().into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_must_be_complete_and_is_hidden_from_debug_output() {
        let secret = generate_secret();
        let login = Login::from_secret(&secret).expect("parse secret");
        assert!(!format!("{login:?}").contains(&secret));
        assert_eq!(Login::from_secret(&secret[1..]), None);
    }
}
