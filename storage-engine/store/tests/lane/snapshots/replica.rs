//! Resync, scrub and shard moves, written against the public interface as the design document describes them.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_store::lane::{BadSectors, Change, Origin};
use ashlar_store::{Checksum, Delta, EXTENT_BLOCKS, ShardId, Version};

use super::model::{Expected, Model};
use super::volume::{CHUNK, SimLane, Volume, chunks, decode, write_values};
use super::{Outcome, ensure};
use crate::lane::blocks;
use crate::lane::fixture::Fixture;

/// Makes each delta of `volume` in `destination` equal to that in `source`, given that they were equal at `base`.
/// Returns the number of blocks copied.
pub(super) async fn resync(
    fixture: &Fixture,
    volume: &Volume,
    [source, destination]: [&SimLane; 2],
    base: Version,
) -> Outcome<u64> {
    destination.shard(volume.shard).await?;
    let mut copied = 0;
    for delta in volume.retention.deltas() {
        let mut extents: BTreeMap<u32, Vec<Version>> = BTreeMap::new();
        for lane in [source, destination] {
            for report in lane.delta_extents(volume.shard, delta).await? {
                extents.entry(report.index.0).or_default().push(report.last);
            }
        }
        extents.retain(|_, versions| versions.len() == 1 || versions.iter().any(|last| *last > base));
        for index in extents.into_keys() {
            let change = Change { origin: Origin::Copy, ..volume.change(fixture, destination, index).await };
            copied += resync_extent(fixture, volume.shard, [source, destination], delta, change).await?;
        }
    }
    Ok(copied)
}

async fn resync_extent(
    fixture: &Fixture,
    shard: ShardId,
    [source, destination]: [&SimLane; 2],
    delta: Delta,
    change: Change,
) -> Outcome<u64> {
    let index = change.extent.index;
    let wanted = source.delta_checksums(shard, delta, index).await?;
    let found = destination.delta_checksums(shard, delta, index).await?;
    let mut differences = Vec::new();
    for range in chunks(EXTENT_BLOCKS) {
        let is_ambiguous = |block: usize| wanted[block].has_data() && wanted[block] == found[block];
        // Equal checksums do not prove equal data (PROTOCOL R5).
        let mut has_other_data = [false; CHUNK as usize];
        if range.indices().any(is_ambiguous) {
            let ours = source.read_delta(shard, delta, index, range).await?.buffer.ok_or("no data")?;
            let theirs = destination.read_delta(shard, delta, index, range).await?.buffer.ok_or("no data")?;
            let pairs = ours.as_chunks::<BLOCK_BYTES>().0.iter().zip(theirs.as_chunks::<BLOCK_BYTES>().0);
            for (differs, (ours, theirs)) in has_other_data.iter_mut().zip(pairs) {
                *differs = ours != theirs;
            }
        }
        for (block, has_other_data) in range.indices().zip(has_other_data) {
            let differs = wanted[block] != found[block] || has_other_data;
            differences.push(differs.then_some(wanted[block].0.min(Checksum::LOST.0)));
        }
    }
    let mut first = 0;
    let mut copied = 0;
    for run in differences.chunk_by(|a, b| a == b) {
        let range = blocks(first, run.len() as u32);
        first = range.end();
        match run[0].map(Checksum) {
            None => {}
            Some(Checksum::UNWRITTEN) => destination.erase_layer(delta, change, range).await?,
            Some(Checksum::ZERO) => destination.zero_layer(delta, change, range).await?,
            Some(_) => {
                for first in (range.first()..range.end()).step_by(CHUNK as usize) {
                    let part = blocks(first, CHUNK.min(range.end() - first));
                    let read = source.read_delta(shard, delta, index, part).await?;
                    ensure!(
                        read.corrupt.is_empty() && read.checksums == wanted[part.indices()],
                        "bad source: {part}"
                    );
                    let buffer = read.buffer.ok_or("no data")?;
                    let (blocks, _) = buffer.as_chunks::<BLOCK_BYTES>();
                    let values = Vec::from_iter(blocks.iter().map(|block| decode(block)));
                    write_values(fixture, destination, delta, change, part, &values).await?;
                    copied += u64::from(part.count());
                }
            }
        }
    }
    ensure!(
        destination.delta_checksums(shard, delta, index).await? == wanted,
        "{delta:?} of {index} still differs"
    );
    Ok(copied)
}

/// Reads every delta, and repairs the damaged blocks from the model.
pub(super) async fn scrub(fixture: &Fixture, lane: &SimLane, model: &Model) -> Outcome {
    for Expected { volume, views, .. } in model.volumes.values() {
        for delta in volume.retention.deltas() {
            for report in lane.delta_extents(volume.shard, delta).await? {
                for range in chunks(model.window) {
                    for block in lane.read_delta(volume.shard, delta, report.index, range).await?.corrupt {
                        let values = &views[&delta.last()][model.positions(report.index.0, blocks(block, 1))];
                        ensure!(
                            model.corrupted.contains(&values[0]),
                            "scrub found undamaged value {values:x?}"
                        );
                        let change = Change {
                            origin: Origin::Copy,
                            ..volume.change(fixture, lane, report.index.0).await
                        };
                        write_values(fixture, lane, delta, change, blocks(block, 1), values).await?;
                    }
                }
            }
        }
    }
    Ok(())
}

/// Copies a shard to another lane until `is_quiet` returns true and nothing is pending.
pub(super) async fn copy_shard(
    fixture: &Fixture,
    shard: ShardId,
    [source, destination]: [&SimLane; 2],
    is_quiet: impl Fn() -> bool,
) -> Outcome {
    destination.begin_import(shard).await?;
    source.begin_export(shard)?;
    while !is_quiet() || source.export_progress(shard)?.pending > 0 {
        destination.import(shard, &source.export(shard, BadSectors::Fail).await?).await?;
        fixture.world().sleep(Duration::from_micros(20)).await;
    }
    destination.finish_import(shard, source.export_metadata(shard)?).await?;
    source.end_export();
    Ok(())
}
