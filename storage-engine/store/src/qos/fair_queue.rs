//! A queue on one core that bounds the cost in flight and shares it fairly between flows (PROTOCOL Q1).
//!
//! Devices and connections serve requests in arrival order, so a flow's share is proportional to its queue depth. To
//! prevent that, excess requests wait here and leave by start-time fair queuing: each is tagged with the cost that its
//! flow has accumulated, and the lowest tag goes first. The requests of one flow are granted in order.
//!
//! Without contention the queue only counts, up to a fixed bound. With contention, an adaptive [`Window`] applies.
//! *Light* flows, which keep only a few requests outstanding, bypass it. There is no timer: completions drive all work.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use ashlar_io::{BLOCK_BYTES, Instant};
use slab::Slab;

use super::contention::{Contention, FlowId};
use super::throttle::{BackgroundThrottle, Traffic};
use super::window::{Measurement, Window};
use super::{MILLISECOND_NS, SECOND_NS};

/// The cost of a 4 KiB request.
const SMALL: u32 = Cost::read(1).units;

/// Maximum cost in flight in a lane: 1,024 small requests or 8 MiB, several times what any device needs.
const LANE_COST_MAX: u32 = 1024 * SMALL;

/// The same while background I/O competes for the device. Four such lanes still saturate an NVMe drive.
const SHORT_QUEUE_COST_MAX: u32 = 64 * SMALL;

/// Maximum cost in flight that has bypassed the window, so that many light flows do not add up to a heavy one.
const BYPASS_COST_MAX: u32 = 32 * SMALL;

/// Gain of a window whose probes already add latency, because of their floor or because every lane has one.
const GAIN: f64 = 1.6;

/// Gain of a volume's window beside a light reader. At 2.5, that reader would keep only 0.4 of its IOPS.
const READER_GAIN: f64 = 2.1;

/// Highest demand of a light reader.
const READER_DEMAND_MAX: u32 = 32 * SMALL;

/// Lowest [`Flow::read_ns`] of a light reader: it waits for reads about 5% of the time.
const READER_WAIT_MIN_NS: u64 = 10 * MILLISECOND_NS;

/// Interval at which contention is published and the window is adjusted.
const TICK_NS: u64 = 5 * MILLISECOND_NS;

/// Interval at which flow statistics age.
const PERIOD_NS: u64 = 100 * MILLISECOND_NS;

/// How long a flow counts as active after a tick, in addition to twice the latency, and at most.
const ACTIVE_NS: u64 = 150 * MILLISECOND_NS;
const ACTIVE_MAX_NS: u64 = 10 * SECOND_NS;

/// The cost of a request: one unit, plus one for each block that it transfers.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    units: u32,
    is_read: bool,
}

impl Cost {
    #[inline]
    pub const fn read(blocks: u32) -> Self {
        Self { units: 1 + blocks, is_read: true }
    }

    /// Returns the cost of a write, or with 0 blocks that of a metadata update.
    #[inline]
    pub const fn write(blocks: u32) -> Self {
        Self { units: 1 + blocks, is_read: false }
    }
}

/// What a [`FairQueue`] is in front of.
#[derive(Debug, Clone)]
pub enum Scope {
    /// A lane. The flows are volumes.
    Lane {
        /// Shared by the lanes of the device.
        device: Arc<Contention>,
        /// The device's throttle, to which the queue reports its traffic.
        throttle: Arc<BackgroundThrottle>,
    },
    /// A volume, on a core where host requests arrive. The flows are host queues.
    Volume {
        id: FlowId,
        /// Shared by the volume's queues on all cores.
        volume: Arc<Contention>,
        /// Shared by all volumes of the node, which compete for its CPUs and connections.
        node: Arc<Contention>,
    },
}

/// Selects the floor of the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The floor leaves room for writes to share journal blocks.
    Batching,
    /// The floor is one request, because a light reader's IOPS depend on the latency.
    LowLatency,
}

/// A key in [`State::flows`]. It is valid while the flow has an outstanding request or a waiter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FlowKey(usize);

