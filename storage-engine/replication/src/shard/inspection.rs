//! Finds out what each replica has for blocks that ordinary reads cannot serve, and how far a returning replica can be
//! trusted for them (PROTOCOL R27).

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Bug, World};
use ashlar_store::lane::{Head, ReadData};
use ashlar_store::{Blocks, Checksum, Delta, Layer};

use super::evidence::{BlockState, StoredBlock};
use super::state::ShardState;
use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::peer::{Peer, PeerError};
use crate::range_lock::RangeLock;
use crate::standing::{LostBlock, Standing};

/// Number of times that a single block is read before it counts as unreadable. A resync makes that verdict permanent.
const READ_ATTEMPTS: usize = 3;

/// One replica's blocks in an inspected range.
pub(super) struct Inspection<P> {
    pub(super) member: Rc<Member<P>>,
    /// The replica's role when it was read.
    pub(super) role: Role,
    range: Blocks,
    blocks: Vec<StoredBlock>,
}

impl<P> Inspection<P> {
    /// Returns the block with this index in the extent.
    pub(super) fn block(&self, block: u32) -> &StoredBlock {
        &self.blocks[(block - self.range.first()) as usize]
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Reads and classifies each block of `range` on `member`. `lock` must be exclusive.
    ///
    /// # Errors
    /// Fails only if the replica as a whole has failed.
    pub(super) async fn inspect(
        self: &Rc<Self>,
        member: &Rc<Member<P>>,
        lock: &RangeLock,
        extent: DeltaExtent,
        range: Blocks,
    ) -> Result<Inspection<P>, PeerError> {
        debug_assert!(self.is_exclusive(lock, extent.index, range), "blocks do not change between the reads");
        let role = member.role();
        let mut blocks = Vec::new();
        match self.classify(member, lock, extent, range).await? {
            Some(all) => blocks = all,
            None => {
                let stored = match self.checksums(member, lock, extent).await {
                    Err(error) if error.bad_blocks(range).is_none() => return Err(error),
                    result => result.ok(),
                };
                for block in range.singles() {
                    let unreadable = || StoredBlock {
                        state: BlockState::Unreadable,
                        stored: stored.as_ref().map_or(Checksum::LOST, |all| all[block.first() as usize]),
                        bytes: vec![0; BLOCK_BYTES].into(),
                        checksummer: self.checksummer.for_extent(extent.index),
                        index: block.first(),
                    };
                    let mut found = None;
                    for _ in 0..READ_ATTEMPTS {
                        found = self.classify(member, lock, extent, block).await?;
                        if found.is_some() {
                            break;
                        }
                    }
                    blocks.push(found.and_then(|mut one| one.pop()).unwrap_or_else(unreadable));
                }
            }
        }
        debug_assert_eq!(blocks.len(), range.count() as usize, "each block is classified");
        Ok(Inspection { member: Rc::clone(member), role, range, blocks })
    }

    /// Classifies a range with at most two reads. Returns `None` if they cannot tell its blocks apart: a device error
    /// does not name the bad sector, and the two reads may disagree.
    async fn classify(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        extent: DeltaExtent,
        range: Blocks,
    ) -> Result<Option<Vec<StoredBlock>>, PeerError> {
        let inconclusive =
            |error: PeerError| if error.bad_blocks(range).is_some() { Ok(None) } else { Err(error) };
        let bad = match self.read_from(member, lock, extent.scope(), extent.index, range).await {
            Ok(ReadData::Zeroes | ReadData::Buffer(_)) => Vec::new(),
            Err(PeerError::Mismatch { blocks, .. }) => blocks,
            Err(error) => return inconclusive(error),
        };
        let read = member.peer.read_unverified(extent.scope(), extent.index, range);
        let (data, checksums) = match self.call(member, lock, read).await {
            Ok(unverified) => unverified,
            Err(error) => return inconclusive(error),
        };
        let checksummer = self.checksummer.for_extent(extent.index);
        let mut blocks = Vec::new();
        for ((block, bytes), stored) in
            (range.first()..).zip(data.as_chunks::<BLOCK_BYTES>().0).zip(checksums)
        {
            let actual = checksummer.checksum(block, bytes);
            let state = match stored {
                Checksum::LOST => BlockState::Corrupt,
                _ if stored == actual || !stored.has_data() && !bad.contains(&block) => {
                    BlockState::Valid(self.content(extent, stored))
                }
                _ if stored == actual.withheld() => BlockState::Withheld,
                _ if range.count() > 1 && !bad.contains(&block) => return Ok(None),
                _ => BlockState::Corrupt,
            };
            blocks.push(StoredBlock { state, stored, bytes: bytes[..].into(), checksummer, index: block });
        }
        Ok((blocks.len() == range.count() as usize).then_some(blocks))
    }

    /// Inspects each of `members`, and reports and omits those that fail.
    pub(super) async fn inspect_all(
        self: &Rc<Self>,
        members: impl IntoIterator<Item = Rc<Member<P>>>,
        lock: &RangeLock,
        extent: DeltaExtent,
        range: Blocks,
    ) -> Vec<Inspection<P>> {
        let mut inspections = Vec::new();
        for member in members {
            match self.inspect(&member, lock, extent, range).await {
                Ok(inspection) => inspections.push(inspection),
                Err(error) => self.member_failed(&member, error),
            }
        }
        inspections
    }

    /// Returns the standing of each inspected replica for `block`.
    pub(super) fn standings(
        &self,
        inspections: &[Inspection<P>],
        extent: DeltaExtent,
        block: u32,
    ) -> Vec<Standing> {
        let history = &self.group.history;
        let delta =
            extent.delta.or_else(|| history.delta_of(Layer::BASE)).unwrap_or(Delta::single(Layer::BASE));
        let mut in_sync = inspections.iter().filter(|inspection| inspection.role.is_required());
        let single = Blocks::new(block, 1).expect("an inspected block is within its extent");
        let lost = LostBlock {
            delta,
            extent: extent.index,
            block,
            may_be_flattened: delta.is_base() && self.group.is_flattening.get(),
            is_unseen: delta.last() >= history.opened_in && self.damage.has_unseen(extent.index, single),
            is_frozen: history.head() != Head::Live(delta.last()),
            has_checksum: in_sync.any(|inspection| inspection.block(block).stored != Checksum::LOST),
        };
        let standing = |Inspection { member, role, .. }: &Inspection<P>| {
            if role.is_required() {
                Standing::InSync
            } else if self.world.bug(Bug::TrustOutdatedReplica) {
                Standing::Current
            } else {
                member.proofs.borrow().standing(lost)
            }
        };
        inspections.iter().map(standing).collect()
    }
}
