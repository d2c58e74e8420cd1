//! Wire encoding of replication messages: little-endian fields in order, with length-prefixed lists.

use ashlar_io::{CoreId, Instance, NodeId, PrimaryEpoch, VolumeId};
use ashlar_store::lane::{ExtentReport, Origin, TailKind, TailRecord, Verdict};
use ashlar_store::{Blocks, Checksum, EXTENT_BLOCKS, ExtentIndex, ShardIndex, Version};
use uuid::Uuid;

use crate::block_set::BlockSet;
use crate::digest::Digest;
use crate::membership::ReplicaId;
use crate::peer::{Checksums, Condition, PeerError, ReplicaReport};

/// Maximum encoded string length in bytes. Strings carry only error descriptions, and longer ones are truncated.
const TEXT_MAX: usize = 1024;

/// A type with a wire encoding.
pub(crate) trait Codec: Sized {
    /// Appends the encoded value to `to`.
    fn encode(&self, to: &mut Vec<u8>);

    /// Decodes a value from the front of `from` and advances the slice. Returns `None` if the input is malformed.
    fn decode(from: &mut &[u8]) -> Option<Self>;
}

/// Decodes a value that must occupy all of `bytes`.
#[inline]
pub(crate) fn decode_exact<T: Codec>(mut bytes: &[u8]) -> Option<T> {
    let value = T::decode(&mut bytes)?;
    bytes.is_empty().then_some(value)
}

#[inline]
fn take<const N: usize>(from: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = from.split_first_chunk::<N>()?;
    *from = rest;
    Some(*taken)
}

macro_rules! numbers {
    ($($number:ty),+) => {$(
        impl Codec for $number {
            #[inline]
            fn encode(&self, to: &mut Vec<u8>) {
                to.extend_from_slice(&self.to_le_bytes());
            }

            #[inline]
            fn decode(from: &mut &[u8]) -> Option<Self> {
                take(from).map(Self::from_le_bytes)
            }
        }
    )+};
}

numbers!(u8, u16, u32, u64);

/// Implements [`Codec`] field by field. Enum variants are prefixed with a one-byte tag.
macro_rules! impl_codec {
    (struct $name:ident { $($field:ident),+ $(,)? }) => {
        impl $crate::remote::codec::Codec for $name {
            #[inline]
            fn encode(&self, to: &mut Vec<u8>) {
                $($crate::remote::codec::Codec::encode(&self.$field, to);)+
            }

            #[inline]
            fn decode(from: &mut &[u8]) -> Option<Self> {
                $(let $field = $crate::remote::codec::Codec::decode(from)?;)+
                Some(Self { $($field),+ })
            }
        }
    };
    (enum $name:ident { $($number:literal => $variant:ident $({ $($field:ident),+ })?),+ $(,)? }) => {
        impl $crate::remote::codec::Codec for $name {
            #[inline]
            fn encode(&self, to: &mut Vec<u8>) {
                match self {
                    $($name::$variant $({ $($field),+ })? => {
                        to.push($number);
                        $($($crate::remote::codec::Codec::encode($field, to);)+)?
                    })+
                }
            }

            #[inline]
            fn decode(from: &mut &[u8]) -> Option<Self> {
                Some(match u8::decode(from)? {
                    $($number => {
                        $($(let $field = $crate::remote::codec::Codec::decode(from)?;)+)?
                        $name::$variant $({ $($field),+ })?
                    })+
                    _ => return None,
                })
            }
        }
    };
}
pub(super) use impl_codec;

impl Codec for PrimaryEpoch {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        self.0.encode(to);
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        u32::decode(from).map(Self)
    }
}

