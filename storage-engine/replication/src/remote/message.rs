//! Messages of the replication protocol.

use ashlar_io::{CoreId, Instance, NodeId, PrimaryEpoch, VolumeId};
use ashlar_store::lane::{Footprint, Origin, Retention, ViewUsage};
use ashlar_store::qos::{Direction, Reservation, Urgency};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, ShardId, ShardIndex, Version};
use uuid::Uuid;

use super::codec::{Codec, decode_exact, impl_codec};
use crate::digest::Digest;
use crate::membership::ReplicaId;
use crate::peer::{
    ChangedBlocks, Checksums, Inventory, PeerError, ReclaimFrom, ReclaimStep, ReplicaReport, Scope, Tracking,
};

/// Version of the replication protocol. A peer with another version is rejected.
pub(crate) const PROTOCOL: u32 = 4;

/// The handshake, sent first by the connecting side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) protocol: u32,
    pub(crate) cluster: Uuid,
    pub(crate) node: NodeId,
    /// Process instance ID, which changes on every restart (PROTOCOL R3).
    pub(crate) instance: Instance,
    /// Index of the connecting core. Each core has one session per peer node (PROTOCOL M4).
    pub(crate) core: CoreId,
}

/// Set in [`Hello::core`] for a connection that a core has in addition to its session, and that carries only small
/// messages. With the index of a real core, the server would end the session of that core.
const AUXILIARY_CORE: u16 = 1 << 15;

impl Hello {
    /// Returns the handshake for the lease connection of the same session (PROTOCOL R35).
    pub(crate) fn for_leases(self) -> Self {
        Self { core: CoreId(self.core.0 | AUXILIARY_CORE), ..self }
    }
}

/// Returns whether the connection of [`Hello::core`] carries only leases or probes.
pub(crate) fn is_auxiliary(core: CoreId) -> bool {
    core.0 & AUXILIARY_CORE != 0
}

/// The response to [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HelloResponse {
    /// The session is established, and all requests of earlier sessions have finished.
    Accepted { instance: Instance },
    /// The server rejected the session.
    Rejected { reason: String },
}

/// A shard replica and the core that runs its lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardLocation {
    pub replica: ReplicaId,
    /// Index of the shard in its segment.
    pub shard: ShardIndex,
    /// Index of the core on the replica's node.
    pub core: CoreId,
}

/// Identifies a shard replica within its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShardKey {
    pub(crate) replica: ReplicaId,
    /// Index of the shard in its segment.
    pub(crate) shard: ShardIndex,
}

impl ShardKey {
    pub(crate) fn new(replica: ReplicaId, shard: ShardId) -> Self {
        Self { replica, shard: shard.index }
    }
}

impl ShardLocation {
    pub(crate) fn key(self) -> ShardKey {
        ShardKey { replica: self.replica, shard: self.shard }
    }
}

/// Identifies the replica shard that a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) volume: VolumeId,
    pub(crate) replica: ReplicaId,
    pub(crate) shard: ShardIndex,
    /// The sender's primary epoch. Requests with any epoch but the current one are rejected.
    pub(crate) epoch: PrimaryEpoch,
}

impl Address {
    pub(crate) fn key(self) -> ShardKey {
        ShardKey { replica: self.replica, shard: self.shard }
    }
}

/// A request from a primary, sent after the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// Renews the lease, without which the primary cannot complete reads (PROTOCOL R12).
    Renew,
    /// Does nothing, and ignores its payload. Measures the link (CONTROL C19).
    Ping,
    /// Returns its payload. Shows that large messages pass in both directions (CONTROL C53).
    Echo,
    /// Measures the queues on the way, and reports what the previous probe has found (PROTOCOL Q3).
    Probe { previous_delay_us: Option<u32> },
    /// Fences primaries older than `epoch` (PROTOCOL R1, R6) and looks up `shards`.
    TakeOver { volume: VolumeId, epoch: PrimaryEpoch, shards: Vec<ShardLocation> },
    /// Releases the lease on a volume that the primary of `epoch` has stopped serving (PROTOCOL R13).
    Release { volume: VolumeId, epoch: PrimaryEpoch },
    /// Performs an operation on one replica shard. Operations that do not address blocks ignore `scope`.
    Shard { address: Address, scope: Scope, request: ShardRequest },
    /// Applies an update to one replica shard. Write data is sent as the message payload.
    Apply { address: Address, update: UpdateHeader },
}

impl Request {
    /// Returns the shard replica that the request goes to, if it goes to one.
    pub(crate) fn address(&self) -> Option<&Address> {
        match self {
            Self::Shard { address, .. } | Self::Apply { address, .. } => Some(address),
            Self::Renew
            | Self::Ping
            | Self::Echo
            | Self::Probe { .. }
            | Self::TakeOver { .. }
            | Self::Release { .. } => None,
        }
    }
}

