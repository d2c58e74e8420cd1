//! Logins to web consoles: credentials that are derived from that of a user, and bound to one console (decision 85).

use serde::{Deserialize, Serialize};

use crate::State;

/// A login. The table key is the hash of its one-time code until that is used, and then the hash of its secret.
///
/// It has no role or project of its own, and is removed together with the credential of its user or its console.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// Contains a dot, and so differs from the names of all other credentials.
    pub name: String,
    /// The name of the credential that has created it.
    pub user: String,
    /// The origin of the console, such as `https://console.example.com:4480`.
    pub origin: String,
    /// In milliseconds since the Unix epoch. No later than the expiry of the user's or the console's credential.
    pub expires_at_ms: u64,
    pub stage: LoginStage,
}

/// Whether the code of a login has been used. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LoginStage {
    Unused {
        code_expires_at_ms: u64,
    },
    Active {
        /// The name of the only credential that can present the secret.
        console: String,
        started_at_ms: u64,
    },
}

impl Login {
    /// Returns whether the login has expired, or its code has without being used.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        match self.stage {
            LoginStage::Unused { code_expires_at_ms } => now_ms >= code_expires_at_ms.min(self.expires_at_ms),
            LoginStage::Active { .. } => now_ms >= self.expires_at_ms,
        }
    }

    /// Returns the name of the console's credential, or `None` until the code is used.
    pub fn console(&self) -> Option<&str> {
        match &self.stage {
            LoginStage::Unused { .. } => None,
            LoginStage::Active { console, .. } => Some(console),
        }
    }

    /// Returns when the code was used, if it was.
    pub fn started_at_ms(&self) -> Option<u64> {
        match self.stage {
            LoginStage::Unused { .. } => None,
            LoginStage::Active { started_at_ms, .. } => Some(started_at_ms),
        }
    }
}

/// Returns the unexpired login whose code or secret has this hash. [`Login::stage`] says which of the two it is.
pub fn find_login<'a>(state: &'a State, hash: &str, now_ms: u64) -> Option<&'a Login> {
    state.logins.get(hash).filter(|login| !login.has_expired(now_ms))
}
