//! What `qemu-img` cannot safely be asked about a qcow2 image, or does not check (QEMU's `docs/interop/qcow2`).

use std::io::{self, BufReader, Error, Read, Result, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;

use ashlar_client::image_probe::big_endian;

use super::input::Input;

/// The bits of an L1 entry that hold an offset, and the flag of an L2 entry for a compressed cluster.
const L1_OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const L2_COMPRESSED: u64 = 1 << 62;

/// The fields of the header that are needed here.
struct Header {
    cluster_bits: u64,
    l1_entries: u64,
    l1_table_offset: u64,
    has_data_file: bool,
    uses_zstd: bool,
    has_subclusters: bool,
}

impl Header {
    /// Fields beyond the end of `head` are zero.
    fn parse(head: &[u8]) -> Self {
        let field = |offset, bytes| big_endian(head, offset, bytes).unwrap_or(0);
        let version = field(4, 4);
        let incompatible_features = if version >= 3 { field(72, 8) } else { 0 };
        Self {
            cluster_bits: field(20, 4).clamp(9, 21),
            l1_entries: field(36, 4),
            l1_table_offset: field(40, 8),
            has_data_file: incompatible_features & 4 != 0,
            uses_zstd: incompatible_features & 8 != 0,
            has_subclusters: incompatible_features & 16 != 0,
        }
    }
}

pub(super) fn has_data_file(head: &[u8]) -> bool {
    Header::parse(head).has_data_file
}

/// Returns the offset of the compressed cluster that comes last in the file.
fn last_compressed_cluster(input: &Input, header: &Header) -> Result<Option<u64>> {
    let read_table = |offset, bytes: u64| {
        let mut table = vec![0; bytes as usize];
        input.file.read_exact_at(&mut table, offset)?;
        Ok::<_, Error>(Vec::from_iter(table.as_chunks().0.iter().copied().map(u64::from_be_bytes)))
    };
    // With subclusters, each L2 entry is followed by a bitmap.
    let words_per_entry = if header.has_subclusters { 2 } else { 1 };
    let offset_bits = 70 - header.cluster_bits;
    let mut last = None;
    let l1_table = read_table(header.l1_table_offset, header.l1_entries * 8)?;
    for l2_offset in l1_table.into_iter().map(|entry| entry & L1_OFFSET).filter(|offset| *offset != 0) {
        let entries = read_table(l2_offset, 1 << header.cluster_bits)?.into_iter().step_by(words_per_entry);
        let compressed = entries.filter(|entry| entry & L2_COMPRESSED != 0);
        last = last.max(compressed.map(|entry| entry % (1 << offset_bits)).max());
    }
    Ok(last)
}

/// Returns whether the file ends within a compressed cluster, whose rest `qemu-img` would take to be zeroes. The tables
/// give its length only in sectors, so it has to be decompressed. They must have passed `qemu-img check`.
pub(super) fn ends_within_compressed_cluster(input: &Input) -> Result<bool> {
    let header = Header::parse(&input.head);
    let Some(offset) = last_compressed_cluster(input, &header)? else { return Ok(false) };
    let mut reader = BufReader::new(&input.file);
    reader.seek(SeekFrom::Start(offset))?;
    let decoder: Box<dyn Read + '_> = if header.uses_zstd {
        Box::new(zstd::Decoder::with_buffer(reader)?)
    } else {
        Box::new(flate2::bufread::DeflateDecoder::new(reader))
    };
    let cluster_bytes: u64 = 1 << header.cluster_bits;
    Ok(io::copy(&mut decoder.take(cluster_bytes), &mut io::sink()).ok() != Some(cluster_bytes))
}
