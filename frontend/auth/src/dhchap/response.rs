//! The computation of responses from secrets, challenges and the session key (NVMe Base 2.0 §8.13.5).

use std::fmt;

use ashlar_nvme::Nqn;
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sign::Signer;
use zeroize::Zeroizing;

use super::group::{ExchangeError, KeyPair};
use crate::keys::{DhchapKey, Hash, TlsKey};
use crate::policy::TlsCredential;

/// The two names in a Connect command. Every response is bound to both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parties {
    pub host: Nqn,
    pub subsystem: Nqn,
}

/// The values of a transaction from which secure channel concatenation generates a PSK (NVMe Base 2.0 §8.13.5.9).
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Session {
    /// The negotiated hash function.
    pub(super) hash: Hash,
    /// Ks, the hash of the Diffie-Hellman secret; `None` in the null group.
    pub(super) key: Option<Zeroizing<Vec<u8>>>,
    /// C1, chosen by the controller.
    pub(super) c1: Vec<u8>,
    /// C2, if the host sent one.
    pub(super) c2: Option<Vec<u8>>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("hash", &self.hash).finish_non_exhaustive()
    }
}

impl Session {
    /// Completes the key exchange.
    pub(super) fn agree(
        hash: Hash,
        pair: &KeyPair,
        peer_value: &[u8],
        c1: Vec<u8>,
        c2: Option<Vec<u8>>,
    ) -> Result<Self, ExchangeError> {
        let mut key = None;
        if let Some(secret) = pair.agree(peer_value)? {
            let hashed = openssl::hash::hash(digest(hash), &secret)?;
            key = Some(Zeroizing::new(hashed.to_vec()));
        }
        Ok(Self { hash, key, c1, c2 })
    }

    /// Returns the generated PSK, or `None` if the transaction lacks a session key, C2 or a hash function that TLS has.
    pub(super) fn generate_psk(&self, host_key: &DhchapKey) -> Result<Option<TlsCredential>, ErrorStack> {
        let (Some(key), Some(c2), Hash::Sha256 | Hash::Sha384) = (&self.key, &self.c2, self.hash) else {
            return Ok(None);
        };
        let key = TlsKey::from_bytes(hmac(self.hash, key, &[&self.c1, c2])?);
        Ok(Some(TlsCredential::Generated { key, host_key: host_key.clone() }))
    }
}

/// SC_C (TP 8018): only authenticate.
pub(super) const NO_CONCATENATION: u8 = 0;
/// SC_C: generate a PSK on a connection without TLS.
pub(super) const NEW_TLS_PSK: u8 = 2;
/// SC_C: replace the PSK of a connection with TLS.
pub(super) const REPLACE_TLS_PSK: u8 = 3;

/// The fields of the Negotiate message that responses cover.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transaction {
    /// T_ID.
    pub(super) id: u16,
    /// SC_C.
    pub(super) secure_channel: u8,
}

/// The party that proves knowledge of its secret.
#[derive(Debug, Clone, Copy)]
pub(super) enum Prover {
    Host,
    Controller,
}

/// Everything that a response depends on, apart from the prover's secret and sequence number.
pub(super) struct Transcript<'a> {
    pub(super) parties: &'a Parties,
    pub(super) transaction: Transaction,
    pub(super) session: &'a Session,
}

impl Transcript<'_> {
    /// Computes R1 or R2.
    pub(super) fn response(
        &self,
        prover: Prover,
        key: &DhchapKey,
        sequence: u32,
    ) -> Result<Vec<u8>, ErrorStack> {
        let Parties { host, subsystem } = self.parties;
        let session = self.session;
        let (label, own, other, challenge) = match prover {
            Prover::Host => ("HostHost", host, subsystem, &session.c1[..]),
            Prover::Controller => ("Controller", subsystem, host, session.c2.as_deref().unwrap_or_default()),
        };
        let own = own.as_str().as_bytes();
        let other = other.as_str().as_bytes();
        let key = Zeroizing::new(match key.transform() {
            Some(hash) => hmac(hash, key.expose_bytes(), &[own, b"NVMe-over-Fabrics"])?,
            None => key.expose_bytes().to_vec(),
        });
        let augmented = Zeroizing::new(match &session.key {
            Some(session_key) => hmac(session.hash, session_key, &[challenge])?,
            None => challenge.to_vec(),
        });
        let Transaction { id, secure_channel } = self.transaction;
        let sequence = sequence.to_le_bytes();
        let id = id.to_le_bytes();
        hmac(
            session.hash,
            &key,
            &[&augmented, &sequence, &id, &[secure_channel], label.as_bytes(), own, &[0], other],
        )
    }

    /// Checks a response in constant time.
    pub(super) fn verify(
        &self,
        prover: Prover,
        key: &DhchapKey,
        sequence: u32,
        response: &[u8],
    ) -> Result<bool, ErrorStack> {
        let expected = self.response(prover, key, sequence)?;
        Ok(expected.len() == response.len() && openssl::memcmp::eq(&expected, response))
    }
}

/// Returns a random challenge and a random sequence number, which is never zero.
pub(super) fn new_challenge(hash: Hash) -> Result<(Vec<u8>, u32), ErrorStack> {
    let mut challenge = vec![0; hash.length()];
    let mut sequence = [0; 4];
    openssl::rand::rand_bytes(&mut challenge)?;
    openssl::rand::rand_bytes(&mut sequence)?;
    Ok((challenge, u32::from_le_bytes(sequence).max(1)))
}

fn digest(hash: Hash) -> MessageDigest {
    match hash {
        Hash::Sha256 => MessageDigest::sha256(),
        Hash::Sha384 => MessageDigest::sha384(),
        Hash::Sha512 => MessageDigest::sha512(),
    }
}

fn hmac(hash: Hash, key: &[u8], parts: &[&[u8]]) -> Result<Vec<u8>, ErrorStack> {
    let key = PKey::hmac(key)?;
    let mut signer = Signer::new(digest(hash), &key)?;
    for part in parts {
        signer.update(part)?;
    }
    signer.sign_to_vec()
}
