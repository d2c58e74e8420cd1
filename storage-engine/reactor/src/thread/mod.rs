//! A data thread, which runs any number of cores on one io_uring (docs/design/decisions/0093-cores-and-threads.md).
//!
//! Each iteration of its event loop does the following:
//!
//! 1. Gives a turn to each *active* core. A core that another one calls becomes active and has its turn in the same
//!    iteration, so a call within a thread costs neither a wakeup nor a system call. A core that is idle after its turn
//!    is parked (see `wakeup`), and costs nothing until it has work again.
//! 2. Submits the operations of all cores and collects completions in one system call.
//! 3. If idle, busy-polls briefly, then sleeps until an event or the next timer. A thread that does not poll sleeps in
//!    the system call of step 2.
//! 4. Reads the clock, and activates the cores that have a completion, a message from another thread or a due timer.
//!
//! A core moves after a turn, when it has been assigned to another thread. It does not wait for its operations, which
//! may take forever: they stay in this ring, and this thread forwards their completions. The core's fixed files and
//! receive buffers stay too, until it asks for their release. That is why a thread without cores sleeps instead of
//! exiting.

mod pause;
mod remote;
mod ring;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

pub(crate) use pause::Pause;
pub(crate) use remote::{Counter, RemoteThread, Request, RingRequest};
pub(crate) use ring::Ring;

use self::remote::REQUEST_BIT;
use crate::arena::Arena;
use crate::clock::{self, Instant};
use crate::context::{CoreScope, RingScope};
use crate::core::{Core, SendCore, Turn};
use crate::core_id::CoreId;
use crate::error::Error;
use crate::limits::{EXTRA_TURNS_PER_ITERATION, PAUSE_MIN, SPIN_MAX};
use crate::remote::Remote;
use crate::spin::Spin;

/// A deadline that never passes.
pub(crate) const NEVER: Instant = Instant::from_ns(u64::MAX);

/// A thread ends a pause of the balancer after this many iterations: milliseconds under load, and seconds if idle.
const BALANCER_WAKE_ITERATIONS: u64 = 128;

/// What all threads that are started together share.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) threads: Arc<[Arc<RemoteThread>]>,
    pub(crate) cores: Arc<[Arc<Remote>]>,
    /// The arena, if it is to be registered with each ring.
    pub(crate) arena: Option<Arc<Arena>>,
    pub(crate) spin: Duration,
    /// See [`crate::Threads::Rotating`].
    pub(crate) rotates: bool,
    /// The number of cores that have not stopped.
    pub(crate) running: Arc<AtomicUsize>,
    pub(crate) balancer_pause: Arc<Pause>,
}

impl Shared {
    pub(crate) fn exit_threads(&self) {
        for thread in self.threads.iter() {
            thread.send(Request::Exit);
        }
    }
}

/// A thread that has its ring, and has not run yet.
pub(crate) struct DataThread {
    ring: Ring,
    shared: Shared,
}

impl DataThread {
    pub(crate) fn new(index: usize, shared: Shared) -> Result<Self, Error> {
        let threads = Arc::clone(&shared.threads);
        let ring = Ring::new(index, threads, Arc::clone(&shared.cores), shared.arena.as_deref())?;
        Ok(Self { ring, shared })
    }

    /// Runs the cores that the thread is sent, until all cores have stopped. Returns those that stopped here.
    pub(crate) fn run(self) -> Vec<SendCore> {
        let scope = RingScope::enter(&self.ring);
        let stopped = EventLoop::new(&self.ring, &self.shared).run();
        drop(scope);
        self.ring.close();
        stopped
    }
}

/// A core on the thread that runs it.
struct Resident {
    core: Box<Core>,
    /// `None` while the core is active. A parked core becomes active at this time at the latest.
    parked_until: Option<Instant>,
}

struct EventLoop<'a> {
    ring: &'a Ring,
    shared: &'a Shared,
    /// Indexed by core; `None` for the cores of other threads.
    residents: Box<[Option<Resident>]>,
    resident_ids: Vec<CoreId>,
    /// The residents that are not parked, in the order of their turns.
    active: Vec<CoreId>,
    /// No parked core has an earlier deadline.
    parked_deadline: Instant,
    now: Instant,
    spin: Spin,
    stopped: Vec<SendCore>,
    exits: bool,
}

impl<'a> EventLoop<'a> {
    fn new(ring: &'a Ring, shared: &'a Shared) -> Self {
        let cores = shared.cores.len();
        Self {
            ring,
            shared,
            residents: (0..cores).map(|_| None).collect(),
            resident_ids: Vec::with_capacity(cores),
            active: Vec::with_capacity(2 * cores + EXTRA_TURNS_PER_ITERATION),
            parked_deadline: NEVER,
            now: clock::read(),
            spin: Spin::new(shared.spin),
            stopped: Vec::new(),
            exits: false,
        }
    }

