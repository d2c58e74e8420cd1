//! A simulated host that issues random I/O to one primary until that primary is demoted.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_replication::{PeerError, ShardError};
use ashlar_store::ids::{Blocks, EXTENT_BLOCKS};
use ashlar_store::lane::ReadData;

use super::Cluster;
use super::machine::{Process, ServedVolume};
use crate::model::{ReadId, WriteId};
use crate::random::Random;
use crate::scenarios::replica_device::{BLOCKS, EXTENTS, SHARDS};
use crate::value::Value;

/// Maximum request size in blocks.
const RANGE_MAX: u64 = 6;
/// One in this many writes is delayed on its way to the target and retried by the host on another path.
const STUCK_ONE_IN: u64 = 30;
/// Maximum delay of such a write, in microseconds.
const STUCK_MAX_US: u64 = 5_000_000;

/// The host requests in flight on one process.
#[derive(Clone, Default)]
pub(super) struct InFlight(Rc<RefCell<(BTreeSet<WriteId>, BTreeSet<ReadId>)>>);

impl InFlight {
    /// Removes and returns all requests after the process has died.
    pub(super) fn take(&self) -> (BTreeSet<WriteId>, BTreeSet<ReadId>) {
        self.0.take()
    }
}

/// Returns the model addresses of a block range.
pub(super) fn addresses(extent: u32, blocks: Blocks) -> impl Iterator<Item = u64> {
    let first = u64::from(extent) * u64::from(EXTENT_BLOCKS);
    first + u64::from(blocks.first())..first + u64::from(blocks.end())
}

/// A host write, which may be retried on another path.
#[derive(Debug, Clone, Copy)]
struct HostWrite {
    write: WriteId,
    extent: u32,
    blocks: Blocks,
    value: Value,
}

impl HostWrite {
    fn new(cluster: &Cluster, extent: u32, blocks: Blocks, value: Value) -> Self {
        let used = if blocks == Blocks::ALL {
            Blocks::new(0, BLOCKS).expect("block range is nonempty")
        } else {
            blocks
        };
        let write = cluster.model.borrow_mut().write(addresses(extent, used).map(|address| (address, value)));
        Self { write, extent, blocks, value }
    }

    /// Executes the write without updating the model.
    async fn execute(self, process: &Process, serving: &ServedVolume) -> Result<(), ShardError> {
        let Self { extent, blocks, value, .. } = self;
        let shard = serving.shard(0, extent % SHARDS).expect("all shards are open");
        if value == Value::Zero {
            return shard.clear(extent, blocks).await;
        }
        let mut buffer = process.world.buffer(blocks.count() as usize).await;
        for (address, block) in addresses(extent, blocks).zip(buffer.chunks_exact_mut(BLOCK_BYTES)) {
            value.fill(address, block);
        }
        shard.write(extent, blocks, buffer.freeze()).await.map(drop)
    }

    /// Executes the write and updates the model. An error means that the outcome is unknown.
    async fn execute_tracked(self, process: &Process, serving: &ServedVolume) -> Result<(), ShardError> {
        let (cluster, in_flight) = (&process.cluster, &process.in_flight.0);
        let Self { write, extent, blocks, value } = self;
        let message = format!("machine {}: {value:x?} extent {extent} blocks {blocks}", process.machine);
        cluster.simulation.note(message);
        in_flight.borrow_mut().0.insert(write);
        let outcome = self.execute(process, serving).await;
        in_flight.borrow_mut().0.remove(&write);
        let mut model = cluster.model.borrow_mut();
        match outcome {
            Ok(()) => model.acknowledge(write),
            Err(ShardError::NoSpace { .. }) => {
                model.reject(write);
                return Ok(());
            }
            Err(_) => model.mark_in_doubt(write),
        }
        outcome
    }

    /// Executes the write, and on failure retries it once on the newest primary.
    async fn send(self, process: &Process, serving: &ServedVolume) -> Result<(), ShardError> {
        let outcome = self.execute_tracked(process, serving).await;
        if outcome.is_err() {
            // Other writes may have intervened, so the model treats the retry as a new write.
            let Self { extent, blocks, value, .. } = self;
            Self::new(&process.cluster, extent, blocks, value).send_to_newest(&process.cluster);
        }
        outcome
    }

    /// Sends the write to the newest primary.
    fn send_to_newest(self, cluster: &Cluster) {
        let Some((process, serving)) = cluster.newest_primary() else {
            return cluster.model.borrow_mut().mark_in_doubt(self.write);
        };
        // Track the write before spawning, in case the process dies first.
        process.in_flight.0.borrow_mut().0.insert(self.write);
        serving.hosts.set(serving.hosts.get() + 1);
        let world = process.world.clone();
        world.spawn(async move {
            let _no_further_retry = self.execute_tracked(&process, &serving).await;
            serving.hosts.set(serving.hosts.get() - 1);
        });
    }

    /// Simulates a write stuck in the network. The host disconnects and retries elsewhere, which ends the controller,
    /// so the original must not execute when it arrives (PROTOCOL R9).
    fn send_delayed(self, process: &Process, delay: Duration) {
        self.send_to_newest(&process.cluster);
        let task = process.clone();
        process.world.spawn(async move {
            task.world.sleep(delay).await;
            let serving = task.serving.borrow().clone();
            if let Some(serving) = serving.filter(|_| task.world.bug(Bug::StartLateCommand)) {
                let _discarded = self.execute(&task, &serving).await;
            }
        });
    }
}

