//! Encryption at rest (`docs/design/encryption.md`). All cryptography is OpenSSL's.
//!
//! A volume's blocks are encrypted with its [`DataKey`], which is stored only [`Wrapped`] by a [`MasterKey`]. Those
//! come from a [`Keyring`]. Plain keys are erased when they are dropped, and no `Debug` output or error contains one.
//!
//! | module | contents |
//! |---|---|
//! | `keyring` | master keys and their text format |
//! | `wrapping` | encrypting secrets with a master key |
//! | `xts` | data keys, and encrypting blocks with them |

mod keyring;
mod wrapping;
mod xts;

pub use keyring::{KeyId, Keyring, KeyringError, MasterKey};
pub use wrapping::{Purpose, Wrapped};
pub use xts::{BlockCipher, DataKey};
pub use zeroize::Zeroizing;

/// A failed cryptographic operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CipherError {
    /// The keyring lacks a key.
    #[error("master key {0} is not in the keyring")]
    MissingKey(KeyId),
    /// A wrapped secret fails authentication.
    #[error("the secret that master key {0} has wrapped is corrupt")]
    Corrupt(KeyId),
    /// A range does not consist of whole logical blocks.
    #[error("the range is not aligned to the logical block size")]
    Unaligned,
    /// OpenSSL has failed, for example because its configuration disables the algorithm.
    #[error("OpenSSL error: {0}")]
    Library(Box<str>),
}

impl From<openssl::error::ErrorStack> for CipherError {
    #[cold]
    fn from(error: openssl::error::ErrorStack) -> Self {
        Self::Library(error.to_string().into())
    }
}

/// The source of keys and nonces.
pub trait Entropy {
    /// Fills `bytes` with random ones.
    ///
    /// # Errors
    /// Fails if the generator cannot be seeded.
    fn fill(&self, bytes: &mut [u8]) -> Result<(), CipherError>;
}

/// OpenSSL's generator for private values.
#[derive(Debug, Clone, Copy)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), CipherError> {
        Ok(openssl::rand::rand_priv_bytes(bytes)?)
    }
}
