//! Tests the format and its garbage collection in a directory.
//!
//! `golden` holds sample targets. `ASHLAR_WRITE_GOLDEN=1` regenerates them; never use it to change a released one.

mod damage;
mod recovery;
mod s3;
mod server;

use std::fs;
use std::path::{Path, PathBuf};

use ashlar_backup::{
    BLOCK_BYTES, BackupError, BackupName, Chunk, ChunkEntry, ChunkId, Destination, Index, Key, Link,
    LiveObjects, Location, MERGE_BYTES, Manifest, ObjectBucket, Repository, RunId, SeriesName,
};
use futures_util::TryStreamExt as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus as Random;
use uuid::Uuid;

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const BLOCKS: usize = 8;

type Target = Repository<ObjectBucket>;

async fn open(directory: &Path, key: Option<&str>) -> Target {
    let location = Location { url: directory.display().to_string(), ..Location::default() };
    let bucket = ObjectBucket::open(location).await.expect("open directory");
    Repository::new(bucket, key.map(|key| Key::parse(key).expect("parse key")))
}

fn series() -> SeriesName {
    SeriesName { volume: "db.1".to_owned(), id: Uuid::from_u128(7), renamed_to: None }
}

fn backup(number: u64) -> BackupName {
    BackupName { series: series(), number, name: format!("day-{number}") }
}

/// Stores a backup of one run that has a chunk for each `(block, byte)`.
async fn put_run(target: &Target, attempt: u64, previous: Option<&Link>, blocks: &[(u64, u8)]) -> Link {
    let (chain, position) = previous.map_or((attempt, 0), |link| (link.run.chain, link.run.position + 1));
    let run = RunId { chain, position, attempt };
    let mut chunks = Vec::new();
    let mut end = 0;
    for (number, &(block, byte)) in blocks.iter().enumerate() {
        let start = end;
        end = if number + 1 < blocks.len() { block + 1 } else { BLOCKS as u64 } * BLOCK_BYTES as u64;
        let build = move || {
            let mut chunk = Chunk::default();
            let start = block * BLOCK_BYTES as u64;
            chunk.push(start..start + BLOCK_BYTES as u64, &vec![byte; BLOCK_BYTES].into());
            chunk
        };
        chunks.push(
            target
                .put_chunk(&series(), ChunkId { run, number }, start..end, build)
                .await
                .expect("store chunk")
                .entry,
        );
    }
    let index = Index { previous: previous.cloned(), chunks };
    target.put_index(&series(), run, &index).await.expect("store index")
}

fn manifest(head: &Link) -> Manifest {
    Manifest {
        head: head.clone(),
        cluster: Uuid::from_u128(1),
        volume: Uuid::from_u128(2),
        snapshot: Uuid::from_u128(3),
        group_size: 1,
        created_ms: 1_800_000_000_000,
        size_bytes: (BLOCKS * BLOCK_BYTES) as u64,
        padding_bytes: 0,
        block_size: 512,
        encrypted: false,
        replica_count: 2,
        labels: [("app".to_owned(), "shop".to_owned())].into(),
        filesystem: Some("ext4".to_owned()),
        schedule: Some("daily".to_owned()),
        interval_s: Some(86_400),
        full: head.run.position == 0,
        stored_bytes: 100,
        chain_bytes: 200,
        settings: None,
    }
}

/// Stores a full backup and an incremental one, and returns their heads.
async fn put_sample(target: &Target) -> [Link; 2] {
    target.initialize().await.expect("set up target");
    let full = put_run(target, 1, None, &[(0, b'a'), (1, b'b'), (7, b'c')]).await;
    let next = put_run(target, 3, Some(&full), &[(0, 0), (1, b'd')]).await;
    for (number, head) in [(1, &full), (2, &next)] {
        target.put_manifest(&backup(number), manifest(head)).await.expect("store manifest");
    }
    [full, next]
}

const SAMPLE: [[u8; BLOCKS]; 2] = [*b"ab\0\0\0\0\0c", *b"\0d\0\0\0\0\0c"];

/// Applies a chunk to the first bytes of blocks, and returns the blocks that it has.
fn write(image: &mut [u8], chunk: Chunk) -> Vec<usize> {
    let mut written = Vec::new();
    for (range, data) in chunk.into_ranges() {
        for offset in range.clone().step_by(BLOCK_BYTES) {
            let block = offset as usize / BLOCK_BYTES;
            image[block] = if data.is_empty() { 0 } else { data[(offset - range.start) as usize] };
            written.push(block);
        }
    }
    written
}

