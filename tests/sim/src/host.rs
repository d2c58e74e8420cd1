//! The workload. Hosts reach every node and use any path that claims to be the primary, even a stale one.
//! Like a multipath host, they retry a write that fails or times out, on another path if there is one.

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::FeatureLevel;
use ashlar_control::hosts::is_attachment;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::WriteCache;
use ashlar_io::{BLOCK_BYTES, Buffer, PrimaryEpoch, World};
use ashlar_sim::buffer::{SimBuffer, SimData};
use ashlar_sim::model::{Model, ReadId};
use ashlar_sim::value::Value;
use ashlar_sim::{Random, SimWorld};
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::data_core::{Durability, IoError, IoGate, ShardRequest, ShardResponse};
use futures_util::future::{Either, select};

use crate::cluster::{Cluster, Process};
use crate::controller::Controller;
use crate::fault_classes::FaultClass;
use crate::flush_checker::Tick;
use crate::full_pools;
use crate::history::BLOCKS;
use crate::host_log::PendingRequest;
use crate::oracle::Oracle;
use crate::platform::SimCore;
use crate::rpc::{run_in, timeout, wait_until};

/// Maximum number of requests in flight per node, which bounds the backlog of a stalled one.
const QUEUE_DEPTH: u32 = 24;

/// Number of host queues over which requests are spread.
const QUEUES: u64 = 3;

/// How long a host waits for a path on which to retry.
const PATH_TIMEOUT: Duration = Duration::from_secs(3);

/// Time between a completion and a command that the host sends because of it.
pub(crate) const ROUND_TRIP: Duration = Duration::from_micros(100);

/// Length of the longest request in blocks.
const REQUEST_BLOCKS_MAX: u64 = SimWorld::MAX_BUFFER_BLOCKS as u64;

/// A host's path to a volume through one node.
#[derive(Clone)]
pub(crate) struct HostPath {
    cluster: Rc<Cluster>,
    process: Rc<Process>,
    pub(crate) volume: VolumeId,
    extents: u64,
    pub(crate) is_read_only: bool,
    /// Whether the path reports no volatile cache, so that every acknowledged write must be durable (NVME N16).
    pub(crate) is_write_through: bool,
}

/// Returns all paths that are ANA optimized, except to volumes that are being reverted or populated.
pub(crate) fn optimized_paths(cluster: &Rc<Cluster>) -> Vec<HostPath> {
    let mut paths = Vec::new();
    let state = cluster.state();
    for process in cluster.processes() {
        for (&volume, export) in process.environment.exports.borrow().iter() {
            let is_closed = match state.volumes.get(&volume) {
                Some(record) => !record.contents.is_complete(),
                // A restored control plane may not know the volume yet.
                None => export.admission.hosts.is_empty(),
            };
            if !export.is_primary || is_closed {
                continue;
            }
            let cluster = Rc::clone(cluster);
            let process = Rc::clone(&process);
            let extents = export.bytes / EXTENT_BYTES;
            let is_read_only = export.is_read_only;
            let is_write_through = export.write_cache == WriteCache::WriteThrough;
            paths.push(HostPath { cluster, process, volume, extents, is_read_only, is_write_through });
        }
    }
    paths
}

/// Returns an optimized path to a volume that is not known to be superseded.
pub(crate) fn path_to(cluster: &Rc<Cluster>, volume: VolumeId) -> Option<HostPath> {
    optimized_paths(cluster).into_iter().find(|path| path.volume == volume && !path.is_superseded())
}

/// Issues up to `writes` writes to the volumes of `group` in turn, for as long as `is_wanted` holds. Each write starts
/// after the previous one was acknowledged.
pub(crate) async fn write_in_order(
    cluster: &Rc<Cluster>,
    group: &[VolumeId],
    writes: u64,
    is_wanted: impl Fn() -> bool,
) {
    let mut random = cluster.simulation.random();
    for turn in 0..writes {
        if !is_wanted() {
            return;
        }
        let Some(path) = path_to(cluster, group[turn as usize % group.len()]) else { return };
        let block = random.below(path.extents) * u64::from(EXTENT_BLOCKS) + random.below(BLOCKS);
        if path.write(block..block + 1, path.new_value(&mut random)).await.is_err() {
            return;
        }
        // The snapshot model cannot order events within one step.
        cluster.world.yield_now().await;
    }
}

