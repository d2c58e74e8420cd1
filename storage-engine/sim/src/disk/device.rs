//! A simulated device: operation scheduling and the fault injection API.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ashlar_io::{Bug, DiskFull, DiskGeometry, DiskState, World as _};

use super::contents::{Content, Contents, Image};
use super::fault::Faults;
use super::operation::{Completion, CompletionFuture, Operation, Request};
use super::settings::{DeviceSettings, IoCounts};
use super::state::{Health, Refusal, RequestFault, State, WriteObserver, Zones, error};
use crate::executor::{ProcessObserver, Simulation, TimerAction, nanos};
use crate::fault_matrix::Zone;
use crate::process::ProcessId;
use crate::trace::Event;
use crate::world::SimWorld;

/// The device is open in another process or still has I/O in flight from a dead one (PROTOCOL S18).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the device is busy")]
pub struct Busy;

/// Exclusive access to a device. Released when the process dies, or when all clones and open disks are dropped.
#[derive(Debug, Clone)]
pub struct DeviceLock {
    pub(super) process: Arc<ProcessId>,
    /// At the time of locking.
    pub(super) geometry: DiskGeometry,
    /// Whether every write has Force Unit Access (PROTOCOL S30).
    pub(super) writes_through: bool,
}

impl DeviceLock {
    /// Makes the disks that are opened from now on behave as if the cache had been turned on after the locking.
    pub fn bypass_cache(&mut self) {
        self.geometry.volatile_cache = false;
        self.geometry.fua = false;
        self.writes_through = true;
    }
}

/// A shared handle to a simulated device.
#[derive(Clone)]
pub struct Device {
    inner: Rc<Inner>,
}

struct Inner {
    name: Rc<str>,
    simulation: Simulation,
    settings: DeviceSettings,
    zones: Zones,
    state: RefCell<State>,
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Device({})", self.inner.name)
    }
}

impl Device {
    /// Creates a blank device. `zones` is used for fault injection and I/O statistics.
    pub fn new(simulation: &Simulation, name: &str, settings: DeviceSettings, zones: Zones) -> Self {
        let state = State {
            geometry: settings.geometry,
            contents: Contents::new(settings.geometry.volatile_cache),
            health: Health::Healthy,
            owner: Weak::new(),
            last_owner: None,
            in_flight: BTreeMap::new(),
            next_id: 0,
            channels: vec![0; settings.channels.max(1)],
            bus_free_ns: 0,
            unreadable: BTreeSet::new(),
            unwritable: BTreeSet::new(),
            refused_blocks: Vec::new(),
            refusal: None,
            faults: Faults::NONE,
            counts: BTreeMap::new(),
            flushes: 0,
            power_losses: 0,
            opens: 0,
            disruptions: 0,
            malfunctions: 0,
            observer: None,
            full: false,
            changes_left: u64::MAX,
            read_slowdown_ns: 0,
            write_slowdown_ns: 0,
            random: simulation.random(),
        };
        let inner = Inner {
            name: name.into(),
            simulation: simulation.clone(),
            settings,
            zones,
            state: RefCell::new(state),
        };
        let this = Self { inner: Rc::new(inner) };
        simulation.add_observer(Box::new(this.clone()));
        this
    }

    /// Returns the name shown in the trace.
    pub fn name(&self) -> Rc<str> {
        Rc::clone(&self.inner.name)
    }

    fn trace_fault(&self, message: impl Into<String>) {
        self.inner.simulation.trace(Event::Fault { device: self.name(), message: message.into() });
    }

    /// Returns whether a live process holds the lock, or any I/O is in flight.
    pub(super) fn is_busy(&self) -> bool {
        let owner = self.inner.state.borrow().owner.upgrade();
        owner.is_some_and(|owner| self.inner.simulation.process(*owner).is_alive()) || self.in_flight() > 0
    }

