//! Encrypts secrets with a master key, using AES-256-GCM (ENCRYPTION E5).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use openssl::symm::{Cipher, decrypt_aead, encrypt_aead};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{CipherError, Entropy, KeyId, Keyring, MasterKey};

const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;

/// What a secret is for. It is authenticated, so the secret cannot be used for anything else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The data key of volumes with this logical block size in bytes.
    DataKey(u32),
    /// The credentials and key of a backup target.
    BackupTarget,
    /// The password or URL of a receiver of notifications.
    Receiver,
}

impl Purpose {
    fn associated_data(self) -> String {
        match self {
            Self::DataKey(block_size) => format!("ashlar data key 1 aes-256-xts {block_size}"),
            Self::BackupTarget => "ashlar backup target 1".to_owned(),
            Self::Receiver => "ashlar receiver 1".to_owned(),
        }
    }
}

/// An encrypted secret, which may be stored anywhere.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wrapped {
    /// The key that decrypts it.
    pub master_key: KeyId,
    /// The nonce, the encrypted secret and the tag, in Base64.
    ciphertext: String,
}

impl MasterKey {
    /// Encrypts a secret with a random nonce.
    ///
    /// # Errors
    /// Fails if OpenSSL or `entropy` does.
    pub fn wrap(
        &self,
        secret: &[u8],
        purpose: Purpose,
        entropy: &dyn Entropy,
    ) -> Result<Wrapped, CipherError> {
        let mut nonce = [0; NONCE_BYTES];
        let mut tag = [0; TAG_BYTES];
        let context = purpose.associated_data();
        entropy.fill(&mut nonce)?;
        let body = encrypt_aead(
            Cipher::aes_256_gcm(),
            &self.bytes,
            Some(&nonce),
            context.as_bytes(),
            secret,
            &mut tag,
        )?;
        Ok(Wrapped { master_key: self.id(), ciphertext: STANDARD.encode([&nonce[..], &body, &tag].concat()) })
    }
}

impl Keyring {
    /// Decrypts a secret.
    ///
    /// # Errors
    /// Fails if its master key is missing, or it was altered or wrapped for another purpose.
    pub fn unwrap(&self, wrapped: &Wrapped, purpose: Purpose) -> Result<Zeroizing<Vec<u8>>, CipherError> {
        let key = self.get(wrapped.master_key)?;
        let context = purpose.associated_data();
        let decrypt = |bytes: Vec<u8>| {
            let (nonce, rest) = bytes.split_first_chunk::<NONCE_BYTES>()?;
            let (body, tag) = rest.split_last_chunk::<TAG_BYTES>()?;
            decrypt_aead(Cipher::aes_256_gcm(), &key.bytes, Some(nonce), context.as_bytes(), body, tag).ok()
        };
        let secret = STANDARD.decode(&wrapped.ciphertext).ok().and_then(decrypt);
        secret.map(Zeroizing::new).ok_or(CipherError::Corrupt(key.id()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SystemEntropy;

    #[test]
    fn secret_unwraps_only_unaltered_with_its_key_and_purpose() {
        let key = MasterKey::generate(&SystemEntropy).expect("generate key");
        let other = MasterKey::generate(&SystemEntropy).expect("generate key");
        let wrap = || key.wrap(b"secret", Purpose::DataKey(512), &SystemEntropy).expect("wrap secret");
        let wrapped = wrap();
        let keyring = Keyring::from_iter([key.clone(), other.clone()]);
        let unwrap = |wrapped: &Wrapped, size| {
            keyring.unwrap(wrapped, Purpose::DataKey(size)).map(|secret| secret.to_vec())
        };
        assert_ne!(wrapped, wrap());
        assert_eq!(unwrap(&wrapped, 512), Ok(b"secret".to_vec()));
        assert_eq!(unwrap(&wrapped, 4096), Err(CipherError::Corrupt(key.id())));
        assert!(unwrap(&Wrapped { master_key: other.id(), ..wrap() }, 512).is_err());
        let bytes = STANDARD.decode(&wrapped.ciphertext).expect("decode Base64");
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            for altered in [&flipped, &bytes[..at]] {
                assert!(unwrap(&Wrapped { ciphertext: STANDARD.encode(altered), ..wrap() }, 512).is_err());
            }
        }
        let missing = Keyring::default().unwrap(&wrapped, Purpose::DataKey(512));
        assert_eq!(missing.err(), Some(CipherError::MissingKey(key.id())));
    }
}
