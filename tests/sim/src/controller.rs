//! The NVMe controller to which a host command is bound (PROTOCOL R9), and the host that has connected it (R37).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ashlar_control::hosts::is_attachment;
use ashlar_io::{ControllerSerial, HostIdentity};
use ashlar_volume::data_core::HostController;
use uuid::Uuid;

#[derive(Clone, Default)]
pub(crate) struct Controller {
    has_ended: Arc<AtomicBool>,
    /// Identifies the host queue.
    pub(crate) queue: u64,
}

impl Controller {
    pub(crate) fn on_queue(self, queue: u64) -> Self {
        Self { queue, ..self }
    }

    pub(crate) fn end(self) -> Self {
        self.has_ended.store(true, Ordering::Relaxed);
        self
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

/// The NQN of the host that runs the workload, unless a script chooses another kind.
const ATTACHMENT_NQN: &str = "nqn.2026-01.io.ashlar:host.sim.0.00000000-0000-8000-8000-000000000000";

/// The host that runs the workload. It has a controller for every export of every process.
#[derive(Clone)]
pub(crate) struct WorkloadHost {
    pub(crate) nqn: &'static str,
    pub(crate) identity: HostIdentity,
    /// Its current controller on each process.
    serial: ControllerSerial,
    /// The number of failed Flushes that it has seen.
    pub(crate) failures_received: u32,
}

impl WorkloadHost {
    pub(crate) fn attachment() -> Self {
        Self {
            nqn: ATTACHMENT_NQN,
            identity: HostIdentity(Uuid::from_u128(1)),
            serial: ControllerSerial(1),
            failures_received: 0,
        }
    }

    /// Makes it a host that connects with nvme-cli, and keeps its identity when it boots.
    pub(crate) fn become_manual(&mut self) {
        self.nqn = "nqn.2014-08.org.example:manual";
        self.identity = HostIdentity(Uuid::nil());
        self.reconnect();
    }

    pub(crate) fn controller(&self) -> HostController {
        HostController { serial: self.serial, host: self.identity }
    }

    /// Replaces all its controllers.
    pub(crate) fn reconnect(&mut self) {
        self.serial.0 += 1;
    }

    pub(crate) fn reboot(&mut self) {
        self.reconnect();
        if is_attachment(self.nqn) {
            self.identity = HostIdentity(Uuid::from_u128(self.serial.0.into()));
        }
    }
}
