//! What nodes say to each other about replicas.

use ashlar_store::lane::{Order, Origin};
use ashlar_store::{Blocks, EXTENT_BLOCKS, Stored, Version};
use uuid::Uuid;

use super::code::{Coded, coded};
use crate::digest::Digest;
use crate::membership::ReplicaId;
use crate::peer::{Checksums, PeerError, Report};

/// Version of the replication protocol. A peer with another version is rejected.
pub(crate) const PROTOCOL: u32 = 2;

/// The first message, by whoever connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) protocol: u32,
    pub(crate) cluster: Uuid,
    pub(crate) node: Uuid,
    /// The process: a node that was started again is another one (PROTOCOL R3).
    pub(crate) instance: Uuid,
    /// Which of its cores: each has a session of its own with every core that it needs.
    pub(crate) core: u16,
}

/// The answer to [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Greeting {
    /// Everything of the sessions before this one has ended.
    Welcome { instance: Uuid },
    /// No session with such a one.
    Refused { why: String },
}

/// One shard of a replica, as the target of an epoch sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) volume: Uuid,
    pub(crate) replica: ReplicaId,
    pub(crate) shard: u32,
    /// Of the target that asks. Any other but the present one is refused.
    pub(crate) epoch: u32,
}

/// Everything after the greeting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// Promise again that nobody else can take over (PROTOCOL R12).
    Renew,
    /// Take no orders any more that are older than this target epoch (PROTOCOL R1, R6), and say which of these shards
    /// of replicas are there.
    TakeOver { volume: Uuid, epoch: u32, shards: Vec<(ReplicaId, u32)> },
    /// The target of this epoch serves nothing any more: its promises need not be kept (PROTOCOL R13, R16).
    Release { volume: Uuid, epoch: u32 },
    /// Something about a replica.
    Ask { address: Address, question: Question },
}

/// See [`crate::Peer`], whose operations these are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Question {
    Report,
    Apply {
        extent: u32,
        version: Version,
        origin: Origin,
        order: Order,
        change: Change,
    },
    Read {
        extent: u32,
        blocks: Blocks,
    },
    ReadUnverified {
        extent: u32,
        blocks: Blocks,
    },
    Checksums {
        extent: u32,
    },
    Digest {
        extent: u32,
        blocks: Blocks,
    },
    /// Not answered.
    Committed {
        version: Version,
    },
    SetBase {
        base: Option<Version>,
    },
    SetSingle {
        single: bool,
    },
    Flush,
    Forget,
}

/// What becomes of some blocks. The bytes of a write travel beside it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Write { blocks: Blocks, checksums: Checksums },
    Zero { blocks: Blocks },
    Free,
    Empty,
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    Done,
    Failed {
        error: PeerError,
    },
    /// The promise holds, but not for volumes that were taken over, under these epochs (PROTOCOL R13).
    Renewed {
        fenced: Vec<(Uuid, u32)>,
    },
    /// By which process, and for each shard whether it is volatile. `None`: it is not there.
    Taken {
        instance: Uuid,
        shards: Vec<Option<bool>>,
    },
    Report {
        report: Report,
    },
    Zeroes,
    /// The bytes travel beside it.
    Bytes,
    /// The same, with the checksums that they should have.
    Unverified {
        sums: Vec<Stored>,
    },
    Checksums {
        sums: Box<[Stored; EXTENT_BLOCKS as usize]>,
    },
    Digest {
        digest: Digest,
    },
}

/// A request or an answer, with the number by which they belong together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Numbered<T> {
    pub(crate) id: u64,
    pub(crate) body: T,
}

coded!(struct Hello { protocol, cluster, node, instance, core });
coded!(enum Greeting { 0 => Welcome { instance }, 1 => Refused { why } });
coded!(struct Address { volume, replica, shard, epoch });
coded!(enum Request {
    0 => Renew,
    1 => TakeOver { volume, epoch, shards },
    2 => Release { volume, epoch },
    3 => Ask { address, question },
});
coded!(enum Question {
    0 => Report,
    1 => Apply { extent, version, origin, order, change },
    2 => Read { extent, blocks },
    3 => ReadUnverified { extent, blocks },
    4 => Checksums { extent },
    5 => Digest { extent, blocks },
    6 => Committed { version },
    7 => SetBase { base },
    8 => SetSingle { single },
    9 => Flush,
    10 => Forget,
});
coded!(enum Change { 0 => Write { blocks, checksums }, 1 => Zero { blocks }, 2 => Free, 3 => Empty });
coded!(enum Answer {
    0 => Done,
    1 => Failed { error },
    2 => Renewed { fenced },
    3 => Taken { instance, shards },
    4 => Report { report },
    5 => Zeroes,
    6 => Bytes,
    7 => Unverified { sums },
    8 => Checksums { sums },
    9 => Digest { digest },
});

impl<T: Coded> Coded for Numbered<T> {
    fn encode(&self, to: &mut Vec<u8>) {
        self.id.encode(to);
        self.body.encode(to);
    }

    fn decode(from: &mut &[u8]) -> Option<Self> {
        Some(Self { id: u64::decode(from)?, body: T::decode(from)? })
    }
}

/// The bytes of a message.
pub(crate) fn written(message: &impl Coded) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    message.encode(&mut bytes);
    bytes
}
