//! The [`World`] implementation for simulated processes.

use std::fmt;
use std::future::Future;
use std::panic::Location;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_io::{Bug, Instant, World};

use crate::buffer::SimBuffer;
use crate::disk::SimDisk;
use crate::executor::{Simulation, TimerAction, TimerId};
use crate::process::{Process, ProcessId, ProcessSettings};

/// The world of one process.
#[derive(Clone)]
pub struct SimWorld {
    simulation: Simulation,
    process: Rc<Process>,
}

impl fmt::Debug for SimWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimWorld({})", self.process.name())
    }
}

impl Simulation {
    /// Returns the world of the scenario's own process.
    pub fn world(&self) -> SimWorld {
        SimWorld { simulation: self.clone(), process: self.process(ProcessId::SCENARIO) }
    }

    /// Starts a process and returns its world.
    pub fn start(&self, settings: ProcessSettings) -> SimWorld {
        SimWorld { simulation: self.clone(), process: self.start_process(settings) }
    }
}

impl SimWorld {
    pub fn simulation(&self) -> &Simulation {
        &self.simulation
    }

    /// Runs the simulation until `test` returns.
    ///
    /// # Panics
    /// Panics if the run fails.
    #[track_caller]
    pub fn run<T>(&self, test: impl Future<Output = T>) -> T {
        self.simulation.run(test).unwrap_or_else(|error| panic!("{}{error}", self.simulation.trace_tail(20)))
    }

    /// Returns the ID of this world's process.
    pub fn process(&self) -> ProcessId {
        self.process.id()
    }

    /// Returns whether the process is still running.
    pub fn is_alive(&self) -> bool {
        self.process.is_alive()
    }
}

impl World for SimWorld {
    type Disk = SimDisk;
    type Buffer = SimBuffer;

    /// The minimum that the trait allows, to catch code that assumes more.
    const MAX_BUFFER_BLOCKS: usize = 32;

    fn now(&self) -> Instant {
        self.process.clock()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        let until = self.simulation.now_ns().saturating_add(self.process.true_ns(duration));
        Sleep { simulation: self.simulation.clone(), until, timer: None }
    }

    #[track_caller]
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.simulation.spawn(self.process.id(), Location::caller(), task);
    }

    fn yield_now(&self) -> impl Future<Output = ()> {
        self.simulation.after_ready()
    }

    fn random(&self) -> u64 {
        self.process.bits()
    }

    async fn buffer(&self, blocks: usize) -> SimBuffer {
        assert!(blocks <= Self::MAX_BUFFER_BLOCKS, "buffer of {blocks} blocks exceeds the maximum size");
        let junk = self.process.bits() as u8;
        self.process.pool().take(blocks, junk).await
    }

    fn spare_buffer(&self, blocks: usize) -> SimBuffer {
        assert!(blocks <= Self::MAX_BUFFER_BLOCKS, "buffer of {blocks} blocks exceeds the maximum size");
        let junk = self.process.bits() as u8;
        self.process.pool().take_spare(blocks, junk)
    }

    fn bug(&self, bug: Bug) -> bool {
        self.simulation.bugs().contains(bug)
    }
}

struct Sleep {
    simulation: Simulation,
    until: u64,
    timer: Option<TimerId>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if let Some(timer) = self.timer.take() {
            self.simulation.cancel(timer);
        }
        if self.simulation.now_ns() >= self.until {
            return Poll::Ready(());
        }
        self.timer = Some(self.simulation.schedule(self.until, TimerAction::Wake(context.waker().clone())));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer.take() {
            self.simulation.cancel(timer);
        }
    }
}