/// Wire form of the [`crate::Peer`] operations other than updates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ShardRequest {
    Report,
    Read { extent: ExtentIndex, blocks: Blocks },
    ReadUnverified { extent: ExtentIndex, blocks: Blocks },
    Checksums { extent: ExtentIndex },
    Digest { extent: ExtentIndex, blocks: Blocks },
    SetBase { base: Option<Version> },
    Flush,
    Delete,
    ReadInternal { extent: ExtentIndex, blocks: Blocks },
    ReserveBackground { bytes: u32, urgency: Urgency },
    ReserveNetwork { direction: Direction, bytes: u32, urgency: Urgency },
    Inventory,
    Settle,
    Reclaim { retention: Retention, from: ReclaimFrom },
    ScrubMetadata,
    Usage { retention: Retention },
    Footprint { head: Option<Delta> },
    TrackChanges { tracking: Tracking },
    ChangedBlocks { extent: ExtentIndex },
}

impl ShardRequest {
    /// Returns the index of the extent that the request addresses.
    pub(crate) fn extent(&self) -> Option<ExtentIndex> {
        match *self {
            Self::Read { extent, .. }
            | Self::ReadUnverified { extent, .. }
            | Self::Checksums { extent }
            | Self::ChangedBlocks { extent }
            | Self::Digest { extent, .. }
            | Self::ReadInternal { extent, .. } => Some(extent),
            Self::Report
            | Self::SetBase { .. }
            | Self::Flush
            | Self::Delete
            | Self::ReserveBackground { .. }
            | Self::ReserveNetwork { .. }
            | Self::TrackChanges { .. }
            | Self::Inventory
            | Self::Settle
            | Self::Reclaim { .. }
            | Self::ScrubMetadata
            | Self::Usage { .. }
            | Self::Footprint { .. } => None,
        }
    }
}

/// Wire form of a [`crate::peer::Update`], without its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UpdateHeader {
    pub(crate) extent: ExtentIndex,
    pub(crate) delta: Option<Delta>,
    pub(crate) version: Version,
    pub(crate) origin: Origin,
    pub(crate) change: Change,
}

/// Wire form of a [`crate::peer::UpdateKind`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Write { blocks: Blocks, checksums: Checksums },
    Zero { blocks: Blocks },
    Free,
    Empty,
    Erase { blocks: Blocks },
}

/// Whether a power loss can discard what a shard's device has accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteCache {
    Durable,
    Volatile,
}

/// The response to a [`Request`]. Large variants are boxed, because every call has space for a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Response {
    Done,
    Failed {
        error: PeerError,
    },
    /// The lease was renewed, except for the listed volumes, which were taken over under the given epochs (PROTOCOL
    /// R13).
    Renewed {
        fenced: Vec<(VolumeId, PrimaryEpoch)>,
    },
    /// The takeover succeeded. `shards` has an entry for each requested shard, which is `None` if it was not found.
    TakenOver {
        instance: Instance,
        shards: Vec<Option<WriteCache>>,
    },
    Report {
        report: Box<ReplicaReport>,
    },
    Zeroes,
    /// The read data is in the message payload.
    Bytes,
    /// The unverified data is in the message payload, and `sums` are its stored checksums.
    Unverified {
        sums: Vec<Checksum>,
    },
    Checksums {
        sums: Box<[Checksum; EXTENT_BLOCKS as usize]>,
    },
    Digest {
        digest: Digest,
    },
    Reserved {
        reservation: Reservation,
    },
    Inventory {
        inventory: Box<Inventory>,
    },
    Reclaimed {
        step: ReclaimStep,
    },
    MetadataScrubbed {
        corrupt: u64,
    },
    Usage {
        usage: Vec<ViewUsage>,
    },
    Footprint {
        footprint: Footprint,
    },
    ChangedBlocks {
        changes: Option<Box<ChangedBlocks>>,
    },
    Probed {
        /// Whether the node limits background traffic.
        is_limiting: bool,
    },
}

/// The commit watermark of a replica shard (PROTOCOL S1). It has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub(crate) address: Address,
    pub(crate) version: Version,
}

/// The number of calls that a session has started before a given one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct CallSequence(pub(crate) u64);

/// Correlates a response with its request. The server only echoes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallId {
    pub(crate) sequence: CallSequence,
    /// Index in the session's table of calls. Slots are reused.
    pub(crate) slot: u32,
}

/// A request or response with its correlation ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Envelope<T> {
    pub(crate) id: CallId,
    pub(crate) body: T,
}

