//! The sessions of a loopback console. They are kept only in memory, so that they start without a quorum.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use super::secret::SecretDigest;

const LIFETIME: Duration = Duration::from_hours(24);

/// Maximum number of sessions, which all belong to one user. Another login ends the oldest.
const SESSIONS_MAX: usize = 32;

struct Session {
    cookie: SecretDigest,
    started_at: SystemTime,
}

/// Oldest first.
#[derive(Default)]
pub(super) struct LocalSessions(VecDeque<Session>);

impl LocalSessions {
    pub(super) fn insert(&mut self, cookie: &str, now: SystemTime) {
        if self.0.len() == SESSIONS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Session { cookie: SecretDigest::of(cookie), started_at: now });
    }

    /// Returns when the session has started, or `None` if it is unknown or has expired.
    pub(super) fn started_at(&self, cookie: &str, now: SystemTime) -> Option<SystemTime> {
        let cookie = SecretDigest::of(cookie);
        let session = self.0.iter().find(|session| session.cookie == cookie)?;
        (now < session.started_at + LIFETIME).then_some(session.started_at)
    }

    pub(super) fn remove(&mut self, cookie: &str) {
        let cookie = SecretDigest::of(cookie);
        self.0.retain(|session| session.cookie != cookie);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_lasts_until_it_expires_is_removed_or_is_the_oldest_of_too_many() {
        let start = SystemTime::UNIX_EPOCH;
        let mut sessions = LocalSessions::default();
        for index in 0..=SESSIONS_MAX {
            sessions.insert(&index.to_string(), start);
        }
        sessions.remove("2");
        assert_eq!(
            ["0", "1", "2"].map(|cookie| sessions.started_at(cookie, start)),
            [None, Some(start), None]
        );
        assert_eq!(sessions.started_at("1", start + LIFETIME), None);
    }
}
