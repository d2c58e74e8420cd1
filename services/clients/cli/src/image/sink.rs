//! Writes an image. A file gets its name only once it is complete, durable and verified.

use std::fs::{self, File};
use std::io::{self, Error, ErrorKind, IsTerminal as _, Read as _, Result, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf, absolute};

use ashlar_client::image_format::{FileKind, ImageFormat};
use ashlar_client::output;
use ashlar_client::stdio::is_stdio;
use clap::Args;
use rustix::fs::{Advice, FallocateFlags, OFlags};
use tempfile::TempPath;

use super::{detect, explain_busy, invalid, marker, qemu};

/// Number of writes after which they are flushed and read back. Bounds the memory for their checksums.
const UNVERIFIED_MAX: usize = 1 << 16;

/// Value of `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ExportFormat {
    /// The bytes of the disk
    Raw,
    /// QEMU's format. Needs qemu-img
    Qcow2,
}

/// Options that select the image to write.
#[derive(Debug, Clone, Args)]
pub(crate) struct SinkArgs {
    /// File, block device or pipe to write, or - for standard output
    #[arg(value_name = "FILE")]
    pub(crate) path: PathBuf,
    /// Image format [default: qcow2 if the name ends in .qcow2, else raw]
    #[arg(long)]
    pub(super) format: Option<ExportFormat>,
    /// Replace an existing file, or overwrite a block device
    #[arg(long)]
    pub(super) force: bool,
    /// Write a raw image even if an import without --format could take it for another format
    #[arg(long)]
    pub(super) allow_ambiguous: bool,
}

enum Destination {
    /// A temporary raw file next to `path`.
    File {
        raw: TempPath,
        path: PathBuf,
        format: ExportFormat,
        force: bool,
    },
    Device,
    Stream,
}

/// An image that is being written.
pub(crate) struct Sink {
    file: File,
    destination: Destination,
    /// The size of the disk, once it has been set.
    bytes: u64,
    /// Whether the name, the kind of destination or the user rules out that an import mistakes the format.
    allows_ambiguous: bool,
    /// The ranges that were written since the last verification, and their checksums.
    unverified: Vec<(Range<u64>, u32)>,
}

fn temporary_beside(path: &Path) -> Result<(File, TempPath)> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(invalid("expected a file name"));
    };
    Ok(tempfile::Builder::new().prefix(name).suffix(".partial").tempfile_in(directory)?.into_parts())
}

impl Sink {
    /// Opens the destination, and changes nothing in it yet.
    pub(crate) fn open(SinkArgs { path, format, force, allow_ambiguous }: &SinkArgs) -> Result<Self> {
        let named = FileKind::from_name(&path.to_string_lossy());
        let format = match (format, named) {
            (Some(format), _) => *format,
            (None, None | Some(FileKind::Image(ImageFormat::Raw))) => ExportFormat::Raw,
            (None, Some(FileKind::Image(ImageFormat::Qcow2))) => ExportFormat::Qcow2,
            (None, Some(kind)) => {
                return Err(invalid(format!(
                    "a {kind} is not supported; export raw or qcow2, and convert that"
                )));
            }
        };
        let exists =
            |what| Err(Error::new(ErrorKind::AlreadyExists, format!("{what}; use --force to overwrite it")));
        let (file, destination) = match fs::metadata(path).map(|metadata| metadata.file_type()).ok() {
            _ if is_stdio(path) => {
                (File::from(io::stdout().as_fd().try_clone_to_owned()?), Destination::Stream)
            }
            Some(kind) if kind.is_block_device() && !force => return exists("this is a block device"),
            Some(kind) if kind.is_file() && !force => return exists("the file exists"),
            Some(kind) if kind.is_block_device() => {
                let flags = OFlags::EXCL.bits().cast_signed();
                let file = File::options().read(true).write(true).custom_flags(flags).open(path);
                (file.map_err(explain_busy)?, Destination::Device)
            }
            Some(kind) if !kind.is_file() => (File::options().write(true).open(path)?, Destination::Stream),
            _ => {
                // Replace the file to which a link points, not the link.
                let path = fs::canonicalize(path).or_else(|_| absolute(path))?;
                let (file, raw) = temporary_beside(&path)?;
                (file, Destination::File { raw, path, format, force: *force })
            }
        };
        if file.is_terminal() {
            return Err(invalid("this is a terminal; redirect the output"));
        }
        match (format, &destination) {
            (ExportFormat::Qcow2, Destination::File { .. }) => qemu::check_installed()?,
            (ExportFormat::Qcow2, _) => return Err(invalid("a qcow2 image can be written only to a file")),
            (ExportFormat::Raw, _) => {}
        }
        let allows_ambiguous = *allow_ambiguous
            || named == Some(FileKind::Image(ImageFormat::Raw))
            || matches!(destination, Destination::Device);
        Ok(Self { file, destination, bytes: 0, allows_ambiguous, unverified: Vec::new() })
    }