impl_codec!(struct Version { epoch, sequence });
impl_codec!(struct ExtentReport { index, last, is_uncertain });
impl_codec!(struct TailRecord { extent, version, origin, kind });
impl_codec!(struct ReplicaReport {
    condition, is_read_only, has_unflushable_updates, committed, base, tail, extents
});
impl_codec!(enum Origin { 0 => Shard, 1 => Copy, 2 => Equalization, 3 => Transfer });
impl_codec!(enum Verdict { 0 => Valid, 1 => NotLanded, 2 => Corrupt });
impl_codec!(enum Condition { 0 => Intact, 1 => Incomplete, 2 => Damaged });
impl_codec!(enum TailKind { 0 => Write { blocks, checksums }, 1 => Zero { blocks }, 2 => Free, 3 => Empty });
impl_codec!(enum PeerError {
    0 => NoSpace { extent, is_temporary },
    1 => Full { cause },
    2 => Device { cause },
    3 => Mismatch { extent, blocks },
    5 => Stopped { cause },
    6 => TimedOut,
    7 => Detached,
    8 => Fenced { epoch },
    9 => InheritedMismatch { volume, layer, extent },
    11 => MissingAncestor { volume },
});

impl Codec for bool {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        to.push(u8::from(*self));
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        match u8::decode(from)? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl Codec for Uuid {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(self.as_bytes());
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        take(from).map(Self::from_bytes)
    }
}

/// Encodes each newtype like the value that it wraps.
macro_rules! newtypes {
    ($($name:ty),+) => {$(
        impl Codec for $name {
            #[inline]
            fn encode(&self, to: &mut Vec<u8>) {
                self.0.encode(to);
            }

            #[inline]
            fn decode(from: &mut &[u8]) -> Option<Self> {
                Codec::decode(from).map(Self)
            }
        }
    )+};
}

newtypes!(CoreId, ExtentIndex, Instance, NodeId, ReplicaId, ShardIndex, VolumeId);

impl Codec for Digest {
    fn encode(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(&self.0);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        take(from).map(Self)
    }
}

impl Codec for Checksum {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        self.0.encode(to);
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        u32::decode(from).map(Self)
    }
}

impl Codec for Blocks {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        // Both values are at most `EXTENT_BLOCKS`, so they fit in 16 bits.
        (self.first() as u16).encode(to);
        (self.count() as u16).encode(to);
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        let first = u16::decode(from)?;
        let count = u16::decode(from)?;
        Self::new(first.into(), count.into())
    }
}

impl Codec for BlockSet {
    fn encode(&self, to: &mut Vec<u8>) {
        for word in self.0.iter() {
            word.encode(to);
        }
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        let mut set = Self::default();
        for word in set.0.iter_mut() {
            *word = u64::decode(from)?;
        }
        Some(set)
    }
}

impl Codec for String {
    fn encode(&self, to: &mut Vec<u8>) {
        let text = &self[..self.floor_char_boundary(TEXT_MAX)];
        (text.len() as u16).encode(to);
        to.extend_from_slice(text.as_bytes());
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        let len = usize::from(u16::decode(from)?);
        let (text, rest) = from.split_at_checked(len)?;
        *from = rest;
        String::from_utf8(text.to_vec()).ok()
    }
}

impl<T: Codec> Codec for Option<T> {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        self.is_some().encode(to);
        if let Some(value) = self {
            value.encode(to);
        }
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        if bool::decode(from)? { T::decode(from).map(Some) } else { Some(None) }
    }
}

impl<T: Codec, U: Codec> Codec for (T, U) {
    fn encode(&self, to: &mut Vec<u8>) {
        self.0.encode(to);
        self.1.encode(to);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        Some((T::decode(from)?, U::decode(from)?))
    }
}

fn encode_list<T: Codec>(list: &[T], to: &mut Vec<u8>) {
    (list.len() as u32).encode(to);
    for item in list {
        item.encode(to);
    }
}

fn decode_list<T: Codec>(from: &mut &[u8]) -> Option<Vec<T>> {
    let len = u32::decode(from)? as usize;
    // Every element takes at least one byte, so this check bounds the allocation by the input size.
    if len > from.len() {
        return None;
    }
    (0..len).map(|_| T::decode(from)).collect()
}

