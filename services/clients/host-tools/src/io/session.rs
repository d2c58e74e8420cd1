//! Main-thread handle to a namespace session. The session is not `Send`, so the main thread sends closures to its data
//! core.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::units::{parse_duration, parse_size};
use ashlar_initiator::{HostError, Session};
use ashlar_reactor::{CoreId, Reply, core_local};
use clap::Args;
use serde::Serialize;

use super::target::{Target, TargetArgs};
use crate::connect::{ConnectionArgs, ErrorContext};
use crate::data_cores::DataCores;
use crate::earlier_loss;

/// Maximum queue depth. Deeper queues use more memory without improving throughput.
const DEPTH_MAX: u16 = 1024;

/// Keep-alive timeout with multiple paths. Short, so that a partitioned node is detected quickly.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Namespace, byte range and transfer options.
#[derive(Debug, Clone, Args)]
pub(crate) struct SessionArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Starting byte offset in the namespace
    #[arg(long, default_value = "0", value_parser = parse_size)]
    pub(crate) offset: u64,
    /// Number of bytes. Defaults to all that are available
    #[arg(long, value_parser = parse_size)]
    pub(crate) length: Option<u64>,
    /// I/O size, capped at the controller's maximum transfer size
    #[arg(short, long, default_value = "128k", value_parser = parse_size)]
    size: u64,
    /// Queue depth
    #[arg(short, long, default_value_t = 32)]
    depth: u16,
    /// Time to keep reconnecting and waiting for a usable path before I/O fails
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    reconnect: Duration,
}

/// Namespace properties, copied to the main thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamespaceInfo {
    /// Logical block size in bytes.
    pub(crate) block_bytes: u64,
    /// Size in bytes.
    pub(crate) bytes: u64,
    /// Maximum transfer size in bytes.
    pub(crate) transfer_max: u64,
    /// NGUID, which identifies the namespace across runs.
    pub(crate) nguid: [u8; 16],
}

/// Counts of reconnects and path changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub(crate) struct PathStats {
    reconnects: u64,
    path_changes: u64,
}

impl std::fmt::Display for PathStats {
    /// Formats the non-zero counts as a suffix for a summary line.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (count, label) in [(self.reconnects, "reconnect"), (self.path_changes, "path change")] {
            if count > 0 {
                write!(f, ", {count} {label}{}", if count == 1 { "" } else { "s" })?;
            }
        }
        Ok(())
    }
}

#[derive(Default)]
struct CurrentSession(RefCell<Option<Rc<Session>>>);

/// Returns the session of the current core.
pub(crate) fn current() -> Outcome<Rc<Session>> {
    let session = core_local::<CurrentSession>().0.borrow().clone();
    session.ok_or_else(|| Failure::new(Exit::Failed, "using the namespace", "not connected"))
}

/// A connected namespace and the data core that owns its session.
pub(crate) struct SessionHandle {
    data_cores: DataCores,
    pub(crate) info: NamespaceInfo,
    /// Subsystem, namespace ID and paths.
    pub(crate) target: Target,
    /// Name used in messages.
    pub(crate) name: String,
    /// Bytes per command.
    pub(crate) size: u64,
    /// Commands in flight.
    pub(crate) depth: u16,
}

impl SessionHandle {
    /// Connects and identifies the namespace.
    pub(crate) fn open(args: &SessionArgs) -> Outcome<Self> {
        if args.depth == 0 || args.depth > DEPTH_MAX {
            let reason = format!("must be between 1 and {DEPTH_MAX}, got {}", args.depth);
            return Err(Failure::usage("parsing --depth", reason));
        }
        let target = args.target.resolve(&args.connection)?;
        let name = format!("namespace {} of {}", target.nsid, target.subsystem);
        let mut config = target.config.clone();
        config.queue_entries = args.depth + 1;
        config.reconnect.give_up_after = args.reconnect;
        config.reconnect.missing_namespace = args.target.unknown_subsystem_policy();
        if target.addresses.len() > 1 {
            config.keep_alive = KEEP_ALIVE;
        }
        let paths: Vec<_> = target.addresses.iter().map(ToString::to_string).collect();
        let action = ErrorContext::new(format!("connecting to {name} at {}", paths.join(", ")));
        let Target { addresses, subsystem, nsid, .. } = target.clone();
        let timeout = args.reconnect;
        let data_cores = DataCores::start(vec![None])?;
        let info = data_cores.run(move || async move {
            let session = Session::open(&addresses, subsystem, nsid, config, timeout)
                .await
                .map_err(|error| action.failed(&error))?;
            let namespace = session.namespace();
            let info = NamespaceInfo {
                block_bytes: u64::from(namespace.block_bytes),
                bytes: namespace.blocks.saturating_mul(u64::from(namespace.block_bytes)),
                transfer_max: u64::from(session.transfer_max()),
                nguid: namespace.identify.nguid,
            };
            core_local::<CurrentSession>().0.replace(Some(Rc::new(session)));
            Ok(info)
        });
        let info = match info {
            Ok(info) => info,
            Err(failure) => {
                data_cores.stop();
                return Err(failure);
            }
        };
        let size = args.size.min(info.transfer_max);
        let attached = Self { data_cores, size, depth: args.depth, target, name, info };
        if size == 0 || !size.is_multiple_of(attached.info.block_bytes.max(1)) {
            let reason =
                format!("{size} is not a multiple of the block size ({} bytes)", attached.info.block_bytes);
            attached.close();
            return Err(Failure::usage("parsing --size", reason));
        }
        Ok(attached)
    }

