//! Controller properties (CAP, VS, CC, CSTS, CRTO) and CC state transitions (NVMe Base 2.0 §3.1.3, §3.5, §3.6).

use ashlar_nvme::Status;
use ashlar_nvme::fabrics::PropertySize;
use ashlar_nvme::registers::{CSS_NVM, Cap, Cc, Crto, Csts, Property, Shn, Shst, Vs};
use ashlar_reactor::Instant;

use super::registers::{Registers, Shutdown};
use super::{Access, Controller, ControllerState};
use crate::limits;

/// Worst-case time until CSTS.RDY follows CC.EN, in units of 500 ms; covers closing the I/O queues. Reported in both
/// CAP.TO and CRTO.CRWMT (NVME N2).
const READY_TIMEOUT_HALF_SECONDS: u8 = 20;

/// Side effect of a Property Set that the transport must act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PropertyEffect {
    /// No action is needed.
    None,
    /// CC.EN 0→1: I/O queues may connect, commands may start.
    Enabled,
    /// CC.EN 1→0: abort I/O and close the I/O queues; the admin queue stays (NVME N6). CSTS.RDY turns 0 when
    /// the last of them has been released.
    Disabled,
    /// CC.SHN: as [`PropertyEffect::Disabled`], and CSTS.SHST becomes 10b when the last I/O queue has been
    /// released.
    ShutDown,
}

/// Returns CAP, which is the same for all controllers. Only the NVM command set is offered, so hosts need not select
/// one in CC.CSS (NVME N2).
pub(super) fn capabilities() -> Cap {
    Cap(0)
        .with_mqes(limits::QUEUE_ENTRIES_MAX - 1)
        .with_cqr(true)
        .with_to(READY_TIMEOUT_HALF_SECONDS)
        .with_css(CSS_NVM)
        .with_crwms(true)
}

/// VS, also VER of Identify Controller.
pub(super) const VERSION: Vs = Vs::V2_0;

impl Controller {
    /// Executes Property Get.
    pub fn property_get(&self, offset: u32, size: PropertySize) -> Result<u64, Status> {
        let property = Property::try_from(offset).map_err(|_| Status::INVALID_FIELD)?;
        if property.size() != size {
            return Err(Status::INVALID_FIELD);
        }
        match property {
            Property::Cap => Ok(capabilities().0),
            Property::Vs => Ok(u64::from(VERSION.0)),
            Property::Cc => Ok(u64::from(self.registers.get().cc.0)),
            Property::Csts => Ok(u64::from(self.status_register().0)),
            Property::Crto => Ok(u64::from(Crto(0).with_crwmt(u16::from(READY_TIMEOUT_HALF_SECONDS)).0)),
            // CAP.NSSRS is 0.
            Property::Nssr => Err(Status::INVALID_FIELD),
        }
    }

    /// Returns CSTS. A reset or shutdown is complete only when all I/O queues are released (NVME N6).
    fn status_register(&self) -> Csts {
        let registers = self.registers.get();
        let drained = self.io_queues.borrow().is_empty();
        let shst = match (registers.shutdown, drained) {
            (Shutdown::NotRequested, _) => Shst::Normal,
            (Shutdown::Requested, false) => Shst::Occurring,
            (Shutdown::Requested, true) => Shst::Complete,
        };
        Csts(0).with_rdy(registers.cc.en() || !drained).with_shst(shst.code())
    }

    /// Executes Property Set.
    pub fn property_set(
        &self,
        offset: u32,
        size: PropertySize,
        value: u64,
    ) -> Result<PropertyEffect, Status> {
        match Property::try_from(offset) {
            Ok(Property::Cc) if size == PropertySize::Four => self.set_configuration(Cc(value as u32)),
            // All others are read-only or absent.
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn set_configuration(&self, cc: Cc) -> Result<PropertyEffect, Status> {
        let shn = Shn::try_from(cc.shn()).map_err(|_| Status::INVALID_FIELD)?;
        // Accept only settings that CAP advertises: NVM command set, 4 KiB pages, round robin, ready with media.
        if cc.css() != 0 || cc.mps() != 0 || cc.ams() != 0 || cc.crime() {
            return Err(Status::INVALID_FIELD);
        }
        if self.shared.state() == ControllerState::Ended {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        let old = self.registers.get();
        match (old.cc.en(), cc.en()) {
            (false, true) => self.enable(cc, shn),
            (true, false) => {
                // Keep reporting shutdown as long as CC.SHN is set.
                let shutdown = if shn == Shn::None { Shutdown::NotRequested } else { Shutdown::Requested };
                self.stop(Registers { cc, shutdown, disabled_since: self.disabled_from(old) });
                self.reset();
                Ok(PropertyEffect::Disabled)
            }
            (true, true) if shn != Shn::None && old.shutdown == Shutdown::NotRequested => {
                self.stop(Registers { cc, shutdown: Shutdown::Requested, disabled_since: (self.now)() });
                Ok(PropertyEffect::ShutDown)
            }
            (false, false) if shn != Shn::None => {
                self.registers.set(Registers { cc, shutdown: Shutdown::Requested, ..old });
                Ok(PropertyEffect::None)
            }
            (true, true) | (false, false) => {
                self.registers.set(Registers { cc, ..old });
                Ok(PropertyEffect::None)
            }
        }
    }

    fn enable(&self, cc: Cc, shn: Shn) -> Result<PropertyEffect, Status> {
        // The host must wait for CSTS.RDY 0 first (NVMe Base 2.0 §3.1.3.5), and cannot enable and shut down at once.
        if shn != Shn::None || !self.io_queues.borrow().is_empty() {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        // Connect may have been validated on another core against an older inventory.
        if self.access() == Access::Revoked {
            return Err(Status::OPERATION_DENIED);
        }
        self.registers.set(Registers { cc, shutdown: Shutdown::NotRequested, disabled_since: (self.now)() });
        self.shared.set_state(ControllerState::Ready);
        Ok(PropertyEffect::Enabled)
    }

    fn disabled_from(&self, old: Registers) -> Instant {
        old.disabled_since().unwrap_or_else(|| (self.now)())
    }

    fn stop(&self, registers: Registers) {
        self.registers.set(registers);
        self.shared.set_state(ControllerState::Disabled);
    }
}
