//! Encrypts logical blocks with AES-256-XTS (IEEE 1619), with the block's address as the tweak (ENCRYPTION E1).

use std::fmt;

use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use zeroize::Zeroizing;

use crate::{CipherError, Entropy, Keyring, MasterKey, Purpose, Wrapped};

/// Two AES-256 keys: for the data, and for the tweak.
const KEY_BYTES: usize = 64;

/// The key of a volume and its clones.
pub struct DataKey {
    bytes: Zeroizing<Vec<u8>>,
    block_size: u32,
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey")
    }
}

impl DataKey {
    /// Returns a new key for logical blocks of `block_size` bytes, wrapped by `master`.
    ///
    /// # Errors
    /// Fails if OpenSSL or `entropy` does.
    pub fn generate(
        master: &MasterKey,
        block_size: u32,
        entropy: &dyn Entropy,
    ) -> Result<Wrapped, CipherError> {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        entropy.fill(&mut *bytes)?;
        master.wrap(&*bytes, Purpose::DataKey(block_size), entropy)
    }

    /// Decrypts a key from [`Self::generate`].
    ///
    /// # Errors
    /// Fails like [`Keyring::unwrap`].
    pub fn unwrap(keyring: &Keyring, wrapped: &Wrapped, block_size: u32) -> Result<Self, CipherError> {
        let bytes = keyring.unwrap(wrapped, Purpose::DataKey(block_size))?;
        if bytes.len() != KEY_BYTES || block_size == 0 {
            return Err(CipherError::Corrupt(wrapped.master_key));
        }
        Ok(Self { bytes, block_size })
    }

    /// Returns a cipher for one thread. This takes locks in OpenSSL, but using the cipher does not.
    ///
    /// # Errors
    /// Fails if OpenSSL does.
    pub fn cipher(&self) -> Result<BlockCipher, CipherError> {
        let mut encryption = CipherCtx::new()?;
        let mut decryption = CipherCtx::new()?;
        encryption.encrypt_init(Some(Cipher::aes_256_xts()), Some(&self.bytes), None)?;
        decryption.decrypt_init(Some(Cipher::aes_256_xts()), Some(&self.bytes), None)?;
        Ok(BlockCipher { encryption, decryption, block_size: self.block_size as usize })
    }
}

/// An expanded [`DataKey`].
///
/// Its methods take whole logical blocks and their byte offset in the volume. They fail with [`CipherError::Unaligned`]
/// for anything else.
pub struct BlockCipher {
    encryption: CipherCtx,
    decryption: CipherCtx,
    block_size: usize,
}

impl fmt::Debug for BlockCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BlockCipher")
    }
}

/// Pairs the blocks of `data` with their tweaks.
fn blocks(
    size: usize,
    offset: u64,
    data: &mut [u8],
) -> Result<impl Iterator<Item = ([u8; 16], &mut [u8])>, CipherError> {
    if !offset.is_multiple_of(size as u64) || !data.len().is_multiple_of(size) {
        return Err(CipherError::Unaligned);
    }
    let first_block = u128::from(offset / size as u64);
    let tweaks = (first_block..).map(u128::to_le_bytes);
    Ok(tweaks.zip(data.chunks_exact_mut(size)))
}

impl BlockCipher {
    /// Encrypts `source` into `data`, which must have the same length. Without a source, encrypts `data` in place.
    pub fn encrypt(
        &mut self,
        offset: u64,
        source: Option<&[u8]>,
        data: &mut [u8],
    ) -> Result<(), CipherError> {
        if source.is_some_and(|source| source.len() != data.len()) {
            return Err(CipherError::Unaligned);
        }
        let mut sources = source.unwrap_or_default().chunks_exact(self.block_size);
        for (tweak, block) in blocks(self.block_size, offset, data)? {
            self.encryption.encrypt_init(None, None, Some(&tweak))?;
            match sources.next() {
                Some(source) => self.encryption.cipher_update(source, Some(block))?,
                None => self.encryption.cipher_update_inplace(block, self.block_size)?,
            };
        }
        Ok(())
    }

    /// Decrypts in place. A block of zeroes is a hole, and stays as it is.
    pub fn decrypt(&mut self, offset: u64, data: &mut [u8]) -> Result<(), CipherError> {
        for (tweak, block) in blocks(self.block_size, offset, data)? {
            let (pieces, _) = block.as_chunks::<16>();
            if pieces.iter().any(|piece| *piece != [0; 16]) {
                self.decryption.decrypt_init(None, None, Some(&tweak))?;
                self.decryption.cipher_update_inplace(block, self.block_size)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SystemEntropy;

    fn cipher(block_size: u32) -> BlockCipher {
        let master = MasterKey::generate(&SystemEntropy).expect("generate key");
        let wrapped = DataKey::generate(&master, block_size, &SystemEntropy).expect("generate data key");
        let key = DataKey::unwrap(&Keyring::from_iter([master]), &wrapped, block_size);
        key.and_then(|key| key.cipher()).expect("create cipher")
    }

    #[test]
    fn blocks_are_independent_and_holes_stay_zero() {
        for size in [512, 4096] {
            let mut cipher = cipher(size as u32);
            let offset = 1 << 45;
            let mut plain = [vec![7; 3 * size], vec![0; size]].concat();
            let mut copied = vec![0; plain.len()];
            let mut stored = plain.clone();
            cipher.encrypt(offset, Some(&plain), &mut copied).expect("encrypt");
            for (index, block) in stored.chunks_mut(size).enumerate() {
                cipher.encrypt(offset + (index * size) as u64, None, block).expect("encrypt");
            }
            assert!(copied == stored && stored[..size] != stored[size..][..size]);
            assert!(stored.chunks(16).all(|piece| piece != [7; 16] && piece != [0; 16]));
            for data in [&mut plain, &mut stored] {
                data[size..][..size].fill(0);
            }
            cipher.decrypt(offset, &mut stored).expect("decrypt");
            assert!(stored == plain);
        }
    }

    #[test]
    fn partial_blocks_are_refused() {
        let mut cipher = cipher(4096);
        assert_eq!(cipher.encrypt(512, None, &mut [0; 4096]), Err(CipherError::Unaligned));
        assert_eq!(cipher.encrypt(0, Some(&[0; 4096]), &mut [0; 8192]), Err(CipherError::Unaligned));
        assert_eq!(cipher.decrypt(0, &mut [1; 512]), Err(CipherError::Unaligned));
    }
}
