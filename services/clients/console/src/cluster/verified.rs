//! The logins that the API has accepted, and those of them whose users have logged out.
//!
//! A cookie may read a credential's cache only after the API has said whose login it is. From then on its expiry is
//! checked here, so that it also applies while no node responds.

use std::collections::HashMap;
use std::time::SystemTime;

use super::identity::{CredentialKey, Identity, LoginKey};

/// Maximum number of remembered logins. One that is forgotten is verified again.
const LOGINS_MAX: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Validity {
    Verified(CredentialKey),
    Unverified,
    /// The cluster has yet to revoke the login with this name.
    LoggedOut {
        name: String,
    },
    Ended,
}

enum Stage {
    Active(CredentialKey),
    /// The cluster has yet to revoke it.
    LoggedOut {
        identity: Identity,
        name: String,
    },
    /// A member that lags could still accept it.
    Revoked,
}

struct Known {
    stage: Stage,
    expires_at: SystemTime,
}

#[derive(Default)]
pub(super) struct VerifiedLogins(HashMap<LoginKey, Known>);

impl VerifiedLogins {
    pub(super) fn validity(&self, login: &LoginKey, now: SystemTime) -> Validity {
        match self.0.get(login) {
            None => Validity::Unverified,
            Some(Known { stage: Stage::Active(credential), expires_at }) if now < *expires_at => {
                Validity::Verified(credential.clone())
            }
            Some(Known { stage: Stage::LoggedOut { name, .. }, .. }) => {
                Validity::LoggedOut { name: name.clone() }
            }
            Some(_) => Validity::Ended,
        }
    }

    /// Does not undo a logout that has happened while the API was verifying the login.
    pub(super) fn insert(&mut self, login: LoginKey, credential: CredentialKey, expires_at: SystemTime) {
        if self.0.len() >= LOGINS_MAX {
            let first = self
                .0
                .iter()
                .min_by_key(|(_, known)| (matches!(known.stage, Stage::LoggedOut { .. }), known.expires_at));
            if let Some(key) = first.map(|(key, _)| key.clone()) {
                self.0.remove(&key);
            }
        }
        self.0.entry(login).or_insert(Known { stage: Stage::Active(credential), expires_at });
    }

    /// Has the login verified again, unless its user has logged out.
    pub(super) fn forget(&mut self, login: &LoginKey) {
        if self.0.get(login).is_some_and(|known| matches!(known.stage, Stage::Active(_))) {
            self.0.remove(login);
        }
    }

    pub(super) fn note_logout(&mut self, identity: &Identity, name: String) {
        self.set_stage(identity, Stage::LoggedOut { identity: identity.clone(), name });
    }

    pub(super) fn note_revocation(&mut self, identity: &Identity) {
        self.set_stage(identity, Stage::Revoked);
    }

    fn set_stage(&mut self, identity: &Identity, stage: Stage) {
        if let Some(known) = identity.login_key().and_then(|login| self.0.get_mut(&login)) {
            known.stage = stage;
        }
    }

    /// Returns the logins that have ended here, but that the cluster may still accept.
    pub(super) fn unrevoked(&self) -> Vec<Identity> {
        let identities = self.0.values().filter_map(|known| match &known.stage {
            Stage::LoggedOut { identity, .. } => Some(identity.clone()),
            Stage::Active(_) | Stage::Revoked => None,
        });
        identities.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ashlar_proto::login::{Login, generate_secret};

    use super::*;

    fn at(seconds: usize) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds as u64)
    }

    fn log_in(verified: &mut VerifiedLogins, expires_at_s: usize) -> (Identity, LoginKey) {
        let identity = Identity::User(Login::from_secret(&generate_secret()).expect("parse secret"));
        let key = identity.login_key().expect("the login has a secret");
        verified.insert(key.clone(), CredentialKey::Local, at(expires_at_s));
        (identity, key)
    }

    #[test]
    fn login_ends_at_its_expiry_or_at_a_logout_that_nothing_undoes() {
        let mut verified = VerifiedLogins::default();
        let (identity, key) = log_in(&mut verified, 60);
        assert_eq!(verified.validity(&key, at(59)), Validity::Verified(CredentialKey::Local));
        assert_eq!(verified.validity(&key, at(60)), Validity::Ended);
        verified.note_logout(&identity, "login.1".to_owned());
        verified.forget(&key);
        verified.insert(key.clone(), CredentialKey::Local, at(60));
        assert_eq!(verified.validity(&key, at(0)), Validity::LoggedOut { name: "login.1".to_owned() });
        assert_eq!(verified.unrevoked(), std::slice::from_ref(&identity));
        verified.note_revocation(&identity);
        assert_eq!(verified.unrevoked(), []);
        assert_eq!(verified.validity(&key, at(0)), Validity::Ended);
    }

    #[test]
    fn full_table_forgets_the_login_that_expires_first_but_no_pending_logout() {
        let mut verified = VerifiedLogins::default();
        let logins = Vec::from_iter((1..=LOGINS_MAX).map(|expires_at_s| log_in(&mut verified, expires_at_s)));
        verified.note_logout(&logins[0].0, String::new());
        log_in(&mut verified, LOGINS_MAX);
        assert_eq!(verified.0.len(), LOGINS_MAX);
        assert_eq!(verified.validity(&logins[0].1, at(0)), Validity::LoggedOut { name: String::new() });
        assert_eq!(verified.validity(&logins[1].1, at(0)), Validity::Unverified);
    }
}
