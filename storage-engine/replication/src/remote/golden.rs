//! Golden test of the wire format, which must stay stable because releases with the same protocol version replicate
//! to each other during a rolling upgrade.
//!
//! Each line of `golden.txt` has a message name and its encoding in hex.

use std::fmt::Write as _;
use std::sync::Arc;

use ashlar_io::{CoreId, Instance, NodeId, PrimaryEpoch, VolumeId};
use ashlar_store::format::{Tag, TagKind};
use ashlar_store::lane::{
    ExtentReport, Footprint, Head, LayerUpdate, Lineage, Origin, Reclaimed, Retention, TailKind, TailRecord,
    Verdict, ViewUsage,
};
use ashlar_store::qos::{Direction, Reservation, Urgency};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Layer, ShardIndex, Version};
use uuid::Uuid;

use super::codec::{Codec, decode_exact};
use super::message::{
    Address, CallId, CallSequence, Change, Envelope, Hello, HelloResponse, PROTOCOL, Request, Response,
    ShardRequest, UpdateHeader, Watermark, WriteCache, encode_header, to_bytes,
};
use crate::digest::Digest;
use crate::membership::ReplicaId;
use crate::peer::{
    Ancestor, Condition, Inventory, PeerError, ReclaimFrom, ReclaimStep, ReplicaReport, Scope, Tracking, View,
};
use crate::{BlockSet, ChangedBlocks};

const VERSION: Version = Version { epoch: PrimaryEpoch(3), sequence: 0x0102_0304_0506_0708 };
const CALL: CallId = CallId { sequence: CallSequence(1 << 40), slot: 2 };

fn id(number: u128) -> Uuid {
    Uuid::from_u128(number << 64 | 0xff)
}

fn blocks() -> Blocks {
    Blocks::new(5, 2).expect("block range fits in an extent")
}

fn line<T: Codec + PartialEq + std::fmt::Debug>(text: &mut String, name: &str, message: &T) {
    let bytes = to_bytes(message);
    assert_eq!(decode_exact::<T>(&bytes).as_ref(), Some(message), "{name} round-trips");
    write!(text, "{name} ").expect("write to string");
    for byte in &bytes {
        write!(text, "{byte:02x}").expect("write to string");
    }
    text.push('\n');
}

fn updates() -> Vec<(&'static str, UpdateHeader)> {
    let plain = |change| UpdateHeader {
        extent: ExtentIndex(7),
        delta: None,
        version: VERSION,
        origin: Origin::Shard,
        change,
    };
    let delta = Delta::new(Some(Layer(1)), Layer(4));
    let erase = |origin| UpdateHeader { delta, origin, ..plain(Change::Erase { blocks: blocks() }) };
    let checksums = [Checksum(9), Checksum(10)].into_iter().collect();
    vec![
        ("write", plain(Change::Write { blocks: blocks(), checksums })),
        ("zero", plain(Change::Zero { blocks: blocks() })),
        ("free", plain(Change::Free)),
        ("empty", plain(Change::Empty)),
        ("erase", erase(Origin::Copy)),
        ("equalize", erase(Origin::Equalization)),
    ]
}

fn shard_requests() -> Vec<(&'static str, ShardRequest)> {
    vec![
        ("report", ShardRequest::Report),
        ("read", ShardRequest::Read { extent: ExtentIndex(7), blocks: blocks() }),
        ("read-unverified", ShardRequest::ReadUnverified { extent: ExtentIndex(7), blocks: blocks() }),
        ("checksums", ShardRequest::Checksums { extent: ExtentIndex(7) }),
        ("digest", ShardRequest::Digest { extent: ExtentIndex(7), blocks: Blocks::ALL }),
        ("set-base", ShardRequest::SetBase { base: Some(VERSION) }),
        ("flush", ShardRequest::Flush),
        ("forget", ShardRequest::Delete),
        ("read-internal", ShardRequest::ReadInternal { extent: ExtentIndex(7), blocks: blocks() }),
        ("reserve-background", ShardRequest::ReserveBackground { bytes: 9, urgency: Urgency::Resync }),
        (
            "reserve-network",
            ShardRequest::ReserveNetwork {
                direction: Direction::Received,
                bytes: 9,
                urgency: Urgency::Resync,
            },
        ),
    ]
}

