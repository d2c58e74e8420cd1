//! Validation of I/O commands before any data is transferred.

use ashlar_backend::ByteRange;
use ashlar_nvme::command::{Psdt, Sqe};
use ashlar_nvme::nvm::{DsmCommand, DsmRange, RwCommand};
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_nvme::reservation::{ChangeOpcode, CommandGroup, report_bytes};
use ashlar_nvme::{Nsid, Status, Wire};

use crate::inventory::{Namespace, Permission};
use crate::limits::{MAX_TRANSFER_BYTES, NAMESPACES_MAX, WRITE_ZEROES_BYTES_MAX};

/// Size of a full Dataset Management list in bytes. Linux always sends this much, regardless of NR.
const DSM_LIST_BYTES: u32 = (ashlar_nvme::nvm::DSM_RANGES_MAX * DsmRange::SIZE) as u32;

/// The namespaces that a command applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NamespaceScope {
    /// A single namespace, which may not exist.
    One(Nsid),
    /// All namespaces: Flush with NSID FFFFFFFFh, as advertised by the VWC broadcast bits (NVME N2).
    All,
}

/// Returns the namespaces that an I/O command addresses.
pub fn namespace_scope(sqe: &Sqe) -> Result<NamespaceScope, Status> {
    let nsid = sqe.namespace();
    if nsid == Nsid::BROADCAST && sqe.opcode == NvmOpcode::Flush.code() {
        return Ok(NamespaceScope::All);
    }
    if !nsid.is_valid() {
        return Err(Status::INVALID_NAMESPACE_OR_FORMAT);
    }
    Ok(NamespaceScope::One(nsid))
}

/// Returns the status for a nonexistent namespace: Invalid Field for an inactive NSID, Invalid Namespace for one above
/// NN (NVMe Base 2.0 §3.2.1.3).
pub fn absent_namespace(nsid: Nsid) -> Status {
    if nsid.is_valid() && nsid.0 <= NAMESPACES_MAX {
        Status::INVALID_FIELD
    } else {
        Status::INVALID_NAMESPACE_OR_FORMAT
    }
}

/// Size and direction of a command's data transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    None,
    /// This many bytes to the host.
    ToHost(u32),
    /// This many bytes from the host.
    FromHost(u32),
}

/// An I/O command that passed [`check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    pub(super) action: Action,
    /// Affected byte range; empty for Flush, Dataset Management and the reservation commands.
    pub(super) range: ByteRange,
    /// FUA.
    pub(super) force_unit_access: bool,
}

/// The operation that a request performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Read,
    Write,
    Flush,
    Compare,
    Verify,
    WriteZeroes { deallocate: bool },
    DatasetManagement { ranges: u16, list_bytes: u16, deallocate: bool },
    ChangeReservations { opcode: ChangeOpcode, cdw10: u32, data_bytes: u8 },
    ReportReservations { bytes: u32 },
}

impl Request {
    /// Returns the range if this is a Read.
    pub(crate) fn read_range(&self) -> Option<ByteRange> {
        (self.action == Action::Read).then_some(self.range)
    }

    /// Returns the size and direction of the data transfer.
    pub fn transfer(&self) -> Transfer {
        // Transfers were validated against MDTS, so the length fits.
        let bytes = self.range.len as u32;
        match self.action {
            Action::Read => Transfer::ToHost(bytes),
            Action::Write | Action::Compare => Transfer::FromHost(bytes),
            Action::DatasetManagement { list_bytes, .. } => Transfer::FromHost(u32::from(list_bytes)),
            Action::ChangeReservations { data_bytes, .. } => Transfer::FromHost(data_bytes.into()),
            Action::ReportReservations { bytes } => Transfer::ToHost(bytes),
            Action::Flush | Action::Verify | Action::WriteZeroes { .. } => Transfer::None,
        }
    }

