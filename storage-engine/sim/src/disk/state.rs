//! Device state and the execution of operations, including faults and latency.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Weak;

use ashlar_io::{DiskError, DiskErrorKind, DiskGeometry, DiskOperation};

use super::contents::{Content, Contents, interrupted_write};
use super::fault::Faults;
use super::operation::{IoResult, Operation, Request, Span};
use super::settings::{DeviceSettings, IoCounts, Latency};
use crate::executor::nanos;
use crate::fault_matrix::{Fault, Zone};
use crate::process::ProcessId;
use crate::random::Random;

/// Maps a block address to its zone.
pub type Zones = Rc<dyn Fn(u64) -> Zone>;

/// Called for each block of a submitted write, with its address, its previous content and the new one.
pub type WriteObserver = Box<dyn FnMut(u64, Content, &Content)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Healthy,
    /// Completes no operations.
    Hung,
    /// Fails all operations.
    Dead,
}

/// The ways in which a device that can still be read stops taking writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// All writes fail, as on a worn-out drive.
    Writes,
    /// So do flushes.
    WritesAndFlushes,
    /// All writes fail, and the disk reports that it is read-only.
    Flagged,
    /// Writes fail if they include a block that reads as zeroes, as on a thin disk whose storage is full.
    Holes,
}

impl Refusal {
    pub const ALL: [Self; 4] = [Self::Writes, Self::WritesAndFlushes, Self::Flagged, Self::Holes];
}

/// What goes wrong with a request. By default, nothing does.
#[derive(Default)]
pub(super) struct RequestFault {
    /// The error to complete it with.
    pub(super) error: Option<String>,
    /// Describes a newly injected fault for the trace.
    pub(super) message: Option<String>,
}

/// The state of a device.
pub(super) struct State {
    pub(super) geometry: DiskGeometry,
    pub(super) contents: Contents,
    pub(super) health: Health,
    /// The process that has the device open.
    pub(super) owner: Weak<ProcessId>,
    /// Like `owner`, but kept after the lock is released.
    pub(super) last_owner: Option<ProcessId>,
    pub(super) in_flight: BTreeMap<u64, Operation>,
    pub(super) next_id: u64,
    /// The time at which each channel becomes free.
    pub(super) channels: Vec<u64>,
    /// The time at which the bus becomes free.
    pub(super) bus_free_ns: u64,
    /// Blocks that cannot be read until they are written.
    pub(super) unreadable: BTreeSet<u64>,
    /// Blocks that keep their contents, and fail every write that includes them.
    pub(super) unwritable: BTreeSet<u64>,
    /// What those writes would have stored in them.
    pub(super) refused_blocks: Vec<Content>,
    pub(super) refusal: Option<Refusal>,
    pub(super) faults: Faults,
    pub(super) counts: BTreeMap<Zone, IoCounts>,
    pub(super) flushes: u64,
    pub(super) power_losses: u64,
    pub(super) opens: u64,
    pub(super) disruptions: u64,
    pub(super) malfunctions: u64,
    pub(super) observer: Option<WriteObserver>,
    /// Whether space reservations on a sparse device fail.
    pub(super) full: bool,
    /// Writes and flushes until they start to fail.
    pub(super) changes_left: u64,
    /// Additional latency of each request.
    pub(super) read_slowdown_ns: u64,
    pub(super) write_slowdown_ns: u64,
    pub(super) random: Random,
}

const NO_SPACE: &str = "no space left";

pub(super) fn error(span: &Span, cause: &str) -> DiskError {
    let kind = if cause == NO_SPACE { DiskErrorKind::NoSpace } else { DiskErrorKind::Other };
    DiskError { operation: span.operation, block: span.blocks.start, kind, cause: cause.to_owned() }
}

