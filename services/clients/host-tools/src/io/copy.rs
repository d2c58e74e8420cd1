//! `ashlar io read|write`. File I/O runs on the main thread and NVMe I/O on a data core, with a window of commands in
//! flight.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::time::Instant;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::image_format::FileKind;
use ashlar_client::output::{self, Format};
use ashlar_client::progress::Progress;
use ashlar_client::stdio::is_stdio;
use ashlar_client::units::{format_bytes, parse_size};
use ashlar_initiator::{Fua, Payload};
use ashlar_nvme::Lba;
use ashlar_reactor::{IoBuf, Reply};
use clap::Args;
use serde::Serialize;

use super::session::{PathStats, SessionArgs, SessionHandle, Span, current};
use super::verify::is_unused;
use crate::data_cores::core_failure;

/// Options of `ashlar io read`.
#[derive(Debug, Clone, Args)]
pub struct ReadArgs {
    #[command(flatten)]
    session: SessionArgs,
    /// Output file, or - for standard output
    #[arg(long, value_name = "FILE", default_value = "-")]
    to: PathBuf,
    /// Replace an existing file, or overwrite a block device
    #[arg(long)]
    force: bool,
}

/// Options of `ashlar io write`.
#[derive(Debug, Clone, Args)]
pub struct WriteArgs {
    #[command(flatten)]
    session: SessionArgs,
    /// Input file, or - for standard input
    #[arg(long, value_name = "FILE", default_value = "-")]
    from: PathBuf,
    /// Number of input bytes to skip
    #[arg(long, value_name = "BYTES", default_value = "0", value_parser = parse_size)]
    skip: u64,
    /// Set Force Unit Access (FUA), so that each write is durable on completion
    #[arg(long)]
    fua: bool,
    /// Write the bytes even if they are a disk image in a format such as qcow2
    #[arg(long)]
    raw: bool,
    /// Overwrite the range even if it appears to contain data
    #[arg(long)]
    yes: bool,
}

/// Transfer statistics: the structured output of both commands.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct TransferStats {
    bytes: u64,
    offset: u64,
    seconds: f64,
    bytes_per_s: f64,
    #[serde(flatten)]
    path_stats: PathStats,
}

impl TransferStats {
    fn new(attached: &SessionHandle, offset: u64, bytes: u64, start: Instant) -> Self {
        let seconds = start.elapsed().as_secs_f64().max(1e-9);
        Self {
            bytes,
            offset,
            seconds,
            bytes_per_s: bytes as f64 / seconds,
            path_stats: attached.path_stats(),
        }
    }

    fn summary(&self, verb: &str, suffix: &str) -> String {
        format!(
            "{verb} {} at offset {} in {:.1} s, {}/s{}{suffix}\n",
            format_bytes(self.bytes),
            self.offset,
            self.seconds,
            format_bytes(self.bytes_per_s as u64),
            self.path_stats
        )
    }
}

/// Runs `ashlar io read`.
pub(crate) fn read(args: &ReadArgs, format: Format) -> Outcome {
    let attached = SessionHandle::open(&args.session)?;
    let stats = read_all(args, &attached);
    attached.close();
    let stats = stats?;
    let text = stats.summary("read", "");
    // Stdout carries the data, so the summary goes to stderr.
    if is_stdio(&args.to) {
        eprint!("{text}");
        return Ok(());
    }
    match format {
        Format::Table => output::print(&text),
        Format::Structured => output::print_document(&stats),
    }
}

fn read_all(args: &ReadArgs, attached: &SessionHandle) -> Outcome<TransferStats> {
    let Span { offset, length } = attached.range(&args.session, args.session.length)?;
    let name = if is_stdio(&args.to) { "standard output".to_owned() } else { args.to.display().to_string() };
    let failed = |error: io::Error| Failure::file(format!("writing to {name}"), &error);
    let mut out: Box<dyn Write> = if is_stdio(&args.to) {
        Box::new(io::stdout().lock())
    } else {
        if !args.force
            && let Ok(existing) = args.to.metadata()
            && (existing.len() > 0 || existing.file_type().is_block_device())
        {
            return Err(Failure::new(Exit::Conflict, format!("writing to {name}"), "it already exists")
                .hint("use --force to overwrite it"));
        }
        Box::new(File::create(&args.to).map_err(failed)?)
    };
    let start = Instant::now();
    let progress = Progress::new("reading", Some(length));
    let mut window = VecDeque::new();
    let mut submitted = 0;
    let mut written = 0;
    while written < length {
        while submitted < length && window.len() < usize::from(attached.depth) {
            let chunk_len = attached.size.min(length - submitted);
            window.push_back((chunk_len, start_read(attached, offset + submitted, chunk_len)));
            submitted += chunk_len;
        }
        let Some((chunk_len, reply)) = window.pop_front() else { break };
        let buffer = reply.wait().map_err(core_failure)??;
        out.write_all(buffer.get(..chunk_len as usize).unwrap_or(&buffer)).map_err(failed)?;
        written += chunk_len;
        progress.set(written);
    }
    out.flush().map_err(failed)?;
    drop(progress);
    Ok(TransferStats::new(attached, offset, written, start))
}

