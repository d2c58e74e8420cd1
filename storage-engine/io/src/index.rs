//! The positions of the parts of a volume (design §2).
//!
//! All are encoded, logged and displayed as plain integers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Defines a zero-based position.
macro_rules! index {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u32);

        impl $name {
            pub const FIRST: Self = Self(0);
            /// The upper bound for range queries.
            pub const MAX: Self = Self(u32::MAX);

            /// Iterates over the first `count` indices.
            pub fn all(count: u32) -> impl DoubleEndedIterator<Item = Self> + ExactSizeIterator + Clone {
                (0..count).map(Self)
            }

            /// Returns the index as a position in a slice.
            #[inline]
            pub const fn position(self) -> usize {
                self.0 as usize
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

index! {
    /// The position of a segment in its volume.
    SegmentIndex
}

index! {
    /// The position of a shard in its segment.
    ShardIndex
}

index! {
    /// The position of a logical extent in its segment, which is the same on every replica. Where a device stores the
    /// extent is known only to the store.
    ExtentIndex
}

impl ExtentIndex {
    /// Indices from this one up identify packs. Volume data uses only lower ones.
    pub const FIRST_PACK: Self = Self(1 << 31);

    /// Returns whether this is a pack, which stores blocks of other extents (`docs/design/snapshots.md`).
    #[inline]
    pub const fn is_pack(self) -> bool {
        self.0 >= Self::FIRST_PACK.0
    }

    /// Returns the shard that orders the extent's writes, in a segment of `shards` shards.
    #[inline]
    pub const fn shard(self, shards: u32) -> ShardIndex {
        ShardIndex(self.0 % shards)
    }
}

impl ShardIndex {
    /// Iterates over the shard's extents, in a segment of `extents` extents and `shards` shards.
    pub fn extents(self, extents: u32, shards: u32) -> impl Iterator<Item = ExtentIndex> + Clone {
        (self.0..extents).step_by(shards as usize).map(ExtentIndex)
    }
}
