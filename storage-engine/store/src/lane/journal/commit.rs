//! Group commit: decides when a block is sealed, writes it and acknowledges it in order (PROTOCOL S5, S10).

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Buffer, Bug, Disk, DiskError, World};

use super::Journal;
use super::progress::BlockState;
use super::state::InFlightBlock;
use crate::format::journal::RECORD_BYTES;
use crate::format::journal_anchor::ANCHOR_INTERVAL;
use crate::format::{JournalAnchor, JournalHeader};
use crate::lane::medium::Written;
use crate::lane::types::{DataOf, LaneLocation};

/// Maximum concurrent journal writes. More would shrink group commit batches (S10); fewer would underuse the device.
const BLOCKS_IN_FLIGHT: usize = 4;

/// The device counts as saturated if recent journal writes took this many times longer than the fastest.
const SATURATION_FACTOR: u64 = 8;

/// A lower ratio, which shows that the other lanes keep the device busy if they also have many writes in flight.
const CROWDING_PERCENT: u64 = 150;

/// Number of journal writes over which the latency is averaged, so that a short burst of speed does not end saturation.
const LATENCY_SAMPLES: u64 = 8;

/// Minimum number of data writes in flight for which a block waits on a saturated device. Shallow queues never wait.
const SATURATED_WRITES_MIN: u32 = 4;

/// A block stops collecting writes from further reactor iterations at this count, which meets the target of S10.
const COLLECT_WRITES: u32 = 20;

/// Maximum time for which a block collects writes from further reactor iterations.
const COLLECT_TIME: Duration = Duration::from_micros(200);

/// A block that is ready to be written.
pub(super) struct SealedBlock<D> {
    pub(super) sequence: u64,
    data: D,
    /// Whether to write it with Force Unit Access.
    wants_fua: bool,
}

impl<W: World> Journal<W> {
    /// Schedules a block write if one is due.
    #[inline(always)]
    pub(super) fn schedule_write(self: &Rc<Self>) {
        if !self.write_scheduled.get() {
            self.start_writer();
        }
    }

    #[inline(never)]
    fn start_writer(self: &Rc<Self>) {
        if !self.should_write() {
            return;
        }
        self.write_scheduled.set(true);
        if !self.writers.assign() {
            self.spawn_writer();
        }
    }

    #[inline(never)]
    fn spawn_writer(self: &Rc<Self>) {
        self.world.spawn(Rc::clone(self).run_writer());
    }

    /// Seals and writes one block for each job.
    async fn run_writer(self: Rc<Self>) {
        loop {
            self.collect_writes().await;
            self.write_scheduled.set(false);
            if self.should_write() {
                let block = self.seal();
                // The next block may be due as well.
                self.schedule_write();
                let started = self.world.now();
                match self.write_block(&block).await {
                    Ok((Written::Complete, is_fua)) => {
                        self.record_latency(self.world.now().as_ns().saturating_sub(started.as_ns()));
                        self.block_written(block.sequence, is_fua);
                    }
                    Ok((Written::Incomplete(error), _)) => Box::pin(self.bridge(block.sequence, error)).await,
                    Err(error) => self.stop(&format!("failed to write journal: {error}")),
                }
            }
            if !self.writers.next_job().await {
                return;
            }
        }
    }

    /// Writes a block, after its anchor if it has one. Also returns whether the write has used Force Unit Access.
    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    pub(super) fn write_block(
        &self,
        block: &SealedBlock<DataOf<W>>,
    ) -> impl Future<Output = Result<(Written, bool), DiskError>> {
        #[inline(always)]
        async move {
            if let Some((anchor, address)) = self.anchor_for(block.sequence) {
                self.write_anchor(anchor, address).await?;
            }
            let address = self.site.layout.journal_block(self.site.lane, block.sequence);
            // A failed write is retried without Force Unit Access, so that its waiters flush.
            if block.wants_fua && self.disk.write_fua(address, block.data.clone()).await.is_ok() {
                return Ok((Written::Complete, true));
            }
            Ok((self.medium.write(address, &block.data).await?, false))
        }
    }

