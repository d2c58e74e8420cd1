//! Turns the argument of an import into a file that can be read at any offset, unless it can be streamed.

use std::convert::identity;
use std::fs::{self, File};
use std::io::{self, BufReader, Cursor, IsTerminal as _, Read, Result, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use ashlar_client::image_format::{Compression, FileKind, ImageFormat, TAIL_BYTES};
use ashlar_client::image_probe::HEAD_BYTES;
use ashlar_client::progress::Progress;
use ashlar_client::stdio::is_stdio;
use clap::Args;
use reqwest::Url;
use rustix::fs::OFlags;

use super::checksum::Checksum;
use super::download::{self, Download, STALL_TIMEOUT};
use super::marker::{self, Marker};
use super::{READ_BYTES_MAX, explain_busy, invalid, spool};

/// Base-2 logarithm of the memory that a decompressor may use. This suffices for `zstd --long=31`.
const WINDOW_LOG_MAX: u32 = 31;

/// Options that select the image to read.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SourceArgs {
    /// Image file, HTTP or HTTPS URL, block device or pipe, or - for standard input
    #[arg(value_name = "SOURCE")]
    pub(super) path: PathBuf,
    /// Image format, after decompression. All but raw need qemu-img [default: detected]
    #[arg(long)]
    pub(super) format: Option<ImageFormat>,
    /// Compression of the whole source [default: detected]
    #[arg(long)]
    pub(super) compression: Option<Compression>,
    /// Expected SHA-256 or SHA-512 of the source, before decompression
    #[arg(long, value_name = "HEX", value_parser = Checksum::parse)]
    pub(super) checksum: Option<Checksum>,
}

impl SourceArgs {
    /// Returns `None` for a path, and an error for an invalid URL.
    fn url(&self) -> Option<Result<Url>> {
        let text = self.path.to_str().filter(|text| text.contains("://"))?;
        Some(Url::parse(text).map_err(|error| invalid(format!("{error}; correct the URL"))))
    }

    /// Returns the source for use in messages, without any credentials.
    pub(crate) fn display(&self) -> String {
        match self.url() {
            None => self.path.display().to_string(),
            Some(Ok(url)) => download::redact(url),
            Some(Err(_)) => "an invalid URL".to_owned(),
        }
    }

    /// Returns whether a pipe that starts with `head` is raw, whatever follows.
    fn is_raw_stream(&self, head: &[u8], marker: Marker) -> bool {
        let is_declared_raw = self.format == Some(ImageFormat::Raw);
        let is_declared_otherwise = self.format.is_some_and(|format| format != ImageFormat::Raw)
            || self.compression.is_some_and(|compression| compression != Compression::None);
        if is_declared_otherwise {
            return false;
        }
        match FileKind::from_head(head) {
            _ if marker != Marker::Absent => true,
            Some(FileKind::Compressed(_)) => is_declared_raw && self.compression.is_some(),
            Some(_) => is_declared_raw,
            None => true,
        }
    }
}

/// A source that has been opened.
pub(super) enum Opened {
    Seekable(Input),
    /// A raw image that should have `bytes`. `head` has been taken from the pipe.
    Stream {
        pipe: File,
        head: Vec<u8>,
        bytes: u64,
        is_export: bool,
    },
}

/// A file or block device, and what is known about its origin.
pub(super) struct Input {
    pub(super) file: File,
    pub(super) bytes: u64,
    /// The first [`HEAD_BYTES`] and the last [`TAIL_BYTES`], or fewer if it is shorter.
    pub(super) head: Vec<u8>,
    pub(super) tail: Vec<u8>,
    /// The name of the original, without the extension of a compression that has been undone.
    pub(super) name: String,
    pub(super) is_device: bool,
    /// Whether it has the marker of a raw export.
    pub(super) is_export: bool,
    /// Whether it holds the unchanged contents of a pipe.
    pub(super) is_from_pipe: bool,
}

