//! Commands supported and effects (NVMe Base 2.0 §5.16.1.6).

use ashlar_nvme::Wire;
use ashlar_nvme::log::{CommandEffects, CommandsEffectsLog};
use ashlar_nvme::opcode::{AdminOpcode, NvmOpcode};

use crate::controller::{Controller, ControllerKind};

const ADMIN: &[AdminOpcode] = &[
    AdminOpcode::GetLogPage,
    AdminOpcode::Identify,
    AdminOpcode::Abort,
    AdminOpcode::SetFeatures,
    AdminOpcode::GetFeatures,
    AdminOpcode::AsyncEventRequest,
    AdminOpcode::KeepAlive,
    AdminOpcode::Fabrics,
];

const NON_MODIFYING: &[NvmOpcode] =
    &[NvmOpcode::Flush, NvmOpcode::Read, NvmOpcode::Compare, NvmOpcode::Verify];

const MODIFYING: &[NvmOpcode] = &[NvmOpcode::Write, NvmOpcode::WriteZeroes, NvmOpcode::DatasetManagement];

const RESERVATION: &[NvmOpcode] = &[
    NvmOpcode::ReservationRegister,
    NvmOpcode::ReservationReport,
    NvmOpcode::ReservationAcquire,
    NvmOpcode::ReservationRelease,
];

impl Controller {
    pub(super) fn command_effects(&self) -> CommandsEffectsLog {
        let supported = CommandEffects(0).with_csupp(true);
        let mut log = CommandsEffectsLog::zeroed();
        for opcode in ADMIN {
            log.set_admin(opcode.code(), supported);
        }
        if self.shared.kind == ControllerKind::Io {
            for opcode in NON_MODIFYING {
                log.set_io(opcode.code(), supported);
            }
            for opcode in MODIFYING {
                log.set_io(opcode.code(), supported.with_lbcc(true));
            }
        }
        if self.supports_reservations() {
            for opcode in RESERVATION {
                log.set_io(opcode.code(), supported);
            }
        }
        log
    }
}
