//! The Error Information log: a controller's recent errors, newest first (NVMe Base 2.0 §5.16.1.2).

use std::collections::VecDeque;

use ashlar_nvme::ids::{CommandId, Lba, Nsid, Qid};
use ashlar_nvme::log::ErrorEntry;
use ashlar_nvme::log::discovery::TransportType;
use ashlar_nvme::status::StatusField;
use ashlar_nvme::wire::{U16, U32, U64};
use ashlar_nvme::{Sqe, Status, Wire};

use crate::limits;

/// Parameter Error Location of an error that is not specific to a field.
const NO_LOCATION: u16 = 0xFFFF;

/// A command that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandError {
    pub qid: Qid,
    pub command: CommandId,
    pub status: Status,
    /// First affected LBA, if applicable.
    pub lba: Lba,
    pub nsid: Nsid,
}

impl CommandError {
    pub(crate) fn from_admin_command(sqe: &Sqe, status: Status) -> Self {
        Self { qid: Qid::ADMIN, command: sqe.command_id(), status, lba: Lba(0), nsid: sqe.namespace() }
    }
}

/// Recent errors and the total error count.
#[derive(Debug, Default)]
pub(crate) struct ErrorLog {
    newest: VecDeque<ErrorEntry>,
    count: u64,
}

impl ErrorLog {
    pub(crate) fn record(&mut self, error: CommandError, trtype: TransportType) {
        self.count += 1;
        let mut entry = ErrorEntry::zeroed();
        entry.error_count = U64::new(self.count);
        entry.sqid = U16::new(error.qid.0);
        entry.cid = U16::new(error.command.0);
        entry.status = U16::new(StatusField::from(error.status).0);
        entry.location = U16::new(NO_LOCATION);
        entry.lba = U64::new(error.lba.0);
        entry.nsid = U32::new(error.nsid.0);
        entry.trtype = trtype.code();
        self.newest.truncate(limits::ERROR_LOG_ENTRIES - 1);
        self.newest.push_front(entry);
    }

    /// Returns the number of errors since the controller was created.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Encodes the log page, padded to ELPE + 1 entries.
    pub(super) fn log(&self) -> Vec<u8> {
        let mut log: Vec<u8> = self.newest.iter().flat_map(|entry| entry.bytes().iter().copied()).collect();
        log.resize(limits::ERROR_LOG_ENTRIES * ErrorEntry::SIZE, 0);
        log
    }
}
