//! Wire encoding of the types for snapshots and clones. A volume without a history never sends any of them.

use std::sync::Arc;

use ashlar_store::format::{Tag, TagKind};
use ashlar_store::lane::{Footprint, Head, LayerUpdate, Lineage, Reclaimed, Retention, ViewUsage};
use ashlar_store::{Delta, Layer};

use super::codec::{Codec, impl_codec};
use crate::history::ANCESTORS_MAX;
use crate::peer::{Ancestor, Inventory, ReclaimFrom, ReclaimStep, Scope, View};

/// Tags of the scopes other than [`Scope::Plain`]. They differ from the tag of every request.
const DELTA_TAG: u8 = 128;
const VIEW_TAG: u8 = 129;

impl_codec!(struct Ancestor { volume, layer });
impl_codec!(struct View { delta, ancestors });
impl_codec!(struct Tag { kind, layer, index, blocks });
impl_codec!(struct LayerUpdate { version, tag, checksums });
impl_codec!(struct Inventory { extents, inherited, updates });
impl_codec!(struct Reclaimed { released_cells, moved_blocks, freed_extents, corrupt_blocks, is_deferred });
impl_codec!(struct ViewUsage { layer, exclusive, shared });
impl_codec!(struct Footprint { held_blocks, cells, excess_extents });
impl_codec!(enum TagKind { 0 => Absent, 1 => Zero, 2 => Data });
impl_codec!(enum Lineage { 0 => Original, 1 => Clone });
impl_codec!(enum ReclaimFrom { 0 => Start, 1 => LastStep });
impl_codec!(enum ReclaimStep { 0 => Paused { blocks }, 1 => Finished { reclaimed } });

impl Codec for Layer {
    fn encode(&self, to: &mut Vec<u8>) {
        self.0.encode(to);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        u32::decode(from).map(Self)
    }
}

impl Codec for Delta {
    fn encode(&self, to: &mut Vec<u8>) {
        self.previous().encode(to);
        self.last().encode(to);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        Self::new(Codec::decode(from)?, Codec::decode(from)?)
    }
}

/// An optional prefix of a request. [`Scope::Plain`] takes no bytes.
impl Codec for Scope {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        match self {
            Self::Plain => {}
            Self::Delta(delta) => {
                DELTA_TAG.encode(to);
                delta.encode(to);
            }
            Self::View(view) => {
                VIEW_TAG.encode(to);
                view.encode(to);
            }
        }
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        match *from.first()? {
            DELTA_TAG => <(u8, Delta)>::decode(from).map(|(_, delta)| Self::Delta(delta)),
            VIEW_TAG => {
                let (_, view) = <(u8, View)>::decode(from)?;
                if view.ancestors.len() > ANCESTORS_MAX {
                    return None;
                }
                Some(Self::View(Arc::new(view)))
            }
            _ => Some(Self::Plain),
        }
    }
}

impl Codec for Retention {
    fn encode(&self, to: &mut Vec<u8>) {
        let head = if let Head::Live(layer) = self.head { Some(layer) } else { None };
        let snapshots: Vec<Layer> = self.snapshots.iter().copied().collect();
        snapshots.encode(to);
        head.encode(to);
        self.lineage.encode(to);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        let snapshots = Vec::<Layer>::decode(from)?;
        let head = Option::<Layer>::decode(from)?;
        if !snapshots.iter().chain(&head).is_sorted_by(|older, newer| older < newer) {
            return None;
        }
        let snapshots = snapshots.into_iter().collect();
        let head = head.map_or(Head::Deleted, Head::Live);
        Some(Self { snapshots, head, lineage: Codec::decode(from)? })
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::VolumeId;
    use uuid::Uuid;

    use super::super::codec::decode_exact;
    use super::super::message::to_bytes;
    use super::*;

    #[test]
    fn delta_without_layers_is_rejected() {
        let decode = |previous, last| decode_exact::<Delta>(&to_bytes(&(Some(Layer(previous)), Layer(last))));
        assert_eq!(decode(3, 4), Some(Delta::single(Layer(4))));
        assert_eq!(decode(4, 4), None);
        assert_eq!(decode(u32::MAX, 0), None);
    }

    #[test]
    fn view_with_too_many_ancestors_is_rejected() {
        let is_valid = |count| {
            let ancestors = vec![Ancestor { volume: VolumeId(Uuid::max()), layer: Layer(1) }; count];
            let scope = Scope::View(Arc::new(View { delta: Delta::single(Layer(2)), ancestors }));
            decode_exact::<Scope>(&to_bytes(&scope)) == Some(scope)
        };
        assert!(is_valid(ANCESTORS_MAX) && !is_valid(ANCESTORS_MAX + 1));
    }

    #[test]
    fn views_must_ascend() {
        let is_valid = |snapshots: [u32; 2], head| {
            let fields = ((snapshots.map(Layer).to_vec(), Some(Layer(head))), Lineage::Clone);
            decode_exact::<Retention>(&to_bytes(&fields)).is_some()
        };
        assert!(is_valid([1, 2], 3));
        assert!(!is_valid([2, 1], 3) && !is_valid([1, 1], 3) && !is_valid([1, 2], 2));
    }
}