fn responses() -> Vec<(&'static str, Response)> {
    let failed = |error| Response::Failed { error };
    let cause = || "no".to_owned();
    let record = |kind| TailRecord { extent: ExtentIndex(7), version: VERSION, origin: Origin::Copy, kind };
    let sums = vec![(Checksum(9), Verdict::Valid), (Checksum(10), Verdict::NotLanded)];
    let report = ReplicaReport {
        is_read_only: true,
        has_unflushable_updates: true,
        condition: Condition::Incomplete,
        committed: VERSION,
        base: None,
        tail: vec![record(TailKind::Write { blocks: blocks(), checksums: sums }), record(TailKind::Empty)],
        extents: vec![ExtentReport { index: ExtentIndex(7), last: VERSION, is_uncertain: true }],
    };
    vec![
        ("done", Response::Done),
        ("no-space", failed(PeerError::NoSpace { extent: ExtentIndex(7), is_temporary: true })),
        ("full", failed(PeerError::Full { cause: cause() })),
        ("device", failed(PeerError::Device { cause: cause() })),
        ("mismatch", failed(PeerError::Mismatch { extent: ExtentIndex(7), blocks: vec![1] })),
        ("stopped", failed(PeerError::Stopped { cause: cause() })),
        ("hung", failed(PeerError::TimedOut)),
        ("gone", failed(PeerError::Detached)),
        ("fenced", failed(PeerError::Fenced { epoch: PrimaryEpoch(4) })),
        ("renewed", Response::Renewed { fenced: vec![(VolumeId(id(4)), PrimaryEpoch(2))] }),
        (
            "taken",
            Response::TakenOver { instance: Instance(id(3)), shards: vec![None, Some(WriteCache::Volatile)] },
        ),
        ("report", Response::Report { report: Box::new(report) }),
        ("zeroes", Response::Zeroes),
        ("bytes", Response::Bytes),
        ("unverified", Response::Unverified { sums: vec![Checksum(9)] }),
        ("checksums", Response::Checksums { sums: Box::new([Checksum(9); EXTENT_BLOCKS as usize]) }),
        ("digest", Response::Digest { digest: Digest([6; 16]) }),
        ("granted", Response::Reserved { reservation: Reservation::Granted { delay_us: 9 } }),
        ("denied", Response::Reserved { reservation: Reservation::Denied }),
        ("probed", Response::Probed { is_limiting: true }),
    ]
}

fn layer_requests() -> Vec<(&'static str, Scope, ShardRequest)> {
    let delta = Delta::new(Some(Layer(1)), Layer(4)).expect("delta has layers");
    let ancestors = vec![Ancestor { volume: VolumeId(id(8)), layer: Layer(2) }];
    let view = Scope::View(Arc::new(View { delta: Delta::through(Layer(4)), ancestors }));
    let retention = |head, lineage| Retention { snapshots: [Layer(1)].into(), head, lineage };
    let live = retention(Head::Live(Layer(4)), Lineage::Clone);
    vec![
        ("read-view", view, ShardRequest::Read { extent: ExtentIndex(7), blocks: blocks() }),
        ("inventory", Scope::Delta(delta), ShardRequest::Inventory),
        ("settle", Scope::Plain, ShardRequest::Settle),
        ("reclaim", Scope::Plain, ShardRequest::Reclaim { retention: live, from: ReclaimFrom::LastStep }),
        ("scrub-metadata", Scope::Plain, ShardRequest::ScrubMetadata),
        (
            "usage",
            Scope::Plain,
            ShardRequest::Usage { retention: retention(Head::Deleted, Lineage::Original) },
        ),
        ("footprint", Scope::Plain, ShardRequest::Footprint { head: None }),
        ("track-changes", Scope::Plain, ShardRequest::TrackChanges { tracking: Tracking::On }),
        ("changed-blocks", Scope::Plain, ShardRequest::ChangedBlocks { extent: ExtentIndex(3) }),
    ]
}