    /// Fails if the command would modify a namespace that is write protected for the host, or its reservations.
    #[inline]
    pub fn check_permission(&self, permission: Permission) -> Result<(), Status> {
        match (permission, self.action) {
            (Permission::ReadWrite, _)
            | (_, Action::Read | Action::Flush | Action::Compare | Action::Verify)
            | (_, Action::ReportReservations { .. }) => Ok(()),
            _ => Err(Status::NAMESPACE_WRITE_PROTECTED),
        }
    }

    /// Returns the group under which a reservation restricts the command, if any (NVME N26).
    #[inline]
    pub fn command_group(&self) -> Option<CommandGroup> {
        match self.action {
            Action::Read | Action::Compare | Action::Verify => Some(CommandGroup::Read),
            Action::Write | Action::Flush | Action::WriteZeroes { .. } | Action::DatasetManagement { .. } => {
                Some(CommandGroup::Write)
            }
            Action::ChangeReservations { .. } | Action::ReportReservations { .. } => None,
        }
    }

    /// Returns the bytes of namespace data that the command reads or writes, or `None` if rate limits do not apply.
    #[inline]
    pub fn data_bytes(&self) -> Option<u64> {
        match self.action {
            Action::Read | Action::Write | Action::Compare | Action::Verify => Some(self.range.len),
            Action::WriteZeroes { .. } | Action::DatasetManagement { .. } => Some(0),
            Action::Flush | Action::ChangeReservations { .. } | Action::ReportReservations { .. } => None,
        }
    }
}

/// Validates an I/O command for `namespace`. `data_bytes` is the length in its data pointer.
#[inline(always)]
pub fn check(sqe: &Sqe, namespace: &Namespace, data_bytes: u32) -> Result<Request, Status> {
    namespace.ana_state.check()?;
    let opcode = NvmOpcode::try_from(sqe.opcode).map_err(|_| Status::INVALID_OPCODE)?;
    check_metadata(sqe)?;
    match opcode {
        NvmOpcode::Read => check_ranged(sqe, namespace, data_bytes, Action::Read),
        NvmOpcode::Write => check_ranged(sqe, namespace, data_bytes, Action::Write),
        NvmOpcode::Compare => check_ranged(sqe, namespace, data_bytes, Action::Compare),
        NvmOpcode::Verify => check_ranged(sqe, namespace, data_bytes, Action::Verify),
        NvmOpcode::WriteZeroes => check_ranged(
            sqe,
            namespace,
            data_bytes,
            Action::WriteZeroes { deallocate: RwCommand::from_sqe(sqe).deac() },
        ),
        NvmOpcode::DatasetManagement => dataset_management(sqe, data_bytes),
        NvmOpcode::Flush if data_bytes == 0 => Ok(without_range(Action::Flush)),
        NvmOpcode::Flush => Err(Status::DATA_SGL_LENGTH_INVALID),
        _ if namespace.supports_reservations => {
            reservation_command(opcode, sqe, data_bytes).map(without_range)
        }
        _ => Err(Status::INVALID_OPCODE),
    }
}

#[cold]
fn reservation_command(opcode: NvmOpcode, sqe: &Sqe, data_bytes: u32) -> Result<Action, Status> {
    let opcode = match opcode {
        NvmOpcode::ReservationRegister => ChangeOpcode::Register,
        NvmOpcode::ReservationAcquire => ChangeOpcode::Acquire,
        NvmOpcode::ReservationRelease => ChangeOpcode::Release,
        NvmOpcode::ReservationReport => {
            return match report_bytes(sqe)? {
                bytes if bytes > u64::from(MAX_TRANSFER_BYTES) => Err(Status::INVALID_FIELD),
                bytes if bytes != u64::from(data_bytes) => Err(Status::DATA_SGL_LENGTH_INVALID),
                _ => Ok(Action::ReportReservations { bytes: data_bytes }),
            };
        }
        _ => return Err(Status::INVALID_OPCODE),
    };
    if !opcode.accepts_length(data_bytes) {
        return Err(Status::DATA_SGL_LENGTH_INVALID);
    }
    Ok(Action::ChangeReservations { opcode, cdw10: sqe.cdw10.get(), data_bytes: data_bytes as u8 })
}