    pub(super) fn force_lock(&self, world: &SimWorld) -> DeviceLock {
        let process = world.process();
        let owner = Arc::new(process);
        let mut state = self.inner.state.borrow_mut();
        state.owner = Arc::downgrade(&owner);
        state.opens += 1;
        state.last_owner = Some(process);
        let geometry = state.geometry;
        let writes_through = !geometry.volatile_cache && !world.bug(Bug::TrustCacheMode);
        DeviceLock { process: owner, geometry, writes_through }
    }

    /// Returns what the kernel would report now.
    pub fn disk_state(&self) -> DiskState {
        let state = self.inner.state.borrow();
        let DiskGeometry { blocks, volatile_cache, .. } = state.geometry;
        DiskState { blocks, volatile_cache, is_read_only: state.refusal == Some(Refusal::Flagged) }
    }

    /// Turns the volatile cache on, or flushes it and turns it off. Locked devices keep reporting the old mode.
    pub fn set_cache(&self, is_on: bool) {
        self.trace_fault(if is_on { "has its cache turned on" } else { "has its cache turned off" });
        let mut state = self.inner.state.borrow_mut();
        state.geometry.volatile_cache = is_on;
        state.geometry.fua = is_on && self.inner.settings.geometry.fua;
        state.contents.set_volatile(is_on);
    }

    /// Lets power failures tear blocks from now on. A process learns of it when it opens the device.
    pub fn start_tearing(&self) {
        self.trace_fault("can tear blocks");
        self.inner.state.borrow_mut().geometry.tearing = ashlar_io::Tearing::Torn;
    }

    /// Returns whether the device is neither hung nor failed.
    pub fn is_healthy(&self) -> bool {
        self.inner.state.borrow().health == Health::Healthy
    }

    /// Replaces the fault injection settings.
    pub fn set_faults(&self, faults: Faults) {
        self.inner.state.borrow_mut().faults = faults;
    }

    /// Returns I/O statistics by zone.
    pub fn counts(&self) -> BTreeMap<Zone, IoCounts> {
        self.inner.state.borrow().counts.clone()
    }

    /// Returns the number of flushes submitted.
    pub fn flushes(&self) -> u64 {
        self.inner.state.borrow().flushes
    }

    /// Returns how often the device has been locked.
    pub fn opens(&self) -> u64 {
        self.inner.state.borrow().opens
    }

    /// Returns the number of events that may have failed or interrupted I/O: injected errors, the start and end of
    /// hangs and failures, power losses, and the death of the process that had the device open.
    pub fn disruptions(&self) -> u64 {
        self.inner.state.borrow().disruptions
    }

    /// Like [`Self::disruptions`], but without power losses and the deaths of processes.
    pub fn malfunctions(&self) -> u64 {
        self.inner.state.borrow().malfunctions
    }

    fn malfunction(&self, message: &str) {
        self.disrupt(message);
        self.inner.state.borrow_mut().malfunctions += 1;
    }

    fn disrupt(&self, message: &str) {
        self.trace_fault(message);
        self.inner.state.borrow_mut().disruptions += 1;
    }

    /// Reports all future writes to `observer`, which must not access the device.
    pub fn observe_writes(&self, observer: WriteObserver) {
        self.inner.state.borrow_mut().observer = Some(observer);
    }

    /// Returns whether a block has a write in the volatile cache.
    pub fn is_cached(&self, block: u64) -> bool {
        self.inner.state.borrow().contents.is_cached(block)
    }

    /// Returns a copy of the durable blocks.
    pub fn image(&self) -> Image {
        self.inner.state.borrow().contents.image()
    }

    /// Replaces all blocks with an earlier image. No I/O may be in flight.
    pub fn roll_back(&self, image: Image) {
        self.trace_fault("returns with older contents");
        self.inner.state.borrow_mut().contents.roll_back(image);
    }

    /// Returns the number of operations in flight.
    pub fn in_flight(&self) -> usize {
        self.inner.state.borrow().in_flight.len()
    }