/// The position of a waiter. The lowest goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    tag: u64,
    /// A key in [`State::waiters`].
    waiter: usize,
}

#[derive(Debug, Default)]
struct Flow {
    /// Cost that is waiting or in flight.
    outstanding: u32,
    /// The highest `outstanding` in the current and in the previous period.
    peaks: [u32; 2],
    /// The flow's waiters, in ascending order. Includes those that were canceled.
    queue: VecDeque<Position>,
    /// Number of waiting requests.
    waiting: u32,
    /// The tag of the flow's next waiting request.
    next_tag: u64,
    /// Total latency of reads and of writes, halved in each period.
    read_ns: u64,
    write_ns: u64,
    /// Whether a request has completed since the last tick.
    has_completed: bool,
}

impl Flow {
    #[inline]
    fn demand(&self) -> u32 {
        self.peaks[0].max(self.peaks[1])
    }

    fn is_light_reader(&self) -> bool {
        self.demand() <= READER_DEMAND_MAX && self.read_ns >= READER_WAIT_MIN_NS.max(8 * self.write_ns)
    }
}

#[derive(Debug)]
enum Waiter {
    Waiting {
        units: u32,
        waker: Option<Waker>,
    },
    Granted {
        at_ns: u64,
    },
    /// The permit was dropped. The entry is freed when it reaches the head of the queue.
    Canceled,
}

#[derive(Debug)]
struct State {
    /// Cost in flight within the window, and outside of it.
    in_flight: u32,
    bypassed: u32,
    /// A request starts while `in_flight` is below this, whatever its own cost.
    limit: u32,
    /// `None` without contention.
    mode: Option<Mode>,
    flows: Slab<Flow>,
    /// Sorted by ID. Each request searches it only once, on entry.
    flow_keys: Vec<(FlowId, FlowKey)>,
    /// Index in `flow_keys` of the last flow that was looked up.
    last_flow: usize,
    /// The first waiter of each flow that has any. Flows are few, so this is much cheaper than a heap of all waiters.
    heads: BinaryHeap<Reverse<(Position, FlowKey)>>,
    waiters: Slab<Waiter>,
    /// The tag of the last waiter that was granted.
    virtual_time: u64,
    /// Time of the last completion.
    now_ns: u64,
    next_tick_ns: u64,
    next_period_ns: u64,
    measurement: Measurement,
    /// The requests that have completed since the last tick.
    traffic: Traffic,
    /// Indexed by [`Mode`].
    windows: [Window; 2],
    limit_max: u32,
    light_demand_max: u32,
    scope: Scope,
}

/// See the module documentation. The callers bound the number of waiters.
#[derive(Debug)]
pub struct FairQueue(RefCell<State>);

impl FairQueue {
    /// Creates an empty queue.
    pub fn new(scope: Scope) -> Self {
        // A lane sees only a part of each volume's requests. A volume is bounded by the buffer budgets of its hosts.
        let (limit_max, batching_floor, light_demand_max, reader_gain) = match scope {
            Scope::Lane { .. } => (LANE_COST_MAX, 16 * SMALL, 4 * SMALL, GAIN),
            Scope::Volume { .. } => (u32::MAX, 32 * SMALL, 8 * SMALL, READER_GAIN),
        };
        Self(RefCell::new(State {
            in_flight: 0,
            bypassed: 0,
            limit: limit_max,
            mode: None,
            flows: Slab::new(),
            flow_keys: Vec::new(),
            last_flow: 0,
            heads: BinaryHeap::new(),
            waiters: Slab::new(),
            virtual_time: 0,
            now_ns: 0,
            next_tick_ns: 0,
            next_period_ns: 0,
            measurement: Measurement::default(),
            traffic: Traffic::default(),
            windows: [Window::new(batching_floor, GAIN), Window::new(SMALL, reader_gain)],
            limit_max,
            light_demand_max,
            scope,
        }))
    }

    /// Replaces the scope with another of the same kind.
    pub fn set_scope(&self, scope: Scope) {
        self.0.borrow_mut().scope = scope;
    }