/// Rejects a metadata SGL segment (PSDT 10b), which refers to host memory that is unreachable over a fabric. No
/// namespace has metadata, so MPTR and PRINFO are otherwise ignored (NVM Command Set 1.0 §5.2).
fn check_metadata(sqe: &Sqe) -> Result<(), Status> {
    if sqe.psdt()? == Psdt::SglMptrSegment && sqe.mptr.get() != 0 {
        return Err(Status::INVALID_FIELD);
    }
    Ok(())
}

const fn without_range(action: Action) -> Request {
    Request { action, range: ByteRange { offset: 0, len: 0 }, force_unit_access: false }
}

#[inline(always)]
fn check_ranged(
    sqe: &Sqe,
    namespace: &Namespace,
    data_bytes: u32,
    action: Action,
) -> Result<Request, Status> {
    let command = RwCommand::from_sqe(sqe);
    if !command.fits(namespace.blocks) {
        return Err(Status::LBA_OUT_OF_RANGE);
    }
    let shift = namespace.lba.shift();
    let range = ByteRange { offset: command.slba.0 << shift, len: u64::from(command.nlb) << shift };
    let (max_bytes, transfer_bytes) = match action {
        Action::WriteZeroes { .. } => (Some(WRITE_ZEROES_BYTES_MAX), 0),
        // VSL is 0, so only NLB limits the length.
        Action::Verify => (None, 0),
        _ => (Some(u64::from(MAX_TRANSFER_BYTES)), range.len),
    };
    // MDTS and WZSL: NVMe Base 2.0 figure 275, NVM Command Set 1.0 figure 118.
    if max_bytes.is_some_and(|max_bytes| range.len > max_bytes) {
        return Err(Status::INVALID_FIELD);
    }
    // NVME N5
    if u64::from(data_bytes) != transfer_bytes {
        return Err(Status::DATA_SGL_LENGTH_INVALID);
    }
    Ok(Request { action, range, force_unit_access: command.fua() })
}

fn dataset_management(sqe: &Sqe, data_bytes: u32) -> Result<Request, Status> {
    let command = DsmCommand::from_sqe(sqe);
    if data_bytes < command.bytes() || data_bytes > DSM_LIST_BYTES {
        return Err(Status::DATA_SGL_LENGTH_INVALID);
    }
    Ok(without_range(Action::DatasetManagement {
        ranges: command.nr,
        // At most 4096.
        list_bytes: data_bytes as u16,
        deallocate: command.attributes.ad(),
    }))
}

#[cfg(test)]
mod tests {
    use ashlar_backend::BackendInfo;
    use ashlar_nvme::ids::Nguid;
    use ashlar_nvme::nvm::{DsmAttributes, RwControl};
    use ashlar_nvme::sgl::DataPointer;
    use ashlar_nvme::{CommandId, Lba};

    use super::*;
    use crate::inventory::{AnaState, LbaSize};

    const BLOCKS: u64 = 1 << 20;

    fn namespace(lba: LbaSize) -> Namespace {
        let backend = BackendInfo { bytes: BLOCKS << lba.shift(), access_bytes: 512, volatile_cache: false };
        Namespace {
            nsid: Nsid(1),
            uuid: uuid::Uuid::from_u128(1),
            nguid: Nguid([1; 16]),
            name: None,
            lba,
            blocks: BLOCKS,
            backend,
            ana_group: 1,
            ana_state: AnaState::Optimized,
            supports_reservations: false,
        }
    }

    fn sqe(opcode: NvmOpcode, slba: u64, nlb: u32) -> Sqe {
        let command = RwCommand { slba: Lba(slba), nlb, control: RwControl(0) };
        command.to_sqe(opcode, CommandId(1), Nsid(1), DataPointer::None)
    }

