//! The current and default values of the features that a controller stores.

use std::collections::BTreeMap;

use ashlar_nvme::Wire;
use ashlar_nvme::feature::{
    Arbitration, AsyncEventConfig, HostBehaviorSupport, NumberOfQueues, PowerManagement, WriteAtomicity,
};
use ashlar_nvme::ids::Nsid;
use ashlar_nvme::reservation::NotificationMask;

use crate::limits;

/// Host-changeable feature values. A reset restores the defaults.
#[derive(Debug, Clone)]
pub(super) struct Features {
    pub(super) arbitration: Arbitration,
    pub(super) power: PowerManagement,
    pub(super) over_temperature: u16,
    pub(super) under_temperature: u16,
    pub(super) error_recovery: BTreeMap<Nsid, u16>,
    pub(super) queues: NumberOfQueues,
    pub(super) write_atomicity: WriteAtomicity,
    pub(super) async_events: AsyncEventConfig,
    pub(super) host_behavior: HostBehaviorSupport,
    pub(super) notification_masks: BTreeMap<Nsid, NotificationMask>,
}

impl Default for Features {
    fn default() -> Self {
        let queues = limits::IO_QUEUES_MAX - 1;
        Self {
            // No burst limit, because queues are served round-robin anyway.
            arbitration: Arbitration(0).with_ab(7),
            power: PowerManagement(0),
            over_temperature: 0xFFFF,
            under_temperature: 0,
            error_recovery: BTreeMap::new(),
            queues: NumberOfQueues(0).with_nsq(queues).with_ncq(queues),
            write_atomicity: WriteAtomicity(0),
            async_events: AsyncEventConfig(0),
            host_behavior: HostBehaviorSupport::zeroed(),
            notification_masks: BTreeMap::new(),
        }
    }
}

impl Features {
    pub(super) fn async_events(&self) -> AsyncEventConfig {
        self.async_events
    }

    pub(super) fn notification_mask(&self, nsid: Nsid) -> NotificationMask {
        self.notification_masks.get(&nsid).copied().unwrap_or_default()
    }

    /// Returns the largest QID that may connect.
    pub(super) fn io_queues_granted(&self) -> u16 {
        self.queues.nsq().min(self.queues.ncq()) + 1
    }
}