fn read_head(reader: impl Read) -> Result<Vec<u8>> {
    let mut head = Vec::new();
    reader.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Opens a source. A raw image in a pipe is streamed if its `size` is given.
pub(super) fn open(args: &SourceArgs, size: Option<u64>) -> Result<Opened> {
    if let Some(url) = args.url() {
        return Input::download(url?).map(Opened::Seekable);
    }
    let mut path = args.path.as_path();
    let file = if is_stdio(path) {
        path = Path::new("/dev/stdin");
        File::from(io::stdin().as_fd().try_clone_to_owned()?)
    } else {
        // Refuses a block device that is mounted, and has no effect on other files.
        let flags = OFlags::EXCL.bits().cast_signed();
        File::options().read(true).custom_flags(flags).open(path).map_err(explain_busy)?
    };
    if file.is_terminal() {
        return Err(invalid("this is a terminal; redirect the input"));
    }
    // Standard input has the name of the file from which it is redirected.
    let name = match fs::canonicalize(path) {
        Ok(original) if path.starts_with("/dev") => original.display().to_string(),
        _ => path.display().to_string(),
    };
    let kind = file.metadata()?.file_type();
    if kind.is_file() || kind.is_block_device() {
        let is_export = marker::read(&file) == Marker::Finished;
        return Ok(Opened::Seekable(Input { is_export, ..Input::new(file, name)? }));
    }
    let head = read_head(&file)?;
    let marker = marker::read(&file);
    let is_export = marker != Marker::Absent;
    if let Some(bytes) = size
        && args.checksum.is_none()
        && args.is_raw_stream(&head, marker)
    {
        return Ok(Opened::Stream { pipe: file, head, bytes, is_export });
    }
    let copy = spool::fill(Cursor::new(head).chain(&file), &Progress::new("reading", None), identity)?;
    if marker::read(&file) == Marker::Started {
        return Err(invalid("the export into this pipe did not finish; run it again"));
    }
    Ok(Opened::Seekable(Input { is_export, is_from_pipe: true, ..Input::new(copy, name)? }))
}

impl Input {
    fn new(mut file: File, name: String) -> Result<Self> {
        let bytes = file.seek(SeekFrom::End(0))?;
        let mut tail = vec![0; bytes.min(TAIL_BYTES) as usize];
        file.read_exact_at(&mut tail, bytes.saturating_sub(TAIL_BYTES))?;
        file.rewind()?;
        let head = read_head(&file)?;
        let is_device = file.metadata()?.file_type().is_block_device();
        Ok(Self { file, bytes, head, tail, name, is_device, is_export: false, is_from_pipe: false })
    }

    fn download(url: Url) -> Result<Self> {
        if !["http", "https"].contains(&url.scheme()) {
            return Err(invalid("only HTTP and HTTPS URLs are supported; use a file or a pipe"));
        }
        let name = url.path().to_owned();
        let mut download = Download::start(url, STALL_TIMEOUT)?;
        let progress = Progress::new("downloading", download.content_length());
        let head = read_head(&mut download)?;
        download.check_not_a_page(&head)?;
        Self::new(spool::fill(Cursor::new(head).chain(download), &progress, identity)?, name)
    }

    /// Returns the file, positioned at its start.
    pub(super) fn rewound(&self) -> Result<&File> {
        let mut file = &self.file;
        file.rewind()?;
        Ok(file)
    }

    /// Decompresses all members of the file.
    pub(super) fn decompress(self, compression: Compression) -> Result<Self> {
        let reader = BufReader::with_capacity(READ_BYTES_MAX as usize, self.rewound()?.try_clone()?);
        let decoder: Box<dyn Read> = match compression {
            Compression::None => return Ok(self),
            Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(reader)),
            Compression::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(reader)),
            Compression::Xz => {
                let flags = liblzma::stream::CONCATENATED;
                let stream = liblzma::stream::Stream::new_stream_decoder(1 << WINDOW_LOG_MAX, flags)?;
                Box::new(liblzma::bufread::XzDecoder::new_stream(reader, stream))
            }
            Compression::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(reader)?;
                decoder.window_log_max(WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        };
        let file = spool::fill(decoder, &Progress::new("decompressing", None), |error| {
            invalid(format!("the {compression} file is truncated or corrupt ({error}); fetch it again"))
        })?;
        let name = match (FileKind::from_name(&self.name), self.name.rsplit_once('.')) {
            (Some(FileKind::Compressed(_)), Some((stem, _))) => stem,
            _ => self.name.as_str(),
        };
        Self::new(file, name.to_owned())
    }
}
