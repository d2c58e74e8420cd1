//! Tests how damage is found, and what a restore that skips it returns (BACKUP B18).

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use ashlar_backup::{
    BLOCK_BYTES, BackupError, ChainMark, Chunk, ChunkId, Destination, Index, LOST_RANGES_MAX, Link,
    LostRanges, MERGE_BYTES, ReplayStep, RunId,
};
use futures_util::TryStreamExt as _;

use super::{KEY, Target, backup, files, open, put_run, put_sample, series, write};

/// The runs of three backups of 8 blocks: the attempt, the first block, and the blocks of each chunk.
/// A dot is a block that has not changed.
const RUNS: [(u64, u64, &[&str]); 7] = [
    (1, 0, &["aa"]),
    (1, 2, &["aa", "aa"]),
    (1, 6, &["aa"]),
    (2, 0, &[".b"]),
    (2, 2, &["..b"]),
    (2, 5, &["b.."]),
    (3, 0, &["...c", "...."]),
];

fn bytes(blocks: Range<u64>) -> Range<u64> {
    blocks.start * BLOCK_BYTES as u64..blocks.end * BLOCK_BYTES as u64
}

fn runs_directory(directory: &Path) -> PathBuf {
    directory.join(format!("volumes/db.1.{}/runs", series().id))
}

/// Stores [`RUNS`], and returns the end of each backup.
async fn put_chain(target: &Target) -> Vec<ChainMark> {
    target.initialize().await.expect("set up target");
    let series = series();
    let mut marks = Vec::new();
    let mut previous = None;
    let mut chain_bytes = 0;
    for (position, (attempt, mut block, contents)) in (0..).zip(RUNS) {
        let run = RunId { chain: 1, position, attempt };
        let mut chunks = Vec::new();
        for (number, text) in contents.iter().enumerate() {
            let start = block;
            let mut chunk = Chunk::default();
            for byte in text.bytes() {
                if byte != b'.' {
                    chunk.push(bytes(block..block + 1), &vec![byte; BLOCK_BYTES].into());
                }
                block += 1;
            }
            let stored = target.put_chunk(&series, ChunkId { run, number }, bytes(start..block), || chunk);
            let stored = stored.await.expect("store chunk");
            chain_bytes += stored.stored_bytes;
            chunks.push(stored.entry);
        }
        let head = target.put_index(&series, run, &Index { previous, chunks }).await.expect("store index");
        if block == 8 {
            marks.push(ChainMark { head: head.clone(), chain_bytes });
        }
        previous = Some(head);
    }
    marks
}

#[tokio::test]
async fn listings_reveal_each_lost_or_truncated_object_and_its_oldest_backup() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), Some(KEY)).await;
    let marks = put_chain(&target).await;
    let needed = files(&runs_directory(directory.path()));
    // Neither the run of an abandoned attempt nor that of another chain is damage.
    put_run(&target, 2, Some(&marks[1].head), &[(5, b'x')]).await;
    put_run(&target, 9, None, &[(5, b'x')]).await;
    assert_eq!(target.find_loss(&series(), &marks).await, Ok(None));
    for path in needed {
        let original = fs::read(&path).expect("read object");
        for length in [Some(original.len() / 2), Some(0), None] {
            match length {
                Some(length) => fs::write(&path, &original[..length]).expect("truncate object"),
                None => fs::remove_file(&path).expect("remove object"),
            }
            let damage = target.find_loss(&series(), &marks).await.expect("check chain");
            let attempt = damage.map(|damage| format!("-{}", damage.run.attempt)).expect("find damage");
            let run = path.parent().expect("object is in a run").to_string_lossy();
            assert!(run.ends_with(&attempt), "{} with length {length:?}", path.display());
        }
        fs::write(&path, original).expect("repair object");
    }
}

#[tokio::test]
async fn sizes_that_differ_from_the_listing_are_no_damage_if_all_chunks_are_intact() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let mut marks = put_chain(&target).await;
    marks[0].chain_bytes += 1;
    assert_eq!(target.find_loss(&series(), &marks).await, Ok(None));
}

#[tokio::test]
async fn large_span_is_damaged_if_a_listing_with_true_sizes_has_too_little() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let mut marks = put_chain(&target).await;
    marks[0].chain_bytes += 1 << 30;
    let damage = target.find_loss(&series(), &marks).await.expect("check chain");
    assert_eq!(damage.map(|damage| damage.run), Some(marks[0].head.run));
}

#[tokio::test]
async fn unmounted_directory_and_stray_objects_are_no_damage() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let marks = put_chain(&target).await;
    fs::write(runs_directory(directory.path()).join("1-0-1/7"), "stray").expect("write object");
    assert_eq!(target.find_loss(&series(), &marks).await, Ok(None));
    fs::remove_dir_all(directory.path().join("volumes")).expect("remove backups");
    assert!(matches!(target.find_loss(&series(), &marks).await, Ok(Some(_))));
    fs::remove_file(directory.path().join("ashlar.json")).expect("remove marker");
    assert!(matches!(target.find_loss(&series(), &marks).await, Err(BackupError::Invalid(_))));
    assert!(matches!(target.manifest(&backup(1)).await, Err(BackupError::Invalid(_))));
}