    /// Returns the current content of a block without simulating I/O.
    pub fn peek(&self, block: u64) -> Content {
        self.inner.state.borrow().contents.get(block)
    }

    /// Writes a block directly to the medium, bypassing the cache.
    pub fn poke(&self, block: u64, content: Content) {
        self.inner.state.borrow_mut().contents.set_stable(block, content);
    }

    /// Silently replaces a block's latest content.
    pub fn overwrite(&self, block: u64, content: Content) {
        self.trace_fault(format!("block {block} overwritten"));
        self.inner.state.borrow_mut().contents.set(block, content);
    }

    /// Flips bits of a block.
    pub fn corrupt(&self, block: u64) {
        self.trace_fault(format!("bit rot at block {block}"));
        self.inner.state.borrow_mut().corrupt(block);
    }

    /// Makes a block unreadable until it is rewritten.
    pub fn make_unreadable(&self, block: u64) {
        self.trace_fault(format!("block {block} cannot be read"));
        self.inner.state.borrow_mut().unreadable.insert(block);
    }

    /// Undoes [`Self::make_unreadable`].
    pub fn make_readable(&self, block: u64) {
        self.inner.state.borrow_mut().unreadable.remove(&block);
    }

    /// Makes these blocks unwritable, and all others writable.
    pub fn set_unwritable(&self, blocks: impl IntoIterator<Item = u64>) {
        let blocks = BTreeSet::from_iter(blocks);
        self.malfunction(&format!("blocks {blocks:?} cannot be written"));
        self.inner.state.borrow_mut().unwritable = blocks;
    }

    /// Returns what writes have tried to store in unwritable blocks since the last call.
    pub fn take_refused_blocks(&self) -> Vec<Content> {
        std::mem::take(&mut self.inner.state.borrow_mut().refused_blocks)
    }

    /// Returns whether the device refuses some writes or all.
    pub fn refuses_writes(&self) -> bool {
        let state = self.inner.state.borrow();
        state.refusal.is_some() || !state.unwritable.is_empty()
    }

    /// Returns whether the device fails its flushes.
    pub fn refuses_flushes(&self) -> bool {
        self.inner.state.borrow().refusal == Some(Refusal::WritesAndFlushes)
    }

    /// Stops taking writes, or with `None` takes them again.
    pub fn set_refusal(&self, refusal: Option<Refusal>) {
        self.malfunction(&format!("refuses {refusal:?}"));
        self.inner.state.borrow_mut().refusal = refusal;
    }

    /// Returns a hash of the device's contents.
    pub fn fingerprint(&self) -> u64 {
        self.inner.state.borrow().contents.fingerprint()
    }

    /// Adds latency to future reads and writes.
    pub fn set_slowdown(&self, read: Duration, write: Duration) {
        self.trace_fault(format!("delays reads by {read:?} and writes by {write:?}"));
        let mut state = self.inner.state.borrow_mut();
        state.read_slowdown_ns = nanos(read);
        state.write_slowdown_ns = nanos(write);
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.inner.simulation.now_ns()
    }

    /// Stops completing operations, which stay in flight.
    pub fn hang(&self) {
        self.malfunction("hangs");
        self.inner.state.borrow_mut().health = Health::Hung;
    }

    /// Fails all in-flight and future operations. In-flight writes may be partially stored.
    pub fn fail(&self) {
        self.malfunction("dies");
        let mut state = self.inner.state.borrow_mut();
        state.health = Health::Dead;
        let failed = state.interrupt(|_| true);
        drop(state);
        for operation in failed {
            operation.completion.complete(Err(error(&operation.span, "device has failed")));
        }
    }

    /// Recovers from a hang or failure with contents intact.
    pub fn recover(&self) {
        self.malfunction("recovers");
        let previous = std::mem::replace(&mut self.inner.state.borrow_mut().health, Health::Healthy);
        if previous == Health::Hung {
            let now = self.inner.simulation.now_ns();
            let ids: Vec<_> = self.inner.state.borrow().in_flight.keys().copied().collect();
            for id in ids {
                self.reschedule(id, now);
            }
        }
    }

