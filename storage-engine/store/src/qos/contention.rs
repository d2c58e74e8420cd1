//! What the fair queues of a device, volume or node know about each other's flows.
//!
//! Each fact is stored as the time until which it holds, so an idle or closed queue has nothing to withdraw.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use ashlar_io::VolumeId;

use super::{MILLISECOND_NS, SECOND_NS};

/// Number of demand classes, each twice as large as the previous one. The last one includes all larger demands.
const CLASSES: usize = 14;

/// How long a resource counts as shared after two flows have used it, so that occasional requests stay protected.
const SHARED_NS: u64 = SECOND_NS;

/// Smallest extension of a fact that is stored. Cores therefore rarely write the shared cache lines.
const EXTENSION_MIN_NS: u64 = 20 * MILLISECOND_NS;

/// Identifies a flow, the unit of fairness: a volume or a host queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct FlowId(pub u64);

impl From<VolumeId> for FlowId {
    #[inline]
    fn from(id: VolumeId) -> Self {
        let bits = id.0.as_u128();
        Self((bits >> 64) as u64 ^ bits as u64)
    }
}

#[derive(Debug, Default)]
struct Expiry(AtomicU64);

impl Expiry {
    fn holds_at(&self, now_ns: u64) -> bool {
        now_ns < self.0.load(Relaxed)
    }

    fn extend(&self, until_ns: u64) {
        if !self.holds_at(until_ns.saturating_sub(EXTENSION_MIN_NS)) {
            self.0.fetch_max(until_ns, Relaxed);
        }
    }
}

/// The recent use of one resource, on all cores.
#[derive(Debug, Default)]
pub struct Contention {
    last_flow: AtomicU64,
    active: Expiry,
    shared: Expiry,
    light_reader: Expiry,
    demands: [Expiry; CLASSES],
}

fn class(demand: u32) -> usize {
    (demand.max(1).ilog2() as usize).min(CLASSES - 1)
}

impl Contention {
    pub(super) fn record_flow(&self, FlowId(flow): FlowId, now_ns: u64, until_ns: u64) {
        let is_current = self.shared.holds_at(until_ns + SHARED_NS - EXTENSION_MIN_NS);
        if !is_current && self.last_flow.load(Relaxed) != flow {
            self.last_flow.store(flow, Relaxed);
            if self.active.holds_at(now_ns) {
                self.shared.extend(until_ns + SHARED_NS);
            }
        }
        self.active.extend(until_ns);
    }

    pub(super) fn record_demand(&self, demand: u32, until_ns: u64) {
        self.demands[class(demand)].extend(until_ns);
    }

    pub(super) fn record_light_reader(&self, until_ns: u64) {
        self.light_reader.extend(until_ns);
    }

    /// Returns whether several flows are active.
    pub(super) fn is_shared(&self, now_ns: u64) -> bool {
        self.shared.holds_at(now_ns)
    }

    /// Returns whether an active flow has about a quarter of `demand` or less.
    pub(super) fn has_lighter_flow(&self, demand: u32, now_ns: u64) -> bool {
        self.demands[..class(demand).saturating_sub(1)].iter().any(|class| class.holds_at(now_ns))
    }

    pub(super) fn has_light_reader(&self, now_ns: u64) -> bool {
        self.light_reader.holds_at(now_ns)
    }
}
