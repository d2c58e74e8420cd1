//! The tables that make each login link work only once.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use ashlar_proto::delegation::{LINK_LIFETIME, Terms};
use uuid::Uuid;

use super::denial::Denial;
use super::secret::SecretDigest;

/// Longer than that of a signed link, because the console prints the first one without being asked.
const LOCAL_LINK_LIFETIME: Duration = Duration::from_hours(1);

/// Maximum number of unused local links. Another one replaces the oldest.
const LOCAL_LINKS_MAX: usize = 16;

/// Maximum number of signed links that are used within [`LINK_LIFETIME`]. Forgetting one would allow its replay.
const USED_LINKS_MAX: usize = 8192;

/// The same for one user, who must not be able to keep others from logging in.
const USED_LINKS_PER_USER_MAX: usize = 256;

struct LocalLink {
    token: SecretDigest,
    expires_at: SystemTime,
}

/// The unused links that this process has issued, oldest first.
#[derive(Default)]
pub(super) struct LocalLinks(VecDeque<LocalLink>);

impl LocalLinks {
    pub(super) fn issue(&mut self, token: &str, now: SystemTime) {
        if self.0.len() == LOCAL_LINKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(LocalLink { token: SecretDigest::of(token), expires_at: now + LOCAL_LINK_LIFETIME });
    }

    pub(super) fn check(&self, token: &str, now: SystemTime) -> Result<(), Denial> {
        let token = SecretDigest::of(token);
        let is_valid = self.0.iter().any(|link| link.token == token && now < link.expires_at);
        if is_valid { Ok(()) } else { Err(Denial::UnknownLink) }
    }

    pub(super) fn redeem(&mut self, token: &str, now: SystemTime) -> Result<(), Denial> {
        self.check(token, now)?;
        let token = SecretDigest::of(token);
        self.0.retain(|link| link.token != token);
        Ok(())
    }
}

struct UsedLink {
    user: String,
    expires_at: SystemTime,
}

/// The links that users have signed and used, until they expire.
///
/// The table is lost in a restart, and yet no link works twice: a link is accepted only if it is dated between the
/// start of the process and now, so one that an earlier process has accepted is dated before the start of this one.
/// That is why there is no tolerance for a user's clock that is ahead.
pub(super) struct SignedLinks {
    origins: Vec<String>,
    started_at: SystemTime,
    /// By nonce. The token cannot be the key, because anyone can derive a second valid ECDSA signature from the first.
    used: BTreeMap<Uuid, UsedLink>,
}

impl SignedLinks {
    pub(super) fn new(origins: Vec<String>, started_at: SystemTime) -> Self {
        Self { origins, started_at, used: BTreeMap::new() }
    }

    /// Checks everything but the signature and the credential, which is up to the API.
    pub(super) fn check(&self, terms: &Terms, now: SystemTime) -> Result<(), Denial> {
        if !self.origins.contains(&terms.audience) {
            return Err(Denial::ForeignLink);
        }
        let age = now.duration_since(terms.issued_at).map_err(|ahead| {
            Denial::EarlyLink(Duration::from_secs(ahead.duration().as_secs().saturating_add(1)))
        })?;
        if age >= LINK_LIFETIME || now >= terms.expires_at {
            return Err(Denial::ExpiredLink);
        }
        if terms.issued_at <= self.started_at {
            return Err(Denial::LinkPredatesStart);
        }
        if self.used.contains_key(&terms.nonce) {
            return Err(Denial::UsedLink);
        }
        Ok(())
    }

    /// Uses up a link. The API must have confirmed that `user` has signed it, or anyone could fill the table.
    pub(super) fn redeem(&mut self, terms: &Terms, user: &str, now: SystemTime) -> Result<(), Denial> {
        self.check(terms, now)?;
        self.used.retain(|_, link| now < link.expires_at);
        let used_by_user = self.used.values().filter(|link| link.user == user).count();
        if self.used.len() >= USED_LINKS_MAX || used_by_user >= USED_LINKS_PER_USER_MAX {
            return Err(Denial::Busy);
        }
        // A request that has waited for the API brings an earlier `now`, so the entry outlasts the link.
        let expires_at = terms.issued_at + 2 * LINK_LIFETIME;
        self.used.insert(terms.nonce, UsedLink { user: user.to_owned(), expires_at });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: &str = "https://console.example";

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn started(seconds: u64) -> SignedLinks {
        SignedLinks::new(vec![ORIGIN.to_owned()], at(seconds))
    }

    fn terms(nonce: usize, issued_at: SystemTime) -> Terms {
        Terms {
            certificate: Vec::new(),
            audience: ORIGIN.to_owned(),
            nonce: Uuid::from_u128(nonce as u128),
            issued_at,
            expires_at: issued_at + Duration::from_hours(1),
        }
    }

    #[test]
    fn local_link_works_once_and_expires() {
        let mut links = LocalLinks::default();
        links.issue("a", at(0));
        links.issue("b", at(0));
        assert_eq!(links.check("a", at(1)), Ok(()));
        assert_eq!(links.redeem("a", at(1)), Ok(()));
        assert_eq!(links.redeem("a", at(1)), Err(Denial::UnknownLink));
        assert_eq!(links.check("b", at(1)), Ok(()));
        assert_eq!(links.redeem("b", at(0) + LOCAL_LINK_LIFETIME), Err(Denial::UnknownLink));
    }

    #[test]
    fn new_local_links_replace_the_oldest() {
        let mut links = LocalLinks::default();
        for index in 0..=LOCAL_LINKS_MAX {
            links.issue(&index.to_string(), at(0));
        }
        assert_eq!(links.check("0", at(0)), Err(Denial::UnknownLink));
        assert_eq!(links.check("1", at(0)), Ok(()));
    }

    #[test]
    fn signed_link_works_once_at_its_console_and_expires() {
        let mut links = started(0);
        let link = terms(1, at(10));
        let foreign = Terms { audience: format!("{ORIGIN}:8443"), ..link.clone() };
        assert_eq!(links.check(&foreign, at(11)), Err(Denial::ForeignLink));
        assert_eq!(links.check(&link, at(10) + LINK_LIFETIME), Err(Denial::ExpiredLink));
        assert_eq!(links.redeem(&link, "alice", at(11)), Ok(()));
        assert_eq!(links.redeem(&link, "alice", at(12)), Err(Denial::UsedLink));
    }

    #[test]
    fn signed_link_cannot_be_replayed_after_a_restart_whatever_its_date() {
        for issued in 1..40 {
            let link = terms(1, at(issued));
            let before = started(0).redeem(&link, "alice", at(20));
            let after = started(20).redeem(&link, "alice", at(40));
            assert_ne!(before.is_ok(), after.is_ok(), "link dated {issued}");
        }
    }

    #[test]
    fn one_user_cannot_use_up_the_logins_of_others() {
        let mut links = started(0);
        for nonce in 0..USED_LINKS_PER_USER_MAX {
            assert_eq!(links.redeem(&terms(nonce, at(1)), "mallory", at(1)), Ok(()));
        }
        let next = terms(USED_LINKS_PER_USER_MAX, at(1));
        assert_eq!(links.redeem(&next, "mallory", at(1)), Err(Denial::Busy));
        assert_eq!(links.redeem(&next, "alice", at(1)), Ok(()));
        let later = at(1) + 2 * LINK_LIFETIME;
        assert_eq!(links.redeem(&terms(usize::MAX, later), "mallory", later), Ok(()));
    }
}