impl State {
    pub(super) fn count(&mut self, request: &Request, zones: &Zones) {
        let blocks = request.blocks();
        let operation = request.operation();
        if operation == DiskOperation::Flush {
            self.flushes += 1;
        }
        if !matches!(operation, DiskOperation::Read | DiskOperation::Write) {
            return;
        }
        // An operation that spans zones is counted in the first.
        let count = self.counts.entry(zones(blocks.start)).or_default();
        let length = blocks.end - blocks.start;
        if operation == DiskOperation::Read {
            count.reads += 1;
            count.blocks_read += length;
        } else {
            count.writes += 1;
            count.blocks_written += length;
        }
    }

    /// Passes each block of a write to the observer, if there is one and the write is not refused.
    pub(super) fn report_write(&mut self, request: &Request) {
        let Request::Write { pieces, .. } = request else { return };
        if self.check_refusal(request).is_err() {
            let unwritable = pieces.iter().filter(|(block, _)| self.unwritable.contains(block));
            self.refused_blocks.extend(unwritable.map(|(_, content)| content.clone()));
            return;
        }
        let Some(observer) = &mut self.observer else { return };
        for (block, content) in pieces {
            observer(*block, self.contents.get(*block), content);
        }
    }

    /// Counts a request against `changes_left`, or returns the reason why the device rejects it.
    pub(super) fn admit(&mut self, request: &Request) -> Result<(), String> {
        if request.blocks().end > self.geometry.blocks {
            return Err("beyond the end of the device".to_owned());
        }
        let is_change = matches!(request, Request::Write { .. } | Request::Flush { .. });
        if self.health == Health::Dead || (is_change && self.changes_left == 0) {
            return Err("device has failed".to_owned());
        }
        self.check_refusal(request)?;
        if is_change {
            self.changes_left -= 1;
        }
        Ok(())
    }

    /// Returns the reason if the device refuses a write, flush or discard.
    fn check_refusal(&self, request: &Request) -> Result<(), String> {
        let mut blocks = request.blocks();
        let cause = match (request.operation(), self.refusal) {
            (
                DiskOperation::Write | DiskOperation::Discard,
                Some(Refusal::Writes | Refusal::WritesAndFlushes | Refusal::Flagged),
            )
            | (DiskOperation::Flush, Some(Refusal::WritesAndFlushes)) => "device is read-only",
            (DiskOperation::Write, _) if self.unwritable.range(blocks.clone()).next().is_some() => {
                "write fault"
            }
            (DiskOperation::Write, Some(Refusal::Holes))
                if blocks.any(|block| self.contents.get(block) == Content::ZERO) =>
            {
                NO_SPACE
            }
            _ => return Ok(()),
        };
        Err(cause.to_owned())
    }

    /// Possibly injects a fault into `request`.
    pub(super) fn inject_fault(&mut self, request: &mut Request, zones: &Zones) -> RequestFault {
        let blocks = request.blocks();
        let operation = request.operation();
        let zone = zones(blocks.start);
        let mut message = None;
        let mut error = None;
        if blocks.is_empty() {
            return RequestFault::default();
        }
        let fault = self.faults.draw(zone, operation, &mut self.random);
        let victim = blocks.start + self.random.below(blocks.end - blocks.start);
        match (fault, &mut *request) {
            (Some(Fault::ReadErrorOnce), _) => error = Some("read error".to_owned()),
            (Some(Fault::WriteErrorOnce), Request::Write { pieces, .. }) => {
                error = Some("write error".to_owned());
                let random = &mut self.random;
                pieces.retain(|_| random.coin());
            }
            (Some(Fault::ReadErrorUntilWritten), _) => {
                self.unreadable.insert(victim);
            }
            (Some(Fault::BitRot), _) => self.corrupt(victim),
            (Some(Fault::LostWrite), Request::Write { pieces, .. }) => pieces.clear(),
            (Some(Fault::MisdirectedWrite), Request::Write { pieces, .. }) => {
                self.misdirect(pieces, blocks.clone(), zone, zones);
            }
            _ => {}
        }
        if let Some(fault) = fault {
            self.disruptions += 1;
            self.malfunctions += 1;
            message = Some(format!("{fault} at block {victim} in the {zone}"));
        }
        if operation == DiskOperation::Read && self.unreadable.range(blocks).next().is_some() {
            error = Some("unrecovered read error".to_owned());
        }
        RequestFault { error, message }
    }