pub(super) struct Worker {
    process: Process,
    serving: Rc<ServedVolume>,
    /// Whether this host only reads. It exposes stale reads from a primary whose writes are blocked.
    is_reader: bool,
    random: Random,
}

impl Worker {
    pub(super) fn new(process: &Process, serving: &Rc<ServedVolume>, mut random: Random) -> Self {
        let is_reader = random.one_in(3);
        Self { process: process.clone(), serving: Rc::clone(serving), is_reader, random }
    }

    /// Issues requests until the process dies, the primary is demoted or the workload is stopped.
    pub(super) async fn work(mut self) {
        let serving = Rc::clone(&self.serving);
        serving.hosts.set(serving.hosts.get() + 1);
        self.requests().await;
        serving.hosts.set(serving.hosts.get() - 1);
    }

    async fn requests(&mut self) {
        while !self.process.cluster.closing.get() && !self.serving.stopped.is_set() {
            let extent = self.random.below(u64::from(EXTENTS)) as u32;
            let count = self.random.between(1, RANGE_MAX) as u32;
            let first = self.random.below(u64::from(BLOCKS - count + 1)) as u32;
            let blocks = Blocks::new(first, count).expect("block range fits in an extent");
            if self.is_reader {
                self.process.world.sleep(Duration::from_micros(self.random.below(40_000))).await;
            }
            let think_time = self.process.cluster.think_time_us.get();
            if think_time > 0 {
                self.process.world.sleep(Duration::from_micros(self.random.below(think_time))).await;
            }
            let choice = if self.is_reader { 60 } else { self.random.below(100) };
            let outcome = match choice {
                0..50 => {
                    let value = Value::new(&mut self.random);
                    self.write(extent, blocks, value).await
                }
                50..58 => self.write(extent, blocks, Value::Zero).await,
                58..60 => self.write(extent, Blocks::ALL, Value::Zero).await,
                60..96 => self.read(extent, blocks).await,
                96..98 => self.flush().await,
                _ => {
                    self.process.world.sleep(Duration::from_micros(self.random.below(3_000))).await;
                    Ok(())
                }
            };
            match outcome {
                Ok(()) => {}
                Err(ShardError::Demoted { .. }) => return,
                // The last in-sync replica was remote and has failed. Only a new takeover can admit its restarted
                // instance.
                Err(ShardError::Failed {
                    cause: PeerError::Stopped { .. } | PeerError::TimedOut | PeerError::Detached,
                    ..
                }) => return self.process.needs_takeover.set(true),
                Err(error) => return self.process.cluster.fail(format!("request failed: {error}")),
            }
        }
    }

    async fn write(&mut self, extent: u32, blocks: Blocks, value: Value) -> Result<(), ShardError> {
        let write = HostWrite::new(&self.process.cluster, extent, blocks, value);
        if self.random.one_in(STUCK_ONE_IN) {
            write.send_delayed(&self.process, Duration::from_micros(self.random.below(STUCK_MAX_US)));
            return Ok(());
        }
        write.send(&self.process, &self.serving).await
    }

    async fn flush(&self) -> Result<(), ShardError> {
        let flush = self.process.cluster.model.borrow_mut().flush();
        for shard in (0..SHARDS).filter_map(|shard| self.serving.shard(0, shard)) {
            shard.flush().await?;
        }
        self.process.cluster.model.borrow_mut().flushed(flush);
        Ok(())
    }

    async fn read(&self, extent: u32, blocks: Blocks) -> Result<(), ShardError> {
        let (cluster, in_flight) = (&self.process.cluster, &self.process.in_flight.0);
        let read = cluster.model.borrow_mut().read(addresses(extent, blocks));
        in_flight.borrow_mut().1.insert(read);
        let shard = self.serving.shard(0, extent % SHARDS).expect("all shards are open");
        let outcome = shard.read(extent, blocks).await;
        in_flight.borrow_mut().1.remove(&read);
        let mut model = cluster.model.borrow_mut();
        let found: Vec<_> = match &outcome {
            Ok(ReadData::Buffer(bytes)) => {
                let blocks = addresses(extent, blocks).zip(bytes.chunks_exact(BLOCK_BYTES));
                blocks.map(|(address, bytes)| Value::decode(address, bytes)).collect()
            }
            _ => Vec::new(),
        };
        let machine = self.process.machine;
        cluster
            .simulation
            .note(format!("machine {machine}: read extent {extent} blocks {blocks}: {found:x?}"));
        let checked = match outcome {
            Ok(ReadData::Zeroes) => model.check_zero_read(read),
            Ok(ReadData::Buffer(bytes)) => model.check_read(read, &bytes),
            Err(error) => {
                model.read_failed(read);
                return Err(error);
            }
        };
        if let Err(violation) = checked {
            cluster.fail(format!("machine {}, extent {extent}: {violation}", self.process.machine));
        }
        Ok(())
    }
}
