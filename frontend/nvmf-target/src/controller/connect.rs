//! Validation of the Connect command (NVMe Base 2.0 §6.3, NVME N6).

use ashlar_nvme::Status;
use ashlar_nvme::fabrics::{ConnectCommand, ConnectData, InvalidParameter};
use ashlar_nvme::ids::{Cntlid, HostId, Nqn, Qid};
use ashlar_nvme::status::Retry;

use super::{Access, Controller, ControllerKind, ControllerState};
use crate::inventory::{Inventory, Permission, Portal};
use crate::limits;

/// The response to a rejected Connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectRejection {
    /// Completion status; see [`Self::retry`] for the DNR bit (NVME N12).
    pub status: Status,
    /// DW0: IPO and IATTR for Connect Invalid Parameters, else 0.
    pub dw0: u32,
}

impl ConnectRejection {
    /// Creates a Connect Invalid Parameters rejection for `parameter`.
    pub const fn invalid(parameter: InvalidParameter) -> Self {
        Self { status: Status::CONNECT_INVALID_PARAMETERS, dw0: parameter.dw0() }
    }

    pub const fn status(status: Status) -> Self {
        Self { status, dw0: 0 }
    }

    /// An I/O Connect specified a controller that does not exist.
    pub const UNKNOWN_CONTROLLER: Self = Self::invalid(InvalidParameter::CNTLID);

    /// Returns whether the host may retry. An association ended by the target must be retryable, because Linux
    /// permanently removes its controller when a Connect fails with DNR (NVME N12).
    pub fn retry(&self) -> Retry {
        if *self == Self::UNKNOWN_CONTROLLER { Retry::MaySucceed } else { self.status.retry() }
    }

    /// The per-host or target-wide controller limit was reached. The host may retry.
    pub const BUSY: Self = Self::status(Status::CONNECT_CONTROLLER_BUSY);
}

/// Whether a queue has submission queue flow control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowControl {
    /// SQHD counts modulo the queue's entries.
    Enabled,
    /// Disabled at the host's request; SQHD is FFFFh.
    Disabled,
}

impl FlowControl {
    fn from_command(command: &ConnectCommand) -> Self {
        if command.attributes().disable_flow_control() { Self::Disabled } else { Self::Enabled }
    }
}

/// Validated parameters of an admin queue Connect, used to create the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminAdmission {
    /// Discovery or I/O controller.
    pub kind: ControllerKind,
    pub host_nqn: Nqn,
    pub host_id: HostId,
    pub permission: Permission,
    pub subsystem: Nqn,
    /// Requested KATO in milliseconds; 0 disables keep-alive.
    pub kato_ms: u32,
    pub entries: u16,
    pub flow_control: FlowControl,
}

/// Parameters of an admitted I/O queue. The queue ID stays in use until it is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IoQueueAdmission {
    pub qid: Qid,
    /// Number of queue entries.
    pub entries: u16,
    pub flow_control: FlowControl,
}

/// Validated identifiers from the Connect data.
struct ConnectIdentity {
    subsystem: Nqn,
    host: Nqn,
    host_id: HostId,
}

impl ConnectIdentity {
    fn parse(data: &ConnectData) -> Result<Self, ConnectRejection> {
        let subsystem = data.subsystem().map_err(|_| ConnectRejection::invalid(InvalidParameter::SUBNQN))?;
        let host = data.host().map_err(|_| ConnectRejection::invalid(InvalidParameter::HOSTNQN))?;
        let host_id = data.host_id();
        if host_id.is_zero() {
            return Err(ConnectRejection::invalid(InvalidParameter::HOSTID));
        }
        Ok(Self { subsystem, host, host_id })
    }
}

fn check_format(command: &ConnectCommand) -> Result<(), ConnectRejection> {
    match command.recfmt.get() {
        0 => Ok(()),
        _ => Err(ConnectRejection::status(Status::CONNECT_INCOMPATIBLE_FORMAT)),
    }
}

/// SQSIZE is 0-based; a queue has at least two entries.
fn entries(command: &ConnectCommand, max_entries: u16) -> Result<u16, ConnectRejection> {
    match command.sqsize.get() {
        size if size > 0 && size < max_entries => Ok(size + 1),
        _ => Err(ConnectRejection::invalid(InvalidParameter::SQSIZE)),
    }
}