/// Returns the first byte of each block of a backup.
async fn restore(target: &Target, number: u64) -> Result<[u8; BLOCKS], BackupError> {
    target.check().await?;
    let head = target.manifest(&backup(number)).await?.head;
    let mut image = [0; BLOCKS];
    for pass in target.passes_after(&series(), None, &head, MERGE_BYTES).await? {
        for step in target.replay(&series(), &pass, 0, Destination::Blank).try_collect::<Vec<_>>().await? {
            write(&mut image, step.chunk);
        }
    }
    Ok(image)
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("list directory");
    let paths = entries.map(|entry| entry.expect("read entry").path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

#[tokio::test]
async fn golden_targets_restore() {
    for (name, key) in [("plain", None), ("encrypted", Some(KEY))] {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
        if std::env::var_os("ASHLAR_WRITE_GOLDEN").is_some() {
            fs::create_dir_all(&directory).expect("create directory");
            put_sample(&open(&directory, key).await).await;
        }
        let target = open(&directory, key).await;
        assert_eq!(restore(&target, 1).await, Ok(SAMPLE[0]));
        assert_eq!(restore(&target, 2).await, Ok(SAMPLE[1]));
        let found = target.manifest(&backup(2)).await.expect("read manifest");
        assert_eq!(found, manifest(&found.head));
        for selector in ["db.1@day-2".to_owned(), "db.1".to_owned(), backup(2).uid()] {
            assert_eq!(target.find(&selector, Some).await, Ok(vec![backup(2)]));
        }
    }
}

#[tokio::test]
async fn golden_name_record_selects_its_series() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/renamed");
    let series = SeriesName { renamed_to: Some("shop".to_owned()), ..series() };
    if std::env::var_os("ASHLAR_WRITE_GOLDEN").is_some() {
        fs::create_dir_all(&directory).expect("create directory");
        let target = open(&directory, Some(KEY)).await;
        put_sample(&target).await;
        target.put_name(&series, 4).await.expect("store name");
    }
    let found = open(&directory, Some(KEY)).await.find("shop", Some).await;
    assert_eq!(found, Ok(vec![BackupName { series, ..backup(2) }]));
}

#[tokio::test]
async fn only_the_latest_authentic_name_selects_a_series() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), Some(KEY)).await;
    let names = directory.path().join("names");
    let [_, head] = put_sample(&target).await;
    let named = |name: &str| SeriesName { renamed_to: Some(name.to_owned()), ..series() };
    let count = async |selector: &str| target.find(selector, Some).await.map(|found| found.len());
    let mut live =
        LiveObjects { backups: [1, 2].into(), next_number: 3, heads: vec![head], ..Default::default() };
    // The last collection is that of a node that was stalled.
    for (revision, name) in [(9, "old"), (10, "shop.2"), (9, "old")] {
        live.name_revision = revision;
        target.collect(&named(name), &live).await.expect("collect garbage");
    }
    for (selector, expected) in
        [("shop.2", 1), ("shop.2@day-1", 1), ("old", 0), ("db.1", 0), ("db.1@day-1", 0)]
    {
        assert_eq!(count(selector).await, Ok(expected), "{selector}");
    }

    let [genuine, forged] =
        ["10.shop.2", "11.other"].map(|name| names.join(format!("{}.{name}", series().id)));
    fs::copy(genuine, forged).expect("copy record");
    assert!(matches!(count("other").await, Err(BackupError::Altered(_))));
    assert_eq!(target.find(&backup(2).uid(), Some).await, Ok(vec![backup(2)]), "the forged name is dropped");
    let only_other = |series: SeriesName| (series.display_name() == "other").then_some(series);
    assert_eq!(target.find(&backup(2).uid(), only_other).await, Ok(Vec::new()));

    let unused = LiveObjects { next_number: 3, open_attempt: 9, name_revision: 12, ..Default::default() };
    target.collect(&named("shop.2"), &unused).await.expect("collect garbage");
    assert_eq!(files(directory.path()), [directory.path().join("ashlar.json")]);
}