    pub(super) fn span(&self, operation: DiskOperation, blocks: Range<u64>) -> Span {
        let has_bad_block = match operation {
            DiskOperation::Read => self.unreadable.range(blocks.clone()).next().is_some(),
            DiskOperation::Write => self.unwritable.range(blocks.clone()).next().is_some(),
            DiskOperation::Flush | DiskOperation::Discard => false,
        };
        Span { operation, blocks, has_bad_block }
    }

    /// Merges the new operation `id` with the run of adjacent ones in flight, as the kernel may. If one of them has a
    /// bad block, all fail, together with the last. Returns those that this delays, with their new completion time.
    pub(super) fn merge(&mut self, id: u64) -> Vec<(u64, u64)> {
        if self.unreadable.is_empty() && self.unwritable.is_empty() {
            return Vec::new();
        }
        let mut run = vec![id];
        let mut visited = 0;
        while let Some(member) = run.get(visited).map(|id| &self.in_flight[id]) {
            for (other_id, other) in &self.in_flight {
                if other.process == member.process
                    && other.span.adjoins(&member.span)
                    && !run.contains(other_id)
                {
                    run.push(*other_id);
                }
            }
            visited += 1;
        }
        if !run.iter().any(|id| self.in_flight[id].span.has_bad_block) {
            return Vec::new();
        }
        let due_ns = run.iter().map(|id| self.in_flight[id].due_ns).fold(0, u64::max);
        let mut delayed = Vec::new();
        for (id, operation) in self.in_flight.iter_mut().filter(|(id, _)| run.contains(id)) {
            if !std::mem::replace(&mut operation.span.has_bad_block, true) {
                operation.error = Some("merged with a request for a bad block".to_owned());
                if let Request::Write { pieces, .. } = &mut operation.request {
                    pieces.retain(|_| self.random.coin());
                }
            }
            if operation.due_ns < due_ns {
                delayed.push((*id, due_ns));
            }
        }
        delayed
    }

    /// Redirects a write to another address in its zone, or drops it if none is found.
    pub(super) fn misdirect(
        &mut self,
        pieces: &mut Vec<(u64, Content)>,
        from: Range<u64>,
        zone: Zone,
        zones: &Zones,
    ) {
        let length = from.end - from.start;
        for _ in 0..16 {
            let distance = self.random.between(length, 64 + length);
            let to = if self.random.coin() {
                from.start.checked_sub(distance)
            } else {
                Some(from.start + distance)
            };
            let fits = |to: &u64| {
                to + length <= self.geometry.blocks && zones(*to) == zone && zones(*to + length - 1) == zone
            };
            if let Some(to) = to.filter(fits) {
                for (block, _) in pieces.iter_mut() {
                    let offset = *block - from.start;
                    *block = to + offset;
                }
                return;
            }
        }
        pieces.clear();
    }

    pub(super) fn corrupt(&mut self, block: u64) {
        let content = self.contents.get(block).corrupted(&mut self.random);
        // Write through the cache, so that an unflushed version cannot hide the corruption.
        self.contents.set(block, content);
    }

    pub(super) fn service_time(&mut self, request: &Request, settings: &DeviceSettings) -> u64 {
        let with_transfer = |latency: Latency| Latency {
            min: latency.min + settings.transfer * request.blocks().count() as u32,
            ..latency
        };
        let latency = match request {
            Request::Read { .. } => with_transfer(settings.read),
            Request::Write { .. } => with_transfer(settings.write),
            Request::Flush { .. } => settings.flush,
            Request::Discard { .. } => settings.discard,
        };
        let slowdown_ns = match request {
            Request::Read { .. } => self.read_slowdown_ns,
            Request::Write { .. } => self.write_slowdown_ns,
            Request::Flush { .. } | Request::Discard { .. } => 0,
        };
        slowdown_ns + latency.sample(&mut self.random).max(1)
    }

