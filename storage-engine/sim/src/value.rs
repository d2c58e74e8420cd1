//! Block contents that identify the write that produced them.

use crate::random::{Random, mix};

/// The logical content of a block or partial block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value {
    /// Zeroes: never written, zeroed or deallocated.
    Zero,
    /// The data of the write with this ID.
    Write(u64),
}

/// First word of a written block.
const MAGIC: u64 = 0x414c_5352_5345_4544;

/// Write ID flag: the last four bytes of each block are the CRC-32C of the others.
const SELF_CHECKSUMMED: u64 = 4;
/// Set in every write ID so that none is 0.
const NONZERO: u64 = 1;

/// Length of the field that [`SELF_CHECKSUMMED`] values have at the end of each block.
const TRAILER_BYTES: usize = size_of::<u32>();

impl Value {
    /// Returns a value with a new random write ID.
    pub fn new(random: &mut Random) -> Self {
        Self::with_flags(0, random)
    }

    /// Returns a new value whose blocks end with their own CRC-32C, like the metadata of many file systems and
    /// databases. All such blocks have the same CRC-32C, and the store must still tell them apart (PROTOCOL S7).
    pub fn self_checksummed(random: &mut Random) -> Self {
        Self::with_flags(SELF_CHECKSUMMED, random)
    }

    fn with_flags(flags: u64, random: &mut Random) -> Self {
        Value::Write(random.bits() & !SELF_CHECKSUMMED | flags | NONZERO)
    }

    /// Returns whether this is a result of [`Self::self_checksummed`].
    fn is_self_checksummed(self) -> bool {
        matches!(self, Value::Write(id) if id & SELF_CHECKSUMMED != 0)
    }

    /// Fills `block` with this value's pattern for the model address `address`.
    pub fn fill(self, address: u64, block: &mut [u8]) {
        match self {
            Value::Zero => block.fill(0),
            Value::Write(id) => {
                for (word, expected) in block.as_chunks_mut::<8>().0.iter_mut().zip(words(id, address)) {
                    *word = expected.to_le_bytes();
                }
            }
        }
        if self.is_self_checksummed() {
            let (body, trailer) = block.split_at_mut(block.len() - TRAILER_BYTES);
            trailer.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        }
    }

    /// Returns the write that a block names in its header, without verifying the rest.
    pub fn named_in(block: &[u8]) -> Option<Self> {
        let (magic, id) = block.get(..16)?.split_at(8);
        if magic != MAGIC.to_le_bytes() {
            return None;
        }
        Some(Self::Write(u64::from_le_bytes(id.try_into().ok()?)))
    }

    /// Decodes the block at `address`. Returns `None` if the data is corrupt or belongs to another address.
    pub fn decode(address: u64, block: &[u8]) -> Option<Self> {
        debug_assert!(block.len() >= 16, "block is too short for the magic number and write ID");
        let id = u64::from_le_bytes(block[8..16].try_into().ok()?);
        if block[..16].iter().all(|byte| *byte == 0) {
            return block.iter().all(|byte| *byte == 0).then_some(Self::Zero);
        }
        let (body, trailer) = block.split_at(block.len() - TRAILER_BYTES);
        if id & SELF_CHECKSUMMED != 0 && *trailer != crc32c::crc32c(body).to_le_bytes() {
            return None;
        }
        let pattern = if id & SELF_CHECKSUMMED == 0 { block } else { body };
        let is_intact = pattern
            .chunks(8)
            .zip(words(id, address))
            .all(|(word, expected)| *word == expected.to_le_bytes()[..word.len()]);
        is_intact.then_some(Self::Write(id))
    }
}

/// Generates a block's content: magic number, write ID, then a pattern unique to the write, address and offset.
fn words(id: u64, address: u64) -> impl Iterator<Item = u64> {
    let salt = mix(id ^ mix(address));
    [MAGIC, id].into_iter().chain((1..).map(move |index: u64| salt.wrapping_mul(index * 2 + 1)))
}

#[cfg(test)]
mod tests {
    use ashlar_io::BLOCK_BYTES;

    use super::*;

    #[test]
    fn self_checksummed_versions_differ_but_have_the_same_crc() {
        let mut random = Random::new(1);
        let mut old = vec![0; BLOCK_BYTES];
        let mut new = vec![0; BLOCK_BYTES];
        Value::self_checksummed(&mut random).fill(3, &mut old);
        Value::self_checksummed(&mut random).fill(3, &mut new);
        assert_ne!(old, new);
        assert_eq!(crc32c::crc32c(&old), crc32c::crc32c(&new));
    }

    #[test]
    fn value_is_read_back_at_its_own_address_only() {
        let mut block = vec![0; BLOCK_BYTES];
        let mut random = Random::new(1);
        for value in [Value::new(&mut random), Value::self_checksummed(&mut random)] {
            value.fill(3, &mut block);
            assert_eq!(Value::decode(3, &block), Some(value));
            assert_eq!(Value::decode(4, &block), None);
            block[BLOCK_BYTES - 1] ^= 1;
            assert_eq!(Value::decode(3, &block), None);
            value.fill(3, &mut block);
            block[BLOCK_BYTES - 5] ^= 1;
            assert_eq!(Value::decode(3, &block), None);
        }
        Value::Zero.fill(3, &mut block);
        assert_eq!(Value::decode(3, &block), Some(Value::Zero));
    }
}