#[tokio::test]
async fn missing_altered_and_swapped_objects_are_errors() {
    for key in [None, Some(KEY)] {
        let directory = tempfile::tempdir().expect("create directory");
        let target = open(directory.path(), key).await;
        put_sample(&target).await;
        let mut needed = files(&directory.path().join("volumes"));
        needed.retain(|path| !path.to_string_lossy().contains("day-1"));
        assert_eq!(needed.len(), 8);
        for path in &needed {
            let original = fs::read(path).expect("read object");
            let mut flipped = original.clone();
            flipped[original.len() / 2] ^= 1;
            let others =
                needed.iter().filter(|other| *other != path).map(|other| fs::read(other).expect("read"));
            for bytes in Vec::from_iter(others.chain([flipped, original[1..].to_vec(), Vec::new()])) {
                fs::write(path, bytes).expect("alter object");
                assert!(restore(&target, 2).await.is_err(), "{}", path.display());
            }
            fs::remove_file(path).expect("remove object");
            assert!(matches!(restore(&target, 2).await, Err(BackupError::Missing(_))));
            fs::write(path, original).expect("repair object");
        }
        assert_eq!(restore(&target, 2).await, Ok(SAMPLE[1]));
    }
}

/// An attacker without the key can still write objects whose digests match, and keep the marker of the target.
#[tokio::test]
async fn backup_that_was_rewritten_without_the_key_is_refused() {
    let genuine = tempfile::tempdir().expect("create directory");
    put_sample(&open(genuine.path(), Some(KEY)).await).await;
    let other = KEY.replace('0', "f");
    for key in [None, Some(&*other)] {
        let forged = tempfile::tempdir().expect("create directory");
        put_sample(&open(forged.path(), key).await).await;
        fs::copy(genuine.path().join("ashlar.json"), forged.path().join("ashlar.json")).expect("copy marker");
        let target = open(forged.path(), Some(KEY)).await;
        target.check().await.expect("the marker is genuine");
        assert!(target.manifest(&backup(2)).await.is_err(), "{key:?}");
    }
}

#[tokio::test]
async fn wrong_key_is_told_from_damage_even_without_a_marker() {
    let directory = tempfile::tempdir().expect("create directory");
    assert!(matches!(open(directory.path(), None).await.check().await, Err(BackupError::Invalid(_))));
    put_sample(&open(directory.path(), Some(KEY)).await).await;
    let other = KEY.replace('0', "f");
    assert!(matches!(
        open(directory.path(), Some(&other)).await.initialize().await,
        Err(BackupError::WrongKey(_))
    ));
    fs::remove_file(directory.path().join("ashlar.json")).expect("remove marker");
    for key in [None, Some(&*other)] {
        assert!(matches!(
            open(directory.path(), key).await.initialize().await,
            Err(BackupError::WrongKey(_))
        ));
        assert!(matches!(
            restore(&open(directory.path(), key).await, 1).await,
            Err(BackupError::WrongKey(_))
        ));
    }
    assert_eq!(restore(&open(directory.path(), Some(KEY)).await, 1).await, Ok(SAMPLE[0]));
}

#[tokio::test]
async fn replay_continues_only_after_a_run_of_the_same_chain() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let [full, next] = put_sample(&target).await;
    let abandoned = put_run(&target, 2, Some(&full), &[(5, b'x')]).await;
    for (applied, expected) in [(&next, &[][..]), (&full, &[&next]), (&abandoned, &[&full, &next])] {
        let passes = target.passes_after(&series(), Some(applied), &next, 0).await.expect("plan passes");
        assert_eq!(Vec::from_iter(passes.iter().map(|pass| &pass.head)), expected);
    }
}

#[tokio::test]
async fn collection_keeps_what_later_backups_and_open_attempts_need() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let [full, next] = put_sample(&target).await;
    // A stray run must not pass for the committed one, even if its attempt is higher.
    let runs = directory.path().join(format!("volumes/db.1.{}/runs", series().id));
    fs::create_dir(runs.join("1-0-2")).expect("create directory");
    for (attempt, previous) in [(2, Some(&full)), (4, None), (5, Some(&next)), (6, Some(&next))] {
        put_run(&target, attempt, previous, &[(5, b'x')]).await;
    }
    let runs = || {
        let indexes = files(directory.path()).into_iter().filter(|path| path.ends_with("index"));
        let mut runs =
            Vec::from_iter(indexes.filter_map(|path| Some(path.parent()?.file_name()?.to_owned())));
        runs.sort();
        runs
    };
    let live = LiveObjects {
        backups: [2].into(),
        next_number: 3,
        heads: vec![next],
        open_attempt: 6,
        name_revision: 0,
        first_attempt: 0,
    };
    target.collect(&series(), &live).await.expect("collect garbage");
    assert_eq!(runs(), ["1-0-1", "1-1-3", "1-2-6"]);
    assert_eq!(target.backups(&series()).await, Ok(vec![backup(2)]));
    // The state of a stale collector has none of this.
    target.collect(&series(), &LiveObjects::default()).await.expect("collect garbage");
    assert_eq!(restore(&target, 2).await, Ok(SAMPLE[1]));
    target.delete_series(&series()).await.expect("delete series");
    assert_eq!(files(directory.path()).len(), 1);
}