impl_codec!(struct Hello { protocol, cluster, node, instance, core });
impl_codec!(enum HelloResponse { 0 => Accepted { instance }, 1 => Rejected { reason } });
impl_codec!(struct Address { volume, replica, shard, epoch });
impl_codec!(struct Watermark { address, version });
impl_codec!(struct ChangedBlocks { since, blocks });
impl_codec!(struct CallId { sequence, slot });
impl_codec!(struct ShardLocation { replica, shard, core });
impl_codec!(enum Request {
    0 => Renew,
    1 => TakeOver { volume, epoch, shards },
    2 => Release { volume, epoch },
    3 => Shard { address, scope, request },
    4 => Ping,
    5 => Apply { address, update },
    10 => Probe { previous_delay_us },
    11 => Echo,
});
// Tags from 128 on are reserved for the scope that precedes the request.
impl_codec!(enum ShardRequest {
    0 => Report,
    2 => Read { extent, blocks },
    3 => ReadUnverified { extent, blocks },
    4 => Checksums { extent },
    5 => Digest { extent, blocks },
    7 => SetBase { base },
    9 => Flush,
    10 => Delete,
    20 => ReadInternal { extent, blocks },
    21 => ReserveBackground { bytes, urgency },
    22 => Inventory,
    23 => Settle,
    24 => Reclaim { retention, from },
    25 => ScrubMetadata,
    26 => Usage { retention },
    27 => Footprint { head },
    30 => TrackChanges { tracking },
    31 => ChangedBlocks { extent },
    32 => ReserveNetwork { direction, bytes, urgency },
});
impl_codec!(struct UpdateHeader { extent, delta, version, origin, change });
impl_codec!(enum Change {
    0 => Write { blocks, checksums },
    1 => Zero { blocks },
    2 => Free,
    3 => Empty,
    4 => Erase { blocks },
});
impl_codec!(enum Tracking { 0 => Off, 1 => On });
impl_codec!(enum WriteCache { 0 => Durable, 1 => Volatile });
impl_codec!(enum Direction { 0 => Sent, 1 => Received });
impl_codec!(enum Urgency { 0 => LastReplica, 1 => Resync, 2 => Maintenance });
impl_codec!(enum Reservation { 0 => Granted { delay_us }, 1 => Denied });
impl_codec!(enum Response {
    0 => Done,
    1 => Failed { error },
    2 => Renewed { fenced },
    3 => TakenOver { instance, shards },
    4 => Report { report },
    5 => Zeroes,
    6 => Bytes,
    7 => Unverified { sums },
    8 => Checksums { sums },
    9 => Digest { digest },
    20 => Reserved { reservation },
    21 => Inventory { inventory },
    22 => Reclaimed { step },
    23 => MetadataScrubbed { corrupt },
    24 => Usage { usage },
    25 => Footprint { footprint },
    27 => ChangedBlocks { changes },
    28 => Probed { is_limiting },
});

impl Codec for CallSequence {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        self.0.encode(to);
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        u64::decode(from).map(Self)
    }
}

impl<T: Codec> Codec for Envelope<T> {
    #[inline]
    fn encode(&self, to: &mut Vec<u8>) {
        self.id.encode(to);
        self.body.encode(to);
    }

    #[inline]
    fn decode(from: &mut &[u8]) -> Option<Self> {
        Some(Self { id: CallId::decode(from)?, body: T::decode(from)? })
    }
}

/// Appends the header of a message that follows the handshake: a list of notices, then an optional request or response.
///
/// A primary's notices are [`Watermark`]s. A server's are the [`CallId`]s of the calls whose response is
/// [`Response::Done`], so that one message acknowledges a whole batch of updates. A server's message with neither is a
/// *receipt*, which only shows that requests are arriving (PROTOCOL R35).
#[inline]
pub(crate) fn encode_header<Notice: Codec, Body: Codec>(
    notices: impl ExactSizeIterator<Item = Notice>,
    envelope: Option<&Envelope<Body>>,
    to: &mut Vec<u8>,
) {
    (notices.len() as u32).encode(to);
    for notice in notices {
        notice.encode(to);
    }
    envelope.is_some().encode(to);
    if let Some(envelope) = envelope {
        envelope.encode(to);
    }
}

/// A header that [`encode_header`] cannot have produced.
#[derive(Debug)]
pub(crate) struct MalformedHeader;

/// Decodes the output of [`encode_header`]: passes each notice to `apply` and returns the request or response.
#[inline]
pub(crate) fn decode_header<Notice: Codec, Body: Codec>(
    mut header: &[u8],
    mut apply: impl FnMut(Notice),
) -> Result<Option<Envelope<Body>>, MalformedHeader> {
    for _ in 0..u32::decode(&mut header).ok_or(MalformedHeader)? {
        apply(Notice::decode(&mut header).ok_or(MalformedHeader)?);
    }
    decode_exact(header).ok_or(MalformedHeader)
}

pub(crate) fn to_bytes(message: &impl Codec) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    message.encode(&mut bytes);
    bytes
}