/// Starts reading `length` bytes at `offset`, rounded up to whole blocks.
fn start_read(attached: &SessionHandle, offset: u64, length: u64) -> Reply<Outcome<IoBuf>> {
    let block = attached.info.block_bytes;
    let action = attached.error_context(&format!("reading {length} bytes at offset {offset} of"));
    // The cast is lossless: the maximum transfer size is below 4 GiB.
    let slba = Lba(offset / block);
    let len = length.next_multiple_of(block) as u32;
    attached
        .start(move || async move { current()?.read(slba, len).await.map_err(|error| action.failed(&error)) })
}

/// Runs `ashlar io write`.
pub(crate) fn write(args: &WriteArgs, format: Format) -> Outcome {
    let attached = SessionHandle::open(&args.session)?;
    let stats = write_all(args, &attached);
    attached.close();
    let stats = stats?;
    match format {
        Format::Table => output::print(&stats.summary("wrote", ", flushed")),
        Format::Structured => output::print_document(&stats),
    }
}

/// Opens the input and returns it with its length, if known.
fn open_input(args: &WriteArgs) -> Outcome<(Box<dyn Read>, Option<u64>)> {
    if is_stdio(&args.from) {
        let mut input = io::stdin().lock();
        let failed = |error: io::Error| Failure::file("skipping bytes of standard input", &error);
        io::copy(&mut input.by_ref().take(args.skip), &mut io::sink()).map_err(failed)?;
        return Ok((Box::new(input), None));
    }
    let failed = |error: io::Error| Failure::file(format!("opening {}", args.from.display()), &error);
    let mut file = File::open(&args.from).map_err(failed)?;
    let kind = file.metadata().map_err(failed)?.file_type();
    let action = || format!("reading {}", args.from.display());
    if kind.is_dir() {
        return Err(Failure::usage(action(), "is a directory"));
    }
    if kind.is_char_device() && args.session.length.is_none() {
        return Err(Failure::usage(action(), "a character device has no size").hint("specify --length"));
    }
    if kind.is_char_device() || kind.is_fifo() {
        io::copy(&mut (&file).take(args.skip), &mut io::sink()).map_err(failed)?;
        return Ok((Box::new(file), None));
    }
    // Seek to find the size, because metadata reports 0 for block devices.
    let bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
    file.seek(SeekFrom::Start(args.skip)).map_err(failed)?;
    Ok((Box::new(file), Some(bytes.saturating_sub(args.skip))))
}

/// Returns the number of bytes to write, if known. Fails if `--length` exceeds the `available` input.
fn requested_length(args: &WriteArgs, available: Option<u64>) -> Outcome<Option<u64>> {
    if let (Some(length), Some(available)) = (args.session.length, available)
        && available < length
    {
        let reason = format!("input has only {available} of the {length} bytes requested");
        return Err(Failure::new(Exit::Precondition, format!("reading {}", args.from.display()), reason));
    }
    Ok(args.session.length.or(available))
}

/// Fails if `head`, the start of the input, is the header of an image format such as qcow2.
fn check_not_an_image(args: &WriteArgs, head: &[u8]) -> Outcome {
    let Some(kind @ (FileKind::Image(_) | FileKind::ForeignImage(_))) = FileKind::from_head(head) else {
        return Ok(());
    };
    let action = format!("reading {}", args.from.display());
    let reason = format!("this is a {kind}, not the bytes of a disk");
    Err(Failure::usage(action, reason).hint("run `ashlar volume import`, or use --raw"))
}