#[tokio::test]
async fn directory_is_changed_only_while_it_is_mounted_and_never_through_a_link() {
    let directory = tempfile::tempdir().expect("create directory");
    let outside = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let [full, _] = put_sample(&target).await;
    let own = directory.path().join(format!("volumes/db.1.{}", series().id));
    let moved = outside.path().join("moved");
    fs::rename(&own, &moved).expect("move series");
    std::os::unix::fs::symlink(&moved, &own).expect("create link");
    let before = files(&moved);
    let unused = LiveObjects { next_number: 9, open_attempt: 9, ..LiveObjects::default() };
    assert!(target.collect(&series(), &unused).await.is_err());
    assert!(target.delete_series(&series()).await.is_err());
    assert_eq!(files(&moved), before);

    fs::remove_file(own).expect("remove link");
    fs::remove_file(directory.path().join("ashlar.json")).expect("remove marker");
    assert!(matches!(target.put_manifest(&backup(3), manifest(&full)).await, Err(BackupError::Invalid(_))));
    assert!(files(directory.path()).is_empty());
}

#[tokio::test]
async fn forged_manifest_with_oversized_fields_is_an_error() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let [full, _] = put_sample(&target).await;
    let long = Manifest { filesystem: Some("x".repeat(1 << 20)), ..manifest(&full) };
    let padded = Manifest { padding_bytes: u64::MAX, ..manifest(&full) };
    for forged in [long, padded, Manifest { created_ms: u64::MAX, ..manifest(&full) }] {
        target.put_manifest(&backup(1), forged).await.expect("store manifest");
        assert!(matches!(restore(&target, 1).await, Err(BackupError::Altered(_))));
    }
}

/// Stores a backup with random ranges, chunks and runs, and applies it to `image`.
async fn put_random(target: &Target, mut head: Option<Link>, image: &mut [u8], random: &mut Random) -> Link {
    let is_full = head.is_none();
    let mut start = 0;
    let mut chunks = Vec::new();
    loop {
        let position = head.as_ref().map_or(0, |link| link.run.position + 1);
        let run = RunId { chain: 1, position, attempt: 1 };
        let mut chunk = Chunk::default();
        let end = image.len().min(start + random.random_range(1..=16));
        let mut block = start;
        while block < end {
            let count = random.random_range(1..=5.min(end - block));
            let byte = random.random_range(0..4);
            if is_full || random.random_ratio(1, 3) {
                image[block..block + count].fill(byte);
                let range = (block * BLOCK_BYTES) as u64..((block + count) * BLOCK_BYTES) as u64;
                chunk.push(range, &vec![byte; count * BLOCK_BYTES].into());
            }
            block += count;
        }
        let range = (start * BLOCK_BYTES) as u64..(end * BLOCK_BYTES) as u64;
        chunks.push(
            target
                .put_chunk(&series(), ChunkId { run, number: chunks.len() }, range, || chunk)
                .await
                .expect("store chunk")
                .entry,
        );
        start = end;
        if end == image.len() || random.random() {
            let index = Index { previous: head, chunks: std::mem::take(&mut chunks) };
            let link = target.put_index(&series(), run, &index).await.expect("store index");
            if end == image.len() {
                return link;
            }
            head = Some(link);
        }
    }
}