/// Validates an admin queue Connect (QID 0) received on `portal`.
pub fn check_admin(
    command: &ConnectCommand,
    data: &ConnectData,
    inventory: &Inventory,
    portal: &Portal,
) -> Result<AdminAdmission, ConnectRejection> {
    check_format(command)?;
    if command.qid.get() != Qid::ADMIN.0 {
        return Err(ConnectRejection::invalid(InvalidParameter::QID));
    }
    let identity = ConnectIdentity::parse(data)?;
    let (kind, permission) = if identity.subsystem.is_discovery() {
        // Any host may use discovery; the log lists only subsystems that it can access.
        (ControllerKind::Discovery, Permission::ReadOnly)
    } else {
        let unknown = ConnectRejection::invalid(InvalidParameter::SUBNQN);
        if portal.discovery_only {
            return Err(unknown);
        }
        let Some(subsystem) = inventory.subsystems.get(&identity.subsystem) else {
            return Err(if inventory.is_incomplete { ConnectRejection::BUSY } else { unknown });
        };
        if subsystem.security.is_fenced(&identity.host, identity.host_id) {
            return Err(ConnectRejection::status(Status::CONNECT_INVALID_HOST));
        }
        let permission = subsystem.hosts.permission(&identity.host);
        (ControllerKind::Io, permission.ok_or(ConnectRejection::status(Status::CONNECT_INVALID_HOST))?)
    };
    // Controllers are dynamic (FCATT, NVME N2).
    if data.controller() != Cntlid::DYNAMIC {
        return Err(ConnectRejection::invalid(InvalidParameter::CNTLID));
    }
    Ok(AdminAdmission {
        kind,
        entries: entries(command, limits::ADMIN_QUEUE_ENTRIES_MAX)?,
        host_nqn: identity.host,
        host_id: identity.host_id,
        permission,
        subsystem: identity.subsystem,
        kato_ms: command.kato.get(),
        flow_control: FlowControl::from_command(command),
    })
}

impl Controller {
    /// Checks a Connect of an I/O queue (QID not 0) and admits it. Called on the owner core.
    pub fn admit_io_queue(
        &self,
        command: &ConnectCommand,
        data: &ConnectData,
    ) -> Result<IoQueueAdmission, ConnectRejection> {
        let admission = self.check_io_queue(command, data)?;
        self.io_queues.borrow_mut().insert(admission.qid);
        Ok(admission)
    }

    /// Like [`Self::admit_io_queue`], but does not take the queue ID.
    pub fn check_io_queue(
        &self,
        command: &ConnectCommand,
        data: &ConnectData,
    ) -> Result<IoQueueAdmission, ConnectRejection> {
        check_format(command)?;
        // If the admin queue is being torn down, treat the controller as nonexistent (NVME N6).
        if self.shared.state() == ControllerState::Ended || data.controller() != self.shared.cntlid {
            return Err(ConnectRejection::UNKNOWN_CONTROLLER);
        }
        self.check_same_host(&ConnectIdentity::parse(data)?)?;
        let qid = Qid(command.qid.get());
        let queues = self.features.borrow().io_queues_granted();
        if self.is_discovery() || qid.is_admin() || qid.0 > queues {
            return Err(ConnectRejection::invalid(InvalidParameter::QID));
        }
        let registers = self.registers.get();
        if !registers.is_running() {
            return Err(ConnectRejection::status(Status::COMMAND_SEQUENCE_ERROR));
        }
        if !registers.has_valid_entry_sizes() {
            return Err(ConnectRejection::invalid(InvalidParameter::QID));
        }
        let entries = entries(command, limits::QUEUE_ENTRIES_MAX)?;
        if self.io_queues.borrow().contains(&qid) {
            return Err(ConnectRejection::status(Status::COMMAND_SEQUENCE_ERROR));
        }
        Ok(IoQueueAdmission { qid, entries, flow_control: FlowControl::from_command(command) })
    }

    fn check_same_host(&self, identity: &ConnectIdentity) -> Result<(), ConnectRejection> {
        let reject = |parameter| Err(ConnectRejection::invalid(parameter));
        if identity.subsystem != self.shared.subsystem {
            return reject(InvalidParameter::SUBNQN);
        }
        if identity.host != self.shared.host_nqn {
            return reject(InvalidParameter::HOSTNQN);
        }
        if identity.host_id != self.shared.host_id {
            return reject(InvalidParameter::HOSTID);
        }
        match self.access() {
            Access::Granted => Ok(()),
            Access::Revoked => Err(ConnectRejection::status(Status::CONNECT_INVALID_HOST)),
        }
    }

    /// Releases an I/O queue after all its commands have finished. Idempotent.
    pub fn release_io_queue(&self, qid: Qid) {
        self.io_queues.borrow_mut().remove(&qid);
    }

    /// Returns the number of admitted I/O queues that have not been released.
    pub fn io_queue_count(&self) -> usize {
        self.io_queues.borrow().len()
    }
}