    /// Enqueues a request. It may start once `&mut permit` has been awaited.
    #[inline(always)]
    pub fn enter(&self, id: FlowId, cost: Cost, now: Instant) -> Permit<'_> {
        let state = &mut *self.0.borrow_mut();
        let key = state.flow_key(id);
        let flow = state.flow(key);
        flow.outstanding += cost.units;
        flow.peaks[0] = flow.peaks[0].max(flow.outstanding);
        let stage = if state.mode.is_none() && state.in_flight < state.limit {
            state.in_flight += cost.units;
            Stage::InWindow
        } else {
            state.enter_contended(key, cost.units)
        };
        Permit { queue: self, flow: key, cost, stage, entered_ns: now.as_ns(), started_ns: now.as_ns() }
    }
}

impl State {
    /// Asserts that each outstanding request is counted in exactly one place.
    fn assert_consistent(&self) {
        let mut waiting = 0;
        let mut waiting_units = 0;
        for (_, waiter) in &self.waiters {
            if let Waiter::Waiting { units, .. } = waiter {
                waiting += 1;
                waiting_units += units;
            }
        }
        debug_assert_eq!(
            self.flows.iter().map(|(_, flow)| flow.waiting).sum::<u32>(),
            waiting,
            "each waiter belongs to a flow"
        );
        debug_assert_eq!(
            self.flows.iter().map(|(_, flow)| flow.outstanding).sum::<u32>(),
            self.in_flight + self.bypassed + waiting_units,
            "a request is waiting, in the window or bypassing it"
        );
        debug_assert_eq!(
            self.flows.iter().filter(|(_, flow)| !flow.queue.is_empty()).count(),
            self.heads.len(),
            "each flow with waiters has one head"
        );
        debug_assert!(self.flow_keys.is_sorted_by(|a, b| a.0 < b.0), "flows are sorted by ID");
        debug_assert!(self.limit > 0, "an empty queue admits a request");
    }

    #[inline(always)]
    fn flow(&mut self, key: FlowKey) -> &mut Flow {
        &mut self.flows[key.0]
    }

    /// Returns the key of a flow, and adds the flow if it is new.
    #[inline(always)]
    fn flow_key(&mut self, id: FlowId) -> FlowKey {
        match self.flow_keys.get(self.last_flow) {
            Some(&(last, key)) if last == id => key,
            _ => self.find_flow(id),
        }
    }

    #[inline(never)]
    fn find_flow(&mut self, id: FlowId) -> FlowKey {
        let found = self.flow_keys.binary_search_by_key(&id, |(id, _)| *id);
        self.last_flow = found.unwrap_or_else(|index| self.add_flow(index, id));
        self.flow_keys[self.last_flow].1
    }

    /// Inserts a flow at `index` in `flow_keys`, and returns that index.
    #[cold]
    fn add_flow(&mut self, index: usize, id: FlowId) -> usize {
        let key = FlowKey(self.flows.insert(Flow::default()));
        self.flow_keys.insert(index, (id, key));
        index
    }

    #[inline(never)]
    fn enter_contended(&mut self, key: FlowKey, units: u32) -> Stage {
        let flow = &mut self.flows[key.0];
        if flow.waiting == 0 && flow.demand() <= self.light_demand_max && self.bypassed < BYPASS_COST_MAX {
            self.bypassed += units;
            return Stage::Bypassed;
        }
        if self.in_flight < self.limit {
            debug_assert!(self.heads.is_empty(), "there are waiters only while the window is full");
            self.start(units);
            return Stage::InWindow;
        }
        let tag = flow.next_tag.max(self.virtual_time);
        flow.next_tag = tag + u64::from(units);
        flow.waiting += 1;
        let waiter = self.waiters.insert(Waiter::Waiting { units, waker: None });
        let position = Position { tag, waiter };
        if flow.queue.is_empty() {
            self.heads.push(Reverse((position, key)));
        }
        flow.queue.push_back(position);
        Stage::Queued(waiter as u32)
    }

