//! Messages are written as the first version wrote them: nodes of two versions that follow each other serve the same
//! volumes.
//!
//! `golden.txt` has a line for each: what it is, and its bytes.

use std::fmt::Write as _;

use ashlar_store::lane::{ExtentReport, Order, Origin, TailKind, TailRecord, Verdict};
use ashlar_store::{Blocks, EXTENT_BLOCKS, Stored, Version};
use smallvec::smallvec;
use uuid::Uuid;

use super::code::{Coded, whole};
use super::message::{
    Address, Answer, Change, Greeting, Hello, Numbered, PROTOCOL, Question, Request, written,
};
use crate::digest::Digest;
use crate::membership::ReplicaId;
use crate::peer::{Condition, PeerError, Report};

const VERSION: Version = Version { epoch: 3, sequence: 0x0102_0304_0506_0708 };

fn id(number: u128) -> Uuid {
    Uuid::from_u128(number << 64 | 0xff)
}

fn blocks() -> Blocks {
    Blocks::new(5, 2).expect("within an extent")
}

fn line<T: Coded + PartialEq + std::fmt::Debug>(text: &mut String, name: &str, message: &T) {
    let bytes = written(message);
    assert_eq!(whole::<T>(&bytes).as_ref(), Some(message), "{name} reads back");
    write!(text, "{name} ").expect("a string takes everything");
    bytes.iter().for_each(|byte| write!(text, "{byte:02x}").expect("a string takes everything"));
    text.push('\n');
}

fn questions() -> Vec<(&'static str, Question)> {
    let apply =
        |order, change| Question::Apply { extent: 7, version: VERSION, origin: Origin::Shard, order, change };
    let write = Change::Write { blocks: blocks(), checksums: smallvec![Stored(9), Stored(10)] };
    vec![
        ("report", Question::Report),
        ("write", apply(Order::Parallel, write)),
        ("zero", apply(Order::RecordFirst, Change::Zero { blocks: blocks() })),
        ("free", apply(Order::Parallel, Change::Free)),
        ("empty", apply(Order::Parallel, Change::Empty)),
        ("read", Question::Read { extent: 7, blocks: blocks() }),
        ("read-unverified", Question::ReadUnverified { extent: 7, blocks: blocks() }),
        ("checksums", Question::Checksums { extent: 7 }),
        ("digest", Question::Digest { extent: 7, blocks: Blocks::ALL }),
        ("committed", Question::Committed { version: VERSION }),
        ("set-base", Question::SetBase { base: Some(VERSION) }),
        ("set-single", Question::SetSingle { single: true }),
        ("flush", Question::Flush),
        ("forget", Question::Forget),
    ]
}

fn answers() -> Vec<(&'static str, Answer)> {
    let failed = |error| Answer::Failed { error };
    let cause = || "no".to_owned();
    let record = |kind| TailRecord { extent: 7, version: VERSION, origin: Origin::Copy, kind };
    let sums = vec![(Stored(9), Verdict::Valid), (Stored(10), Verdict::NotLanded)];
    let report = Report {
        condition: Condition::Incomplete,
        committed: VERSION,
        base: None,
        single: true,
        tail: vec![record(TailKind::Write { blocks: blocks(), sums }), record(TailKind::Empty)],
        extents: vec![ExtentReport { index: 7, last: VERSION, suspect: true }],
    };
    vec![
        ("done", Answer::Done),
        ("no-space", failed(PeerError::NoSpace { extent: 7 })),
        ("full", failed(PeerError::Full { cause: cause() })),
        ("device", failed(PeerError::Device { cause: cause() })),
        ("mismatch", failed(PeerError::Mismatch { extent: 7, blocks: vec![1], suspect: false })),
        ("bad-page", failed(PeerError::BadPage { extent: 7 })),
        ("stopped", failed(PeerError::Stopped { cause: cause() })),
        ("hung", failed(PeerError::Hung)),
        ("gone", failed(PeerError::Gone)),
        ("fenced", failed(PeerError::Fenced { epoch: 4 })),
        ("renewed", Answer::Renewed { fenced: vec![(id(4), 2)] }),
        ("taken", Answer::Taken { instance: id(3), shards: vec![None, Some(true)] }),
        ("report", Answer::Report { report }),
        ("zeroes", Answer::Zeroes),
        ("bytes", Answer::Bytes),
        ("unverified", Answer::Unverified { sums: vec![Stored(9)] }),
        ("checksums", Answer::Checksums { sums: Box::new([Stored(9); EXTENT_BLOCKS as usize]) }),
        ("digest", Answer::Digest { digest: Digest([6; 16]) }),
    ]
}

#[test]
fn messages_are_written_as_ever() {
    let mut text = String::new();
    line(
        &mut text,
        "hello",
        &Hello { protocol: PROTOCOL, cluster: id(1), node: id(2), instance: id(3), core: 7 },
    );
    line(&mut text, "welcome", &Greeting::Welcome { instance: id(3) });
    line(&mut text, "refused", &Greeting::Refused { why: "no".to_owned() });
    let address = Address { volume: id(4), replica: ReplicaId(id(5)), shard: 6, epoch: 3 };
    let mut ask = |name: &str, body| line(&mut text, name, &Numbered { id: 1 << 40, body });
    ask("renew", Request::Renew);
    ask("take-over", Request::TakeOver { volume: id(4), epoch: 4, shards: vec![(ReplicaId(id(5)), 6)] });
    ask("release", Request::Release { volume: id(4), epoch: 4 });
    for (name, question) in questions() {
        ask(&format!("ask-{name}"), Request::Ask { address, question });
    }
    for (name, body) in answers() {
        line(&mut text, &format!("answer-{name}"), &Numbered { id: 2, body });
    }
    // A new message belongs there as it is shown here.
    for (written, golden) in text.lines().zip(include_str!("golden.txt").lines()) {
        assert_eq!(written, golden);
    }
    assert_eq!(text.lines().count(), include_str!("golden.txt").lines().count(), "{text}");
}