    /// Starts an async function on the core. The core's session is [`current`].
    pub(crate) fn start<T, F, Fut>(&self, work: F) -> Reply<Outcome<T>>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Outcome<T>> + 'static,
    {
        self.data_cores.cores().handle().run_on(CoreId(0), work)
    }

    /// Runs an async function on the core and waits for it.
    pub(crate) fn run<T, F, Fut>(&self, work: F) -> Outcome<T>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Outcome<T>> + 'static,
    {
        self.data_cores.run(work)
    }

    /// Returns a handle for using the core from another thread.
    pub(crate) fn cores(&self) -> ashlar_reactor::CoresHandle {
        self.data_cores.cores().handle()
    }

    /// Returns the session's reconnect and path change counts.
    pub(crate) fn path_stats(&self) -> PathStats {
        let path_stats = || async {
            let session = current()?;
            Ok(PathStats { reconnects: session.reconnects(), path_changes: session.path_changes() })
        };
        self.run(path_stats).unwrap_or_default()
    }

    /// Must precede the first write, so that a failure of [`Self::flush`] concerns this session's writes.
    pub(crate) fn start_writing(&self) -> Outcome {
        let action = self.error_context("flushing");
        let name = self.name.clone();
        self.run(|| async move {
            let session = current()?;
            earlier_loss::collect(&name, async || session.flush().await)
                .await
                .map_err(|error| action.failed(&error))
        })
    }

    /// Flushes the namespace.
    pub(crate) fn flush(&self) -> Outcome {
        let action = self.error_context("flushing");
        self.run(|| async move { current()?.flush().await.map_err(|error| action.failed(&error)) })
    }

    /// Disconnects and stops the core.
    pub(crate) fn close(self) {
        // The I/O is complete, so errors during disconnect are ignored.
        let _ = self.run(|| async {
            if let Some(session) = core_local::<CurrentSession>().0.take().and_then(Rc::into_inner) {
                let _: Result<(), HostError> = session.close().await;
            }
            Ok(())
        });
        self.data_cores.stop();
    }

    /// Returns an error context for an action on this namespace.
    pub(crate) fn error_context(&self, action: &str) -> ErrorContext {
        ErrorContext::new(format!("{action} {}", self.name))
    }

    /// Validates the requested range against the namespace. Without `length`, it extends to the end.
    pub(crate) fn range(&self, args: &SessionArgs, length: Option<u64>) -> Outcome<Span> {
        range(&self.info, &self.name, args.offset, length)
    }
}

/// A part of a namespace, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

fn range(info: &NamespaceInfo, name: &str, offset: u64, length: Option<u64>) -> Outcome<Span> {
    let action = || format!("selecting a range of {name}");
    if !offset.is_multiple_of(info.block_bytes.max(1)) {
        let reason =
            format!("--offset {offset} is not a multiple of the block size ({} bytes)", info.block_bytes);
        return Err(Failure::usage(action(), reason));
    }
    let rest = info.bytes.checked_sub(offset).ok_or_else(|| {
        Failure::usage(
            action(),
            format!("--offset {offset} exceeds the namespace size ({} bytes)", info.bytes),
        )
    })?;
    let length = length.unwrap_or(rest);
    if length > rest {
        let reason =
            format!("{length} bytes at offset {offset} exceed the namespace size ({} bytes)", info.bytes);
        return Err(Failure::usage(action(), reason));
    }
    Ok(Span { offset, length })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_stay_within_the_namespace() {
        let info = NamespaceInfo { block_bytes: 4096, bytes: 65536, transfer_max: 1 << 20, nguid: [0; 16] };
        let range = |offset, length| range(&info, "namespace 1", offset, length).map_err(|f| f.exit());
        assert_eq!(range(0, None), Ok(Span { offset: 0, length: 65536 }));
        assert_eq!(range(4096, None), Ok(Span { offset: 4096, length: 61440 }));
        assert_eq!(range(4096, Some(100)), Ok(Span { offset: 4096, length: 100 }));
        assert_eq!(range(65536, None), Ok(Span { offset: 65536, length: 0 }));
        for (offset, length) in [(1, None), (69632, None), (4096, Some(61441)), (0, Some(u64::MAX))] {
            assert_eq!(range(offset, length), Err(Exit::Usage), "{offset} {length:?}");
        }
    }
}
