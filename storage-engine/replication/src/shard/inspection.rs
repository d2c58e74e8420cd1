//! Finds out what each replica has for blocks that ordinary reads cannot serve, and how far a returning replica can be
//! trusted for them (PROTOCOL R26, R27).

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, Checksum, Layer};

use super::ShardState;
use super::evidence::{BlockState, Standing, StoredBlock};
use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::peer::{Peer, PeerError};
use crate::range_lock::RangeLock;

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
                        actual: Checksum::LOST,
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
    /// does not name the bad sector, and a mismatch counts as suspect only if all its blocks are.
    async fn classify(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        extent: DeltaExtent,
        range: Blocks,
    ) -> Result<Option<Vec<StoredBlock>>, PeerError> {
        let inconclusive =
            |error: PeerError| if error.bad_blocks(range).is_some() { Ok(None) } else { Err(error) };
        let (bad, is_suspect) = match self.read_from(member, lock, extent.scope(), extent.index, range).await
        {
            Ok(ReadData::Zeroes | ReadData::Buffer(_)) => (Vec::new(), false),
            Err(PeerError::Mismatch { blocks, suspect, .. }) => (blocks, suspect),
            Err(error) => return inconclusive(error),
        };
        let read = member.peer.read_unverified(extent.scope(), extent.index, range);
        let (data, checksums) = match self.call(member, lock, read).await {
            Ok(unverified) => unverified,
            Err(error) => return inconclusive(error),
        };
        let checksummer = self.checksummer.for_extent(extent.index);
        let mut blocks = Vec::new();
        for ((block, bytes), stored) in (range.first()..).zip(data.chunks_exact(BLOCK_BYTES)).zip(checksums) {
            let actual = checksummer.checksum(block, bytes);
            let state = match stored {
                Checksum::LOST => BlockState::Corrupt,
                _ if stored == actual.withheld() => BlockState::Withheld,
                _ if stored == actual || !stored.has_data() && !bad.contains(&block) => {
                    BlockState::Valid(self.content(extent, stored))
                }
                _ if is_suspect && bad.contains(&block) => BlockState::Suspect,
                _ if range.count() > 1 => return Ok(None),
                _ => BlockState::Corrupt,
            };
            blocks.push(StoredBlock { state, stored, bytes: bytes.into(), actual });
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
    ///
    /// A returning replica is current if the extent has not changed since it left. It is also current if an
    /// in-sync replica has not touched the block since its own crash, and had nothing then that the returning replica
    /// does not have. That is the case after a power cut from which one node boots later than the other. Finally,
    /// if the in-sync replicas have lost all record of the block, one that was in sync until the takeover is current
    /// unless a host has since written the extent or seen the block.
    pub(super) async fn standings(
        self: &Rc<Self>,
        inspections: &[Inspection<P>],
        lock: &RangeLock,
        extent: DeltaExtent,
        block: u32,
    ) -> Vec<Standing> {
        let mut provenances = Vec::new();
        if inspections.iter().any(|inspection| !inspection.role.is_required()) {
            for Inspection { member, .. } in inspections.iter().filter(|inspection| {
                inspection.role.is_required() && inspection.block(block).state == BlockState::Suspect
            }) {
                let provenance = self.call(member, lock, member.peer.provenance(extent.index, block)).await;
                provenances.extend(provenance.ok().flatten());
            }
        }
        let delta = extent.delta.or_else(|| self.group.history.delta_of(Layer::BASE));
        let mut in_sync = inspections.iter().filter(|inspection| inspection.role.is_required());
        // The verification of the head says nothing about older snapshots, which are equal on all replicas anyway.
        let is_older_snapshot = delta.is_some_and(|delta| {
            delta.last() < self.group.history.opened_in && !self.may_be_suspect(delta.last())
        });
        let is_unexposed = is_older_snapshot
            || Blocks::new(block, 1).is_some_and(|block| self.suspects.contains(extent.index, block));
        let is_unknown =
            is_unexposed && in_sync.all(|inspection| inspection.block(block).stored == Checksum::LOST);
        let standing = |inspection @ Inspection { member, role, .. }: &Inspection<P>| {
            let history = member.history.borrow();
            let is_in =
                |extents: &BTreeSet<_>| delta.is_some_and(|delta| extents.contains(&(delta, extent.index)));
            // An unrecorded write of older contents also looks like missing data, but does so on both replicas.
            let stored = inspection.block(block).stored;
            let is_confirmed = inspections
                .iter()
                .any(|other| other.role.is_required() && other.block(block).actual == stored);
            let has_data =
                |provenance| is_confirmed || !history.lacks_data(provenance, extent, block, stored);
            let is_current = is_in(&history.unchanged)
                || is_unknown && is_in(&history.unwritten_since_open)
                || provenances.iter().any(|provenance| history.covers(provenance) && has_data(provenance))
                || self.world.bug(Bug::TrustOutdatedReplica);
            if role.is_required() {
                Standing::InSync
            } else if is_current {
                Standing::Current
            } else {
                Standing::Unknown
            }
        };
        inspections.iter().map(standing).collect()
    }
}
