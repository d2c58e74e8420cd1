//! Reads the data of an image in ascending order, without visiting its holes.

use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read, Result, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use ashlar_backup::BLOCK_BYTES;
use ashlar_client::image_format::{Compression, ImageFormat};
use ashlar_client::image_probe::{self, BlockSizes, HEAD_BYTES, Layout};
use rustix::io::Errno;

use super::input::{self, Input, Opened, SourceArgs};
use super::qemu::{Extent, Image};
use super::{READ_BYTES_MAX, SECTOR_BYTES, detect, invalid};

enum Contents {
    Raw(File),
    /// The extents are in ascending order.
    Mapped(File, Vec<Extent>),
    Stream(io::Chain<Cursor<Vec<u8>>, File>),
}

/// An image that is being read.
pub(crate) struct Source {
    contents: Contents,
    /// The size of its disk.
    pub(crate) bytes: u64,
    pub(crate) format: ImageFormat,
    pub(crate) compression: Compression,
    layout: Option<Layout>,
    /// The logical block size, if it is a block device.
    device_block_size: Option<u32>,
    position: u64,
}

fn truncated(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => invalid("the image is truncated: it ends before its size"),
        _ => error,
    }
}

impl Source {
    /// Opens an image, after fetching and decompressing it. A raw one in a pipe must have exactly `size` bytes.
    pub(crate) fn open(args: &SourceArgs, size: Option<u64>) -> Result<Self> {
        let (source, is_export) = match input::open(args, size)? {
            Opened::Stream { pipe, head, bytes, is_export } => {
                let layout = image_probe::layout(&head);
                let contents = Contents::Stream(Cursor::new(head).chain(pipe));
                (Self { layout, ..Self::new(contents, bytes) }, is_export)
            }
            Opened::Seekable(input) => {
                let is_export = input.is_export;
                (Self::from_input(input, args, size)?, is_export)
            }
        };
        if source.bytes == 0 {
            return Err(invalid("the image is empty"));
        }
        // An export is complete, whatever its guest wrote to the partition table.
        if args.format.is_none()
            && !is_export
            && let Some(cause) = source.find_truncation()
        {
            return Err(invalid(format!(
                "the image is truncated: {cause}; use --format {} to import it anyway",
                source.format
            )));
        }
        Ok(source)
    }

    fn new(contents: Contents, bytes: u64) -> Self {
        Self {
            contents,
            bytes,
            format: ImageFormat::Raw,
            compression: Compression::None,
            layout: None,
            device_block_size: None,
            position: 0,
        }
    }

    fn from_input(input: Input, args: &SourceArgs, size: Option<u64>) -> Result<Self> {
        if let Some(checksum) = &args.checksum {
            checksum.verify(input.rewound()?)?;
        }
        let compression = match args.compression {
            Some(declared) => declared,
            None => detect::compression(&input, args.format)?,
        };
        let input = input.decompress(compression)?;
        let mut source = match detect::format(&input, args.format)? {
            ImageFormat::Raw => Self::from_raw(input, size)?,
            format => Self::from_image(&Image::new(&input, format)?)?,
        };
        source.compression = compression;
        source.layout = image_probe::layout(&source.read(0..source.bytes.min(HEAD_BYTES as u64))?);
        Ok(source)
    }

    fn from_raw(input: Input, size: Option<u64>) -> Result<Self> {
        let Input { file, bytes, is_device, is_from_pipe, .. } = input;
        if is_from_pipe && size.is_some_and(|size| size != bytes) {
            return Err(invalid(format!("the pipe had {bytes} bytes, which differs from --size")));
        }
        let device_block_size = if is_device { Some(rustix::fs::ioctl_blksszget(&file)?) } else { None };
        Ok(Self { device_block_size, ..Self::new(Contents::Raw(file), bytes) })
    }