/// Starts `count` random requests without waiting for them.
pub(crate) fn submit(cluster: &Rc<Cluster>, count: u64, random: &mut Random) {
    let paths = optimized_paths(cluster);
    if paths.is_empty() {
        return;
    }
    for _ in 0..count {
        let path = random.pick(&paths).clone();
        let random = random.fork();
        // The queue of a superseded primary is usually full of stalled writes.
        let depth = if path.is_superseded() { 2 * QUEUE_DEPTH } else { QUEUE_DEPTH };
        if path.process.requests.get() < depth {
            path.process.requests.update(|requests| requests + 1);
            cluster.world.spawn(async move {
                // Requests may fail while there are faults, but the drives are never overcommitted.
                let cluster = &path.cluster;
                let before = path.cluster.full_periods.get();
                match path.random_request(random).await {
                    Err(IoError::NoSpace) if full_pools::may_refuse(cluster, path.volume, before) => {
                        cluster.simulation.cover("writes refused by a full pool");
                    }
                    Err(error @ IoError::NoSpace) => {
                        cluster.simulation.fail(format!("write to {} failed: {error}", path.volume));
                    }
                    Err(IoError::AwaitingSpace) => cluster.simulation.cover("writes that wait for space"),
                    _ => {}
                }
                path.process.requests.update(|requests| requests - 1);
            });
        }
    }
}

/// Submits random requests forever, at intervals of up to `interval_ms`.
pub(crate) async fn run_workload(cluster: &Rc<Cluster>, interval_ms: u64, mut random: Random) {
    loop {
        submit(cluster, 1, &mut random);
        cluster.world.sleep(Duration::from_millis(random.below(interval_ms))).await;
    }
}

impl HostPath {
    pub(crate) fn machine(&self) -> usize {
        self.process.environment.machine
    }

    fn is_superseded(&self) -> bool {
        let served_epoch = self.cluster.history(self.volume).served_epoch;
        let epoch = self.process.agent.get().and_then(|agent| agent.open_epoch(self.volume));
        epoch.is_some_and(|epoch| epoch < served_epoch)
    }

    fn new_value(&self, random: &mut Random) -> Value {
        if self.cluster.settings.faults.has(FaultClass::SelfChecksums) && !random.one_in(4) {
            Value::self_checksummed(random)
        } else {
            Value::new(random)
        }
    }

    async fn random_request(&self, mut random: Random) -> Result<(), IoError> {
        let extent = random.below(self.extents) * u64::from(EXTENT_BLOCKS);
        let used = self.cluster.settings.blocks;
        if self.is_superseded() && random.coin() {
            // No stalled write locks this block, so only the lease can stop the read (PROTOCOL R12).
            return self.read(extent + used + 1..extent + used + 2).await;
        }
        // Half of the requests of a dense run still overlap often.
        let may_be_large = used > BLOCKS && !self.cluster.is_load_light.get();
        let span = if may_be_large && random.coin() { used } else { BLOCKS };
        let first = extent + random.below(span);
        let blocks = first..random.between(first + 1, (extent + span).min(first + REQUEST_BLOCKS_MAX));
        let has_fua = self.cluster.settings.faults.has(FaultClass::Fua);
        match random.below(100) {
            _ if self.is_read_only => self.read(blocks).await,
            0..14 => self.write_with_retry(blocks, &mut random).await,
            14..24 if has_fua => {
                self.write_as(blocks, self.new_value(&mut random), Durability::Durable).await
            }
            42..44 if has_fua => self.write_as(blocks, Value::Zero, Durability::Durable).await,
            14..42 => self.write(blocks, self.new_value(&mut random)).await,
            42..46 => self.write(blocks, Value::Zero).await,
            46..47 => self.write(extent..extent + u64::from(EXTENT_BLOCKS), Value::Zero).await,
            47..48 => self.write_late(blocks, self.new_value(&mut random)).await,
            48..54 => self.flush().await,
            _ => self.read(blocks).await,
        }
    }

    /// Divides the first `count` blocks of an extent into requests.
    fn requests(extent: u64, count: u64) -> impl Iterator<Item = Range<u64>> {
        let first = extent * u64::from(EXTENT_BLOCKS);
        let starts = (first..first + count).step_by(REQUEST_BLOCKS_MAX as usize);
        starts.map(move |start| start..(first + count).min(start + REQUEST_BLOCKS_MAX))
    }

