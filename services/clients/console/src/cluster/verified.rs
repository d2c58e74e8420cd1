//! The delegations whose signatures the API has accepted.
//!
//! Anyone can put another user's certificate into a delegation. It may therefore read that credential's cache only
//! after the API has accepted this very token. From then on its expiry is checked here, and its revocation through the
//! shared cache, so that a further login adds no load on the cluster.

use std::collections::HashMap;
use std::time::SystemTime;

use ashlar_proto::delegation::Delegation;
use ring::digest::{SHA256, digest};

/// Maximum number of remembered delegations. One that is forgotten is verified again.
const DELEGATIONS_MAX: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Validity {
    Verified,
    Unverified,
    Expired,
}

#[derive(Default)]
pub(super) struct VerifiedDelegations {
    /// By the digest of the token, so that the time of a lookup reveals nothing about other tokens.
    expiries: HashMap<Vec<u8>, SystemTime>,
}

fn key(delegation: &Delegation) -> Vec<u8> {
    let (_, token) = delegation.header();
    digest(&SHA256, token.as_encoded_bytes()).as_ref().to_vec()
}

impl VerifiedDelegations {
    pub(super) fn validity(&self, delegation: &Delegation, now: SystemTime) -> Validity {
        if now >= delegation.terms().expires_at {
            Validity::Expired
        } else if self.expiries.contains_key(&key(delegation)) {
            Validity::Verified
        } else {
            Validity::Unverified
        }
    }

    pub(super) fn insert(&mut self, delegation: &Delegation) {
        if self.expiries.len() >= DELEGATIONS_MAX {
            let first_expiry = self.expiries.values().min().copied();
            self.expiries.retain(|_, expires_at| Some(*expires_at) != first_expiry);
        }
        self.expiries.insert(key(delegation), delegation.terms().expires_at);
    }

    pub(super) fn remove(&mut self, delegation: &Delegation) {
        self.expiries.remove(&key(delegation));
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use ashlar_proto::delegation::Terms;

    use super::*;

    const ISSUED_AT: SystemTime = SystemTime::UNIX_EPOCH;

    fn delegation(lifetime_s: usize, signature: &[u8]) -> Delegation {
        let terms = Terms {
            certificate: b"alice".to_vec(),
            audience: String::new(),
            nonce: Default::default(),
            issued_at: ISSUED_AT,
            expires_at: ISSUED_AT + Duration::from_secs(lifetime_s as u64),
        };
        let Ok(token) = terms.sign(|_| Ok::<_, Infallible>(signature.to_vec()));
        Delegation::parse(token.as_bytes()).expect("parse token")
    }

    #[test]
    fn verification_covers_only_the_same_token_until_it_expires() {
        let mut verified = VerifiedDelegations::default();
        let genuine = delegation(60, b"genuine");
        verified.insert(&genuine);
        assert_eq!(verified.validity(&genuine, ISSUED_AT), Validity::Verified);
        assert_eq!(verified.validity(&delegation(60, b"forged"), ISSUED_AT), Validity::Unverified);
        assert_eq!(verified.validity(&genuine, genuine.terms().expires_at), Validity::Expired);
    }

    #[test]
    fn full_table_forgets_the_delegation_that_expires_first() {
        let mut verified = VerifiedDelegations::default();
        (1..=DELEGATIONS_MAX + 1).for_each(|lifetime_s| verified.insert(&delegation(lifetime_s, b"")));
        assert_eq!(verified.expiries.len(), DELEGATIONS_MAX);
        assert_eq!(verified.validity(&delegation(1, b""), ISSUED_AT), Validity::Unverified);
    }
}
