//! Provides a controller with the counters and the allocation of its subsystem's namespaces.

use std::rc::Weak;

use ashlar_backend::{Backend, Provisioning};
use ashlar_nvme::{Nqn, Nsid};
use ashlar_reactor::Instant;

use crate::backend::OpenBackend;
use crate::controller::{HealthCounters, HealthSource};
use crate::target::core_state::CoreState;
use crate::target::metrics::Operation;

/// Sums up a subsystem's counters for its SMART log.
pub(crate) struct SubsystemHealth<F: OpenBackend> {
    pub(crate) state: Weak<CoreState<F>>,
    pub(crate) subsystem: Nqn,
}

/// Returns the whole minutes elapsed since `start`.
fn minutes_since(start: Instant) -> u64 {
    ashlar_reactor::now().since(start).as_secs() / 60
}

impl<F: OpenBackend> HealthSource for SubsystemHealth<F> {
    fn health(&self) -> HealthCounters {
        let mut health = HealthCounters::default();
        let Some(state) = self.state.upgrade() else { return health };
        health.busy_minutes = minutes_since(state.shared.started);
        let Some(subsystem) = state.subsystem(&self.subsystem) else { return health };
        for counts in subsystem.all().iter().flat_map(|served| served.counts().snapshot()) {
            let operations = |operation: Operation| counts.operations[operation as usize];
            health.reads += operations(Operation::Read) + operations(Operation::Compare);
            health.writes += operations(Operation::Write);
            health.bytes_read += counts.bytes[Operation::Read as usize];
            health.bytes_written += counts.bytes[Operation::Write as usize];
            let media = counts.errors.iter().filter(|(status, _)| status.is_integrity_error());
            health.media_errors += media.map(|(_, count)| count).sum::<u64>();
        }
        health
    }

    fn provisioning(&self, nsid: Nsid) -> Provisioning {
        let served = self.state.upgrade().and_then(|state| state.subsystem(&self.subsystem)?.namespace(nsid));
        served.map_or(Provisioning::Full, |served| served.core.backend().provisioning())
    }
}