    fn used_blocks(&self) -> impl Iterator<Item = Range<u64>> {
        (0..self.extents).flat_map(|extent| Self::requests(extent, self.cluster.settings.blocks + 1))
    }

    /// Writes the used blocks of most extents, and flushes them.
    pub(crate) async fn fill(&self, random: &mut Random) -> Result<(), IoError> {
        for extent in 0..self.extents {
            let count = if random.one_in(4) { 0 } else { self.cluster.settings.blocks };
            for blocks in Self::requests(extent, count) {
                self.write(blocks, self.new_value(random)).await?;
            }
        }
        self.flush().await
    }

    /// Reads and checks all used blocks.
    pub(crate) async fn read_all(&self) -> Result<(), IoError> {
        for blocks in self.used_blocks() {
            self.read(blocks).await?;
        }
        Ok(())
    }

    /// Reads and checks all used blocks, and returns those that fail with a media error, or `None` if one hangs.
    pub(crate) async fn find_lost_blocks(&self, read_timeout: Duration) -> Option<Result<Vec<u64>, IoError>> {
        let mut lost = Vec::new();
        let mut unread = Vec::from_iter(self.used_blocks());
        while let Some(Range { start, end }) = unread.pop() {
            match timeout(&self.cluster.world, read_timeout, self.read(start..end)).await? {
                Err(IoError::Unrecovered) if end - start == 1 => lost.push(start),
                Err(IoError::Unrecovered) => {
                    unread.extend([start..start.midpoint(end), start.midpoint(end)..end])
                }
                Err(error) => return Some(Err(error)),
                Ok(()) => {}
            }
        }
        Some(Ok(lost))
    }

    /// Reads and checks all used blocks. If the volume is writable, also writes to every extent and flushes.
    pub(crate) async fn verify(&self, random: &mut Random) -> Result<(), IoError> {
        if self.is_read_only {
            return self.read_all().await;
        }
        let used = self.cluster.settings.blocks;
        for extent in 0..self.extents {
            for blocks in Self::requests(extent, used) {
                self.read(blocks).await?;
            }
            let last = extent * u64::from(EXTENT_BLOCKS) + used;
            self.write(last..last + 1, Value::new(random)).await?;
        }
        self.flush().await
    }

    fn note(&self, message: String) {
        let machine = self.process.environment.machine;
        self.cluster
            .simulation
            .note(format!("host: {:.8} on n{machine}: {message}", self.volume.to_string()));
    }

    fn payload(&self, blocks: &Range<u64>, value: Value) -> ShardRequest<SimData> {
        self.payload_as(blocks, value, Durability::Cached)
    }

