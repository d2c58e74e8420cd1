//! `ashlar support-bundle`: collects diagnostics into one archive. Collection is best effort, so it also works when the
//! node is down or the cluster has no quorum.

mod collectors;
mod redact;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::units::format_bytes;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use self::collectors::Collector;
use self::redact::Redactor;

/// Default metrics address of a node.
const DEFAULT_METRICS_ADDRESS: &str = "127.0.0.1:9420";

/// Maximum uncompressed size of each file, which keeps the archive small enough to email.
const FILE_BYTES_MAX: usize = 16 << 20;

/// Options of `ashlar support-bundle`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SupportArgs {
    /// Output file. Defaults to ashlar-support-TIME.tar.gz in the current directory
    file: Option<PathBuf>,
    /// Node configuration file
    #[arg(long, value_name = "FILE", default_value = "/etc/ashlar/ashlard.toml")]
    config: PathBuf,
    /// Metrics address. Defaults to the one in the configuration file
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// Log file to include instead of the systemd journal. Repeatable
    #[arg(long = "log", value_name = "FILE")]
    logs: Vec<PathBuf>,
    #[command(flatten)]
    node: ApiArgs,
}

/// One file of the bundle, or the reason that it could not be collected.
struct BundleFile {
    /// Path within the top-level directory of the archive.
    name: String,
    text: io::Result<String>,
    /// Number of bytes over the size limit.
    truncated_bytes: usize,
}

impl BundleFile {
    /// Redacts the output or the error of a collector, and applies the size limit.
    fn new(name: String, collected: io::Result<String>, redactor: &Redactor) -> Self {
        match collected {
            Ok(text) => {
                let text = redactor.redact(&text);
                let keep = if name.starts_with("log") { Keep::End } else { Keep::Start };
                let truncated_bytes = text.len().saturating_sub(FILE_BYTES_MAX);
                Self { name, text: Ok(truncate(text, keep)), truncated_bytes }
            }
            Err(error) => {
                let reason = io::Error::other(redactor.redact(&error.to_string()));
                Self { name, text: Err(reason), truncated_bytes: 0 }
            }
        }
    }
}

/// Runs `ashlar support-bundle`.
pub(crate) fn run(args: &SupportArgs, format: Format) -> Outcome {
    let redactor = Redactor::new()?;
    let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = i64::try_from(unix_time.as_secs()).unwrap_or(0);
    let now = prost_types::Timestamp { seconds, nanos: 0 }.to_string();
    let name = format!("ashlar-support-{}", now.replace([':', '-'], ""));
    let path = args.file.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    let action = format!("writing {}", path.display());
    let file_error = |error: io::Error| Failure::file(&action, &error);
    // Mode 0600, because the bundle contains volume and host names.
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(file_error)?;

    let parts = collect_all(collectors::all(args), args, &redactor);
    let entries: Vec<Value> = parts.iter().map(manifest_entry).collect();
    let manifest = json!({ "created": now, "ashlar": env!("CARGO_PKG_VERSION"), "parts": entries });
    let bytes = write_archive(file, &name, seconds, &manifest, &parts).map_err(file_error)?;
    match format {
        Format::Structured => {
            output::print_document(&json!({ "file": path, "bytes": bytes, "parts": entries }))
        }
        Format::Table => output::print(&output::wrap_to_terminal(summary(&path, bytes, &parts))),
    }
}

/// Runs all collectors in parallel. Those that miss the timeout are reported as missing.
fn collect_all(
    collectors: Vec<(String, Collector)>,
    args: &SupportArgs,
    redactor: &Redactor,
) -> Vec<BundleFile> {
    let timeout = args.node.timeout();
    let deadline = Instant::now() + timeout;
    let mut pending = Vec::new();
    for (name, collect) in collectors {
        let (sender, receiver) = mpsc::channel();
        // The thread is detached, so a hung collector does not block exit.
        std::thread::spawn(move || sender.send(collect()));
        pending.push((name, receiver));
    }

    let mut files = Vec::new();
    for (name, receiver) in pending {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let collected = receiver.recv_timeout(time_left).unwrap_or_else(|_| {
            Err(io::Error::other(format!("timed out after {timeout:?}; increase --timeout")))
        });
        files.push(BundleFile::new(name, collected, redactor));
    }
    files
}

/// The part of an oversized file that goes into the bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keep {
    Start,
    End,
}

/// Truncates `text` to the size limit at a line boundary.
fn truncate(text: String, keep: Keep) -> String {
    if text.len() <= FILE_BYTES_MAX {
        return text;
    }
    let mut kept = Vec::new();
    let mut budget = FILE_BYTES_MAX;
    let lines: Box<dyn Iterator<Item = &str>> = match keep {
        Keep::Start => Box::new(text.split_inclusive('\n')),
        Keep::End => Box::new(text.split_inclusive('\n').rev()),
    };
    for line in lines {
        let Some(left) = budget.checked_sub(line.len()) else { break };
        budget = left;
        kept.push(line);
    }
    if keep == Keep::End {
        kept.reverse();
    }
    kept.concat()
}

fn manifest_entry(part: &BundleFile) -> Value {
    match &part.text {
        Ok(text) => {
            json!({ "file": part.name, "bytes": text.len(), "truncated_bytes": part.truncated_bytes })
        }
        Err(reason) => json!({ "file": part.name, "missing": reason.to_string() }),
    }
}

/// Writes the archive. Returns its size in bytes.
fn write_archive(
    file: File,
    directory: &str,
    mtime: i64,
    manifest: &Value,
    parts: &[BundleFile],
) -> io::Result<u64> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut add = |name: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(u64::try_from(mtime).unwrap_or(0));
        archive.append_data(&mut header, format!("{directory}/{name}"), text.as_bytes())
    };
    add("about.json", &serde_json::to_string_pretty(manifest)?)?;
    for part in parts {
        if let Ok(text) = &part.text {
            add(&part.name, text)?;
        }
    }
    let file = archive.into_inner()?.finish()?;
    file.sync_all()?;
    Ok(file.metadata()?.len())
}

/// Returns a summary with the archive size and the missing files, grouped by reason.
fn summary(path: &Path, bytes: u64, parts: &[BundleFile]) -> String {
    let mut missing: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for part in parts {
        if let Err(reason) = &part.text {
            missing.entry(reason.to_string()).or_default().push(&part.name);
        }
    }
    let mut text = format!("support bundle saved to {} ({})", path.display(), format_bytes(bytes));
    text.push_str(if missing.is_empty() { "\n" } else { "; not collected:\n" });
    for (reason, files) in missing {
        text.push_str(&format!("  {}: {reason}\n", files.join(", ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_keeps_log_tail_and_document_head() {
        let line = format!("{}\n", "x".repeat(999));
        let text = format!("first\n{}last\n", line.repeat(FILE_BYTES_MAX / 1000 + 1));
        let log = truncate(text.clone(), Keep::End);
        let document = truncate(text, Keep::Start);
        assert!(log.len() <= FILE_BYTES_MAX && log.ends_with("last\n") && !log.contains("first"));
        assert!(document.len() <= FILE_BYTES_MAX && document.starts_with("first\n"));
        assert!(!document.contains("last"));
        assert_eq!(truncate("a".to_owned(), Keep::End), "a");
    }
}
