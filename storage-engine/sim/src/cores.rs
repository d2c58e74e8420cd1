//! Calls between the data cores of a simulated process (PROTOCOL M4).
//!
//! Each ordered pair of cores has a FIFO queue for calls and replies. Queues are delayed independently, so a call can
//! be overtaken by one that takes another route.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use ashlar_io::World;
use ashlar_io::sync::{Event, Notify};

use crate::world::SimWorld;

/// Source and destination core.
type Route = (u16, u16);

type Message = Box<dyn FnOnce()>;

/// The result of a call. It is stored at once, but the caller sees it only after the reply has been delivered.
struct Reply<T> {
    result: Cell<Option<T>>,
    delivered: Event,
}

/// The queues between the cores of one process.
pub struct CoreQueues {
    world: SimWorld,
    /// A route has an entry while its delivery task runs.
    queues: RefCell<BTreeMap<Route, VecDeque<Message>>>,
    paused: RefCell<BTreeSet<Route>>,
    resumed: Notify,
    calls: Cell<u64>,
}

impl CoreQueues {
    /// Creates the queues of the process of `world`.
    pub fn new(world: SimWorld) -> Rc<Self> {
        Rc::new(Self {
            world,
            queues: RefCell::default(),
            paused: RefCell::default(),
            resumed: Notify::new(),
            calls: Cell::new(0),
        })
    }

    /// Queues `task` immediately. Tasks on one route are first polled in order, and finish even if the returned future
    /// is dropped.
    pub fn call<T: 'static, F: Future<Output = T> + 'static>(
        self: &Rc<Self>,
        route: Route,
        task: F,
    ) -> impl Future<Output = T> + Unpin + use<T, F> {
        let (from, to) = route;
        if from != to {
            self.calls.update(|calls| calls + 1);
        }
        let reply = Rc::new(Reply { result: Cell::new(None), delivered: Event::new() });
        let queues = Rc::clone(self);
        let sender = Rc::clone(&reply);
        let world = self.world.clone();
        let mut task = Box::pin(async move {
            sender.result.set(Some(task.await));
            queues.send((to, from), Box::new(move || sender.delivered.set()));
        });
        let start = move || {
            // Spawned tasks start in random order, so the first poll happens here.
            if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                world.spawn(task);
            }
        };
        self.send(route, Box::new(start));
        Box::pin(async move {
            reply.delivered.wait().await;
            reply.result.take().expect("result is stored before the reply is sent")
        })
    }

    /// Returns the number of calls so far that crossed between two different cores.
    pub fn calls(&self) -> u64 {
        self.calls.get()
    }

    /// Holds all calls and replies on a route until [`CoreQueues::resume`].
    pub fn pause(&self, route: Route) {
        self.paused.borrow_mut().insert(route);
    }

    /// Resumes all paused routes.
    pub fn resume(&self) {
        self.paused.take();
        self.resumed.notify_all();
    }

    fn send(self: &Rc<Self>, route: Route, message: Message) {
        if !self.queues.borrow().contains_key(&route) {
            self.world.spawn(Rc::clone(self).deliver(route));
        }
        self.queues.borrow_mut().entry(route).or_default().push_back(message);
    }

    /// Delivers one batch after a random delay.
    async fn deliver(self: Rc<Self>, route: Route) {
        let max_us = match self.world.random() % 1000 {
            _ if !self.world.simulation().has_latency_spikes() => 20,
            0 => 200_000,
            1..20 => 5_000,
            _ => 20,
        };
        self.world.sleep(Duration::from_micros(self.world.random() % max_us)).await;
        while self.paused.borrow().contains(&route) {
            self.resumed.notified().await;
        }
        let batch = self.queues.borrow_mut().remove(&route).unwrap_or_default();
        for message in batch {
            message();
        }
    }
}