    async fn write_anchor(&self, anchor: JournalAnchor, address: u64) -> Result<(), DiskError> {
        let mut buffer = self.world.spare_buffer(1);
        anchor.encode(&mut buffer, self.site.device, address);
        // Without it, recovery still searches beyond the newest block that it finds.
        self.medium.write(address, &buffer.freeze()).await.map(drop)
    }

    /// Returns the anchor to write with a block, and its address. The block waits for it, so that the journal cannot
    /// run ahead of the anchor (S5).
    fn anchor_for(&self, sequence: u64) -> Option<(JournalAnchor, u64)> {
        let state = self.state.borrow();
        let is_due = sequence.is_multiple_of(ANCHOR_INTERVAL) || sequence == state.incarnation_start;
        if !is_due {
            return None;
        }
        let address = JournalAnchor::address(&self.site.layout, self.site.lane)?;
        Some((JournalAnchor { sequence, incarnation: state.incarnation }, address))
    }

    /// Waits for the writes of this reactor iteration, and for those of the next as long as more keep arriving. A
    /// single write is never delayed beyond its own iteration.
    async fn collect_writes(&self) {
        let deadline = self.world.now() + COLLECT_TIME;
        self.world.drained().await;
        let mut collected = 1;
        loop {
            let writes = self.state.borrow().collectable_writes();
            if writes <= collected || writes >= COLLECT_WRITES || self.world.now() >= deadline {
                return;
            }
            collected = writes;
            self.world.yield_now().await;
            self.world.drained().await;
        }
    }

    #[inline(always)]
    fn should_write(&self) -> bool {
        let state = self.state.borrow();
        let Some(block) = state.queue.front() else { return false };
        if self.stopped.borrow().is_some() || state.next_sequence - state.tail >= self.blocks {
            return false;
        }
        let done = block.state.parallel_writes_done.get();
        let writing = block.state.parallel_writes.get() - done;
        if state.in_flight.len() >= BLOCKS_IN_FLIGHT || state.is_bridging {
            return false;
        }
        let is_full = state.queue.len() > 1;
        if is_full || block.state.is_urgent.get() {
            return true;
        }
        let awaits_data = self.saturated.get() && writing >= SATURATED_WRITES_MIN && writing > done;
        if awaits_data || (self.is_crowded.get() && self.can_wait_for_data(&block.state)) {
            return false;
        }
        state.in_flight.is_empty() || RECORD_BYTES - block.builder.remaining() >= self.early_bytes
    }

    /// Returns whether `block` is small, and the lane has data writes in flight whose completion will schedule it.
    fn can_wait_for_data(&self, block: &BlockState) -> bool {
        let has_parallel_data = block.parallel_writes.get() > block.parallel_writes_done.get();
        let own_record_first_writes = block.writes.get() - block.parallel_writes.get();
        // With a volatile cache, the data of earlier blocks waits for a flush.
        let has_earlier_data = !self.volatile && self.record_first_writes.get() > own_record_first_writes;
        block.writes.get() < COLLECT_WRITES && (has_parallel_data || has_earlier_data)
    }