    fn status(sqe: &Sqe, lba: LbaSize, data_bytes: u32) -> Status {
        check(sqe, &namespace(lba), data_bytes).err().unwrap_or(Status::SUCCESS)
    }

    const RANGED: [NvmOpcode; 5] =
        [NvmOpcode::Read, NvmOpcode::Write, NvmOpcode::Compare, NvmOpcode::Verify, NvmOpcode::WriteZeroes];

    fn transfer_len(opcode: NvmOpcode, bytes: u32) -> u32 {
        if matches!(opcode, NvmOpcode::Verify | NvmOpcode::WriteZeroes) { 0 } else { bytes }
    }

    #[test]
    fn blocks_beyond_the_end_are_out_of_range() {
        for opcode in RANGED {
            for (slba, nlb, expected) in [
                (BLOCKS - 2, 2, Status::SUCCESS),
                (BLOCKS - 1, 2, Status::LBA_OUT_OF_RANGE),
                (BLOCKS, 1, Status::LBA_OUT_OF_RANGE),
                (u64::MAX, 1, Status::LBA_OUT_OF_RANGE),
                (u64::MAX - 1, 2, Status::LBA_OUT_OF_RANGE),
            ] {
                let data = transfer_len(opcode, nlb * 4096);
                assert_eq!(
                    status(&sqe(opcode, slba, nlb), LbaSize::B4096, data),
                    expected,
                    "{opcode:?} {slba}"
                );
            }
        }
    }

    #[test]
    fn data_length_mismatch_is_rejected() {
        for opcode in RANGED {
            let right = transfer_len(opcode, 8 * 512);
            for data in [0, 1, right.wrapping_sub(1), right + 1, right + 512, u32::MAX] {
                if data != right {
                    let got = status(&sqe(opcode, 0, 8), LbaSize::B512, data);
                    assert_eq!(got, Status::DATA_SGL_LENGTH_INVALID, "{opcode:?} {data}");
                }
            }
        }
        assert_eq!(status(&sqe(NvmOpcode::Flush, 0, 1), LbaSize::B512, 1), Status::DATA_SGL_LENGTH_INVALID);
    }

    #[test]
    fn transfers_beyond_mdts_are_an_invalid_field() {
        for opcode in [NvmOpcode::Read, NvmOpcode::Write, NvmOpcode::Compare] {
            assert_eq!(status(&sqe(opcode, 0, 256), LbaSize::B4096, 1 << 20), Status::SUCCESS);
            assert_eq!(status(&sqe(opcode, 0, 257), LbaSize::B4096, 257 << 12), Status::INVALID_FIELD);
            assert_eq!(status(&sqe(opcode, 0, 2049), LbaSize::B512, 2049 << 9), Status::INVALID_FIELD);
        }
        // Verify transfers no data, so MDTS does not apply.
        assert_eq!(status(&sqe(NvmOpcode::Verify, 0, 65536), LbaSize::B4096, 0), Status::SUCCESS);
    }

    #[test]
    fn write_zeroes_is_limited_by_wzsl() {
        assert_eq!(WRITE_ZEROES_BYTES_MAX, 4096 << crate::limits::WZSL);
        assert_eq!(status(&sqe(NvmOpcode::WriteZeroes, 0, 65536), LbaSize::B512, 0), Status::SUCCESS);
        assert_eq!(status(&sqe(NvmOpcode::WriteZeroes, 0, 8192), LbaSize::B4096, 0), Status::SUCCESS);
        assert_eq!(status(&sqe(NvmOpcode::WriteZeroes, 0, 8193), LbaSize::B4096, 0), Status::INVALID_FIELD);
    }

