//! Reads the data of an image in ascending order, without visiting its holes.

use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read, Result, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;

use ashlar_backup::BLOCK_BYTES;
use ashlar_client::image_probe::{self, BlockSizes, HEAD_BYTES, Layout, QCOW2};
use ashlar_client::stdio::is_stdio;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::{ImageFormat, explain_busy, invalid, qcow2};

/// Maximum size of one read, which is the limit of a message.
const READ_BYTES_MAX: u64 = 1 << 20;

enum Contents {
    Raw(File),
    /// See [`qcow2::Map::extents`].
    Mapped(File, Vec<(Range<u64>, u64)>),
    Stream(io::Chain<Cursor<Vec<u8>>, File>),
}

/// An image that is being read.
pub(crate) struct Source {
    contents: Contents,
    /// The size of its disk.
    pub(crate) bytes: u64,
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

fn unsupported(format: &str) -> io::Error {
    invalid(format!(
        "the {format} format is not supported; convert the image to raw or qcow2, for example with `qemu-img convert`"
    ))
}

/// Returns the format of an image. Nothing is detected in one that is declared to be raw.
fn detect(head: &[u8], declared: Option<ImageFormat>) -> Result<ImageFormat> {
    match (declared, image_probe::container(head), image_probe::archive(head)) {
        (Some(ImageFormat::Raw), ..) | (None, None, None) => Ok(ImageFormat::Raw),
        (_, Some(QCOW2), _) => Ok(ImageFormat::Qcow2),
        (_, Some(name), _) => Err(unsupported(name)),
        (_, None, Some(name)) => {
            Err(invalid(format!("this is a {name} file; unpack it, or use --format raw")))
        }
        (Some(ImageFormat::Qcow2), None, None) => Err(invalid("this is not a qcow2 image")),
    }
}

impl Source {
    /// Opens an image. A pipe must have exactly `size` bytes.
    pub(crate) fn open(path: &Path, declared: Option<ImageFormat>, size: Option<u64>) -> Result<Self> {
        let mut file = if is_stdio(path) {
            File::from(io::stdin().as_fd().try_clone_to_owned()?)
        } else {
            // Refuses a block device that is mounted, and has no effect on other files.
            let flags = OFlags::EXCL.bits().cast_signed();
            File::options().read(true).custom_flags(flags).open(path).map_err(explain_busy)?
        };
        let kind = file.metadata()?.file_type();
        let mut head = Vec::new();
        (&file).take(HEAD_BYTES as u64).read_to_end(&mut head)?;
        let mut device_block_size = None;
        let (contents, bytes) = match detect(&head, declared)? {
            ImageFormat::Qcow2 if is_stdio(path) || kind.is_fifo() => {
                return Err(invalid("a qcow2 image cannot be read from a pipe; save it to a file"));
            }
            ImageFormat::Qcow2 => {
                qcow2::check_header(&head)?;
                match qcow2::map(path, &file, &head)? {
                    qcow2::Map { disk_bytes, extents: Some(extents) } => {
                        (Contents::Mapped(file, extents), disk_bytes)
                    }
                    qcow2::Map { disk_bytes, .. } => (Contents::Raw(qcow2::decompress(path)?), disk_bytes),
                }
            }
            ImageFormat::Raw if kind.is_file() || kind.is_block_device() => {
                if kind.is_block_device() {
                    device_block_size = Some(rustix::fs::ioctl_blksszget(&file)?);
                }
                let bytes = file.seek(SeekFrom::End(0))?;
                let mut tail = vec![0; bytes.min(512) as usize];
                file.read_exact_at(&mut tail, bytes.saturating_sub(512))?;
                if declared.is_none()
                    && let Some(name) = image_probe::trailer(&tail)
                {
                    return Err(unsupported(name));
                }
                (Contents::Raw(file), bytes)
            }
            ImageFormat::Raw => {
                let bytes =
                    size.ok_or_else(|| invalid("a pipe has no size; specify that of the image with --size"))?;
                (Contents::Stream(Cursor::new(head.clone()).chain(file)), bytes)
            }
        };
        let mut source = Self { contents, bytes, layout: None, device_block_size, position: 0 };
        if !matches!(source.contents, Contents::Stream(_)) {
            head = source.read(0..bytes.min(HEAD_BYTES as u64))?;
        }
        source.layout = image_probe::layout(&head);
        if let Some(cause) = source.find_truncation()
            && declared != Some(ImageFormat::Raw)
        {
            return Err(invalid(format!(
                "the image is truncated: {cause}; use --format raw to import it anyway"
            )));
        }
        if bytes == 0 {
            return Err(invalid("the image is empty"));
        }
        Ok(source)
    }

    fn find_truncation(&self) -> Option<String> {
        let bytes = self.bytes;
        if let Some(Layout { name, bytes_min, .. }) = self.layout
            && bytes_min > bytes
        {
            return Some(format!("it has {bytes} bytes, but its {name} needs {bytes_min}"));
        }
        if !bytes.is_multiple_of(512) {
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
                let (next, _) =
                    extents.get(extents.partition_point(|(range, _)| range.end <= self.position))?;
                Some(next.start.max(self.position))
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
                let first = extents.partition_point(|(extent, _)| extent.end <= range.start);
                let mut parts = extents[first..].iter().take_while(|(extent, _)| extent.start < range.end);
                parts.try_for_each(|(extent, offset)| {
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
