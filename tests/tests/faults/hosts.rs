//! Hosts that concurrently read and write the same blocks and record a history of operations.

use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ashlar_initiator::{Fua, HostConfig, HostError, Payload, Session};
use ashlar_io::BLOCK_BYTES;
use ashlar_nvme::{HostId, Lba, Nqn, Nsid};
use ashlar_reactor::{CoreId, Cores, CoresConfig, Reply, sleep};
use ashlar_sim::Random;
use ashlar_sim::value::Value;
use ashlar_tests::replicas::EXTENT_BYTES;
use futures_util::future::join_all;

use crate::faults::linearizability::{Action, NEVER, Operation};

/// Size of a volume, in extents.
pub(crate) const EXTENTS: u64 = 16;
const EXTENT_BLOCKS: u64 = EXTENT_BYTES / BLOCK_BYTES as u64;

/// Each operation covers all or part of one chunk of this many blocks.
const CHUNK_BLOCKS: u64 = 4;
/// Chunks used per extent; few enough to cause frequent conflicts.
const CHUNKS_PER_EXTENT: u64 = 8;
const CHUNKS: u64 = EXTENTS * CHUNKS_PER_EXTENT;
/// Size of the writes that fill a volume.
const FILL_BLOCKS: u64 = 32;

/// Concurrent operations per host and volume.
const WORKERS: usize = 4;
/// Maximum think time between operations, which leaves CPU for the nodes.
const PAUSE_MS_MAX: u64 = 10;
/// Timeout after which an unresponsive path is dropped.
const PATH_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry deadline for an operation; longer than any injected fault.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for stopping a host.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Parameters shared by all hosts.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    /// Origin of all timestamps in the history.
    pub(crate) start: Instant,
    /// Set to stop the hosts.
    pub(crate) stop: Arc<AtomicBool>,
    pub(crate) seed: u64,
    pub(crate) hosts: usize,
    /// Subsystem NQN and portals of each volume.
    pub(crate) volumes: Vec<(Nqn, Vec<SocketAddr>)>,
}

/// A running host.
#[derive(Debug)]
pub(crate) struct Host {
    cores: Cores,
    work: Reply<Vec<Operation>>,
}

impl Host {
    /// Starts a host in the calling thread's network namespace.
    pub(crate) fn start(index: usize, workload: Workload) -> Self {
        Self::run(index, workload, |worker| async move { worker.work().await })
    }

    /// Writes every block once, also those outside the chunks. The final comparison of the replicas covers whole
    /// extents, and an unwritten block of a rebuilt replica holds whatever was on the device.
    pub(crate) fn write_all(index: usize, workload: Workload) -> Vec<Operation> {
        Self::run(index, workload, |worker| async move { worker.write_all().await }).join()
    }

    /// Reads every chunk once.
    pub(crate) fn read_all(index: usize, workload: Workload) -> Vec<Operation> {
        Self::run(index, workload, |worker| async move { worker.read_all().await }).join()
    }

    fn run<F>(index: usize, workload: Workload, work: impl Fn(Worker) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Vec<Operation>> + 'static,
    {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start core");
        let all = move || async move {
            let host_nqn = Nqn::parse(&format!("nqn.2014-08.org.example:host{index}")).expect("valid NQN");
            let mut config = HostConfig::new(host_nqn, HostId([index as u8 + 1; 16]));
            config.keep_alive = PATH_TIMEOUT;
            config.admin_timeout = PATH_TIMEOUT;
            config.reconnect.max_backoff = PATH_TIMEOUT;
            let mut random = Random::new(workload.seed ^ (index as u64 + 1));
            let mut workers = Vec::new();
            for (volume, (subsystem, portals)) in workload.volumes.iter().enumerate() {
                let sessions = Sessions::open(portals, subsystem, &config).await;
                let sessions = Rc::new(sessions.expect("connect to volume"));
                for number in 0..WORKERS {
                    workers.push(Worker {
                        host: index,
                        volume,
                        global_index: index * WORKERS + number,
                        sessions: Rc::clone(&sessions),
                        random: random.fork(),
                        workload: workload.clone(),
                        history: Vec::new(),
                    });
                }
            }
            join_all(workers.into_iter().map(work)).await.concat()
        };
        let work = cores.handle().run_on(CoreId(0), all);
        Self { cores, work }
    }

    /// Waits for the host to finish and returns its history.
    pub(crate) fn join(self) -> Vec<Operation> {
        let history = self.work.wait().expect("host task panicked; see above");
        self.cores.stop(STOP_TIMEOUT).expect("stop core");
        history
    }
}

/// A host's two sessions to one volume.
#[derive(Debug)]
struct Sessions {
    /// Retries across paths like a real host. No operation may fail (design D7).
    retrying: Session,
    /// Never retries.
    single_attempt: Session,
}

impl Sessions {
    async fn open(portals: &[SocketAddr], subsystem: &Nqn, config: &HostConfig) -> Result<Self, HostError> {
        let start = Instant::now();
        // Opening tries each path once, and can fail because of an early fault or the short timeouts.
        let open = async |limit| loop {
            match Session::open(portals, subsystem.clone(), Nsid(1), config.clone(), limit).await {
                Err(_) if start.elapsed() < RETRY_TIMEOUT => sleep(PATH_TIMEOUT).await,
                result => return result,
            }
        };
        Ok(Self { retrying: open(RETRY_TIMEOUT).await?, single_attempt: open(Duration::ZERO).await? })
    }
}

fn chunk_blocks(chunk: u64) -> Range<u64> {
    let first = chunk / CHUNKS_PER_EXTENT * EXTENT_BLOCKS + chunk % CHUNKS_PER_EXTENT * CHUNK_BLOCKS;
    first..first + CHUNK_BLOCKS
}

/// Issues one operation at a time to one volume.
struct Worker {
    host: usize,
    volume: usize,
    /// Index among the workers of all hosts.
    global_index: usize,
    sessions: Rc<Sessions>,
    random: Random,
    workload: Workload,
    history: Vec<Operation>,
}

/// The workers allowed to write a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writers {
    /// All workers. Failed writes are not retried, because a write could then take effect both before and after another
    /// worker's.
    All,
    /// One worker.
    One,
}