    fn from_image(image: &Image<'_>) -> Result<Self> {
        let map = image.map()?;
        let contents = match map.extents {
            Some(extents) => Contents::Mapped(image.input.file.try_clone()?, extents),
            None => Contents::Raw(image.unpack()?),
        };
        Ok(Self { format: image.format, ..Self::new(contents, map.disk_bytes) })
    }

    fn find_truncation(&self) -> Option<String> {
        let bytes = self.bytes;
        if let Some(Layout { name, bytes_min, .. }) = self.layout
            && bytes_min > bytes
        {
            return Some(format!("it has {bytes} bytes, but its {name} needs {bytes_min}"));
        }
        if !bytes.is_multiple_of(SECTOR_BYTES) {
            return Some(format!("its {bytes} bytes are not a multiple of 512"));
        }
        None
    }

    /// Returns the block size for the volume: 4096 only if the image is known to work with that.
    pub(crate) fn block_size(&self, requested: Option<u32>) -> Result<u32> {
        let (name, sizes) =
            self.layout.map_or(("", BlockSizes::Unknown), |layout| (layout.name, layout.block_sizes));
        match (sizes, requested) {
            (BlockSizes::Only(size), Some(requested)) if requested != size => {
                Err(invalid(format!("its {name} needs a block size of {size}; omit --block-size")))
            }
            (_, Some(size)) | (BlockSizes::Only(size), None) => Ok(size),
            (BlockSizes::Both, None) => Ok(4096),
            (BlockSizes::Unknown, None) => Ok(self.device_block_size.unwrap_or(512)),
        }
    }

    /// Returns the next offset that may have data.
    fn next_offset(&self) -> Option<u64> {
        match &self.contents {
            Contents::Raw(file) => match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(self.position)) {
                Err(Errno::NXIO) => None,
                // Block devices do not report holes.
                found => Some(found.unwrap_or(self.position)),
            },
            Contents::Mapped(_, extents) => {
                let next =
                    extents.get(extents.partition_point(|extent| extent.range.end <= self.position))?;
                Some(next.range.start.max(self.position))
            }
            Contents::Stream(_) => Some(self.position),
        }
    }

    fn read(&mut self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut data = vec![0; (range.end - range.start) as usize];
        let result = match &mut self.contents {
            Contents::Raw(file) => file.read_exact_at(&mut data, range.start),
            Contents::Stream(stream) => stream.read_exact(&mut data),
            Contents::Mapped(file, extents) => {
                let first = extents.partition_point(|extent| extent.range.end <= range.start);
                let mut parts = extents[first..].iter().take_while(|extent| extent.range.start < range.end);
                parts.try_for_each(|Extent { range: extent, offset }| {
                    let start = extent.start.max(range.start);
                    let end = extent.end.min(range.end);
                    let part = &mut data[(start - range.start) as usize..(end - range.start) as usize];
                    file.read_exact_at(part, offset + (start - extent.start))
                })
            }
        };
        result.map_err(truncated)?;
        Ok(data)
    }

    /// Returns the offset and the contents of the next whole blocks that may have data, or `None` at the end.
    pub(crate) fn next_data(&mut self) -> Result<Option<(u64, Vec<u8>)>> {
        let Some(offset) = self.next_offset().filter(|offset| *offset < self.bytes) else {
            self.check_end()?;
            return Ok(None);
        };
        let start = offset - offset % BLOCK_BYTES as u64;
        self.position = self.bytes.min(start + READ_BYTES_MAX);
        let mut data = self.read(start..self.position)?;
        data.resize(data.len().next_multiple_of(BLOCK_BYTES), 0);
        Ok(Some((start, data)))
    }

    fn check_end(&mut self) -> Result<()> {
        let has_other_size = match &mut self.contents {
            Contents::Raw(file) => file.seek(SeekFrom::End(0))? != self.bytes,
            Contents::Stream(stream) => stream.read(&mut [0])? > 0,
            Contents::Mapped(..) => false,
        };
        if has_other_size {
            Err(invalid(format!("the image does not end after {} bytes", self.bytes)))
        } else {
            Ok(())
        }
    }
}
