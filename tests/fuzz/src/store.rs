//! Inspects, recovers and uses a crashed device whose metadata has been altered.
//!
//! The input is a list of patches: a block, flags, an offset and a string. Unless a patch is marked as [`TORN`], the
//! block and the structures that refer to it get valid CRCs again.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::LazyLock;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, PrimaryEpoch, World};
use ashlar_replication::peer::UpdateKind;
use ashlar_replication::{Peer, Scope};
use ashlar_sim::disk::{Content, Device};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::tiny_layout::zone;
use ashlar_sim::{ProcessSettings, SimWorld, Simulation};
use ashlar_store::device::{self as store_device, Depth};
use ashlar_store::format::journal;
use ashlar_store::{ExtentId, ExtentIndex, Version};

use crate::device::{
    SEGMENT, apply, blank, blocks, formatted, open_disk, open_shard, simulate, superblock, write,
};
use crate::input::{Input, overwrite, string};
use crate::outcome::Outcome;

/// Flag of a patch that leaves the CRCs as they are.
const TORN: u8 = 0x80;

/// Checksum pages are written at most this often while the image is built.
const PAGE_GENERATIONS: u64 = 4;

/// The blocks that are not zero, by address.
type Image = BTreeMap<u64, Vec<u8>>;

/// The device after the crash, before any patch.
#[derive(Clone)]
struct Original {
    image: Image,
    /// The addresses of the metadata blocks. Each comes before those that store its CRC.
    metadata: Vec<u64>,
}

static ORIGINAL: LazyLock<Original> = LazyLock::new(|| {
    let image = simulate(crash);
    let layout = superblock().layout;
    let mut metadata = Vec::from_iter(image.keys().copied());
    metadata
        .retain(|address| zone(&layout, *address) != Zone::Data || layout.superblocks().contains(address));
    metadata.sort_by_key(|address| match zone(&layout, *address) {
        Zone::ChecksumPage => 0,
        Zone::TablePage => 1,
        _ if !has_header(&image[address]) => 2,
        _ => 3,
    });
    Original { image, metadata }
});

fn has_header(block: &[u8]) -> bool {
    block.starts_with(b"ASL")
}

/// Leaves a checkpoint, and a journal with committed and uncommitted records after it.
async fn crash(simulation: Simulation) -> Image {
    let device = formatted(&simulation);
    let superblock = superblock();
    let world = simulation.start(ProcessSettings::named("writer"));
    let disk = open_disk(&world, &device).await;
    store_device::write_catalog(&world, &disk, &superblock, 1, b"catalog").await.expect("write catalog");
    let peer = open_shard(&world, &disk, &superblock).await.expect("open shard");
    for extent in 0..3 {
        let kind = write(&world, extent, blocks(0, 2), 1);
        apply(&peer, u64::from(extent) + 1, extent, kind).await.expect("write");
    }
    peer.flush().await.expect("flush");
    peer.set_committed(Version { epoch: PrimaryEpoch(1), sequence: 3 });
    peer.lane().close().await.expect("close lane");
    let peer = open_shard(&world, &disk, &superblock).await.expect("reopen shard");
    let updates = [
        (0, write(&world, 0, blocks(1, 2), 2)),
        (1, UpdateKind::Free),
        (3, write(&world, 3, blocks(0, 1), 3)),
        (4, write(&world, 4, blocks(0, 1), 4)),
        (0, UpdateKind::Zero(blocks(0, 1))),
        (0, UpdateKind::Empty),
    ];
    for (sequence, (extent, kind)) in (4..).zip(updates) {
        apply(&peer, sequence, extent, kind).await.expect("update");
        peer.set_committed(Version { epoch: PrimaryEpoch(1), sequence: sequence.min(5) });
    }
    // The first overwrite has made the lane take a write log, so this one is logged.
    apply(&peer, 10, 0, write(&world, 0, blocks(2, 1), 5)).await.expect("overwrite");
    simulation.kill(world.process());
    let layout = superblock.layout;
    let used = 0..layout.geometry().slabs_first + u64::from(layout.slabs()) * layout.slab_blocks();
    let addresses = used.chain(layout.superblocks());
    addresses.filter_map(|address| Some((address, device.peek(address).bytes()?.to_vec()))).collect()
}