#[tokio::test]
async fn altered_version_of_a_manifest_is_damage_unless_the_marker_has_it_too() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    put_sample(&target).await;
    let raise_version = |name: &str| {
        let path = directory.path().join(name);
        let text = fs::read_to_string(&path).expect("read object");
        fs::write(path, text.replace(r#""version":1"#, r#""version":3"#)).expect("alter object");
    };
    raise_version(&backup(1).manifest());
    assert!(matches!(target.manifest(&backup(1)).await, Err(BackupError::Altered(_))));
    raise_version("ashlar.json");
    assert!(matches!(target.manifest(&backup(1)).await, Err(BackupError::Invalid(_))));
}

#[tokio::test]
async fn only_absent_manifests_are_unlisted() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    put_sample(&target).await;
    let unlisted = target.unlisted_manifests(&series(), Vec::from([1, 2, 3].map(backup))).await;
    assert_eq!(unlisted, Ok(vec![backup(3)]));
}

/// Returns the blocks of a backup, with a question mark for each that is listed as lost.
async fn salvage(target: &Target, head: &Link, merge_bytes: u64) -> String {
    let series = series();
    let mut image = [0; 8];
    let mut lost = LostRanges::default();
    let passes = target.salvage_passes(&series, None, head, bytes(0..8).end, merge_bytes).await;
    for pass in passes.expect("plan passes") {
        let steps = target.replay(&series, &pass, 0, Destination::Blank).try_collect::<Vec<_>>().await;
        for step in steps.expect("replay") {
            lost.apply(&step);
            write(&mut image, step.chunk);
        }
    }
    for offset in lost.ranges.into_iter().flat_map(|range| range.step_by(BLOCK_BYTES)) {
        image[offset as usize / BLOCK_BYTES] = b'?';
    }
    String::from_utf8_lossy(&image).into_owned()
}

#[tokio::test]
async fn salvage_loses_only_what_a_damaged_object_may_have_changed_last() {
    let cases: [(&[&str], &str); 13] = [
        (&[], "abacbbaa"),
        (&["1-1-1/0"], "ab?cbbaa"),
        (&["1-1-1/1"], "abacbbaa"),
        (&["1-4-2/0"], "ab?c?baa"),
        (&["1-6-3/1"], "abac????"),
        (&["1-0-1/index"], "?bacbbaa"),
        (&["1-1-1/index"], "ab?cbbaa"),
        (&["1-2-1/index"], "abacbb??"),
        (&["1-0-1/index", "1-0-1/0", "1-1-1/index"], "?b?cbbaa"),
        (&["1-3-2/index"], "??acbbaa"),
        (&["1-4-2/index", "1-5-2/index"], "ab?c????"),
        (&["1-2-1/index", "1-3-2/index"], "???cbb??"),
        (&["1-6-3/index"], "????????"),
    ];
    for (objects, expected) in cases {
        let directory = tempfile::tempdir().expect("create directory");
        let target = open(directory.path(), Some(KEY)).await;
        let marks = put_chain(&target).await;
        for object in objects {
            fs::remove_file(runs_directory(directory.path()).join(object)).expect("remove object");
        }
        for merge_bytes in [MERGE_BYTES, 0] {
            assert_eq!(salvage(&target, &marks[2].head, merge_bytes).await, expected, "{objects:?}");
        }
    }
}

#[tokio::test]
async fn damaged_chunk_loses_only_its_listed_changes_unless_the_list_is_damaged_too() {
    for key in [None, Some(KEY)] {
        let directory = tempfile::tempdir().expect("create directory");
        let target = open(directory.path(), key).await;
        let head = put_chain(&target).await.pop().expect("the chain has backups").head;
        let changed = bytes(3..4);
        target.put_changes(&series(), head.run, std::slice::from_ref(&changed)).await.expect("store list");
        let run = runs_directory(directory.path()).join("1-6-3");
        for (chunk, expected) in [("1", "abacbbaa"), ("0", "aba?bbaa")] {
            fs::remove_file(run.join(chunk)).expect("remove chunk");
            for merge_bytes in [MERGE_BYTES, 0] {
                assert_eq!(salvage(&target, &head, merge_bytes).await, expected);
            }
        }
        let list = fs::read(run.join("changes")).expect("read list");
        let mut flipped = list.clone();
        flipped[65] ^= 0x10;
        for altered in [flipped, list[..64].to_vec(), Vec::new()] {
            fs::write(run.join("changes"), altered).expect("alter list");
            assert_eq!(salvage(&target, &head, MERGE_BYTES).await, "????????");
        }
    }
}

#[test]
fn too_many_lost_ranges_are_merged_at_their_smallest_gap() {
    let mut lost =
        Vec::from_iter((0..LOST_RANGES_MAX as u64).map(|number| bytes(number * 9..number * 9 + 1)));
    lost.insert(1, bytes(2..3));
    let mut all = LostRanges::default();
    all.apply(&ReplayStep { chunk: Chunk::default(), lost, damage: None, end: 0, stored_bytes: 0 });
    assert!(all.is_widened);
    assert_eq!(all.ranges.len(), LOST_RANGES_MAX);
    assert_eq!(all.ranges[..2], [bytes(0..3), bytes(9..10)]);
}
