//! The traffic key of one direction: its derivation (RFC 8446 §7.3), nonces (§5.3) and update (§7.2).

use ring::aead::{self, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{self, KeyType, Prk};
use zeroize::Zeroizing;

use crate::{CipherSuite, TlsError, TrafficSecret};

const DERIVATION_FAILED: TlsError = TlsError::Internal("derive a TLS traffic key");

pub(crate) struct TrafficKey {
    suite: CipherSuite,
    secret: TrafficSecret,
    pub(crate) aead: LessSafeKey,
    iv: [u8; NONCE_LEN],
}

fn algorithms(suite: CipherSuite) -> (&'static aead::Algorithm, hkdf::Algorithm) {
    match suite {
        CipherSuite::Aes128GcmSha256 => (&aead::AES_128_GCM, hkdf::HKDF_SHA256),
        CipherSuite::Aes256GcmSha384 => (&aead::AES_256_GCM, hkdf::HKDF_SHA384),
    }
}

struct OutputBytes(usize);

impl KeyType for OutputBytes {
    fn len(&self) -> usize {
        self.0
    }
}

/// HKDF-Expand-Label with an empty context (RFC 8446 §7.1).
fn expand_label(secret: &Prk, label: &[u8], output: &mut [u8]) -> Result<(), TlsError> {
    const PREFIX: &[u8] = b"tls13 ";
    let output_len = (output.len() as u16).to_be_bytes();
    let label_len = [(PREFIX.len() + label.len()) as u8];
    let info = [&output_len[..], &label_len, PREFIX, label, &[0]];
    secret
        .expand(&info, OutputBytes(output.len()))
        .and_then(|key| key.fill(output))
        .map_err(|_| DERIVATION_FAILED)
}

impl TrafficKey {
    pub(crate) fn new(suite: CipherSuite, secret: TrafficSecret) -> Result<Self, TlsError> {
        let (cipher, hash) = algorithms(suite);
        if secret.bytes.len() != hash.len() {
            return Err(DERIVATION_FAILED);
        }
        let prk = Prk::new_less_safe(hash, &secret.bytes);
        let mut key = Zeroizing::new(vec![0; cipher.key_len()]);
        let mut iv = [0; NONCE_LEN];
        expand_label(&prk, b"key", &mut key)?;
        expand_label(&prk, b"iv", &mut iv)?;
        let aead = LessSafeKey::new(UnboundKey::new(cipher, &key).map_err(|_| DERIVATION_FAILED)?);
        Ok(Self { suite, secret, aead, iv })
    }

    /// Replaces the key with the next generation.
    pub(crate) fn update(&mut self) -> Result<(), TlsError> {
        let (_, hash) = algorithms(self.suite);
        let prk = Prk::new_less_safe(hash, &self.secret.bytes);
        let mut next = TrafficSecret::new(&self.secret.bytes, 0);
        expand_label(&prk, b"traffic upd", &mut next.bytes)?;
        *self = Self::new(self.suite, next)?;
        Ok(())
    }

    #[inline]
    pub(crate) fn next_nonce(&mut self) -> Result<Nonce, TlsError> {
        let sequence = self.secret.sequence;
        self.secret.sequence = sequence.checked_add(1).ok_or(TlsError::Internal("number a TLS record"))?;
        let mut nonce = self.iv;
        for (byte, mask) in nonce[NONCE_LEN - size_of::<u64>()..].iter_mut().zip(sequence.to_be_bytes()) {
            *byte ^= mask;
        }
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}