fn layer_responses() -> Vec<(&'static str, Response)> {
    let failed = |error| Response::Failed { error };
    let volume = VolumeId(id(8));
    let layer = Layer(2);
    let tag = Tag { kind: TagKind::Data, layer, index: ExtentIndex(7), blocks: blocks() };
    let inventory = Inventory {
        extents: vec![ExtentReport { index: ExtentIndex(7), last: VERSION, is_uncertain: true }],
        inherited: vec![ExtentIndex(3)],
        updates: vec![LayerUpdate { version: VERSION, tag, checksums: vec![Checksum(9), Checksum(10)] }],
    };
    let reclaimed = Reclaimed {
        released_cells: 1,
        moved_blocks: 2,
        freed_extents: 3,
        corrupt_blocks: 4,
        is_deferred: true,
    };
    let mut changes = ChangedBlocks { since: VERSION, blocks: BlockSet::default() };
    changes.blocks.add(blocks());
    let usage = vec![ViewUsage { layer, exclusive: 5, shared: 6 }];
    vec![
        (
            "inherited-mismatch",
            failed(PeerError::InheritedMismatch { volume, layer, extent: ExtentIndex(7) }),
        ),
        ("missing-ancestor", failed(PeerError::MissingAncestor { volume })),
        ("inventory", Response::Inventory { inventory: Box::new(inventory) }),
        ("reclaim-paused", Response::Reclaimed { step: ReclaimStep::Paused { blocks: 9 } }),
        ("reclaim-finished", Response::Reclaimed { step: ReclaimStep::Finished { reclaimed } }),
        ("metadata-scrubbed", Response::MetadataScrubbed { corrupt: 9 }),
        ("usage", Response::Usage { usage }),
        (
            "footprint",
            Response::Footprint { footprint: Footprint { held_blocks: 1, cells: 2, excess_extents: 3 } },
        ),
        ("changed-blocks", Response::ChangedBlocks { changes: Some(Box::new(changes)) }),
    ]
}

#[test]
fn encoding_matches_golden_file() {
    let mut text = String::new();
    line(
        &mut text,
        "hello",
        &Hello {
            protocol: PROTOCOL,
            cluster: id(1),
            node: NodeId(id(2)),
            instance: Instance(id(3)),
            core: CoreId(7),
        },
    );
    line(&mut text, "welcome", &HelloResponse::Accepted { instance: Instance(id(3)) });
    line(&mut text, "refused", &HelloResponse::Rejected { reason: "no".to_owned() });
    let address = Address {
        volume: VolumeId(id(4)),
        replica: ReplicaId(id(5)),
        shard: ShardIndex(6),
        epoch: PrimaryEpoch(3),
    };
    let mut add_request = |name: &str, body| line(&mut text, name, &Envelope { id: CALL, body });
    add_request("renew", Request::Renew);
    add_request("ping", Request::Ping);
    add_request("echo", Request::Echo);
    add_request("probe", Request::Probe { previous_delay_us: Some(9) });
    add_request(
        "take-over",
        Request::TakeOver {
            volume: VolumeId(id(4)),
            epoch: PrimaryEpoch(4),
            shards: vec![super::ShardLocation {
                replica: ReplicaId(id(5)),
                shard: ShardIndex(6),
                core: CoreId(7),
            }],
        },
    );
    add_request("release", Request::Release { volume: VolumeId(id(4)), epoch: PrimaryEpoch(4) });
    for (name, update) in updates() {
        add_request(&format!("apply-{name}"), Request::Apply { address, update });
    }
    for (name, request) in shard_requests() {
        add_request(&format!("ask-{name}"), Request::Shard { address, scope: Scope::Plain, request });
    }
    let watermark = Watermark { address, version: VERSION };
    let mut header = Vec::new();
    let message = (vec![watermark], Some(Envelope { id: CALL, body: Request::Renew }));
    encode_header([watermark].into_iter(), message.1.as_ref(), &mut header);
    assert_eq!(header, to_bytes(&message));
    line(&mut text, "request-header", &message);
    line(&mut text, "response-header", &(vec![CALL], Some(Envelope { id: CALL, body: Response::Zeroes })));
    for (name, body) in responses() {
        line(&mut text, &format!("answer-{name}"), &Envelope { id: CALL, body });
    }
    for (name, scope, request) in layer_requests() {
        let body = Request::Shard { address, scope, request };
        line(&mut text, &format!("request-{name}"), &Envelope { id: CALL, body });
    }
    for (name, body) in layer_responses() {
        line(&mut text, &format!("response-{name}"), &Envelope { id: CALL, body });
    }
    // For a new message, copy its line from the assertion output into `golden.txt`.
    for (actual, golden) in text.lines().zip(include_str!("golden.txt").lines()) {
        assert_eq!(actual, golden);
    }
    assert_eq!(text.lines().count(), include_str!("golden.txt").lines().count(), "{text}");
}
