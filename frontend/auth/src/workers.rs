//! Worker threads for public-key operations, which are too slow for a data core and which any peer can request.
//!
//! Each peer address maps to one worker. A worker serves its peers round-robin and limits its own CPU time, so a flood
//! of handshakes from one address delays another address by one job at a time, and the data cores not at all.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use futures_channel::oneshot;

/// Number of worker threads. One completes several hundred ffdhe2048 exchanges per second.
const WORKERS: usize = 2;

/// Maximum jobs waiting for one worker. Enough for eight hosts to re-authenticate 128 queues each at once.
const JOBS_MAX: usize = 1024;

/// Time for which an idle worker may run without pausing.
const BURST: Duration = Duration::from_secs(1);

/// After its burst, a worker runs for at most one part in this many of the time.
const DUTY_CYCLE_DIVISOR: u32 = 2;

/// A job was dropped because too many are waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many key exchanges are waiting")]
pub struct Overloaded;

type Job = Box<dyn FnOnce() + Send>;

/// A bounded, rate-limited thread pool. The threads exit after it is dropped.
#[derive(Debug)]
pub struct WorkerPool {
    workers: Vec<SyncSender<(IpAddr, Job)>>,
    hasher: RandomState,
}

impl WorkerPool {
    /// Starts the threads. They inherit the caller's CPU affinity, so do not call this on a data core.
    ///
    /// # Errors
    /// Fails if a thread cannot be created.
    pub fn start() -> std::io::Result<Self> {
        let mut workers = Vec::new();
        for index in 0..WORKERS {
            let (sender, receiver) = sync_channel(JOBS_MAX);
            let thread = std::thread::Builder::new().name(format!("key-exchange-{index}"));
            thread.spawn(move || work(&receiver))?;
            workers.push(sender);
        }
        Ok(Self { workers, hasher: RandomState::new() })
    }

    /// Runs `job` on behalf of `peer` without blocking the caller. Dropping the future cancels a job that has not
    /// started.
    ///
    /// # Errors
    /// Fails if the worker's queue is full. The peer with the most waiting jobs is the one that loses a job.
    pub async fn run<T: Send + 'static>(
        &self,
        peer: IpAddr,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Overloaded> {
        let (sender, receiver) = oneshot::channel();
        let job = Box::new(move || {
            if !sender.is_canceled() {
                // The caller may have given up meanwhile.
                let _ = sender.send(job());
            }
        });
        let worker = &self.workers[self.hasher.hash_one(peer) as usize % WORKERS];
        worker.try_send((peer, job)).map_err(|_| Overloaded)?;
        receiver.await.map_err(|_| Overloaded)
    }
}

fn work(receiver: &Receiver<(IpAddr, Job)>) {
    let mut queue = FairQueue::default();
    let mut limit = CpuLimit { repaid_at: Instant::now() };
    loop {
        for (peer, job) in receiver.try_iter().take(JOBS_MAX) {
            queue.push(peer, job);
        }
        let job = match queue.pop() {
            Some(job) => job,
            None => {
                let Ok((_, job)) = receiver.recv() else { return };
                job
            }
        };
        let started = Instant::now();
        job();
        std::thread::sleep(limit.charge(started, Instant::now()));
    }
}

/// A token bucket of CPU time.
struct CpuLimit {
    /// When the bucket will be full again.
    repaid_at: Instant,
}

impl CpuLimit {
    /// Charges a job and returns how long the worker must pause.
    fn charge(&mut self, started: Instant, ended: Instant) -> Duration {
        self.repaid_at = self.repaid_at.max(started) + (ended - started) * DUTY_CYCLE_DIVISOR;
        self.repaid_at.saturating_duration_since(ended + BURST * (DUTY_CYCLE_DIVISOR - 1))
    }
}

/// At most [`JOBS_MAX`] jobs, served round-robin by peer.
struct FairQueue<T> {
    /// No queue is empty.
    peers: BTreeMap<IpAddr, VecDeque<T>>,
    /// The keys of `peers`, in the order in which they are served.
    order: VecDeque<IpAddr>,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { peers: BTreeMap::new(), order: VecDeque::new(), len: 0 }
    }
}

impl<T> FairQueue<T> {
    fn push(&mut self, peer: IpAddr, job: T) {
        if self.len == JOBS_MAX {
            // Drop the newest job of the peer that has the most, or the new job if every peer has only one.
            let Some(longest) = self.peers.values_mut().max_by_key(|jobs| jobs.len()) else { return };
            if longest.len() <= 1 {
                return;
            }
            longest.pop_back();
            self.len -= 1;
        }
        let jobs = self.peers.entry(peer).or_default();
        if jobs.is_empty() {
            self.order.push_back(peer);
        }
        jobs.push_back(job);
        self.len += 1;
    }

    fn pop(&mut self) -> Option<T> {
        let peer = self.order.pop_front()?;
        let mut jobs = self.peers.remove(&peer)?;
        let job = jobs.pop_front();
        self.len -= 1;
        if !jobs.is_empty() {
            self.peers.insert(peer, jobs);
            self.order.push_back(peer);
        }
        job
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_peer_neither_displaces_nor_starves_another() {
        let flooder = IpAddr::from([10, 0, 0, 1]);
        let other = IpAddr::from([10, 0, 0, 2]);
        let mut queue = FairQueue::default();
        for _ in 0..2 * JOBS_MAX {
            queue.push(flooder, flooder);
        }
        queue.push(other, other);
        for _ in 0..JOBS_MAX {
            queue.push(flooder, flooder);
        }
        let served: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(served.len(), JOBS_MAX);
        assert_eq!(served[..3], [flooder, other, flooder]);
    }

    #[test]
    fn worker_pauses_only_after_its_burst() {
        let mut now = Instant::now();
        let job = BURST / 10;
        let mut limit = CpuLimit { repaid_at: now };
        let mut run = |idle| {
            now += idle;
            let pause = limit.charge(now, now + job);
            now += job + pause;
            pause
        };
        for _ in 0..10 {
            assert_eq!(run(Duration::ZERO), Duration::ZERO);
        }
        for _ in 0..3 {
            assert_eq!(run(Duration::ZERO), job);
        }
        assert_eq!(run(BURST), Duration::ZERO);
    }
}