    fn payload_as(&self, blocks: &Range<u64>, value: Value, durability: Durability) -> ShardRequest<SimData> {
        if value == Value::Zero {
            return ShardRequest::Clear(durability);
        }
        let mut buffer = self.process.world.spare_buffer(blocks.clone().count());
        for (address, bytes) in blocks.clone().zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0) {
            value.fill(address, bytes);
        }
        ShardRequest::Write(buffer.freeze(), durability)
    }

    pub(crate) async fn write(&self, blocks: Range<u64>, value: Value) -> Result<(), IoError> {
        self.write_as(blocks, value, Durability::Cached).await
    }

    async fn write_as(
        &self,
        blocks: Range<u64>,
        value: Value,
        durability: Durability,
    ) -> Result<(), IoError> {
        let attempt =
            self.execute(&blocks, self.payload_as(&blocks, value, durability), Controller::default());
        self.record_write(&blocks, value, durability, attempt).await
    }

    /// Sends a write that must have no effect. The model never learns of it, so no read may return it.
    pub(crate) async fn write_unrecorded(&self, blocks: Range<u64>, value: Value) -> Result<(), IoError> {
        self.execute(&blocks, self.payload(&blocks, value), Controller::default()).await.map(drop)
    }

    /// Like [`Self::write_unrecorded`], but the write arrives after its controller has ended (PROTOCOL R9).
    pub(crate) async fn write_late(&self, blocks: Range<u64>, value: Value) -> Result<(), IoError> {
        self.execute(&blocks, self.payload(&blocks, value), Controller::default().end()).await.map(drop)
    }

    /// Writes, and retries after an error or a timeout. Once the retry is acknowledged, the first attempt must not take
    /// effect any more (PROTOCOL R6, R9).
    async fn write_with_retry(&self, blocks: Range<u64>, random: &mut Random) -> Result<(), IoError> {
        let world = &self.cluster.world;
        let value = self.new_value(random);
        let controller = Controller::default();
        let limit = Duration::from_micros(*random.pick(&[1, 50, 1_000_000, 2_000_000]));
        let mut first = pin!(self.execute(&blocks, self.payload(&blocks, value), controller.clone()));
        let mut retry = pin!(async {
            let paths = || {
                optimized_paths(&self.cluster)
                    .into_iter()
                    .filter(|path| path.volume == self.volume && path.extents >= self.extents)
            };
            controller.end();
            timeout(world, PATH_TIMEOUT, wait_until(world, || paths().next().is_some())).await;
            let path =
                paths().max_by_key(|path| path.machine() != self.machine()).ok_or(IoError::NotPrimary)?;
            path.write(blocks.clone(), value).await
        });
        let mut retried = None;
        let attempt = async {
            if let Some(result) = timeout(world, limit, &mut first).await {
                return result;
            }
            if let Either::Left((result, first)) = select(&mut retry, &mut first).await {
                let has_failed = result.is_err();
                retried = Some(result);
                if has_failed {
                    _ = first.await;
                }
            }
            Err(IoError::Canceled)
        };
        let result = self.record_write(&blocks, value, Durability::Cached, attempt).await;
        if matches!(result, Ok(()) | Err(IoError::NoSpace)) {
            return result;
        }
        match retried {
            Some(result) => result,
            None => retry.await,
        }
    }

    /// Records the start and the outcome of `attempt` in the model.
    async fn record_write<T>(
        &self,
        blocks: &Range<u64>,
        value: Value,
        durability: Durability,
        attempt: impl Future<Output = Result<T, IoError>>,
    ) -> Result<(), IoError> {
        let used = blocks.start..blocks.end.min(blocks.start + self.cluster.settings.blocks + 1);
        let logged = self.cluster.snapshots.borrow_mut().start_write(self.volume, used.clone(), value);
        let write = self.update_model(|model| model.write(used.clone().map(|address| (address, value))));
        self.with_oracle(|oracle, model| oracle.start_write(self.volume, used.clone(), value, model));
        let started = self.cluster.history(self.volume).flushes.start_write(used.clone(), value);
        let is_recognizable = self.is_recognizable();
        self.note(format!("write {blocks:?} {value:?} {durability:?}"));
        let result = attempt.await.map(drop);
        self.cluster.history(self.volume).flushes.end_write(
            used.clone(),
            started,
            result.is_ok() && is_recognizable,
        );
        self.note(format!("wrote {blocks:?} {value:?}: {result:?}"));
        self.cluster.snapshots.borrow_mut().end_write(self.volume, logged, &result);
        let promised = if self.is_write_through { Durability::Durable } else { durability };
        self.update_model(|model| match (&result, promised) {
            (Ok(()), Durability::Cached) => model.acknowledge(write),
            (Ok(()), Durability::Durable) => model.acknowledge_durable(write),
            (Err(_), _) => model.mark_in_doubt(write),
        });
        result?;
        let extent = blocks.start - blocks.start % u64::from(EXTENT_BLOCKS);
        *self.cluster.history(self.volume).writes.entry(extent).or_default() +=
            u64::from(value != Value::Zero);
        Ok(())
    }

    /// Returns whether the host could be told of a loss. Until an upgrade from 0.6 is finalized, only attachments can.
    fn is_recognizable(&self) -> bool {
        is_attachment(self.cluster.workload_host.borrow().nqn)
            || self.cluster.state().feature_level >= FeatureLevel::V0_7
    }

    fn with_oracle<T>(&self, call: impl FnOnce(&mut Oracle, &Model) -> T) -> Option<T> {
        self.cluster.with_oracle(|oracle, histories| call(oracle, &histories[&self.volume].model))
    }

    fn update_model<T>(&self, update: impl FnOnce(&mut Model) -> T) -> T {
        // The oracle must judge earlier disruptions by the model as it was.
        self.cluster.with_oracle(|_, _| ());
        update(&mut self.cluster.history(self.volume).model)
    }

    pub(crate) async fn read(&self, blocks: Range<u64>) -> Result<(), IoError> {
        let cluster = &self.cluster;
        let volume = self.volume;
        let is_defined = |block: &u64| {
            !cluster.is_accepted(volume, *block, || cluster.history(volume).model.possible(*block))
        };
        let defined = Vec::from_iter(blocks.clone().filter(is_defined));
        let read = self.update_model(|model| model.read(defined.iter().copied()));
        let started = cluster.history(volume).flushes.tick();
        let ticket = self.with_oracle(|oracle, model| oracle.start_read(volume, blocks.clone(), model));
        let result = self.execute(&blocks, ShardRequest::Read, Controller::default()).await;
        self.note(format!("read {blocks:?}: {result:?}"));
        let checked = match (&result, ticket) {
            // The operator may have accepted a loss during the read.
            (Ok(response), _) if defined.iter().all(is_defined) => {
                self.check_read(read, started, blocks.start, &defined, response)
            }
            (Err(IoError::Unrecovered), Some(ticket)) => {
                cluster.simulation.cover("reads of lost blocks");
                self.with_oracle(|oracle, model| oracle.check_failed_read(&ticket, volume, blocks, model))
                    .unwrap_or(Ok(()))
            }
            _ => Ok(()),
        };
        cluster.history(volume).model.read_failed(read);
        if let Err(violation) = checked {
            cluster.simulation.fail(format!("volume {volume}: {violation}"));
        }
        result.map(drop)
    }

    /// Checks `blocks` of a response that starts at block `first`, and what a clone has inherited against its origin.
    fn check_read(
        &self,
        read: ReadId,
        started: Tick,
        first: u64,
        blocks: &[u64],
        response: &ShardResponse<SimBuffer>,
    ) -> Result<(), String> {
        let bytes = |block: &u64| match response {
            ShardResponse::Blocks(bytes) => &bytes[(block - first) as usize * BLOCK_BYTES..][..BLOCK_BYTES],
            _ => &[0; BLOCK_BYTES][..],
        };
        let joined = Vec::from_iter(blocks.iter().map(bytes)).concat();
        self.update_model(|model| model.check_read(read, &joined))
            .map_err(|violation| violation.to_string())?;
        let mut snapshots = self.cluster.snapshots.borrow_mut();
        for block in blocks {
            let Some(value) = Value::decode(*block, bytes(block)) else { continue };
            self.cluster.history(self.volume).flushes.check_read(*block, value, started)?;
            if snapshots.is_clone(self.volume) {
                snapshots.check_inherited(self.volume, *block, value)?;
            }
        }
        Ok(())
    }

    /// Flushes like a host that accepts an earlier loss of writes.
    pub(crate) async fn flush(&self) -> Result<(), IoError> {
        match self.flush_once().await {
            Err(IoError::WritesLost) => {
                self.cluster.world.sleep(ROUND_TRIP).await;
                self.flush_once().await
            }
            result => result,
        }
    }

    pub(crate) async fn flush_once(&self) -> Result<(), IoError> {
        let flush = self.cluster.history(self.volume).model.flush();
        let started = self.cluster.history(self.volume).flushes.tick();
        let gate = self.random_gate()?;
        let host = self.cluster.workload_host.borrow().clone();
        let cluster = Rc::clone(&self.cluster);
        let volume = self.volume;
        let request = async move {
            let result = gate.flush_for(host.controller(), host.failures_received).await;
            // A host receives the completions of a controller in order.
            if matches!(result, Err(IoError::WritesLost)) {
                cluster.simulation.cover("flushes that report lost writes");
                cluster.history(volume).flushes.forget();
                if cluster.drives().iter().any(|drive| drive.device.refuses_flushes()) {
                    cluster.history(volume).model.strand_unflushed_writes();
                }
                cluster.workload_host.borrow_mut().failures_received += 1;
            }
            result
        };
        let result = self.on_node(request).await;
        self.note(format!("flushed: {result:?}"));
        result?;
        self.update_model(|model| model.flushed(flush));
        if let Err(violation) = self.cluster.history(volume).flushes.check_flush(started) {
            self.cluster.simulation.fail(format!("volume {volume}: {violation}"));
        }
        Ok(())
    }

    /// Sends a Flush whose completion is lost with the connection, and another that crosses that completion.
    pub(crate) async fn flush_unanswered(&self) {
        for _ in 0..2 {
            let Ok(gate) = self.random_gate() else { return };
            let host = self.cluster.workload_host.borrow().clone();
            _ = self
                .on_node(async move { gate.flush_for(host.controller(), host.failures_received).await })
                .await;
            self.cluster.world.sleep(ROUND_TRIP).await;
        }
        self.cluster.workload_host.borrow_mut().reconnect();
    }

    /// Does what the target does when the first I/O of a host is a partition scan.
    pub(crate) async fn scan_partitions(&self) -> Result<(), IoError> {
        let gate = self.random_gate()?;
        let sender = self.cluster.workload_host.borrow().controller();
        self.on_node(async move { gate.record_reboot(sender).await }).await
    }

    /// Returns the volume's gate on a random core.
    fn random_gate(&self) -> Result<Rc<IoGate<SimCore>>, IoError> {
        let cores = &self.process.platform.cores;
        cores[self.process.world.random() as usize % cores.len()].gate(self.volume).ok_or(IoError::NotPrimary)
    }

    /// Submits a request on a random core, which forwards it to the core that owns its shard.
    async fn execute(
        &self,
        blocks: &Range<u64>,
        request: ShardRequest<SimData>,
        controller: Controller,
    ) -> Result<ShardResponse<SimBuffer>, IoError> {
        let gate = self.random_gate()?;
        let start = blocks.start * BLOCK_BYTES as u64;
        let end = blocks.end * BLOCK_BYTES as u64;
        let controller = controller.on_queue(self.process.world.random() % QUEUES);
        let may_encrypt = self.cluster.keys.are_used();
        let world = self.process.world.clone();
        let host = self.cluster.workload_host.borrow().identity;
        self.on_node(async move {
            let mut request = request;
            if let ShardRequest::Write(_, durability) | ShardRequest::Clear(durability) = &mut request
                && !gate.may_cache_writes_of(host)
            {
                *durability = Durability::Durable;
            }
            let request = match request {
                ShardRequest::Write(data, durability) if may_encrypt => {
                    let buffer = world.spare_buffer(data.len() / BLOCK_BYTES);
                    ShardRequest::Write(gate.seal(start, Some(&data), buffer)?, durability)
                }
                other => other,
            };
            gate.admit(if matches!(request, ShardRequest::Clear(_)) { 0 } else { end - start }).await;
            let piece = gate.layout().pieces(start, end - start).next().ok_or(IoError::NotReady)?;
            gate.submit(&piece, &request, Some(&controller)).await
        })
        .await
    }

    /// Runs a request in the node's process, and checks that a superseded primary does not complete it (D5).
    async fn on_node<T: 'static>(
        &self,
        request: impl Future<Output = Result<T, IoError>> + 'static,
    ) -> Result<T, IoError> {
        let agent = self.process.agent.get().expect("a node with exports has an agent");
        let (served_epoch, cache_losses) = {
            let mut history = self.cluster.history(self.volume);
            history.served_epoch =
                history.served_epoch.max(agent.open_epoch(self.volume).unwrap_or(PrimaryEpoch::ZERO));
            (history.served_epoch, history.cache_losses)
        };
        let pending =
            PendingRequest::start(&self.cluster.host_log, &self.cluster.world, self.volume, agent.local());
        let result = run_in(&self.process.world, request).await.ok_or(IoError::NotPrimary)?;
        let response = pending.finish(result)?;
        let history = self.cluster.history(self.volume);
        let epoch = history.epochs.get(&agent.local().instance).copied().unwrap_or(PrimaryEpoch::ZERO);
        if epoch < served_epoch {
            self.cluster.simulation.fail(format!(
                "volume {} was served in epoch {epoch} after the takeover in epoch {served_epoch} (D5)",
                self.volume
            ));
        }
        // A request that overlaps the loss of all caches proves nothing.
        if history.cache_losses == cache_losses { Ok(response) } else { Err(IoError::NotReady) }
    }
}