impl<T: Codec> Codec for Vec<T> {
    fn encode(&self, to: &mut Vec<u8>) {
        encode_list(self, to);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        decode_list(from)
    }
}

impl Codec for Checksums {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        encode_list::<Checksum>(self, to);
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        let len = u32::decode(from)? as usize;
        // One length check for all, so that they are collected from an iterator of known size.
        let sums = from.as_chunks().0.get(..len)?;
        *from = &from[size_of_val(sums)..];
        Some(sums.iter().map(|sum| Checksum(u32::from_le_bytes(*sum))).collect())
    }
}

impl<T: Codec> Codec for Box<T> {
    fn encode(&self, to: &mut Vec<u8>) {
        T::encode(self, to);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        T::decode(from).map(Self::new)
    }
}

impl Codec for Box<[Checksum; EXTENT_BLOCKS as usize]> {
    fn encode(&self, to: &mut Vec<u8>) {
        for sum in self.iter() {
            sum.encode(to);
        }
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        let sums: Option<Vec<Checksum>> = (0..EXTENT_BLOCKS).map(|_| Checksum::decode(from)).collect();
        sums?.into_boxed_slice().try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded<T: Codec>(value: &T) -> Vec<u8> {
        let mut bytes = Vec::new();
        value.encode(&mut bytes);
        bytes
    }

    fn report() -> ReplicaReport {
        let version = Version { epoch: PrimaryEpoch(3), sequence: 1 << 40 };
        let blocks = Blocks::new(5, 2).expect("block range fits in an extent");
        let sums = vec![(Checksum(9), Verdict::Valid), (Checksum(10), Verdict::Corrupt)];
        let record = |kind| TailRecord { extent: ExtentIndex(7), version, origin: Origin::Copy, kind };
        ReplicaReport {
            condition: Condition::Intact,
            is_read_only: false,
            has_unflushable_updates: false,
            committed: version,
            base: Some(Version::ZERO),
            tail: vec![record(TailKind::Write { blocks, checksums: sums }), record(TailKind::Free)],
            extents: vec![ExtentReport { index: ExtentIndex(7), last: version, is_uncertain: false }],
        }
    }

    #[test]
    fn values_round_trip() {
        assert_eq!(decode_exact(&encoded(&report())), Some(report()));
        let error = PeerError::Mismatch { extent: ExtentIndex(4), blocks: vec![1, 1023] };
        assert_eq!(decode_exact(&encoded(&error)), Some(error));
        let sums = Box::new([Checksum(8); EXTENT_BLOCKS as usize]);
        assert_eq!(decode_exact(&encoded(&sums)), Some(sums));
    }

    #[test]
    fn truncated_or_trailing_input_is_rejected() {
        let bytes = encoded(&report());
        for end in 0..bytes.len() {
            assert_eq!(decode_exact::<ReplicaReport>(&bytes[..end]), None, "{end} bytes");
        }
        assert_eq!(decode_exact::<ReplicaReport>(&[&bytes[..], &[0]].concat()), None);
    }

    #[test]
    fn invalid_values_are_rejected() {
        assert_eq!(decode_exact::<bool>(&[2]), None);
        assert_eq!(decode_exact::<Blocks>(&[0xff, 3, 2, 0]), None, "beyond the extent");
        assert_eq!(decode_exact::<Vec<u64>>(&[0xff, 0xff, 0xff, 0xff, 1]), None, "length exceeds the input");
        assert_eq!(decode_exact::<Checksums>(&[2, 0, 0, 0, 1, 2, 3, 4, 5]), None, "truncated checksum");
        assert_eq!(decode_exact::<String>(&[1, 0, 0xff]), None, "invalid UTF-8");
        let long = "é".repeat(TEXT_MAX);
        let truncated =
            decode_exact::<String>(&encoded(&long)).expect("string is truncated at a character boundary");
        assert!(long.starts_with(&truncated) && truncated.len() <= TEXT_MAX);
    }
}