fn write_all(args: &WriteArgs, attached: &SessionHandle) -> Outcome<TransferStats> {
    let refuse =
        |reason: String| Failure::new(Exit::Precondition, format!("writing to {}", attached.name), reason);
    let (source, available) = open_input(args)?;
    let requested = requested_length(args, available)?;
    let Span { offset, length: capacity } = attached.range(&args.session, requested)?;
    if !args.yes && !is_unused(attached, offset, capacity)? {
        let reason = "the range contains data, which would be destroyed".to_owned();
        return Err(refuse(reason).hint("use --yes to overwrite it"));
    }
    attached.start_writing()?;
    // If the input length is unknown, read one extra byte to detect input that does not fit.
    let mut source = source.take(if requested.is_some() { capacity } else { capacity.saturating_add(1) });
    let fua = if args.fua { Fua::Yes } else { Fua::No };
    let start = Instant::now();
    let progress = Progress::new("writing", requested);
    let mut window: VecDeque<(u64, Reply<Outcome>)> = VecDeque::new();
    let mut submitted = 0_u64;
    let mut written = 0_u64;
    let mut at_eof = false;
    loop {
        while !at_eof && window.len() < usize::from(attached.depth) {
            let bytes = next_chunk(&mut source, attached.size as usize)?;
            at_eof = bytes.len() < attached.size as usize;
            if bytes.is_empty() {
                break;
            }
            if offset + submitted == 0 && !args.raw {
                check_not_an_image(args, &bytes)?;
            }
            if submitted + bytes.len() as u64 > capacity {
                let reason =
                    format!("input is larger than the {capacity} bytes available from offset {offset}");
                return Err(refuse(reason));
            }
            window.push_back((bytes.len() as u64, start_write(attached, offset + submitted, &bytes, fua)));
            submitted += bytes.len() as u64;
        }
        let Some((bytes, reply)) = window.pop_front() else { break };
        reply.wait().map_err(core_failure)??;
        written += bytes;
        progress.set(written);
    }
    if let Some(length) = args.session.length
        && written < length
    {
        let reason = format!("input ended after {written} of the {length} bytes requested");
        return Err(refuse(reason));
    }
    attached.flush()?;
    drop(progress);
    Ok(TransferStats::new(attached, offset, written, start))
}

/// Reads the next `size` bytes, or fewer at the end of the input.
fn next_chunk(source: &mut impl Read, size: usize) -> Outcome<Vec<u8>> {
    let mut bytes = Vec::with_capacity(size);
    source
        .take(size as u64)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::file("reading the input", &error))?;
    Ok(bytes)
}

/// Starts writing `bytes` at `offset`. A partial last block is read, modified and written back.
fn start_write(attached: &SessionHandle, offset: u64, bytes: &[u8], fua: Fua) -> Reply<Outcome> {
    let block = attached.info.block_bytes;
    let action = attached.error_context(&format!("writing {} bytes at offset {offset} of", bytes.len()));
    let padded_len = (bytes.len() as u64).next_multiple_of(block) as usize;
    let mut buffer = IoBuf::heap(padded_len);
    if let Some(to) = buffer.get_mut(..bytes.len()) {
        to.copy_from_slice(bytes);
    }
    let used = bytes.len();
    let slba = offset / block;
    attached.start(move || async move {
        let session = current()?;
        if used < padded_len {
            let last = slba + (padded_len as u64 / block - 1);
            let old = session.read(Lba(last), block as u32).await.map_err(|error| action.failed(&error))?;
            let tail = old.get((used as u64 % block) as usize..).unwrap_or_default();
            for (to, from) in buffer.iter_mut().skip(used).zip(tail) {
                *to = *from;
            }
        }
        session.write(Lba(slba), Payload::from(buffer), fua).await.map_err(|error| action.failed(&error))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns one byte per call, like a slow pipe.
    struct OneByteReader(Vec<u8>);

    impl Read for OneByteReader {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            if self.0.is_empty() || to.is_empty() {
                return Ok(0);
            }
            to[0] = self.0.remove(0);
            Ok(1)
        }
    }

    #[test]
    fn short_reads_are_combined_into_full_chunks() {
        let mut source = OneByteReader((0..10).collect());
        assert_eq!(next_chunk(&mut source, 4).expect("read chunk"), [0, 1, 2, 3]);
        assert_eq!(next_chunk(&mut source, 4).expect("read chunk"), [4, 5, 6, 7]);
        assert_eq!(next_chunk(&mut source, 4).expect("read chunk"), [8, 9]);
        assert!(next_chunk(&mut source, 4).expect("read chunk").is_empty());
    }

    #[test]
    fn summary_is_one_line() {
        let path_stats = PathStats::default();
        let stats = TransferStats {
            bytes: 1 << 30,
            offset: 4096,
            seconds: 2.0,
            bytes_per_s: 536_870_912.0,
            path_stats,
        };
        assert_eq!(
            stats.summary("wrote", ", flushed"),
            "wrote 1 GiB at offset 4096 in 2.0 s, 512 MiB/s, flushed\n"
        );
    }
}
