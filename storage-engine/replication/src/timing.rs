//! The time that replicas take for the requests of hosts, as the primary sees it and as their lanes do.
//!
//! The difference between the two is spent in the network, so no message carries a timestamp and no clocks are
//! compared. The counters are cumulative, and are kept in the state of each shard that a request touches anyway.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

use ashlar_io::{Instant, VolumeId};
use ashlar_store::format::DeviceId;

use crate::membership::ReplicaId;

/// The requests that are timed. Discards and background reads and writes are not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKind {
    Read,
    Write,
    /// Includes the flushes that no host waits for.
    Flush,
}

impl RequestKind {
    /// In the order of the discriminants, which index the counters.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Flush];
}

/// Completed requests, including failed ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Timing {
    pub count: u64,
    /// The sum of their latencies. It wraps.
    pub total_ns: u64,
}

impl Timing {
    #[inline]
    fn of(started: Instant, ended: Instant) -> Self {
        Self { count: 1, total_ns: ended.as_ns().wrapping_sub(started.as_ns()) }
    }

    /// Returns the requests since `earlier`, or `None` if there were none or the counters have restarted.
    pub fn since(self, earlier: Self) -> Option<Self> {
        let count = self.count.checked_sub(earlier.count)?;
        let total_ns = self.total_ns.checked_sub(earlier.total_ns)?;
        (count > 0).then_some(Self { count, total_ns })
    }
}

impl AddAssign for Timing {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.count = self.count.wrapping_add(other.count);
        self.total_ns = self.total_ns.wrapping_add(other.total_ns);
    }
}

/// Requests that a lane has completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LaneTiming {
    pub requests: Timing,
    /// The part of their time that they have waited in the lane's queue.
    pub queue_ns: u64,
    /// Blocks read or written.
    pub blocks: u64,
}

impl LaneTiming {
    /// See [`Timing::since`].
    pub fn since(self, earlier: Self) -> Option<Self> {
        Some(Self {
            requests: self.requests.since(earlier.requests)?,
            queue_ns: self.queue_ns.checked_sub(earlier.queue_ns)?,
            blocks: self.blocks.checked_sub(earlier.blocks)?,
        })
    }
}

impl AddAssign for LaneTiming {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.queue_ns = self.queue_ns.wrapping_add(other.queue_ns);
        self.blocks = self.blocks.wrapping_add(other.blocks);
    }
}

/// What a [`LaneTiming`] is summed by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LaneTimingKey {
    pub volume: VolumeId,
    pub device: DeviceId,
    pub kind: RequestKind,
}

/// The primary's view of the replicas of one core's shards.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaTimings {
    /// From sending a request until its response.
    pub round_trips: BTreeMap<(ReplicaId, RequestKind), Timing>,
    /// The replicas that have yet to answer an update or a flush.
    pub awaited: BTreeSet<ReplicaId>,
}

/// One counter for each [`RequestKind`].
#[derive(Debug, Default)]
pub(crate) struct Timers<T: Copy>([Cell<T>; RequestKind::ALL.len()]);

impl<T: Copy + AddAssign> Timers<T> {
    pub(crate) fn get(&self, kind: RequestKind) -> T {
        self.0[kind as usize].get()
    }

    #[inline(always)]
    fn add(&self, kind: RequestKind, request: T) {
        let counter = &self.0[kind as usize];
        let mut sum = counter.get();
        sum += request;
        counter.set(sum);
    }
}

impl Timers<Timing> {
    #[inline(always)]
    pub(crate) fn record(&self, kind: RequestKind, started: Instant, ended: Instant) {
        self.add(kind, Timing::of(started, ended));
    }
}

impl Timers<LaneTiming> {
    /// Records a request that has spent the first `queue_ns` after `started` in the lane's queue.
    #[inline(always)]
    pub(crate) fn record(
        &self,
        kind: RequestKind,
        blocks: u32,
        started: Instant,
        queue_ns: u64,
        ended: Instant,
    ) {
        self.add(kind, LaneTiming { requests: Timing::of(started, ended), queue_ns, blocks: blocks.into() });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ashlar_store::ExtentIndex;

    use super::*;
    use crate::fake::{Mirror, blocks, replica, run, shard, write};

    #[test]
    fn each_replica_is_timed_by_itself_although_a_write_waits_for_all() {
        run(async |world| {
            let mirror = Mirror::new(&world, 2);
            let volume = mirror.open().await;
            mirror.peers[0].delay.set(Duration::from_millis(1));
            mirror.peers[1].delay.set(Duration::from_millis(50));
            for block in 0..4 {
                write(&world, &shard(&volume), ExtentIndex(0), blocks(block, 1), 7).await;
            }
            shard(&volume).clear(ExtentIndex(0), blocks(0, 1)).await.expect("discard block");
            let timings = volume.replica_timings();
            let [fast, slow] = [0, 1].map(|index| timings.round_trips[&(replica(index), RequestKind::Write)]);
            assert_eq!([fast.count, slow.count], [4, 4]);
            assert!((4_000_000..20_000_000).contains(&fast.total_ns), "{fast:?}");
            assert!(slow.total_ns >= 200_000_000, "{slow:?}");
        });
    }

    #[test]
    fn counters_that_have_restarted_give_no_result() {
        let earlier = Timing { count: 10, total_ns: 1000 };
        assert_eq!(
            Timing { count: 12, total_ns: 1500 }.since(earlier),
            Some(Timing { count: 2, total_ns: 500 })
        );
        assert_eq!(Timing { count: 12, total_ns: 900 }.since(earlier), None);
        assert_eq!(earlier.since(earlier), None);
    }
}
