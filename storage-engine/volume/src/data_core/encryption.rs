//! Encrypts and decrypts the data of a volume on the core where a request enters (ENCRYPTION E1).

use std::cell::RefCell;

use ashlar_cipher::{BlockCipher, CipherError};

use super::request::IoError;

/// Whether a volume's data is encrypted. That never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    /// The shards store what hosts write.
    Plain,
    /// They store ciphertext, and the gate accepts no request until it has a cipher.
    Encrypted,
}

/// One core's cipher for an encrypted volume, unless that is locked.
#[derive(Debug, Default)]
pub(super) struct GateCipher(RefCell<Option<BlockCipher>>);

impl GateCipher {
    pub(super) fn unlock(&self, cipher: BlockCipher) {
        self.0.replace(Some(cipher));
    }

    #[inline]
    pub(super) fn is_locked(&self) -> bool {
        self.0.borrow().is_none()
    }

    /// Runs an operation. A locked volume refers the host to another path.
    #[inline]
    pub(super) fn run(
        &self,
        operation: impl FnOnce(&mut BlockCipher) -> Result<(), CipherError>,
    ) -> Result<(), IoError> {
        let result = operation(self.0.borrow_mut().as_mut().ok_or(IoError::NotPrimary)?);
        result.map_err(|error| IoError::Failed(Box::new(error)))
    }
}
