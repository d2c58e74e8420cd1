//! Splits block ranges into runs.

use ashlar_io::World;
use ashlar_store::Blocks;

/// Maximum number of blocks that a resync paces, locks and compares at a time. They fit into one message, because a
/// second message would leave unpaced, and could coincide with the next run (PROTOCOL Q3).
pub(crate) const RUN_BLOCKS: u32 = 32;

/// Returns the largest read, in blocks, that fits in one buffer, capped at `RUN_BLOCKS`.
pub(crate) fn max_read_blocks<W: World>() -> u32 {
    u32::try_from(W::MAX_BUFFER_BLOCKS).unwrap_or(RUN_BLOCKS).clamp(1, RUN_BLOCKS)
}

/// Splits `blocks` into chunks of at most `size` blocks.
pub(crate) fn chunks(blocks: Blocks, size: u32) -> impl Iterator<Item = Blocks> {
    debug_assert!(size > 0, "a chunk has at least one block");
    (blocks.first()..blocks.end())
        .step_by(size as usize)
        .filter_map(move |first| Blocks::new(first, size.min(blocks.end() - first)))
}

/// Splits `blocks` into runs of at most `size` consecutive blocks that have the same `class`.
pub(crate) fn group_runs<T: PartialEq + Copy>(
    blocks: Blocks,
    size: u32,
    class: impl Fn(u32) -> T,
) -> Vec<(Blocks, T)> {
    let mut runs: Vec<(Blocks, T)> = Vec::new();
    for block in blocks.singles() {
        let current = class(block.first());
        if let Some((last, previous)) = runs.last_mut()
            && *previous == current
            && last.count() < size
            && let Some(longer) = last.join(block)
        {
            *last = longer;
        } else {
            runs.push((block, current));
        }
    }
    debug_assert_eq!(
        runs.iter().map(|(run, _)| run.count()).sum::<u32>(),
        blocks.count(),
        "each block is in one run"
    );
    runs
}

/// Returns the runs of consecutive `blocks` that are selected.
pub(crate) fn selected_runs(blocks: Blocks, is_selected: impl Fn(u32) -> bool) -> Vec<Blocks> {
    let runs = group_runs(blocks, blocks.count(), is_selected).into_iter();
    runs.filter_map(|(run, is_selected)| is_selected.then_some(run)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_cover_each_block_once() {
        let blocks = Blocks::new(5, 70).expect("block range fits in an extent");
        let chunks: Vec<_> = chunks(blocks, 32).map(|chunk| (chunk.first(), chunk.count())).collect();
        assert_eq!(chunks, [(5, 32), (37, 32), (69, 6)]);
    }

    #[test]
    fn adjacent_blocks_of_same_class_form_one_run() {
        let blocks = Blocks::new(0, 10).expect("block range fits in an extent");
        let group_runs = group_runs(blocks, 4, |block| block >= 6);
        let group_runs: Vec<_> =
            group_runs.into_iter().map(|(chunk, late)| (chunk.first(), chunk.count(), late)).collect();
        assert_eq!(group_runs, [(0, 4, false), (4, 2, false), (6, 4, true)]);
    }
}