    /// Sets whether the file system that backs a sparse device is full.
    pub fn set_full(&self, full: bool) {
        self.trace_fault(if full {
            "backing file system is full"
        } else {
            "backing file system has free space"
        });
        self.inner.state.borrow_mut().full = full;
    }

    pub(super) fn reserve(&self) -> Result<(), DiskFull> {
        let state = self.inner.state.borrow();
        let fails = state.geometry.sparse && state.full;
        if fails { Err(DiskFull("backing file system is full".to_owned())) } else { Ok(()) }
    }

    /// Fails all writes and flushes after the next `operations`, as if the power were going out.
    pub fn fail_after(&self, operations: u64) {
        self.inner.state.borrow_mut().changes_left = operations;
    }

    /// Changes the size to `blocks`, discarding what lies beyond. Open disks keep reporting the old size.
    pub fn resize(&self, blocks: u64) {
        self.trace_fault(format!("is resized to {blocks} blocks"));
        let mut state = self.inner.state.borrow_mut();
        state.geometry.blocks = blocks;
        state.contents.truncate(blocks);
    }

    /// Fails like [`Self::fail`], and loses any part of the volatile cache, as a drive does that is reset.
    pub fn fail_and_lose_cache(&self) {
        self.fail();
        self.trace_fault("loses its cache");
        let mut state = self.inner.state.borrow_mut();
        state.power_losses += 1;
        let tearing = state.geometry.tearing;
        let State { contents, random, .. } = &mut *state;
        contents.lose_power(tearing, random);
    }

    /// Returns how often the device has lost power.
    pub fn power_losses(&self) -> u64 {
        self.inner.state.borrow().power_losses
    }

    /// Cuts power to the device only. See [`Simulation::power_loss`] to include processes.
    pub fn lose_power(&self) {
        self.disrupt("loses power");
        let mut state = self.inner.state.borrow_mut();
        let dropped = state.interrupt(|_| true);
        state.power_losses += 1;
        let tearing = state.geometry.tearing;
        let State { contents, random, .. } = &mut *state;
        contents.lose_power(tearing, random);
        state.owner = Weak::new();
        if state.health == Health::Hung {
            state.health = Health::Healthy;
        }
        drop(state);
        drop(dropped);
    }

    pub(super) fn submit(&self, process: ProcessId, mut request: Request) -> CompletionFuture {
        let completion = Rc::<Completion>::default();
        let now = self.inner.simulation.now_ns();
        let mut state = self.inner.state.borrow_mut();
        let id = state.next_id;
        state.next_id += 1;
        let blocks = request.blocks();
        let operation = request.operation();
        self.inner.simulation.trace(Event::Submitted {
            device: self.name(),
            id,
            operation,
            block: blocks.start,
            blocks: blocks.end - blocks.start,
        });
        state.count(&request, &self.inner.zones);
        state.report_write(&request);
        let RequestFault { error, message } = match state.admit(&request) {
            Err(rejection) => {
                // Replace the request with a no-op.
                request = Request::Discard { blocks: blocks.start..blocks.start };
                RequestFault { error: Some(rejection), message: None }
            }
            Ok(()) => state.inject_fault(&mut request, &self.inner.zones),
        };
        if let Request::Flush { through } = &mut request {
            *through = state.contents.sequence();
        }
        let service = state.service_time(&request, &self.inner.settings);
        let arrival_ns = state.cross_bus(now, &request, &self.inner.settings);
        let due_ns = state.start(arrival_ns, service);
        state.sample_read_early(&mut request);
        let lands_early = matches!(request, Request::Write { .. }) && state.random.one_in(4);
        let early = if lands_early { Some(now + state.random.below(due_ns - now)) } else { None };
        let span = state.span(operation, blocks);
        let operation =
            Operation { process, request, span, due_ns, error, completion: Rc::clone(&completion) };
        state.in_flight.insert(id, operation);
        let delayed = state.merge(id);
        drop(state);
        if let Some(message) = message {
            self.trace_fault(format!("#{id} {message}"));
        }
        self.schedule(id, due_ns);
        for (id, due_ns) in delayed {
            self.reschedule(id, due_ns);
        }
        if let Some(early) = early {
            let this = self.clone();
            self.inner.simulation.schedule(early, TimerAction::Call(Box::new(move || this.land_early(id))));
        }
        CompletionFuture(completion)
    }