    fn start(&mut self, units: u32) {
        self.in_flight += units;
        self.measurement.peak = self.measurement.peak.max(self.in_flight);
    }

    /// Grants waiters until the window is full.
    #[inline(never)]
    fn dispatch(&mut self) {
        while self.in_flight < self.limit
            && let Some((Position { tag, waiter: key }, flow)) = self.pop_first()
        {
            debug_assert!(tag >= self.virtual_time, "virtual time never moves backward");
            self.virtual_time = tag;
            let waiter = std::mem::replace(&mut self.waiters[key], Waiter::Granted { at_ns: self.now_ns });
            let Waiter::Waiting { units, waker } = waiter else {
                debug_assert!(matches!(waiter, Waiter::Canceled), "a request is granted once");
                self.waiters.remove(key);
                continue;
            };
            self.flow(flow).waiting -= 1;
            self.start(units);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Takes the waiter with the lowest position out of the queue of its flow.
    #[inline(always)]
    fn pop_first(&mut self) -> Option<(Position, FlowKey)> {
        let mut head = self.heads.peek_mut()?;
        let Reverse((first, flow)) = *head;
        let queue = &mut self.flows[flow.0].queue;
        queue.pop_front();
        match queue.front() {
            Some(&next) => *head = Reverse((next, flow)),
            None => {
                PeekMut::pop(head);
            }
        }
        Some((first, flow))
    }

    /// Releases a request that has not completed.
    #[cold]
    fn cancel(&mut self, flow: FlowKey, units: u32, stage: Stage) {
        self.flow(flow).outstanding -= units;
        match stage {
            Stage::Queued(key) => {
                match std::mem::replace(&mut self.waiters[key as usize], Waiter::Canceled) {
                    Waiter::Granted { .. } => {
                        self.waiters.remove(key as usize);
                        self.in_flight -= units;
                    }
                    _ => self.flow(flow).waiting -= 1,
                }
            }
            Stage::InWindow => self.in_flight -= units,
            Stage::Bypassed => self.bypassed -= units,
            Stage::Completed => {}
        }
        self.dispatch();
    }

    #[cold]
    fn tick(&mut self, latency_ns: u64) {
        let now_ns = self.now_ns;
        self.next_tick_ns = (now_ns + 1).next_multiple_of(TICK_NS);
        let mode = self.publish(now_ns + (ACTIVE_NS + 2 * latency_ns).min(ACTIVE_MAX_NS));
        if mode != self.mode {
            self.mode = mode;
            self.measurement = Measurement::new(now_ns);
        }
        self.limit = match mode {
            Some(mode) => {
                let window = &mut self.windows[mode as usize];
                window.update(&mut self.measurement, now_ns);
                window.size().min(self.limit_max)
            }
            None => self.limit_max,
        };
        let traffic = std::mem::take(&mut self.traffic);
        if let Scope::Lane { throttle, .. } = &self.scope {
            throttle.record_hosts(traffic, now_ns);
            if throttle.needs_short_queue(now_ns) {
                self.limit = self.limit.min(SHORT_QUEUE_COST_MAX);
            }
        }
        if now_ns >= self.next_period_ns {
            self.next_period_ns = now_ns + PERIOD_NS;
            for (_, flow) in &mut self.flows {
                flow.peaks = [flow.outstanding, flow.peaks[0]];
                flow.read_ns /= 2;
                flow.write_ns /= 2;
            }
            self.flows.retain(|_, flow| flow.demand() > 0 || !flow.queue.is_empty());
            self.flow_keys.retain(|(_, key)| self.flows.contains(key.0));
            if cfg!(debug_assertions) {
                self.assert_consistent();
            }
        }
    }

    /// Reports the active flows to the other cores, and returns the mode that the contention calls for.
    fn publish(&mut self, until_ns: u64) -> Option<Mode> {
        let (Scope::Lane { device: flows, .. } | Scope::Volume { volume: flows, .. }) = &self.scope;
        let now_ns = self.now_ns;
        let mut heaviest = 0;
        for &(id, key) in &self.flow_keys {
            let flow = &mut self.flows[key.0];
            if !flow.has_completed && flow.outstanding == 0 {
                continue;
            }
            flow.has_completed = false;
            heaviest = flow.demand().max(heaviest);
            flows.record_flow(id, now_ns, until_ns);
            flows.record_demand(flow.demand(), until_ns);
            if flow.is_light_reader() {
                flows.record_light_reader(until_ns);
            }
        }
        let mode = if flows.has_light_reader(now_ns) { Mode::LowLatency } else { Mode::Batching };
        let mode = flows.is_shared(now_ns).then_some(mode);
        let Scope::Volume { id, node, .. } = &self.scope else { return mode };
        node.record_flow(*id, now_ns, until_ns);
        // Host queues of similar depth already get similar shares.
        if mode.is_some() && flows.has_lighter_flow(heaviest, now_ns) {
            return mode;
        }
        node.is_shared(now_ns).then_some(Mode::Batching)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Has this key in [`State::waiters`].
    Queued(u32),
    InWindow,
    Bypassed,
    Completed,
}

/// A request's place in a [`FairQueue`], released on drop. As a future, it resolves when the request may start.
#[derive(Debug)]
#[must_use = "the request may start only after the permit has been awaited"]
pub struct Permit<'a> {
    queue: &'a FairQueue,
    flow: FlowKey,
    cost: Cost,
    stage: Stage,
    entered_ns: u64,
    started_ns: u64,
}

impl Permit<'_> {
    /// Returns for how long the request has waited in the queue, once the permit has been awaited.
    #[inline]
    pub fn waited_ns(&self) -> u64 {
        self.started_ns - self.entered_ns
    }

    /// Releases a granted permit and records the request's latency.
    #[inline(always)]
    pub fn complete(&mut self, now: Instant) {
        let state = &mut *self.queue.0.borrow_mut();
        let units = self.cost.units;
        let latency_ns = now.as_ns().saturating_sub(self.started_ns);
        match self.stage {
            Stage::InWindow => {
                state.in_flight -= units;
                if state.mode.is_some() && self.started_ns >= state.measurement.started_ns {
                    state.measurement.count += 1;
                    state.measurement.cost += u64::from(units);
                    state.measurement.latency_ns += latency_ns;
                }
            }
            Stage::Bypassed => state.bypassed -= units,
            Stage::Queued(_) | Stage::Completed => return,
        }
        self.stage = Stage::Completed;
        let flow = state.flow(self.flow);
        flow.outstanding -= units;
        flow.has_completed = true;
        if self.cost.is_read {
            flow.read_ns += latency_ns;
        } else {
            flow.write_ns += latency_ns;
        }
        state.traffic.requests += 1;
        state.traffic.bytes += u64::from(units - 1) * BLOCK_BYTES as u64;
        state.traffic.latency_ns += now.as_ns().saturating_sub(self.entered_ns);
        state.now_ns = now.as_ns();
        if state.now_ns >= state.next_tick_ns {
            state.tick(latency_ns);
        }
        if !state.heads.is_empty() {
            state.dispatch();
        }
    }

    #[inline(never)]
    fn poll_queued(&mut self, key: usize, context: &Context<'_>) -> Poll<()> {
        let waiters = &mut self.queue.0.borrow_mut().waiters;
        if let Waiter::Waiting { waker, .. } = &mut waiters[key] {
            *waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        if let Waiter::Granted { at_ns } = waiters.remove(key) {
            self.started_ns = self.started_ns.max(at_ns);
        }
        self.stage = Stage::InWindow;
        Poll::Ready(())
    }
}

impl Future for Permit<'_> {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match self.stage {
            Stage::Queued(key) => self.poll_queued(key as usize, context),
            _ => Poll::Ready(()),
        }
    }
}

impl Drop for Permit<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.stage != Stage::Completed {
            self.queue.0.borrow_mut().cancel(self.flow, self.cost.units, self.stage);
        }
    }
}
