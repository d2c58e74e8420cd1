//! The finite-field Diffie-Hellman groups of RFC 7919.
//!
//! The files in `groups/` are the output of `openssl genpkey -genparam -algorithm DH -pkeyopt group:NAME`. OpenSSL
//! recognizes the primes, and uses the exponent sizes that the RFC recommends.

use openssl::bn::BigNum;
use openssl::derive::Deriver;
use openssl::dh::Dh;
use openssl::error::ErrorStack;
use openssl::pkey::{PKey, Private};
use zeroize::Zeroizing;

/// A Diffie-Hellman group. The discriminant is its identifier in messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DhGroup {
    /// No key exchange.
    Null = 0,
    Ffdhe2048 = 1,
    Ffdhe3072 = 2,
    Ffdhe4096 = 3,
    Ffdhe6144 = 4,
    Ffdhe8192 = 5,
}

impl DhGroup {
    /// All groups, weakest first.
    pub const ALL: [Self; 6] =
        [Self::Null, Self::Ffdhe2048, Self::Ffdhe3072, Self::Ffdhe4096, Self::Ffdhe6144, Self::Ffdhe8192];

    /// Returns the name that Linux and SPDK use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Ffdhe2048 => "ffdhe2048",
            Self::Ffdhe3072 => "ffdhe3072",
            Self::Ffdhe4096 => "ffdhe4096",
            Self::Ffdhe6144 => "ffdhe6144",
            Self::Ffdhe8192 => "ffdhe8192",
        }
    }

    const fn parameters(self) -> Option<&'static [u8]> {
        match self {
            Self::Null => None,
            Self::Ffdhe2048 => Some(include_bytes!("groups/ffdhe2048.pem")),
            Self::Ffdhe3072 => Some(include_bytes!("groups/ffdhe3072.pem")),
            Self::Ffdhe4096 => Some(include_bytes!("groups/ffdhe4096.pem")),
            Self::Ffdhe6144 => Some(include_bytes!("groups/ffdhe6144.pem")),
            Self::Ffdhe8192 => Some(include_bytes!("groups/ffdhe8192.pem")),
        }
    }
}

/// The reason why a key exchange failed.
#[derive(Debug)]
pub(super) enum ExchangeError {
    /// The peer's public value is not valid in the group.
    InvalidValue,
    /// OpenSSL failed.
    Library,
}

impl From<ErrorStack> for ExchangeError {
    fn from(_: ErrorStack) -> Self {
        Self::Library
    }
}

/// An ephemeral key pair, which is empty in the null group.
pub(super) struct KeyPair(Option<PKey<Private>>);

impl KeyPair {
    pub(super) fn generate(group: DhGroup) -> Result<Self, ErrorStack> {
        let Some(pem) = group.parameters() else { return Ok(Self(None)) };
        let pair = Dh::params_from_pem(pem)?.generate_key()?;
        Ok(Self(Some(PKey::from_dh(pair)?)))
    }

    /// Returns the public value: big-endian, and as long as the prime.
    pub(super) fn public_value(&self) -> Result<Vec<u8>, ErrorStack> {
        let Some(key) = &self.0 else { return Ok(Vec::new()) };
        let pair = key.dh()?;
        pair.public_key().to_vec_padded(pair.prime_p().num_bytes())
    }

    /// Returns the shared secret in the format of a public value, or `None` in the null group.
    pub(super) fn agree(&self, peer_value: &[u8]) -> Result<Option<Zeroizing<Vec<u8>>>, ExchangeError> {
        let Some(key) = &self.0 else {
            return if peer_value.is_empty() { Ok(None) } else { Err(ExchangeError::InvalidValue) };
        };
        let pair = key.dh()?;
        let length = pair.prime_p().num_bytes() as usize;
        let peer = BigNum::from_slice(peer_value)?;
        let mut limit = pair.prime_p().to_owned()?;
        limit.sub_word(1)?;
        // The primes are safe, so 1 < y < p - 1 excludes all small subgroups (RFC 7919 §5.1).
        if peer_value.len() > length || peer.num_bits() <= 1 || peer >= limit {
            return Err(ExchangeError::InvalidValue);
        }
        let parameters = Dh::params_from_der(&pair.params_to_der()?)?;
        let peer = PKey::from_dh(parameters.set_public_key(peer)?)?;
        // Not `Dh::compute_key`, which puts the padding of a short secret at the wrong end.
        let mut deriver = Deriver::new(key)?;
        // OpenSSL's own validation would add a full-size exponentiation.
        deriver.set_peer_ex(&peer, false)?;
        let stripped = Zeroizing::new(deriver.derive_to_vec()?);
        let mut secret = Zeroizing::new(Vec::with_capacity(length));
        secret.resize(length.saturating_sub(stripped.len()), 0);
        secret.extend_from_slice(&stripped);
        Ok(Some(secret))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_in_small_subgroups_or_outside_the_group_are_rejected() {
        let pair = KeyPair::generate(DhGroup::Ffdhe2048).expect("generate key pair");
        let prime = pair.0.as_ref().expect("group is not null").dh().expect("get key").prime_p().to_vec();
        let mut minus_one = prime.clone();
        minus_one[255] -= 1;
        for value in [&[][..], &[0; 256], &[1], &minus_one, &prime, &[0xFF; 256], &[2; 257]] {
            assert!(matches!(pair.agree(value), Err(ExchangeError::InvalidValue)), "{value:?}");
        }
        let null = KeyPair::generate(DhGroup::Null).expect("generate key pair");
        assert!(matches!(null.agree(&[2]), Err(ExchangeError::InvalidValue)));
    }

    #[test]
    fn shared_secret_keeps_its_leading_zeros() {
        let parameters = DhGroup::Ffdhe2048.parameters().expect("group is not null");
        let exponent = BigNum::from_u32(3).expect("create number");
        let pair = Dh::params_from_pem(parameters).and_then(|group| group.set_private_key(exponent));
        let key = pair.and_then(PKey::from_dh).expect("create key pair");
        let secret = KeyPair(Some(key)).agree(&[4]).expect("agree");
        assert_eq!(secret.expect("group is not null")[..], [&[0; 255][..], &[64]].concat());
    }
}