    fn run(mut self) -> Vec<SendCore> {
        while !self.exits {
            self.give_turns();
            self.enter_kernel();
            self.reap();
            if self.ring.remote.doorbell.has_rung() {
                self.answer_doorbell();
            }
            if self.parked_deadline <= self.now {
                self.activate_due_cores();
            }
            let iterations = &self.ring.counters().iterations;
            iterations.add(1);
            if iterations.get().is_multiple_of(BALANCER_WAKE_ITERATIONS) {
                self.shared.balancer_pause.end();
            }
        }
        self.stopped
    }

    #[inline(always)]
    fn core(&self, id: CoreId) -> &Core {
        &self.residents[id.index()].as_ref().expect("an active core is resident").core
    }

    // ---- turns ----

    fn give_turns(&mut self) {
        let turns_max = self.active.len() + EXTRA_TURNS_PER_ITERATION;
        let mut turns = 0;
        // The cores that stay active collect at the front, and the newly active ones at the back.
        let mut staying = 0;
        while turns < turns_max
            && let Some(&id) = self.active.get(turns)
        {
            turns += 1;
            if self.give_turn(id) {
                self.active[staying] = id;
                staying += 1;
            }
            self.activate_woken_cores();
        }
        if staying < turns {
            self.active.drain(staying..turns);
        }
        self.ring.counters().working_iterations.add(u64::from(turns > 0));
    }

    /// Returns whether the core stays active.
    #[inline(always)]
    fn give_turn(&mut self, id: CoreId) -> bool {
        let is_alone = self.resident_ids.len() == 1;
        let core = &self.residents[id.index()].as_ref().expect("an active core is resident").core;
        let scope = CoreScope::enter(core);
        let turn = core.take_turn(self.now);
        drop(scope);
        if !is_alone {
            // The next core must not run with the time from before a stall of this one.
            let began = std::mem::replace(&mut self.now, clock::read());
            core.remote.counters.work_ns.add((self.now - began).as_nanos() as u64);
        }
        if turn == Turn::Stopped {
            self.retire(id);
            return false;
        }
        if self.shared.rotates && core.has_run_since_move() {
            core.remote.assigned.store((self.ring.index + 1) % self.shared.threads.len(), Ordering::Relaxed);
        }
        let assigned = core.remote.assigned.load(Ordering::Relaxed);
        if assigned != self.ring.index {
            self.hand_over(id, assigned);
            return false;
        }
        // A lone core is parked only for a sleep. Until then the thread polls its queues, and senders need not ring.
        is_alone || !core.is_idle() || !self.park(id)
    }

    /// Returns false if the core has received work in the meantime. The caller removes it from `active` otherwise.
    #[inline(always)]
    fn park(&mut self, id: CoreId) -> bool {
        let resident = self.residents[id.index()].as_mut().expect("an active core is resident");
        if !resident.core.remote.park(self.ring.index) {
            return false;
        }
        let deadline = resident.core.next_deadline();
        resident.parked_until = Some(deadline);
        self.parked_deadline = self.parked_deadline.min(deadline);
        true
    }

    /// Does nothing if the core is active or has left.
    #[inline(always)]
    fn activate(&mut self, id: CoreId) {
        if let Some(resident) = &mut self.residents[id.index()]
            && resident.parked_until.take().is_some()
        {
            resident.core.remote.parking.unpark();
            self.active.push(id);
        }
    }

    #[inline(always)]
    fn activate_woken_cores(&mut self) {
        let ring = self.ring;
        if !ring.woken_cores.borrow().is_empty() {
            for id in ring.woken_cores.borrow_mut().drain(..) {
                self.activate(id);
            }
        }
    }

    fn activate_due_cores(&mut self) {
        for position in 0..self.resident_ids.len() {
            let id = self.resident_ids[position];
            if self.parked_until(id) <= self.now {
                self.activate(id);
            }
        }
        self.parked_deadline = self.earliest_parked_deadline();
    }

    #[inline(always)]
    fn parked_until(&self, id: CoreId) -> Instant {
        self.residents[id.index()].as_ref().and_then(|resident| resident.parked_until).unwrap_or(NEVER)
    }

    fn earliest_parked_deadline(&self) -> Instant {
        self.resident_ids.iter().map(|id| self.parked_until(*id)).fold(NEVER, Instant::min)
    }

    // ---- moves and shutdown ----

    fn answer_doorbell(&mut self) {
        let remote = &self.ring.remote;
        remote.doorbell.take(|bit| {
            if bit != REQUEST_BIT {
                self.activate(CoreId(bit as u16));
                return;
            }
            while let Some(request) = remote.pop_request() {
                match request {
                    Request::Adopt(core) => self.adopt(core.into_inner()),
                    Request::Ring(request) => self.ring.execute(request),
                    Request::Exit => self.exits = true,
                }
            }
        });
        // A released receive buffer may have woken a task.
        self.activate_woken_cores();
    }

