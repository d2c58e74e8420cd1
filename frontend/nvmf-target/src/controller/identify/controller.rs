//! Identify Controller (CNS 01h) and its NVM command set part (CNS 06h); NVME N2.

use ashlar_nvme::Wire;
use ashlar_nvme::identify::controller::{
    ControllerType, FUSES_COMPARE_AND_WRITE, OFCS_DISCONNECT, anacap, cmic, ctratt, lpa, oncs, sgls, vwc,
};
use ashlar_nvme::identify::{IdentifyController, IdentifyNvmController, ascii_field};
use ashlar_nvme::wire::{U16, U32};

use crate::controller::abort::ABORTS_MAX;
use crate::controller::features::optional_events;
use crate::controller::keep_alive::granularity_ms;
use crate::controller::property::VERSION;
use crate::controller::{Controller, ControllerKind, ReportedCache};
use crate::limits;

/// Returns the firmware revision for the FR field and the firmware log.
pub(crate) fn firmware_revision() -> [u8; 8] {
    ascii_field(env!("CARGO_PKG_VERSION"))
}

/// Serial and model number of discovery controllers.
const DISCOVERY_SERIAL: &str = "ASHLAR-DISCOVERY";
const DISCOVERY_MODEL: &str = "Ashlar discovery";

// Linux truncates the Write Zeroes block count to 16 bits, which is 32 MiB with 512-byte blocks. Such a namespace can
// be added to any subsystem later (NVME N2).
const _: () = assert!(4096_u64 << limits::WZSL == limits::WRITE_ZEROES_BYTES_MAX);
const _: () = assert!(limits::WRITE_ZEROES_BYTES_MAX <= 65_536 * 512);

/// ANATT: how long a group may stay in Change, in seconds.
const ANA_TRANSITION_SECONDS: u8 = 10;

/// SQES and CQES: only 64 and 16 bytes.
const SUBMISSION_ENTRY_SIZES: u8 = 0x66;
const COMPLETION_ENTRY_SIZES: u8 = 0x44;

/// FRMW: one slot, read-only.
const FIRMWARE_SLOTS: u8 = 0b11;

/// DCTYPE: direct (not centralized) discovery controller.
const DCTYPE_DIRECT: u8 = 1;

/// Size of the submission entry that precedes in-capsule data.
const CAPSULE_ENTRY_BYTES: u32 = 64;

impl Controller {
    pub(super) fn identify_controller(&self) -> IdentifyController {
        let mut id = self.identify_base();
        match self.shared.kind {
            ControllerKind::Io => self.identify_io(&mut id),
            ControllerKind::Discovery => identify_discovery(&mut id),
        }
        id
    }

    /// Fills in the fields shared by I/O and discovery controllers.
    fn identify_base(&self) -> IdentifyController {
        let mut id = IdentifyController::zeroed();
        id.fr = firmware_revision();
        id.mdts = limits::MDTS;
        id.cntlid = U16::new(self.shared.cntlid.0);
        id.ver = U32::new(VERSION.0);
        id.oaes = U32::new(optional_events(self.shared.kind).0);
        id.ctratt = U32::new(ctratt::HOST_ID_128 | ctratt::TBKAS);
        id.acl = (ABORTS_MAX - 1) as u8;
        id.aerl = (limits::ASYNC_EVENTS_MAX - 1) as u8;
        id.lpa = lpa::COMMANDS_EFFECTS | lpa::EXTENDED_DATA | lpa::SUPPORTED_PAGES;
        id.elpe = (limits::ERROR_LOG_ENTRIES - 1) as u8;
        id.kas = U16::new((granularity_ms() / 100) as u16);
        id.sgls = U32::new(sgls::SUPPORTED | sgls::OFFSET | sgls::TRANSPORT);
        id.maxcmd = U16::new(limits::QUEUE_ENTRIES_MAX);
        id.subnqn = self.shared.subsystem.to_field();
        id
    }

    fn identify_io(&self, id: &mut IdentifyController) {
        let subsystem = self.subsystem();
        let (serial, model) =
            subsystem.as_ref().map_or(("", ""), |subsystem| (&subsystem.serial, &subsystem.model));
        id.sn = ascii_field(serial);
        id.mn = ascii_field(model);
        id.cntrltype = ControllerType::Io.code();
        id.cmic = cmic::MULTI_PORT | cmic::MULTI_CONTROLLER | cmic::ANA;
        id.frmw = FIRMWARE_SLOTS;
        id.anatt = ANA_TRANSITION_SECONDS;
        id.anacap = anacap::OPTIMIZED | anacap::INACCESSIBLE | anacap::CHANGE | anacap::GROUP_ID_FIXED;
        id.anagrpmax = U32::new(limits::NAMESPACES_MAX);
        id.nanagrpid = U32::new(limits::NAMESPACES_MAX);
        id.sqes = SUBMISSION_ENTRY_SIZES;
        id.cqes = COMPLETION_ENTRY_SIZES;
        id.nn = U32::new(limits::NAMESPACES_MAX);
        id.mnan = U32::new(limits::NAMESPACES_MAX);
        id.oncs = U16::new(
            oncs::COMPARE | oncs::DATASET_MANAGEMENT | oncs::WRITE_ZEROES | oncs::SAVE_SELECT | oncs::VERIFY,
        );
        if self.supports_reservations() {
            id.oncs |= oncs::RESERVATIONS;
        }
        id.fuses = U16::new(FUSES_COMPARE_AND_WRITE);
        id.vwc = vwc::FLUSH_BROADCAST_SUPPORTED;
        if self.reported_cache == ReportedCache::Present {
            id.vwc |= vwc::PRESENT;
        }
        // AWUN, AWUPF and ACWU stay at one block, which is atomic in every LBA format (NVME N8). Namespaces may report
        // larger values.
        id.ioccsz = U32::new((CAPSULE_ENTRY_BYTES + limits::IN_CAPSULE_BYTES) / 16);
        id.iorcsz = U32::new(1);
        id.msdbd = 1;
        id.ofcs = U16::new(OFCS_DISCONNECT);
    }
}

fn identify_discovery(id: &mut IdentifyController) {
    id.sn = ascii_field(DISCOVERY_SERIAL);
    id.mn = ascii_field(DISCOVERY_MODEL);
    id.cntrltype = ControllerType::Discovery.code();
    id.dctype = DCTYPE_DIRECT;
}

/// Returns the NVM command set limits. Dataset Management and Verify report none.
pub(super) fn identify_nvm_controller() -> IdentifyNvmController {
    let mut id = IdentifyNvmController::zeroed();
    id.wzsl = limits::WZSL;
    id
}