impl Worker {
    fn now_us(&self) -> u64 {
        1 + u64::try_from(self.workload.start.elapsed().as_micros()).expect("elapsed time fits in u64")
    }

    async fn work(mut self) -> Vec<Operation> {
        while !self.workload.stop.load(Ordering::Relaxed) {
            let chunk = self.random.below(CHUNKS);
            match self.random.below(4) {
                0 | 1 => {
                    let blocks = self.random_subrange(chunk);
                    self.read(blocks).await;
                }
                2 => {
                    // All workers write the even chunks.
                    let blocks = self.random_subrange(chunk / 2 * 2);
                    self.write(blocks, Writers::All).await;
                }
                _ => {
                    // The odd chunks are assigned to the workers round-robin.
                    let worker_count = (self.workload.hosts * WORKERS) as u64;
                    let own = (chunk / 2 / worker_count * worker_count + self.global_index as u64) * 2 + 1;
                    if own < CHUNKS {
                        let blocks = self.random_subrange(own);
                        self.write(blocks, Writers::One).await;
                    }
                }
            }
            sleep(Duration::from_millis(self.random.below(PAUSE_MS_MAX))).await;
        }
        self.history
    }

    /// Returns this worker's share of `count` items when a single host covers them all.
    fn share(&self, count: u64) -> impl Iterator<Item = u64> + use<> {
        (self.global_index as u64 % WORKERS as u64..count).step_by(WORKERS)
    }

    async fn write_all(mut self) -> Vec<Operation> {
        for piece in self.share(EXTENTS * EXTENT_BLOCKS / FILL_BLOCKS) {
            let first = piece * FILL_BLOCKS;
            self.write(first..first + FILL_BLOCKS, Writers::One).await;
        }
        self.history
    }

    async fn read_all(mut self) -> Vec<Operation> {
        for chunk in self.share(CHUNKS) {
            self.read(chunk_blocks(chunk)).await;
        }
        self.history
    }

    fn random_subrange(&mut self, chunk: u64) -> Range<u64> {
        let all = chunk_blocks(chunk);
        let first = self.random.below(CHUNK_BLOCKS);
        let count = self.random.between(1, CHUNK_BLOCKS - first);
        all.start + first..all.start + first + count
    }

    /// Returns a block address that is unique across volumes, to detect misdirected data.
    fn address(&self, block: u64) -> u64 {
        (self.volume as u64) << 32 | block
    }

    fn record(&mut self, block: u64, action: Action, value: Value, start_us: u64, end_us: u64) {
        let register = (self.volume, block);
        self.history.push(Operation { host: self.host, register, action, value, start_us, end_us });
    }

    async fn write(&mut self, blocks: Range<u64>, writers: Writers) {
        let value = Value::new(&mut self.random);
        let mut bytes = vec![0; (blocks.end - blocks.start) as usize * BLOCK_BYTES];
        for (block, bytes) in blocks.clone().zip(bytes.chunks_mut(BLOCK_BYTES)) {
            value.fill(self.address(block), bytes);
        }
        let first = Lba(blocks.start);
        let payload = Payload::copy_of(&bytes);
        let start_us = self.now_us();
        let written = match writers {
            Writers::All => self.sessions.single_attempt.write(first, payload, Fua::No).await.is_ok(),
            Writers::One => {
                let written = self.sessions.retrying.write(first, payload, Fua::No).await;
                written.unwrap_or_else(|error| self.fail("write", &error));
                true
            }
        };
        let end_us = if written { self.now_us() } else { NEVER };
        for block in blocks {
            self.record(block, Action::Write, value, start_us, end_us);
        }
    }

    async fn read(&mut self, blocks: Range<u64>) {
        let bytes = (blocks.end - blocks.start) as usize * BLOCK_BYTES;
        let start_us = self.now_us();
        let read = self.sessions.retrying.read(Lba(blocks.start), bytes as u32).await;
        let read = read.unwrap_or_else(|error| self.fail("read", &error));
        let end_us = self.now_us();
        for (block, bytes) in blocks.zip(read.chunks(BLOCK_BYTES)) {
            // No write uses value 0, so the checker reports unrecognized data.
            let value = Value::decode(self.address(block), bytes).unwrap_or(Value::Write(0));
            self.record(block, Action::Read, value, start_us, end_us);
        }
    }

    fn fail(&self, action: &str, error: &HostError) -> ! {
        let host = self.host;
        let volume = self.volume;
        let at_s = self.now_us() / 1_000_000;
        panic!("after {at_s} s a {action} of host {host} failed on volume {volume}: {error}")
    }
}
