//! Reads of views and deltas: locate each block, read the locations in parallel, and check that nothing has moved.

use std::iter;

use ashlar_io::{BLOCK_BYTES, Bug, World};
use futures_util::future::join_all;
use smallvec::SmallVec;

use super::{Layers, logical_extent};
use crate::checksum::{Checksum, Checksummer};
use crate::format::TagKind;
use crate::ids::{Blocks, Delta, ExtentId, ExtentIndex, Layer, LogicalBlock, ShardId};
use crate::lane::layer_index::entry::{Location, PerBlock, Run};
use crate::lane::layer_types::{Ancestor, DeltaData, View};
use crate::lane::read::{BlockReader, RawRead};
use crate::lane::tables::io_guard::IoGuard;
use crate::lane::types::{BufferSource, LaneError, ReadData};

/// The layers that a read searches: a delta of one shard, and then the ancestors.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    shard: ShardId,
    delta: Delta,
    ancestors: &'a [Ancestor],
    index: ExtentIndex,
    blocks: Blocks,
}

impl Search<'_> {
    /// Searches one delta only.
    pub(super) fn delta(shard: ShardId, delta: Delta, index: ExtentIndex, blocks: Blocks) -> Self {
        Self { shard, delta, ancestors: &[], index, blocks }
    }

    /// Returns the shard and layers that are `depth` clones away.
    fn level(&self, depth: usize) -> (ShardId, Delta) {
        match depth.checked_sub(1).map(|depth| self.ancestors[depth]) {
            Some(ancestor) => (ancestor.shard, Delta::through(ancestor.layer)),
            None => (self.shard, self.delta),
        }
    }

    /// Returns the ID of an extent of the shard at `depth`.
    fn extent(&self, depth: usize, index: ExtentIndex) -> ExtentId {
        ExtentId { segment: self.level(depth).0.segment, index }
    }
}

/// Where the newest version of a block is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// The searched layers have no version.
    Absent,
    /// A zero range of the shard at `depth` covers the block.
    Zero { depth: usize, layer: Layer },
    /// In a cell or home of the shard at `depth`.
    Stored { depth: usize, layer: Layer, location: Location },
}

/// How blocks in the last home of a search are located.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LastHome {
    /// All count as stored, so that a read can load the checksum page in parallel (PROTOCOL S10).
    Assumed,
    /// Unwritten blocks count as absent.
    Checked,
}

/// Whether one device read may include blocks that the request does not need.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gaps {
    Included,
    Excluded,
}

/// One device read. Its blocks correspond to those of the request from `offset` on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Span {
    depth: usize,
    start: Location,
    offset: usize,
    count: usize,
}

impl Span {
    /// Returns whether the block at `offset` of the request is in this span or in line with it.
    fn lines_up(&self, offset: usize, source: Source) -> bool {
        let Source::Stored { depth, location, .. } = source else { return false };
        depth == self.depth
            && location.index == self.start.index
            && location.block as usize + self.offset == self.start.block as usize + offset
    }
}

/// Unverified data, if there is any, and the stored checksums.
struct Fetched<B> {
    buffer: Option<B>,
    checksums: PerBlock<Checksum>,
}

/// A block whose data does not match its checksum, or is uncertain.
#[derive(PartialEq, Eq)]
pub(super) struct Corrupt {
    pub(super) block: u32,
    depth: usize,
    layer: Layer,
}