    /// Returns whether all ranges must be written once and in order. They cannot be verified then.
    pub(crate) fn is_stream(&self) -> bool {
        matches!(self.destination, Destination::Stream)
    }

    /// Sets the size of the image, before the first write.
    pub(crate) fn set_size(&mut self, bytes: u64) -> Result<()> {
        self.bytes = bytes;
        marker::start(&self.file, bytes);
        match self.destination {
            Destination::File { .. } => self.file.set_len(bytes),
            Destination::Device if self.file.seek(SeekFrom::End(0))? < bytes => {
                Err(invalid(format!("the device is smaller than the image's {bytes} bytes")))
            }
            Destination::Device | Destination::Stream => Ok(()),
        }
    }

    /// Writes a range, which is zero if `data` is empty. It may overlap only ranges that have been verified.
    pub(crate) fn write(&mut self, range: Range<u64>, data: &[u8]) -> Result<()> {
        if range.start == 0 {
            self.check_signature(data)?;
        }
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let length = range.end - range.start;
        if !self.is_stream() {
            if length == 0 {
                return Ok(());
            }
            // If no hole can be punched, the zeroes are written below.
            if data.is_empty() && rustix::fs::fallocate(&self.file, hole, range.start, length).is_ok() {
                return Ok(());
            }
            self.file.seek(SeekFrom::Start(range.start))?;
        }
        if data.is_empty() {
            let mut output = io::BufWriter::with_capacity(1 << 20, &self.file);
            io::copy(&mut io::repeat(0).take(length), &mut output)?;
            return output.flush();
        }
        self.file.write_all(data)?;
        if !self.is_stream() {
            self.unverified.push((range, crc32c::crc32c(data)));
        }
        if self.unverified.len() < UNVERIFIED_MAX { Ok(()) } else { self.verify() }
    }

    /// Fails if an import would take a copy of the export, which has no marker, for another format. Warns if it would
    /// refuse that copy.
    fn check_signature(&self, head: &[u8]) -> Result<()> {
        if matches!(self.destination, Destination::File { format: ExportFormat::Qcow2, .. }) {
            return Ok(());
        }
        let Some(kind @ (FileKind::Image(_) | FileKind::Compressed(_))) = FileKind::from_head(head) else {
            return Ok(());
        };
        let options = detect::raw_options(kind);
        if !self.allows_ambiguous && !self.bytes.is_multiple_of(detect::ROUND_BYTES) {
            return Err(invalid(format!(
                "the disk starts like a {kind} and its size is not a multiple of 1 MiB, so an import would take it \
                 for one; write a .raw or .qcow2 file, or use --allow-ambiguous and import it with {options}"
            )));
        }
        output::note(&format!(
            "warning: the disk starts like a {kind}; give copies of this export a name that ends in .raw, or \
             import them with {options}"
        ));
        Ok(())
    }

    /// Makes the writes durable, and reads their data back from the medium.
    pub(crate) fn verify(&mut self) -> Result<()> {
        self.file.sync_all()?;
        rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed)?;
        let mut data = Vec::new();
        for (range, checksum) in self.unverified.drain(..) {
            data.resize((range.end - range.start) as usize, 0);
            self.file.read_exact_at(&mut data, range.start)?;
            if crc32c::crc32c(&data) != checksum {
                return Err(invalid(format!(
                    "the data at offset {} did not read back; check the device",
                    range.start
                )));
            }
        }
        Ok(())
    }

    /// Completes the image.
    pub(crate) fn finish(mut self) -> Result<()> {
        if self.is_stream() {
            marker::finish(&self.file);
        } else {
            self.verify()?;
        }
        let Destination::File { raw: mut image, path, format, force } = self.destination else {
            return Ok(());
        };
        if format == ExportFormat::Qcow2 {
            let (file, converted) = temporary_beside(&path)?;
            qemu::create_qcow2(&image, &converted)?;
            file.sync_all()?;
            image = converted;
        }
        if force {
            image.persist(&path)?;
        } else {
            image.persist_noclobber(&path)?;
        }
        if let Some(directory) = path.parent() {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    }
}
