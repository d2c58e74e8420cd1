//! The PSKs that secure channel concatenation has generated, for the TLS handshakes that follow (NVME N23).

use ashlar_auth::TlsCredential;
use ashlar_auth::dhchap::Parties;
use ashlar_reactor::Instant;

use crate::limits::{GENERATED_KEY_LIFETIME, GENERATED_KEYS_MAX};

#[derive(Clone)]
struct GeneratedKey {
    parties: Parties,
    key: TlsCredential,
    expires_at: Instant,
}

/// The keys, oldest first. Kept on the accepting core; a clone for a worker thread is cheap.
#[derive(Clone, Default)]
pub(crate) struct GeneratedKeys(imbl::Vector<GeneratedKey>);

impl GeneratedKeys {
    pub(super) fn insert(&mut self, parties: Parties, key: TlsCredential, now: Instant) {
        while self.0.len() >= GENERATED_KEYS_MAX
            || self.0.front().is_some_and(|oldest| oldest.expires_at <= now)
        {
            self.0.pop_front();
        }
        self.0.push_back(GeneratedKey { parties, key, expires_at: now + GENERATED_KEY_LIFETIME });
    }

    /// Returns the most recent keys for `identity`.
    pub(super) fn find(&self, identity: &Parties, now: Instant) -> impl Iterator<Item = TlsCredential> {
        /// Enough for one controller per portal, and few enough to bound the work for a ClientHello.
        const KEYS_MAX: usize = 64;
        let valid =
            self.0.iter().rev().filter(move |entry| entry.parties == *identity && now < entry.expires_at);
        valid.take(KEYS_MAX).map(|entry| entry.key.clone())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_auth::TlsKey;
    use ashlar_nvme::Nqn;

    use super::*;

    #[test]
    fn generated_keys_expire_and_are_bounded() {
        let parties =
            |host: &str| Parties { host: host.parse().expect("parse NQN"), subsystem: Nqn::discovery() };
        let first = parties("nqn.2026-01.example:a");
        let second = parties("nqn.2026-01.example:b");
        let key = TlsCredential::Configured(TlsKey::generate().expect("generate key"));
        let mut keys = GeneratedKeys::default();
        let start = Instant::default();
        keys.insert(first.clone(), key.clone(), start);
        assert_eq!(keys.find(&first, start).count(), 1);
        assert_eq!(keys.find(&second, start).count(), 0);
        assert_eq!(keys.find(&first, start + GENERATED_KEY_LIFETIME).count(), 0);
        for _ in 0..GENERATED_KEYS_MAX {
            keys.insert(second.clone(), key.clone(), start);
        }
        assert_eq!(keys.find(&first, start).count(), 0);
    }
}