impl<W: World> Layers<W> {
    /// Implements [`crate::lane::Lane::read_view`].
    pub(in crate::lane) async fn read_view(
        &self,
        view: View<'_>,
        index: ExtentIndex,
        blocks: Blocks,
        mut source: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, LaneError> {
        let View { shard, delta, ancestors } = view;
        let search = Search { shard, delta: Delta::through(delta.last()), ancestors, index, blocks };
        if let Some(span) = self.locate_span(&search) {
            let id = search.extent(span.depth, span.start.index);
            let stored = span.start.blocks(span.count);
            let verify = |_: &BlockReader<W>, _, read| Ok(self.verify_span(&search, span, read));
            match self.reader.read_with(id, stored, source, verify).await? {
                Some(data) => {
                    self.check_ancestors(search.ancestors)?;
                    return Ok(data);
                }
                None => source = BufferSource::Spare,
            }
        }
        let (fetched, mut corrupt) = Box::pin(self.read_search(&search, source)).await?;
        self.check_ancestors(search.ancestors)?;
        if corrupt.is_empty() {
            return Ok(fetched.buffer.map_or(ReadData::Zeroes, ReadData::Buffer));
        }
        let inherited = corrupt.iter().find(|bad| bad.depth > 0 || !delta.contains(bad.layer));
        let Some(&Corrupt { depth, layer, .. }) = inherited else {
            return Err(LaneError::Mismatch { extent: search.extent(0, index), blocks: indices(&corrupt) });
        };
        corrupt.retain(|bad| bad.depth == depth && bad.layer == layer);
        Err(LaneError::InheritedMismatch {
            extent: search.extent(depth, index),
            layer,
            blocks: indices(&corrupt),
        })
    }

    /// Implements [`crate::lane::Lane::read_delta`].
    pub(in crate::lane) async fn read_delta(
        &self,
        shard: ShardId,
        delta: Delta,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> Result<DeltaData<W::Buffer>, LaneError> {
        self.read_unverified_search(&Search::delta(shard, delta, index, blocks)).await
    }

    /// Implements [`crate::lane::Lane::read_view_unverified`].
    pub(in crate::lane) async fn read_view_unverified(
        &self,
        view: View<'_>,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> Result<DeltaData<W::Buffer>, LaneError> {
        let View { shard, delta, ancestors } = view;
        let delta = Delta::through(delta.last());
        self.read_unverified_search(&Search { shard, delta, ancestors, index, blocks }).await
    }

    async fn read_unverified_search(&self, search: &Search<'_>) -> Result<DeltaData<W::Buffer>, LaneError> {
        let (Fetched { buffer, checksums }, corrupt) = self.read_search(search, BufferSource::Spare).await?;
        Ok(DeltaData { buffer, checksums: checksums.into_vec(), corrupt: indices(&corrupt) })
    }

    /// Finds the newest version of each block.
    pub(super) async fn locate(
        &self,
        search: &Search<'_>,
        last_home: LastHome,
    ) -> Result<PerBlock<Source>, LaneError> {
        let index = search.index;
        let blocks = search.blocks;
        let mut sources: PerBlock<_> = iter::repeat_n(Source::Absent, blocks.count() as usize).collect();
        let mut depth = 0;
        while depth <= search.ancestors.len() && sources.contains(&Source::Absent) {
            let (shard, delta) = search.level(depth);
            let slot = self.index.require_shard(shard)?;
            let id = logical_extent(shard, index)?;
            if !self.index.cells().is_readable(slot) {
                self.index.load_for_read(slot).await?;
                continue;
            }
            let home = if delta.is_base() { self.tables.borrow().find(id) } else { None };
            let is_checked = last_home == LastHome::Checked || depth < search.ancestors.len();
            let mut stored = None;
            if is_checked && let Some(home) = home {
                stored = self.checksums.cache_mut().get_all(home, blocks).map(PerBlock::from_iter);
                if stored.is_none() {
                    let _guard = IoGuard::new(&self.tables, home);
                    Box::pin(self.checksums.load_page(home)).await?;
                    continue;
                }
            }
            let newest = self.index.cells().newest_for_read(slot, index, delta, blocks);
            for (offset, source) in
                sources.iter_mut().enumerate().filter(|(_, source)| **source == Source::Absent)
            {
                let is_unwritten =
                    stored.as_ref().is_some_and(|stored| stored[offset] == Checksum::UNWRITTEN);
                let location = Location { index, block: blocks.first() + offset as u32 };
                *source = match newest[offset] {
                    Some(entry) if entry.kind == TagKind::Zero => Source::Zero { depth, layer: entry.layer },
                    Some(entry) => Source::Stored { depth, layer: entry.layer, location: entry.cell },
                    None if home.is_none() || is_unwritten => Source::Absent,
                    None => Source::Stored { depth, layer: Layer::BASE, location },
                };
            }
            depth += 1;
        }
        Ok(sources)
    }

    /// Returns the blocks for which a lost version may hide the one that was found, each with the newest layer in which
    /// that is possible (PROTOCOL S22).
    pub(super) fn uncertain_sources(&self, search: &Search<'_>, sources: &[Source]) -> Vec<Corrupt> {
        if self.damage.state().is_absent() {
            return Vec::new();
        }
        let uncertain = |(block, source): (u32, &Source)| {
            let (found_at, found_in) = match *source {
                Source::Absent => (search.ancestors.len(), Layer::BASE),
                Source::Zero { depth, layer } | Source::Stored { depth, layer, .. } => (depth, layer),
            };
            (0..=found_at).find_map(|depth| {
                let (shard, delta) = search.level(depth);
                let first = if depth == found_at { found_in.max(delta.first()) } else { delta.first() };
                let address = LogicalBlock { extent: search.index, block };
                let layer = self.damage.state().uncertain_layer(shard, address, first..=delta.last())?;
                Some(Corrupt { block, depth, layer })
            })
        };
        (search.blocks.first()..).zip(sources).filter_map(uncertain).collect()
    }

    /// Like [`Self::locate`] for a view, in the common case that one device read serves all blocks without waiting.
    fn locate_span(&self, search: &Search<'_>) -> Option<Span> {
        let index = search.index;
        let blocks = search.blocks;
        for depth in 0..=search.ancestors.len() {
            let (shard, delta) = search.level(depth);
            let slot = self.index.require_shard(shard).ok()?;
            let id = logical_extent(shard, index).ok()?;
            if self.damage.state().contains(shard) {
                return None;
            }
            let span = |start| Some(Span { depth, start, offset: 0, count: blocks.count() as usize });
            if let Run::Cells(first, _) = self.index.cells().run_for_read(slot, index, delta, blocks)? {
                return span(first);
            }
            if depth < search.ancestors.len() {
                let Some(home) = self.tables.borrow().find(id) else { continue };
                match self
                    .checksums
                    .count_checksums(home, blocks, |checksum| checksum == Checksum::UNWRITTEN)?
                {
                    0 => {}
                    inherited if inherited == blocks.count() => continue,
                    _ => return None,
                }
            }
            return span(Location { index, block: blocks.first() });
        }
        None
    }

    /// Returns the data of a span from [`Self::locate_span`], unless a block has moved (SNAPSHOTS L7) or is corrupt.
    fn verify_span(
        &self,
        search: &Search<'_>,
        span: Span,
        read: RawRead<W::Buffer>,
    ) -> Option<ReadData<W::Buffer>> {
        if self.locate_span(search) != Some(span) && !self.device.world.bug(Bug::ReadMovedCell) {
            return None;
        }
        let stored = span.start.blocks(span.count);
        // A cell with a data tag never reads as zeroes.
        if span.start.index != search.index {
            let RawRead::Data { extent: pack, .. } = read else { return None };
            if self.checksums.count_checksums(pack, stored, Checksum::has_data) != Some(stored.count()) {
                return None;
            }
        }
        let first = LogicalBlock { extent: search.index, block: search.blocks.first() };
        self.reader.verify(stored, Some(first), read).ok()
    }

    async fn read_search(
        &self,
        search: &Search<'_>,
        buffer: BufferSource<W::Buffer>,
    ) -> Result<(Fetched<W::Buffer>, Vec<Corrupt>), LaneError> {
        let mut buffer = Some(buffer);
        let mut gaps = Gaps::Included;
        let mut sources = self.locate(search, LastHome::Assumed).await?;
        loop {
            let buffer = buffer.take().unwrap_or(BufferSource::Spare);
            let device_reads = spans(&sources, gaps);
            let uncertain = self.uncertain_sources(search, &sources);
            let mut fetched = match self.fetch(search, &sources, &device_reads, buffer).await {
                // The bad sector may be in a gap, where no repair of these blocks would rewrite it.
                Err(LaneError::Disk(_)) if spans(&sources, Gaps::Excluded).len() > device_reads.len() => {
                    gaps = Gaps::Excluded;
                    continue;
                }
                result => result?,
            };
            // Reclamation does not wait for reads, so it may have moved these blocks meanwhile (SNAPSHOTS L7).
            let current = self.locate(search, LastHome::Assumed).await?;
            // Nor does the repair of an ancestor, which replaces uncertain contents in place (PROTOCOL S22).
            let is_unchanged = current == sources && self.uncertain_sources(search, &sources) == uncertain;
            if is_unchanged || self.device.world.bug(Bug::ReadMovedCell) {
                let mut corrupt = self.verify_fetched(search, &sources, &mut fetched);
                for bad in uncertain {
                    fetched.checksums[(bad.block - search.blocks.first()) as usize] = Checksum::LOST;
                    match corrupt.binary_search_by_key(&bad.block, |other| other.block) {
                        Ok(position) => corrupt[position] = bad,
                        Err(position) => corrupt.insert(position, bad),
                    }
                }
                debug_assert!(corrupt.is_sorted_by(|a, b| a.block < b.block), "each block is reported once");
                return Ok((fetched, corrupt));
            }
            sources = current;
        }
    }

    /// Reads `spans` and assembles the blocks of the request. A span that covers the whole request is not copied.
    async fn fetch(
        &self,
        search: &Search<'_>,
        sources: &[Source],
        spans: &[Span],
        buffer: BufferSource<W::Buffer>,
    ) -> Result<Fetched<W::Buffer>, LaneError> {
        debug_assert!(
            spans.iter().all(|span| span.offset + span.count <= sources.len()),
            "a span lies within its request"
        );
        let is_whole = |span: &Span| span.count == sources.len();
        let mut buffer = Some(buffer);
        let mut read = |span: &Span| {
            let buffer = if is_whole(span) { buffer.take() } else { None };
            let buffer = buffer.unwrap_or(BufferSource::Spare);
            let id = search.extent(span.depth, span.start.index);
            self.reader.read_with(id, span.start.blocks(span.count), buffer, |_, blocks, read| {
                Ok(self.fetched(blocks, read))
            })
        };
        let mut parts = SmallVec::<Fetched<W::Buffer>, 1>::new();
        match spans {
            [span] => parts.push(read(span).await?),
            _ => parts = join_all(spans.iter().map(read)).await.into_iter().collect::<Result<_, _>>()?,
        }
        let has_data = parts.iter().any(|part| part.buffer.is_some());
        let mut output = spans.iter().position(is_whole).and_then(|whole| parts[whole].buffer.take());
        if has_data && output.is_none() {
            output = Some(match buffer.unwrap_or(BufferSource::Spare) {
                BufferSource::Pool => self.device.world.buffer(sources.len()).await,
                BufferSource::Spare => self.device.world.spare_buffer(sources.len()),
                BufferSource::Provided(buffer) => buffer,
            });
        }
        let marker = |source: &Source| {
            if matches!(source, Source::Zero { .. }) { Checksum::ZERO } else { Checksum::UNWRITTEN }
        };
        let mut checksums: PerBlock<_> = sources.iter().map(marker).collect();
        for (span, part) in spans.iter().zip(&parts) {
            for (from, to) in (span.offset..span.offset + span.count).enumerate() {
                if !span.lines_up(to, sources[to]) {
                    continue;
                }
                checksums[to] = part.checksums[from];
                if let (Some(output), Some(data)) = (&mut output, &part.buffer) {
                    output[to * BLOCK_BYTES..][..BLOCK_BYTES]
                        .copy_from_slice(&data[from * BLOCK_BYTES..][..BLOCK_BYTES]);
                }
            }
        }
        Ok(Fetched { buffer: output, checksums })
    }

    fn fetched(&self, blocks: Blocks, read: RawRead<W::Buffer>) -> Fetched<W::Buffer> {
        let (extent, buffer) = match read {
            RawRead::Unallocated => {
                return Fetched {
                    buffer: None,
                    checksums: iter::repeat_n(Checksum::UNWRITTEN, blocks.count() as usize).collect(),
                };
            }
            RawRead::Zeroes(extent) => (extent, None),
            RawRead::Data { extent, buffer, .. } => (extent, Some(buffer)),
        };
        let mut cache = self.checksums.cache_mut();
        Fetched {
            buffer,
            checksums: cache.get_all(extent, blocks).expect("read_with has loaded the checksums").collect(),
        }
    }

    /// Zero-fills the blocks without data, verifies the others and returns those that are corrupt.
    fn verify_fetched(
        &self,
        search: &Search<'_>,
        sources: &[Source],
        fetched: &mut Fetched<W::Buffer>,
    ) -> Vec<Corrupt> {
        assert_eq!(fetched.checksums.len(), sources.len(), "every block that is returned is verified");
        let mut corrupt = Vec::new();
        let mut data =
            fetched.buffer.iter_mut().flat_map(|buffer| buffer.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut());
        for ((block, source), checksum) in (search.blocks.first()..).zip(sources).zip(&fetched.checksums) {
            let mut bytes = data.next();
            if !checksum.has_data()
                && let Some(bytes) = bytes.take()
            {
                bytes.fill(0);
            }
            let Source::Stored { depth, layer, location } = *source else { continue };
            let id = search.extent(depth, location.index);
            let is_valid = match bytes {
                Some(bytes) => {
                    Checksummer::new(search.extent(depth, search.index)).verify(block, bytes, *checksum)
                }
                // A cell with a data tag never reads as zeroes.
                None => !id.is_pack(),
            };
            if !is_valid {
                corrupt.push(Corrupt { block, depth, layer });
            }
        }
        drop(data);
        if !fetched.checksums.iter().any(|checksum| checksum.has_data()) {
            fetched.buffer = None;
        }
        corrupt
    }
}

fn spans(sources: &[Source], gaps: Gaps) -> SmallVec<Span, 2> {
    let mut spans = SmallVec::<Span, 2>::new();
    for (offset, &source) in sources.iter().enumerate() {
        let Source::Stored { depth, location, .. } = source else { continue };
        let is_near = |span: &Span| gaps == Gaps::Included || span.offset + span.count == offset;
        match spans.iter_mut().find(|span| span.lines_up(offset, source) && is_near(span)) {
            Some(span) => span.count = offset + 1 - span.offset,
            None => spans.push(Span { depth, start: location, offset, count: 1 }),
        }
    }
    spans
}

fn indices(corrupt: &[Corrupt]) -> Vec<u32> {
    corrupt.iter().map(|bad| bad.block).collect()
}
