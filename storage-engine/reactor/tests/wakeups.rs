//! Checks the wakeup protocol under all interleavings, and all reorderings that a weak memory model allows. A lost
//! wakeup leaves a thread asleep forever, which loom reports as a deadlock.

use std::rc::Rc;

use loom::cell::UnsafeCell;
use loom::sync::Notify;
use loom::sync::atomic::{self, AtomicBool, AtomicUsize, Ordering};
use loom::thread;

#[path = "../src/wakeup.rs"]
mod wakeup;

use wakeup::{Doorbell, Parking};

const CORE_BIT: usize = 0;
const REQUEST_BIT: usize = 1;

struct Thread {
    doorbell: Doorbell<1>,
    /// Stands for the eventfd.
    event: Notify,
    /// Stands for a request to adopt the core. It is relaxed, so that the doorbell alone must order the handover.
    has_request: AtomicBool,
}

impl Thread {
    fn new() -> Self {
        Self { doorbell: Doorbell::new(), event: Notify::new(), has_request: AtomicBool::new(false) }
    }

    fn ring(&self, bit: usize) {
        if self.doorbell.ring(bit) {
            self.event.notify();
        }
    }

    fn wait_for(&self, bit: usize) {
        let mut has_rung = false;
        while !has_rung {
            if self.doorbell.prepare_sleep() {
                self.event.wait();
                self.doorbell.mark_awake();
            }
            self.doorbell.take(|rung| has_rung |= rung == bit);
        }
    }
}

/// One core and two threads.
struct Model {
    threads: [Thread; 2],
    parking: Parking,
    /// Stands for the core's queues, with the weakest ordering.
    published: AtomicUsize,
    /// State of the core. Loom fails if two threads access it without an order between them.
    delivered: UnsafeCell<usize>,
}

impl Model {
    fn new() -> Rc<Self> {
        Rc::new(Self {
            threads: [Thread::new(), Thread::new()],
            parking: Parking::new(),
            published: AtomicUsize::new(0),
            delivered: UnsafeCell::new(0),
        })
    }

    fn produce(&self) {
        self.published.fetch_add(1, Ordering::Relaxed);
        if let Some(thread) = self.parking.claim() {
            self.threads[thread].ring(CORE_BIT);
        }
    }

    /// Returns the number of messages that the core has seen.
    fn take_turn(&self) -> usize {
        self.delivered.with_mut(|_| self.published.load(Ordering::Relaxed))
    }

    fn park(&self, thread: usize, seen: usize) -> bool {
        self.parking.park(thread, || self.published.load(Ordering::Relaxed) > seen)
    }

    /// Runs the core on `thread` until it has seen `messages`.
    fn run(&self, thread: usize, messages: usize) {
        loop {
            let seen = self.take_turn();
            if seen == messages {
                return;
            }
            if self.park(thread, seen) {
                self.threads[thread].wait_for(CORE_BIT);
                self.parking.unpark();
            }
        }
    }
}

fn spawn(model: &Rc<Model>, work: fn(&Model)) -> thread::JoinHandle<()> {
    let model = Rc::clone(model);
    thread::spawn(move || work(&model))
}

fn check(test: fn()) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    builder.check(test);
}

#[test]
fn parked_core_sees_the_work_of_both_producers() {
    check(|| {
        let model = Model::new();
        let producers = [spawn(&model, Model::produce), spawn(&model, Model::produce)];
        model.run(0, 2);
        for producer in producers {
            producer.join().expect("join producer");
        }
    });
}

#[test]
fn core_that_moves_sees_the_work_on_one_of_its_threads() {
    check(|| {
        let model = Model::new();
        let producer = spawn(&model, Model::produce);
        let second = spawn(&model, |model| {
            model.threads[1].wait_for(REQUEST_BIT);
            assert!(model.threads[1].has_request.load(Ordering::Relaxed));
            model.run(1, 1);
        });
        // The first thread parks the core, activates it again for a timer, and hands it over after that turn.
        if model.park(0, model.take_turn()) {
            model.parking.unpark();
        }
        model.take_turn();
        model.threads[1].has_request.store(true, Ordering::Relaxed);
        model.threads[1].ring(REQUEST_BIT);
        producer.join().expect("join producer");
        second.join().expect("join second thread");
    });
}