    fn adopt(&mut self, core: Box<Core>) {
        let id = core.id;
        core.arrive(self.ring);
        self.residents[id.index()] = Some(Resident { core, parked_until: None });
        self.resident_ids.push(id);
        self.active.push(id);
        self.ring.counters().cores.store(self.resident_ids.len(), Ordering::Relaxed);
        // The core may have seen a later time on its previous thread.
        self.now = clock::read();
    }

    fn remove(&mut self, id: CoreId) -> SendCore {
        let resident = self.residents[id.index()].take().expect("an active core is resident");
        self.resident_ids.retain(|other| *other != id);
        self.ring.counters().cores.store(self.resident_ids.len(), Ordering::Relaxed);
        SendCore::new(resident.core)
    }

    #[cold]
    fn hand_over(&mut self, id: CoreId, thread: usize) {
        self.shared.cores[id.index()].counters.moves.add(1);
        let core = self.remove(id);
        self.shared.threads[thread].send(Request::Adopt(core));
    }

    #[cold]
    fn retire(&mut self, id: CoreId) {
        let core = self.remove(id);
        self.stopped.push(core);
        if self.shared.running.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.shared.exit_threads();
        }
    }

    // ---- the kernel ----

    /// Submits queued entries, collects completions and reads the clock. Sleeps only if all cores are idle and
    /// busy-polling finds no work.
    fn enter_kernel(&mut self) {
        self.ring.arm_event_fd();
        let Some((since, deadline)) = self.prepare_sleep() else {
            self.ring.enter_if_needed();
            self.now = clock::read();
            return;
        };
        let counters = self.ring.counters();
        counters.sleep.toggle(since);
        self.ring.enter(1, (deadline != NEVER).then(|| deadline - since));
        self.ring.remote.doorbell.mark_awake();
        self.now = clock::read();
        counters.sleep.toggle(self.now);
        let slept = self.now - since;
        if slept >= PAUSE_MIN {
            counters.pause_ns.add(slept.as_nanos() as u64);
        }
        self.spin.record_sleep(slept);
    }

    /// Returns the time and the end of the sleep, or `None` if there is work.
    #[inline(always)]
    fn prepare_sleep(&mut self) -> Option<(Instant, Instant)> {
        if self.active.iter().any(|id| !self.core(*id).is_idle()) || self.ring.has_completions() {
            return None;
        }
        // The core that set the deadline may have canceled its timer since.
        let has_parked_cores = self.active.len() < self.resident_ids.len();
        self.parked_deadline = if has_parked_cores { self.earliest_parked_deadline() } else { NEVER };
        if self.spin.has_budget() && self.poll_for_work() {
            return None;
        }
        while let Some(&id) = self.active.last() {
            if !self.park(id) {
                return None;
            }
            self.active.pop();
        }
        let now = clock::read();
        if self.parked_deadline <= now || !self.ring.remote.doorbell.prepare_sleep() {
            return None;
        }
        Some((now, self.parked_deadline))
    }

    /// Busy-polls, and returns whether there is work.
    fn poll_for_work(&mut self) -> bool {
        let ring = self.ring;
        ring.enter_if_needed();
        if ring.has_completions() {
            return true;
        }
        let timers = self.active.iter().map(|id| self.core(*id).next_deadline());
        let deadline = timers.fold(self.parked_deadline, Instant::min);
        let cores = &self.shared.cores;
        let active = &self.active;
        let has_work = || {
            ring.has_completions()
                || ring.remote.doorbell.has_rung()
                || active.iter().any(|id| cores[id.index()].has_work())
        };
        let before = clock::read();
        self.spin.poll(before, deadline, || ring.needs_enter() || has_work());
        // A poll that took longer has waited for a CPU, and the balancer subtracts polling from CPU time.
        let polled = (clock::read() - before).min(SPIN_MAX);
        ring.counters().spin_ns.add(polled.as_nanos() as u64);
        ring.enter_if_needed();
        // The task work flag alone must not keep the thread awake: the kernel can leave it set until the next event.
        has_work()
    }

    /// Passes each completion to its core, which may have moved to another thread.
    fn reap(&mut self) {
        while let Some((key, completion)) = self.ring.next_completion() {
            let id = key.core();
            let Some(resident) = &self.residents[id.index()] else {
                let remote = &self.shared.cores[id.index()];
                remote.push_completion(key, completion);
                self.ring.wake_core(remote);
                continue;
            };
            let scope = CoreScope::enter(&resident.core);
            resident.core.complete(key, completion);
            drop(scope);
            self.activate(id);
        }
        self.activate_woken_cores();
    }
}