#[tokio::test]
async fn merge_writes_each_block_once_per_pass_and_continues_after_any_step() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let series = series();
    let mut random = Random::seed_from_u64(1);
    target.initialize().await.expect("set up target");
    let mut expected = [0; 64];
    let mut head = None;
    for blocks in [40, 40, 40, 48, 48, 64, 64, 64] {
        head = Some(put_random(&target, head, &mut expected[..blocks], &mut random).await);
    }
    let head = head.expect("chain has runs");
    let mut counts = Vec::new();
    for (merge_bytes, is_blank) in [(MERGE_BYTES, true), (MERGE_BYTES, false), (96 << 10, true), (0, false)] {
        let passes = target.passes_after(&series, None, &head, merge_bytes).await.expect("plan passes");
        let mut image = [0; 64];
        image[..40].fill(if is_blank { 0 } else { 0xff });
        let destination = if is_blank { Destination::Blank } else { Destination::Written };
        for pass in &passes {
            let replay = async |start| {
                let steps = target.replay(&series, pass, start, destination).try_collect::<Vec<_>>().await;
                Vec::from_iter(
                    steps.expect("replay").into_iter().map(|step| (step.end, step.stored_bytes, step.chunk)),
                )
            };
            let steps = replay(0).await;
            let mut written = Vec::new();
            for (index, (end, _, chunk)) in steps.iter().enumerate() {
                written.extend(write(&mut image, chunk.clone()));
                assert!(replay(*end).await == steps[index + 1..], "after offset {end}");
            }
            assert!(written.is_sorted_by(|before, after| before < after));
            assert_eq!(steps.last().map(|(end, ..)| *end), Some(pass.end));
        }
        assert_eq!(image, expected);
        counts.push(passes.len());
    }
    assert!(matches!(counts[..], [1, 1, 2..8, 8]), "{counts:?}");
}

#[tokio::test]
async fn forged_index_that_misstates_its_chunks_is_an_error() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    let [full, _] = put_sample(&target).await;
    let index = target.index(&series(), &full).await.expect("read index");
    let forgeries: [fn(&mut [ChunkEntry]); 5] = [
        |chunks| chunks[0].bytes = u32::MAX,
        |chunks| chunks[0].bytes -= 1,
        |chunks| chunks[1].start = 0,
        |chunks| chunks[2].end -= BLOCK_BYTES as u64,
        |chunks| chunks[2].end += 1,
    ];
    for forge in forgeries {
        let mut forged = index.clone();
        forge(&mut forged.chunks);
        let head = target.put_index(&series(), full.run, &forged).await.expect("store index");
        target.put_manifest(&backup(1), manifest(&head)).await.expect("store manifest");
        assert!(matches!(restore(&target, 1).await, Err(BackupError::Altered(_))), "{forged:?}");
    }
}

#[tokio::test]
async fn target_cannot_make_a_reader_hold_unlimited_metadata() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    target.initialize().await.expect("set up target");
    let head = put_run(&target, 1, None, &[(0, 1)]).await;
    let genuine = target.index(&series(), &head).await.expect("read index");

    let block = |number: u64| number * BLOCK_BYTES as u64;
    let entry =
        |number| ChunkEntry { start: block(number), end: block(number + 1), ..genuine.chunks[0].clone() };
    let long = ashlar_backup::Digest("0".repeat(65));
    let previous = Some(head.clone());
    for forged in [
        Index { previous: previous.clone(), chunks: (0..1025).map(entry).collect() },
        Index { previous, chunks: vec![ChunkEntry { digest: long.clone(), ..entry(0) }] },
        Index { previous: Some(Link { digest: long, ..head.clone() }), ..genuine.clone() },
    ] {
        let link = target.put_index(&series(), RunId { position: 1, ..head.run }, &forged).await;
        let read = target.index(&series(), &link.expect("store index")).await;
        assert!(matches!(read, Err(BackupError::Altered(_))), "{read:?}");
    }
    let endless = Link { run: RunId { position: u64::MAX, ..head.run }, ..head.clone() };
    assert!(matches!(target.index(&series(), &endless).await, Err(BackupError::Invalid(_))));
    assert_eq!(SeriesName::parse(&format!("{}.{}", "a".repeat(256), Uuid::nil())), None);

    target.put_manifest(&backup(1), manifest(&head)).await.expect("store manifest");
    let bytes = fs::read(directory.path().join(backup(1).manifest())).expect("read manifest").len();
    let limited = target.with_metadata_limit(bytes);
    limited.manifest(&backup(1)).await.expect("read manifest");
    assert!(matches!(limited.manifest(&backup(1)).await, Err(BackupError::Invalid(_))));
    assert!(matches!(limited.backups(&series()).await, Err(BackupError::Invalid(_))));
}
