//! The sessions of the browsers that have logged in. They are kept only in memory.

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::denial::Denial;
use super::secret::SecretDigest;
use crate::cluster::Identity;

/// Maximum number of sessions. Further logins are refused, so that nobody can end the session of another user.
const SESSIONS_MAX: usize = 4096;

/// Maximum number of sessions of one user. Another login ends the oldest.
const SESSIONS_PER_USER_MAX: usize = 32;

#[derive(Clone)]
pub(super) struct Session {
    pub(super) user: String,
    pub(super) identity: Identity,
    pub(super) csrf_token: String,
    pub(super) started_at: SystemTime,
    pub(super) expires_at: SystemTime,
}

/// Sessions by the value of their cookie.
#[derive(Default)]
pub(super) struct Sessions(BTreeMap<SecretDigest, Session>);

impl Sessions {
    pub(super) fn insert(&mut self, cookie: &str, session: Session) -> Result<(), Denial> {
        self.0.retain(|_, other| session.started_at < other.expires_at);
        let own = self.0.iter().filter(|(_, other)| other.user == session.user);
        if own.clone().count() >= SESSIONS_PER_USER_MAX
            && let Some(oldest) = own.min_by_key(|(_, other)| other.started_at).map(|(key, _)| key.clone())
        {
            self.0.remove(&oldest);
        }
        if self.0.len() >= SESSIONS_MAX {
            return Err(Denial::Busy);
        }
        self.0.insert(SecretDigest::of(cookie), session);
        Ok(())
    }

    pub(super) fn get(&self, cookie: &str, now: SystemTime) -> Option<&Session> {
        self.0.get(&SecretDigest::of(cookie)).filter(|session| now < session.expires_at)
    }

    pub(super) fn remove(&mut self, cookie: &str) -> Option<Session> {
        self.0.remove(&SecretDigest::of(cookie))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const LIFETIME_S: usize = 1000;

    fn at(seconds: usize) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds as u64)
    }

    fn session(user: &str, started: usize) -> Session {
        Session {
            user: user.to_owned(),
            identity: Identity::Local,
            csrf_token: String::new(),
            started_at: at(started),
            expires_at: at(started + LIFETIME_S),
        }
    }

    #[test]
    fn session_lasts_until_it_expires_or_is_removed() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.insert("a", session("alice", 0)), Ok(()));
        assert!(sessions.get("b", at(0)).is_none());
        assert!(sessions.get("a", at(LIFETIME_S - 1)).is_some());
        assert!(sessions.get("a", at(LIFETIME_S)).is_none());
        sessions.remove("a");
        assert!(sessions.get("a", at(0)).is_none());
    }

    #[test]
    fn logins_end_only_the_oldest_session_of_the_same_user() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.insert("a", session("alice", 0)), Ok(()));
        for index in 1..=SESSIONS_PER_USER_MAX + 1 {
            assert_eq!(sessions.insert(&index.to_string(), session("bob", index)), Ok(()));
        }
        assert_eq!(
            ["a", "1", "2"].map(|cookie| sessions.get(cookie, at(100)).is_some()),
            [true, false, true]
        );
    }

    #[test]
    fn full_table_refuses_logins_until_sessions_expire() {
        let entry = |index: usize| (SecretDigest::of(&index.to_string()), session(&index.to_string(), 0));
        let mut sessions = Sessions((0..SESSIONS_MAX).map(entry).collect());
        assert_eq!(sessions.insert("a", session("alice", 1)), Err(Denial::Busy));
        assert_eq!(sessions.insert("a", session("alice", LIFETIME_S)), Ok(()));
    }
}
