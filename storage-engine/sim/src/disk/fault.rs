//! Random and scripted fault injection for a device.

use ashlar_io::DiskOperation;

use crate::fault_matrix::{Fault, Guarantee, Replicas, Zone, guarantee};
use crate::random::Random;

/// Settings for random fault injection.
#[derive(Debug, Clone, Copy)]
pub struct Injector {
    /// Zones in which to inject faults.
    pub zones: &'static [Zone],
    /// Fault types to inject.
    pub faults: &'static [Fault],
    /// Replica count of the scenario. All faults must be injected on the same replica.
    pub replicas: Replicas,
    /// The most severe outcome that the scenario tolerates.
    pub worst: Guarantee,
    /// Rate of each fault type, per million operations.
    pub per_million: u32,
    /// Minimum number of operations between faults, so that retries eventually succeed.
    pub min_gap: u32,
}

/// Fault injection state of one device.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    injector: Option<Injector>,
    /// Operations remaining before the next fault may be injected.
    cooldown: u32,
    planned: Vec<(Zone, Fault)>,
}

impl Faults {
    /// No faults.
    pub const NONE: Self = Self { injector: None, cooldown: 0, planned: Vec::new() };

    /// Injects random faults according to `injector`.
    pub fn random(injector: Injector) -> Self {
        Self { injector: Some(injector), cooldown: 0, planned: Vec::new() }
    }

    /// Schedules `fault` for the next applicable operation in `zone`.
    #[must_use]
    pub fn then(mut self, zone: Zone, fault: Fault) -> Self {
        self.planned.push((zone, fault));
        self
    }

    /// Returns the fault to inject into an operation, if any.
    pub(crate) fn draw(
        &mut self,
        zone: Zone,
        operation: DiskOperation,
        random: &mut Random,
    ) -> Option<Fault> {
        let planned =
            |(planned_zone, fault): &(Zone, Fault)| *planned_zone == zone && trigger(*fault) == operation;
        if let Some(index) = self.planned.iter().position(planned) {
            let (_, fault) = self.planned.remove(index);
            return Some(fault);
        }
        let injector = self.injector?;
        if !injector.zones.contains(&zone) {
            return None;
        }
        if self.cooldown > 0 {
            self.cooldown -= 1;
            return None;
        }
        for &fault in injector.faults {
            let is_applicable =
                trigger(fault) == operation && guarantee(zone, fault, injector.replicas) <= injector.worst;
            if is_applicable && random.per_million(injector.per_million) {
                self.cooldown = injector.min_gap;
                return Some(fault);
            }
        }
        None
    }
}

/// Returns the operation type that triggers `fault`. Bit rot is injected on reads, where it becomes visible.
fn trigger(fault: Fault) -> DiskOperation {
    match fault {
        Fault::ReadErrorOnce | Fault::ReadErrorUntilWritten | Fault::BitRot => DiskOperation::Read,
        Fault::WriteErrorOnce | Fault::MisdirectedWrite | Fault::LostWrite => DiskOperation::Write,
    }
}
