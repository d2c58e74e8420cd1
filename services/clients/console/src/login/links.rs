//! The links of a loopback console. Those of a shared console are in the state of the cluster.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use super::denial::Denial;
use super::secret::SecretDigest;

/// Longer than that of a shared console's link, because the console prints the first one without being asked.
const LOCAL_LINK_LIFETIME: Duration = Duration::from_hours(1);

/// Maximum number of unused local links. Another one replaces the oldest.
const LOCAL_LINKS_MAX: usize = 16;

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

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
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
}
