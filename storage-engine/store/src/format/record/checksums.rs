//! The checksums of a journal record, which are not copied for encoding or decoding.

use zerocopy::IntoBytes;
use zerocopy::little_endian::U32;

use crate::checksum::Checksum;

/// One checksum per block, borrowed from the caller or from an encoded journal block.
#[derive(Debug, Clone, Copy)]
pub struct RecordChecksums<'a>(Values<'a>);

#[derive(Debug, Clone, Copy)]
enum Values<'a> {
    Native(&'a [Checksum]),
    Encoded(&'a [U32]),
}

impl<'a> RecordChecksums<'a> {
    pub(super) const fn encoded(values: &'a [U32]) -> Self {
        Self(Values::Encoded(values))
    }

    /// Returns the size of the encoding in bytes.
    pub(super) const fn encoded_bytes(&self) -> usize {
        self.len() * size_of::<U32>()
    }

    /// Encodes the checksums at the start of `out`, and returns the rest of it.
    #[inline(always)]
    pub(super) fn encode<'o>(&self, out: &'o mut [u8]) -> &'o mut [u8] {
        let (out, rest) = out.split_at_mut(self.encoded_bytes());
        match self.0 {
            Values::Native([value]) => out.copy_from_slice(&value.0.to_le_bytes()),
            Values::Native(values) => {
                for (out, value) in out.as_chunks_mut().0.iter_mut().zip(values) {
                    *out = value.0.to_le_bytes();
                }
            }
            Values::Encoded(values) => out.copy_from_slice(values.as_bytes()),
        }
        rest
    }

    /// Returns the number of blocks.
    pub const fn len(&self) -> usize {
        match self.0 {
            Values::Native(values) => values.len(),
            Values::Encoded(values) => values.len(),
        }
    }

    /// Returns whether there are no checksums.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the checksums in block order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Checksum> + use<'a> {
        let (native, encoded): (&[Checksum], &[U32]) = match self.0 {
            Values::Native(values) => (values, &[]),
            Values::Encoded(values) => (&[], values),
        };
        native.iter().copied().chain(encoded.iter().map(|value| Checksum(value.get())))
    }
}

impl<'a> From<&'a [Checksum]> for RecordChecksums<'a> {
    fn from(values: &'a [Checksum]) -> Self {
        Self(Values::Native(values))
    }
}

impl PartialEq for RecordChecksums<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for RecordChecksums<'_> {}