/// Recomputes the CRC of a block and of the body that follows it. Returns the CRCs that others may store for it.
fn seal(image: &mut Image, address: u64) -> Vec<u32> {
    let superblock = superblock();
    let body = image.get(&(address + 1)).cloned().unwrap_or_default();
    let block = image.entry(address).or_default();
    if zone(&superblock.layout, address) == Zone::ChecksumPage {
        let page = [&block[..], superblock.device.0.as_bytes(), &address.to_le_bytes()].concat();
        let page = crc32c::crc32c(&page);
        let generations = 1..=PAGE_GENERATIONS;
        return generations
            .map(|generation| crc32c::crc32c_append(page, &generation.to_le_bytes()))
            .collect();
    }
    if !has_header(block) {
        return Vec::new();
    }
    // The offsets of the body's length and CRC (docs/reference/on-disk-format.md).
    let body_fields = match block[3] {
        b'R' => Some((72, 76)),
        b'C' => Some((40, 48)),
        _ => None,
    };
    if let Some((len_at, crc_at)) = body_fields {
        let len = usize::from(Input(&block[len_at..]).u16());
        overwrite(block, crc_at, &crc32c::crc32c(Input(&body).take(len)).to_le_bytes());
    }
    overwrite(block, 4, &[0; 4]);
    let crc = if block[3] == b'J' { journal::crc(block) } else { crc32c::crc32c(block) };
    overwrite(block, 4, &crc.to_le_bytes());
    vec![crc]
}

fn patched(mut input: Input<'_>) -> Image {
    static ORIGINAL_CRCS: LazyLock<Vec<Vec<u32>>> = LazyLock::new(|| {
        let Original { mut image, metadata } = ORIGINAL.clone();
        metadata.into_iter().map(|address| seal(&mut image, address)).collect()
    });
    let Original { image: original, metadata } = &*ORIGINAL;
    let mut image = original.clone();
    let mut torn = Vec::new();
    while !input.is_empty() {
        let address = metadata[usize::from(input.u8()) % metadata.len()];
        let flags = input.u8();
        // Most fields are near the start of a block.
        let page = if flags & 0x70 == 0x70 { usize::from(flags) << 8 } else { usize::from(flags & 1) << 8 };
        let offset = (page + usize::from(input.u8())) % BLOCK_BYTES;
        let bytes = input.string();
        match flags & TORN {
            0 => overwrite(image.entry(address).or_default(), offset, bytes),
            _ => torn.push((address, offset, bytes)),
        }
    }
    let mut changed_crcs = Vec::<([u8; 4], [u8; 4])>::new();
    for (&address, before) in metadata.iter().zip(&*ORIGINAL_CRCS) {
        // All stored CRCs of this image are aligned, and within the first 512 bytes.
        let words = image.entry(address).or_default()[..512].as_chunks_mut().0;
        for (old, new) in &changed_crcs {
            for word in words.iter_mut().filter(|word| *word == old) {
                *word = *new;
            }
        }
        let crcs = before.iter().zip(seal(&mut image, address)).filter(|(old, new)| *old != new);
        changed_crcs.extend(crcs.map(|(old, new)| (old.to_le_bytes(), new.to_le_bytes())));
    }
    for (address, offset, bytes) in torn {
        overwrite(image.entry(address).or_default(), offset, bytes);
    }
    image
}

/// Does what `ashlar device check` and a node do with a device. Continues after errors where they would.
async fn exercise(world: &SimWorld, device: &Device) -> Result<(), Box<dyn Error>> {
    let disk = open_disk(world, device).await;
    let superblock = store_device::open(world, &disk).await?.superblock;
    store_device::inspect(world, &disk).await?;
    store_device::history(world, &disk, ExtentId { segment: SEGMENT, index: ExtentIndex(0) }, 1).await?;
    store_device::check(world, &disk, Depth::Metadata, |_| {}).await?;
    let catalog = store_device::read_catalog(world, &disk, &superblock).await;
    let peer = open_shard(world, &disk, &superblock).await?;
    let mut result = Ok(());
    for extent in peer.report().await?.extents {
        let read = peer.read_internal(Scope::Plain, extent.index, blocks(0, 4)).await;
        // Keeps the first error.
        result = result.and(read.map(drop));
    }
    apply(&peer, 11, 2, write(world, 2, blocks(1, 1), 6)).await?;
    apply(&peer, 12, 5, write(world, 5, blocks(0, 1), 7)).await?;
    apply(&peer, 13, 3, UpdateKind::Free).await?;
    peer.set_committed(Version { epoch: PrimaryEpoch(1), sequence: 13 });
    world.sleep(Duration::from_secs(2)).await;
    peer.lane().close().await?;
    open_shard(world, &disk, &superblock).await?.delete().await?;
    catalog?;
    Ok(result?)
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    let image = patched(Input(input));
    simulate(async |simulation| {
        let device = blank(&simulation);
        for (address, block) in image {
            device.poke(address, Content::new(block));
        }
        let world = simulation.start(ProcessSettings::named("store"));
        Outcome::accepted_if(exercise(&world, &device).await.is_ok())
    })
}

/// Each seed changes an unused byte of one block, so it is accepted only if the CRCs are repaired correctly.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    (0..ORIGINAL.metadata.len() as u8)
        .map(|block| [&[block, 0x7F, 0xFC], &string(&[1])[..]].concat())
        .collect()
}