    #[test]
    fn unsupported_opcodes_are_invalid() {
        let served = RANGED.map(NvmOpcode::code);
        for opcode in 0..=u8::MAX {
            let mut command = sqe(NvmOpcode::Read, 0, 1);
            command.opcode = opcode;
            let other = [NvmOpcode::Flush, NvmOpcode::DatasetManagement].map(NvmOpcode::code);
            if !served.contains(&opcode) && !other.contains(&opcode) {
                assert_eq!(status(&command, LbaSize::B512, 512), Status::INVALID_OPCODE, "{opcode:#x}");
            }
        }
    }

    #[test]
    fn metadata_sgl_is_rejected_and_unused_fields_are_ignored() {
        let mut command = sqe(NvmOpcode::Read, 0, 1);
        command.cdw12 = RwControl(0).with_prinfo(0xF).with_stc(true).with_lr(true).0.into();
        command.mptr = 0x1000.into();
        assert_eq!(status(&command, LbaSize::B512, 512), Status::SUCCESS);
        command.set_psdt(Psdt::SglMptrSegment);
        assert_eq!(status(&command, LbaSize::B512, 512), Status::INVALID_FIELD);
        command.mptr = 0.into();
        assert_eq!(status(&command, LbaSize::B512, 512), Status::SUCCESS);
        command.flags |= 0b1100_0000;
        assert_eq!(status(&command, LbaSize::B512, 512), Status::INVALID_FIELD);
    }

    #[test]
    fn dsm_list_may_be_padded_but_not_truncated() {
        let command = DsmCommand { nr: 3, attributes: DsmAttributes(0).with_ad(true) };
        let command = command.to_sqe(CommandId(1), Nsid(1), DataPointer::None);
        for (bytes, expected) in [
            (47, Status::DATA_SGL_LENGTH_INVALID),
            (48, Status::SUCCESS),
            (4096, Status::SUCCESS),
            (4097, Status::DATA_SGL_LENGTH_INVALID),
        ] {
            assert_eq!(status(&command, LbaSize::B512, bytes), expected, "{bytes} bytes");
        }
        let request = check(&command, &namespace(LbaSize::B512), 4096).expect("validate command");
        assert_eq!(request.transfer(), Transfer::FromHost(4096));
    }

    #[test]
    fn ana_status_takes_precedence_over_other_errors() {
        for (state, expected) in [
            (AnaState::Inaccessible, Status::ANA_INACCESSIBLE),
            (AnaState::Transition, Status::ANA_TRANSITION),
        ] {
            let mut description = namespace(LbaSize::B512);
            description.ana_state = state;
            assert_eq!(check(&sqe(NvmOpcode::Read, u64::MAX, 1), &description, 0), Err(expected));
        }
    }

    #[test]
    fn only_flush_accepts_broadcast_nsid() {
        for opcode in [NvmOpcode::Read, NvmOpcode::Flush] {
            for (nsid, flush, other) in [
                (0, Err(Status::INVALID_NAMESPACE_OR_FORMAT), Err(Status::INVALID_NAMESPACE_OR_FORMAT)),
                (5, Ok(NamespaceScope::One(Nsid(5))), Ok(NamespaceScope::One(Nsid(5)))),
                (
                    0xFFFF_FFFE,
                    Err(Status::INVALID_NAMESPACE_OR_FORMAT),
                    Err(Status::INVALID_NAMESPACE_OR_FORMAT),
                ),
                (0xFFFF_FFFF, Ok(NamespaceScope::All), Err(Status::INVALID_NAMESPACE_OR_FORMAT)),
            ] {
                let command = Sqe::new(opcode.code(), CommandId(1), Nsid(nsid));
                let expected = if opcode == NvmOpcode::Flush { flush } else { other };
                assert_eq!(namespace_scope(&command), expected, "{opcode:?} {nsid:#x}");
            }
        }
        assert_eq!(absent_namespace(Nsid(NAMESPACES_MAX)), Status::INVALID_FIELD);
        assert_eq!(absent_namespace(Nsid(NAMESPACES_MAX + 1)), Status::INVALID_NAMESPACE_OR_FORMAT);
    }
}
