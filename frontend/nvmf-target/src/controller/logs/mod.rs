//! The Get Log Page command, dispatched by LID (NVMe Base 2.0 §5.16).

mod ana;
mod effects;
pub(super) mod errors;
pub(super) mod notifications;

use ashlar_nvme::admin::{GetLogPageCommand, OffsetType, RetainEvent};
use ashlar_nvme::ids::Nsid;
use ashlar_nvme::log::smart::SmartLog;
use ashlar_nvme::log::{FirmwareSlotLog, LogId, SupportedLogPages};
use ashlar_nvme::wire::U128;
use ashlar_nvme::{Sqe, Status, Wire};

use super::reply::{CommandOutput, expect_length};
use super::{Controller, ControllerKind, identify};
use crate::limits;

const IO_LOGS: &[LogId] = &[
    LogId::SupportedLogPages,
    LogId::ErrorInformation,
    LogId::Smart,
    LogId::FirmwareSlot,
    LogId::ChangedNamespaces,
    LogId::CommandsEffects,
    LogId::Ana,
    LogId::FeatureEffects,
];

const DISCOVERY_LOGS: &[LogId] = &[
    LogId::SupportedLogPages,
    LogId::ErrorInformation,
    LogId::CommandsEffects,
    LogId::FeatureEffects,
    LogId::Discovery,
];

/// Size of a SMART log data unit in bytes.
const DATA_UNIT_BYTES: u64 = 512 * 1000;

impl Controller {
    fn log_pages(&self) -> impl Iterator<Item = LogId> {
        let pages = match self.shared.kind {
            ControllerKind::Io => IO_LOGS,
            ControllerKind::Discovery => DISCOVERY_LOGS,
        };
        let reservation_pages: &[LogId] =
            if self.supports_reservations() { &[LogId::ReservationNotification] } else { &[] };
        pages.iter().chain(reservation_pages).copied()
    }

    pub(super) fn get_log_page(&self, sqe: &Sqe) -> Result<CommandOutput, Status> {
        let command = GetLogPageCommand::from_sqe(sqe);
        let lid = LogId::try_from(command.lid).map_err(|_| Status::INVALID_LOG_PAGE)?;
        if !self.log_pages().any(|page| page == lid) {
            return Err(Status::INVALID_LOG_PAGE);
        }
        // No page is namespace specific (LPA bit 0 is 0).
        let nsid = sqe.namespace();
        if nsid != Nsid::NONE && nsid != Nsid::BROADCAST {
            return Err(Status::INVALID_FIELD);
        }
        // Index offsets are unsupported (IOS is 0), and byte offsets must be dword aligned.
        if command.ot == OffsetType::Index || !command.lpo.is_multiple_of(4) {
            return Err(Status::INVALID_FIELD);
        }
        if command.len > u64::from(limits::MAX_TRANSFER_BYTES) {
            return Err(Status::INVALID_FIELD);
        }
        expect_length(sqe, command.len)?;
        let page = self.log_page(lid, command.lsp);
        // If the discovery log shrank during a multi-part read, return zeroes. The host detects the change by GENCTR
        // (NVME N13).
        let has_shrunk = lid == LogId::Discovery && command.lpo > page.len() as u64;
        let offset = if has_shrunk { page.len() as u64 } else { command.lpo };
        let data = read_range(&page, offset, command.len)?;
        if lid == LogId::Ana && command.lpo == 0 {
            self.ana.borrow_mut().mark_read();
        }
        if lid == LogId::ChangedNamespaces && command.rae == RetainEvent::Clear {
            self.changed.borrow_mut().clear();
        }
        self.events.log_read(lid, command.rae);
        if lid == LogId::ReservationNotification {
            self.notification_read();
        }
        Ok(CommandOutput::data(data))
    }

    fn log_page(&self, lid: LogId, lsp: u8) -> Vec<u8> {
        match lid {
            LogId::SupportedLogPages => {
                let mut log = SupportedLogPages::zeroed();
                for lid in self.log_pages() {
                    log.set(lid);
                }
                log.bytes().to_vec()
            }
            LogId::ErrorInformation => self.errors.borrow().log(),
            LogId::Smart => self.smart().bytes().to_vec(),
            LogId::FirmwareSlot => {
                let mut log = FirmwareSlotLog::zeroed();
                log.afi = 1;
                if let Some(slot) = log.frs.first_mut() {
                    *slot = identify::firmware_revision();
                }
                log.bytes().to_vec()
            }
            LogId::ChangedNamespaces => self.changed.borrow().list().bytes().to_vec(),
            LogId::CommandsEffects => self.command_effects().bytes().to_vec(),
            LogId::Ana => {
                let mut log = self.ana_log(lsp);
                log.resize(ana::LOG_BYTES as usize, 0);
                log
            }
            LogId::FeatureEffects => self.feature_effects().bytes().to_vec(),
            LogId::Discovery => self.discovery.borrow().log(),
            LogId::ReservationNotification => self.notifications.borrow().oldest().bytes().to_vec(),
            // Unreachable: `log_pages` returns no other page.
            _ => Vec::new(),
        }
    }

    /// Builds the SMART log. Temperature and wear do not apply and are reported as zero.
    fn smart(&self) -> SmartLog {
        let counters = self.health.health();
        let units = |bytes: u64| U128::new(u128::from(bytes.div_ceil(DATA_UNIT_BYTES)));
        let mut log = SmartLog::zeroed();
        log.avail_spare = 100;
        log.data_units_read = units(counters.bytes_read);
        log.data_units_written = units(counters.bytes_written);
        log.host_reads = U128::new(u128::from(counters.reads));
        log.host_writes = U128::new(u128::from(counters.writes));
        log.ctrl_busy_time = U128::new(u128::from(counters.busy_minutes));
        log.media_errors = U128::new(u128::from(counters.media_errors));
        log.num_err_log_entries = U128::new(u128::from(self.errors.borrow().count()));
        log
    }
}

/// Returns `len` bytes of `page` at `offset`, zero-filled past its end. An offset equal to the page length
/// is valid; a larger one is Invalid Field (NVMe Base 2.0 §5.16).
fn read_range(page: &[u8], offset: u64, len: u64) -> Result<Vec<u8>, Status> {
    let offset = usize::try_from(offset).map_err(|_| Status::INVALID_FIELD)?;
    let rest = page.get(offset..).ok_or(Status::INVALID_FIELD)?;
    let len = usize::try_from(len).map_err(|_| Status::INVALID_FIELD)?;
    let mut data = vec![0; len];
    for (to, from) in data.iter_mut().zip(rest) {
        *to = *from;
    }
    Ok(data)
}