    /// Queues the blocks of a read or write on the bus, and returns the time at which the request reaches the channels.
    pub(super) fn cross_bus(&mut self, now: u64, request: &Request, settings: &DeviceSettings) -> u64 {
        let (Request::Read { blocks, .. } | Request::Write { blocks, .. }) = request else { return now };
        self.bus_free_ns = self.bus_free_ns.max(now) + nanos(settings.bus) * (blocks.end - blocks.start);
        self.bus_free_ns
    }

    /// Queues an operation on the earliest free channel and returns its completion time.
    pub(super) fn start(&mut self, now: u64, service_time: u64) -> u64 {
        let mut free = 0;
        for channel in 1..self.channels.len() {
            if self.channels[channel] < self.channels[free] {
                free = channel;
            }
        }
        let done = self.channels[free].max(now) + service_time;
        self.channels[free] = done;
        done
    }

    /// Samples some blocks of a read at its submission, so that it can miss a concurrent write.
    pub(super) fn sample_read_early(&mut self, request: &mut Request) {
        let Request::Read { blocks, early } = request else { return };
        for (block, early) in blocks.clone().zip(early) {
            if self.random.one_in(4) {
                *early = Some(self.contents.get(block));
            }
        }
    }

    pub(super) fn finish(&mut self, operation: Operation) -> IoResult {
        let failed = operation.error.as_deref().map(|cause| error(&operation.span, cause));
        let mut data = Vec::new();
        match operation.request {
            Request::Read { blocks, early } => {
                for (block, early) in blocks.zip(early) {
                    data.push(early.unwrap_or_else(|| self.contents.get(block)));
                }
            }
            Request::Write { blocks, pieces, is_fua } => {
                self.land(pieces);
                if is_fua && failed.is_none() {
                    for block in blocks {
                        self.contents.flush_block(block);
                    }
                }
            }
            Request::Flush { through } if failed.is_none() => self.contents.flush(through),
            Request::Flush { .. } => {}
            Request::Discard { blocks } => {
                for block in blocks {
                    self.discard(block);
                }
            }
        }
        match failed {
            Some(error) => Err(error),
            None => Ok(data),
        }
    }

    pub(super) fn land(&mut self, pieces: Vec<(u64, Content)>) {
        for (block, content) in pieces {
            self.unreadable.remove(&block);
            self.contents.set(block, content);
        }
    }

    /// Discards a block, leaving garbage, zeroes or the old data.
    pub(super) fn discard(&mut self, block: u64) {
        match self.random.below(16) {
            0 => {
                let junk = Content::junk(&mut self.random);
                self.contents.set(block, junk);
            }
            1..=8 => self.contents.set(block, Content::ZERO),
            _ => {}
        }
    }

    /// Aborts the matching operations. A random subset of each write's blocks is stored.
    pub(super) fn interrupt(&mut self, matches: impl Fn(u64) -> bool) -> Vec<Operation> {
        let ids: Vec<_> = self.in_flight.keys().copied().filter(|id| matches(*id)).collect();
        let interrupted: Vec<_> = ids.iter().filter_map(|id| self.in_flight.remove(id)).collect();
        for operation in &interrupted {
            match &operation.request {
                Request::Write { pieces, .. } => {
                    for (block, content) in pieces {
                        if self.random.coin() {
                            let old = self.contents.get(*block);
                            let stored =
                                interrupted_write(&old, content, self.geometry.tearing, &mut self.random);
                            self.land(vec![(*block, stored)]);
                        }
                    }
                }
                Request::Discard { blocks } => {
                    for block in blocks.clone() {
                        if self.random.coin() {
                            self.discard(block);
                        }
                    }
                }
                Request::Read { .. } | Request::Flush { .. } => {}
            }
        }
        interrupted
    }
}
