//! An in-process host, for workloads that `ashlar perf` cannot express: I/O to given blocks, and writes that last
//! exactly as long as another operation.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use ashlar_initiator::{Fua, HostConfig, Payload, Session};
use ashlar_io::BLOCK_BYTES;
use ashlar_nvme::{HostId, Lba, Nqn, Nsid};
use ashlar_reactor::{CoreId, Cores, CoresConfig, Reply};
use ashlar_tests::command::TIMEOUT;
use futures_util::stream::{self, StreamExt as _};
use serde_json::Value;

/// The NQN with which a [`Host`] connects.
pub(crate) const HOST: &str = "nqn.2026-01.io.ashlar:bench";

/// Queue depth of [`Host::write`].
const DEPTH: usize = 32;

/// Reads and writes 4 KiB blocks of one volume.
pub(crate) struct Host {
    cores: Cores,
    volume: Value,
}

async fn write_block(session: &Session, block: u64) {
    session.write(Lba(block), Payload::copy_of(&[1; BLOCK_BYTES]), Fua::No).await.expect("write block");
}

async fn read_block(session: &Session, block: u64) {
    session.read(Lba(block), BLOCK_BYTES as u32).await.expect("read block");
}

impl Host {
    /// Creates a host for the volume with this JSON description.
    pub(crate) fn new(volume: Value) -> Self {
        let config = CoresConfig { spin: Duration::ZERO, ..CoresConfig::unpinned(1) };
        Self { cores: Cores::start(&config).expect("start core"), volume }
    }

    fn spawn<T: Send + 'static>(
        &self,
        io_queues: u16,
        work: impl AsyncFnOnce(&Session) -> T + Send + 'static,
    ) -> Reply<T> {
        let portals: Vec<_> =
            serde_json::from_value(self.volume["addresses"].clone()).expect("parse addresses");
        let subsystem = self.volume["subsystem_nqn"].as_str().expect("volume has an NQN");
        let subsystem = Nqn::parse(subsystem).expect("parse NQN");
        let host = Nqn::parse(HOST).expect("parse NQN");
        self.cores.handle().run_on(CoreId(0), move || async move {
            let config = HostConfig { io_queues, ..HostConfig::new(host, HostId([1; 16])) };
            let session =
                Session::open(&portals, subsystem, Nsid(1), config, TIMEOUT).await.expect("connect");
            let result = work(&session).await;
            session.close().await.expect("disconnect");
            result
        })
    }

    /// Writes each of `blocks`.
    pub(crate) fn write(&self, blocks: Vec<u64>) {
        let writes = self.spawn(1, async |session| {
            stream::iter(blocks).for_each_concurrent(DEPTH, |block| write_block(session, block)).await;
        });
        writes.wait().expect("run host");
    }

    /// Reads each of `blocks`, with `depth` reads in flight on all queues together. The result is when it did so.
    pub(crate) fn start_reading(&self, blocks: Vec<u64>, queues: u16, depth: usize) -> Reply<Range<Instant>> {
        self.spawn(queues, async move |session| {
            let start = Instant::now();
            stream::iter(blocks).for_each_concurrent(depth, |block| read_block(session, block)).await;
            start..Instant::now()
        })
    }

    /// Writes at depth 1 while `operation` runs, and returns the latency of the slowest write.
    pub(crate) fn longest_write(&self, operation: impl FnOnce()) -> Duration {
        let (started, has_started) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stop);
        let writes = self.spawn(1, async move |session| {
            write_block(session, 0).await;
            started.send(()).expect("signal the start");
            let mut longest = Duration::ZERO;
            while !is_stopped.load(Ordering::Relaxed) {
                let start = Instant::now();
                write_block(session, 0).await;
                longest = longest.max(start.elapsed());
            }
            longest
        });
        has_started.recv().expect("start host");
        operation();
        stop.store(true, Ordering::Relaxed);
        writes.wait().expect("run host")
    }
}
