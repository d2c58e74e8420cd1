//! Verifies the data blocks of one extent for the offline check, with the same result as recovery (PROTOCOL S2).

use ashlar_io::{BLOCK_BYTES, DiskError, World};

use super::block_io::BlockIo;
use super::lane_view::{JournaledBlock, LaneView};
use crate::checksum::{Checksum, Checksummer};
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::format::{PackMap, PhysicalExtent, Superblock};
use crate::ids::{EXTENT_BLOCKS, ExtentId};
use crate::lane::recovery::chain::{BlockSource, Chain};

/// The result for one extent. Blocks are indices within it, in ascending order.
#[derive(Debug, Default)]
pub(super) struct DataReport {
    /// Number of blocks that should have data.
    pub(super) checked: u64,
    /// Blocks that recovery will restore from the write log.
    pub(super) logged: Vec<u32>,
    /// Blocks that are unreadable or fail their checksum.
    pub(super) damaged: Vec<u32>,
}

/// An allocated extent and its metadata.
pub(super) struct DataCheck<'a, W: World> {
    pub(super) io: BlockIo<'a, W>,
    pub(super) superblock: &'a Superblock,
    pub(super) view: &'a LaneView,
    pub(super) extent: PhysicalExtent,
    pub(super) id: ExtentId,
    /// The current tags. Ignored unless the extent is a pack.
    pub(super) map: &'a PackMap,
    /// The checksums as of the last checkpoint.
    pub(super) page: &'a [Checksum; PAGE_CHECKSUMS],
}

impl<W: World> DataCheck<'_, W> {
    /// # Errors
    /// Fails if the whole device is unreadable.
    pub(super) async fn run(&self) -> Result<DataReport, DiskError> {
        let mut report = DataReport::default();
        let chunk_blocks = W::MAX_BUFFER_BLOCKS.min(EXTENT_BLOCKS as usize);
        for first in (0..EXTENT_BLOCKS).step_by(chunk_blocks) {
            let blocks = first..(first + chunk_blocks as u32).min(EXTENT_BLOCKS);
            if !blocks.clone().any(|block| self.may_have_data(block)) {
                continue;
            }
            // After an error, the blocks are read one by one.
            let chunk = self.io.read_chunk(self.address(first), blocks.len()).await.ok();
            for block in blocks.filter(|block| self.may_have_data(*block)) {
                let offset = (block - first) as usize * BLOCK_BYTES;
                let in_place = chunk.as_ref().map(|chunk| &chunk[offset..offset + BLOCK_BYTES]);
                self.check_block(block, in_place, &mut report).await?;
            }
            self.io.world.yield_now().await;
        }
        Ok(report)
    }

    /// `in_place` is the data of the block, if that has been read already.
    async fn check_block(
        &self,
        block: u32,
        in_place: Option<&[u8]>,
        report: &mut DataReport,
    ) -> Result<(), DiskError> {
        let mut chain = Chain::default();
        for candidate in self.journaled(block).into_iter().flat_map(|journaled| &journaled.in_doubt) {
            let shard = self.view.shards.get(&candidate.subject.shard);
            chain.push(*candidate, shard.map(|shard| shard.committed));
        }
        let mut reader = BlockReader { check: self, block, in_place, last_read: LastRead::BadSector };
        let mut resolution = chain.resolve(self.io.world, &mut reader, self.address(block)).await?;
        for bytes in self.view.spares.of(self.extent, block) {
            reader.in_place = Some(bytes);
            let with_spare = chain.resolve(self.io.world, &mut reader, self.address(block)).await?;
            resolution = std::cmp::max_by_key(resolution, with_spare, |resolution| chain.rank(*resolution));
        }
        report.checked += u64::from(resolution.checksum.has_data());
        if !resolution.is_intact {
            report.damaged.push(block);
        } else if resolution.is_logged {
            report.logged.push(block);
        }
        Ok(())
    }

    fn address(&self, block: u32) -> u64 {
        self.superblock.layout.extent_block(self.extent, block)
    }

    fn journaled(&self, block: u32) -> Option<&JournaledBlock> {
        self.view.journaled.get(&self.extent)?.get(&block)
    }

    fn landed_checksum(&self, block: u32) -> Checksum {
        self.journaled(block).and_then(|journaled| journaled.landed).unwrap_or(self.page[block as usize])
    }

    fn may_have_data(&self, block: u32) -> bool {
        let is_in_doubt = self.journaled(block).is_some_and(|journaled| !journaled.in_doubt.is_empty());
        is_in_doubt || self.landed_checksum(block).has_data()
    }

    fn checksum_of(&self, block: u32, bytes: &[u8]) -> Checksum {
        if self.id.is_pack()
            && let Some(tag) = self.map.get(block)
        {
            let logical = ExtentId { index: tag.index, ..self.id };
            Checksummer::new(logical).checksum(tag.blocks.first(), bytes)
        } else {
            Checksummer::new(self.id).checksum(block, bytes)
        }
    }
}

/// Reads the versions of one block.
struct BlockReader<'a, W: World> {
    check: &'a DataCheck<'a, W>,
    block: u32,
    in_place: Option<&'a [u8]>,
    last_read: LastRead<'a, W>,
}

/// The outcome of the latest read of a [`BlockReader`].
enum LastRead<'a, W: World> {
    /// The data that was read together with the rest of the extent.
    InPlace(&'a [u8]),
    Buffer(W::Buffer),
    BadSector,
}

impl<W: World> BlockSource for BlockReader<'_, W> {
    type Error = DiskError;

    async fn read(&mut self, address: u64) -> Result<(), DiskError> {
        let check = self.check;
        if address == check.address(self.block)
            && let Some(bytes) = self.in_place
        {
            self.last_read = LastRead::InPlace(bytes);
            return Ok(());
        }
        let error = match check.io.read_one(address).await {
            Ok(buffer) => {
                self.last_read = LastRead::Buffer(buffer);
                return Ok(());
            }
            Err(error) => error,
        };
        // It is a bad sector if the device still reads anything else.
        for copy in check.superblock.layout.superblocks() {
            if check.io.read_one(copy).await.is_ok() {
                self.last_read = LastRead::BadSector;
                return Ok(());
            }
        }
        Err(error)
    }

    fn actual_checksum(&self) -> Option<Checksum> {
        match &self.last_read {
            LastRead::InPlace(bytes) => Some(self.check.checksum_of(self.block, bytes)),
            LastRead::Buffer(buffer) => Some(self.check.checksum_of(self.block, buffer)),
            LastRead::BadSector => None,
        }
    }

    async fn landed_checksum(&self) -> Result<Checksum, DiskError> {
        Ok(self.check.landed_checksum(self.block))
    }
}