    fn schedule(&self, id: u64, due_ns: u64) {
        let this = self.clone();
        self.inner
            .simulation
            .schedule(due_ns, TimerAction::Call(Box::new(move || this.complete(id, due_ns))));
    }

    fn reschedule(&self, id: u64, due_ns: u64) {
        let mut state = self.inner.state.borrow_mut();
        let Some(operation) = state.in_flight.get_mut(&id) else { return };
        operation.due_ns = due_ns;
        drop(state);
        self.schedule(id, due_ns);
    }

    /// Stores a random subset of a write's blocks before the write completes.
    fn land_early(&self, id: u64) {
        let mut state = self.inner.state.borrow_mut();
        let State { in_flight, random, health, .. } = &mut *state;
        let Some(Operation { request: Request::Write { pieces, .. }, .. }) = in_flight.get_mut(&id) else {
            return;
        };
        if *health == Health::Healthy {
            let (landing, later) = std::mem::take(pieces).into_iter().partition(|_| random.coin());
            *pieces = later;
            state.land(landing);
        }
    }

    fn complete(&self, id: u64, due_ns: u64) {
        let mut state = self.inner.state.borrow_mut();
        if state.health == Health::Hung
            || state.in_flight.get(&id).is_none_or(|operation| operation.due_ns != due_ns)
        {
            return;
        }
        let Some(operation) = state.in_flight.remove(&id) else { return };
        let completion = Rc::clone(&operation.completion);
        let result = state.finish(operation);
        drop(state);
        let success = result.is_ok();
        self.inner.simulation.trace(Event::Completed { device: self.name(), id, success });
        completion.complete(result);
    }
}

impl ProcessObserver for Device {
    /// Randomly completes, interrupts or delays each in-flight operation of a dead process.
    fn process_ended(&self, process: ProcessId) {
        let mut state = self.inner.state.borrow_mut();
        let now = self.inner.simulation.now_ns();
        let late_max = nanos(self.inner.settings.late_max);
        if state.last_owner == Some(process) {
            state.disruptions += 1;
        }
        let ids: Vec<_> = state
            .in_flight
            .iter()
            .filter(|(_, operation)| operation.process == process)
            .map(|(id, _)| *id)
            .collect();
        let mut late = Vec::new();
        let mut interrupted = Vec::new();
        for id in ids {
            match state.random.below(8) {
                0..=3 => {}
                4..=5 => interrupted.push(id),
                _ => late.push((id, now + state.random.below(late_max + 1))),
            }
        }
        let dropped = state.interrupt(|id| interrupted.contains(&id));
        drop(state);
        drop(dropped);
        for (id, due_ns) in late {
            self.reschedule(id, due_ns);
        }
    }

    fn run_ended(&self) {
        let in_flight = std::mem::take(&mut self.inner.state.borrow_mut().in_flight);
        drop(in_flight);
    }
}

impl Simulation {
    /// Cuts power to `processes` and `devices` simultaneously.
    pub fn power_loss(&self, processes: &[ProcessId], devices: &[Device]) {
        for &process in processes {
            self.end_process(process);
        }
        for device in devices {
            device.lose_power();
        }
        // Other devices still have power, and may complete the I/O of these processes.
        for &process in processes {
            self.notify_observers(process);
        }
    }
}