    /// Seals the oldest pending block.
    pub(super) fn seal(&self) -> SealedBlock<DataOf<W>> {
        let mut state = self.state.borrow_mut();
        if state.queue.len() == 1 {
            self.append_marks(&mut state);
        }
        self.update_watermarks(&mut state);
        let block = state.queue.pop_front().expect("a block is pending");
        let sequence = state.next_sequence;
        assert!(sequence - state.tail < self.blocks, "the head never overwrites the tail");
        debug_assert_eq!(
            block.state.end_record(),
            block.state.first_record + u64::from(block.builder.records()),
            "replay numbers the records as their tickets do"
        );
        state.next_sequence += 1;
        block.state.sequence.set(sequence);
        // Only a flush also covers an anchor.
        let wants_fua = block.state.wants_fua.get()
            && !sequence.is_multiple_of(ANCHOR_INTERVAL)
            && sequence != state.incarnation_start;
        // On a volatile device a block is durable once it was flushed (S5, S6).
        let durable = match (state.is_bridging, self.volatile) {
            (true, _) => sequence,
            (false, true) => state.flushed,
            (false, false) => state.written,
        };
        let landed = state.landed;
        let header = JournalHeader {
            sequence,
            incarnation: state.incarnation,
            predecessor: state.previous_crc,
            first_record: block.state.first_record,
            acked_through: durable - 1,
            landed,
        };
        assert!(header.acked_through < sequence, "a block declares only earlier blocks durable");
        state.landed_sent = landed;
        let changes_shards = block.builder.changes_shards();
        state.needs_successor = changes_shards;
        state.first_records.push_back(block.state.first_record);
        let record_bytes = RECORD_BYTES - block.builder.remaining();
        state.in_flight.push_back(InFlightBlock {
            state: block.state,
            written: false,
            is_unwritable: false,
            record_bytes,
            is_fua: false,
            landed,
            changes_shards,
        });
        let LaneLocation { device, layout, lane } = &self.site;
        let (buffer, crc) =
            block.builder.seal_with_copies(&header, &mut state.recent, layout, *device, *lane);
        state.previous_crc = crc;
        debug_assert!(
            state.in_flight.len() <= BLOCKS_IN_FLIGHT || state.is_bridging,
            "journal writes are bounded"
        );
        drop(state);
        self.blocks_written.set(self.blocks_written.get() + 1);
        if self.is_checkpoint_due() {
            self.checkpoint_due.notify_one();
        }
        SealedBlock { sequence, data: buffer.freeze(), wants_fua }
    }

    fn record_latency(&self, latency_ns: u64) {
        self.min_latency_ns.update(|min| min.min(latency_ns));
        self.mean_latency_ns.update(|mean| mean - mean / LATENCY_SAMPLES + latency_ns / LATENCY_SAMPLES);
        let threshold_ns = self.min_latency_ns.get().saturating_mul(SATURATION_FACTOR);
        self.saturated.set(self.mean_latency_ns.get() > threshold_ns);
        let is_queuing = self.mean_latency_ns.get() * 100 / CROWDING_PERCENT > self.min_latency_ns.get();
        self.is_crowded.set(is_queuing && self.load.is_crowded());
    }

    /// Handles a completed block write. Blocks are acknowledged in sequence order (S5).
    pub(super) fn block_written(self: &Rc<Self>, sequence: u64, is_fua: bool) {
        if self.volatile && !self.world.bug(Bug::ShareFlushBeforeRecord) {
            self.flushes.record_change();
        }
        let mut state = self.state.borrow_mut();
        let index = (sequence - state.written) as usize;
        let sent = state.in_flight.get_mut(index).expect("a block is in flight until it is written");
        debug_assert!(!sent.written, "each block is written once");
        sent.written = true;
        sent.is_fua = is_fua;
        if self.world.bug(Bug::AcknowledgeOutOfOrder) {
            sent.state.mark_durable();
        }
        while state.in_flight.front().is_some_and(|sent| sent.written) {
            let Some(sent) = state.in_flight.pop_front() else { break };
            sent.state.mark_durable();
            debug_assert_eq!(sent.state.sequence.get(), state.written, "blocks are acknowledged in order");
            if sent.changes_shards {
                state.change_written = state.written;
            }
            state.written += 1;
            state.landed_written = sent.landed;
            if sent.is_fua {
                state.flush_fua_blocks();
            } else {
                state.fua_from = state.written;
            }
        }
        if !self.volatile {
            state.landed_durable = state.landed_written;
            state.change_durable = state.change_written;
        }
        state.assert_ordered();
        drop(state);
        self.schedule_write();
    }
}
