//! Maintains this node's report and submits it to the control plane (CONTROL C16).

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{DeviceId, PoolId, VolumeId};
use ashlar_control::rebuild::RebuildStart;
use ashlar_control::report::{
    DeviceReport, MoveReport, NodeReport, REPORT_INTERVAL, SCRUB_DELAY_H_MIN, ScrubSchedule,
};
use ashlar_io::Instant;
use ashlar_io::sync::Notify;
use ashlar_volume::data_core::OperationCounts;
use ashlar_volume::status::DeviceStatus;
use ashlar_volume::{Platform, ScrubSettings};
use tokio::sync::watch;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;

/// Minimum time between submissions, which batches a burst of changes.
const SUBMIT_DELAY: Duration = Duration::from_millis(20);

/// Describes what is wrong with a device that can still be read. Health and the device listings both show this.
pub fn device_warnings(status: &DeviceStatus) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(cause) = &status.read_only_cause {
        warnings.push(format!("read-only, so it takes no writes: {cause}"));
    }
    if status.unwritable_blocks > 0 {
        let blocks = status.unwritable_blocks;
        warnings.push(format!("{blocks} blocks cannot be written"));
    }
    if status.lacks_write_log {
        warnings.push(
            "too full for its write log, so a power cut can destroy blocks that are being overwritten"
                .to_owned(),
        );
    }
    let smart = status.drive.as_ref().and_then(|drive| drive.smart).unwrap_or_default();
    warnings.extend(smart.warnings().into_iter().map(str::to_owned));
    warnings
}

fn device_report(
    status: &DeviceStatus,
    rebuild_starts: &BTreeMap<DeviceId, RebuildStart>,
) -> Option<(DeviceId, DeviceReport)> {
    let id = DeviceId(status.id.parse().ok()?);
    let smart = status.drive.as_ref().and_then(|drive| drive.smart).unwrap_or_default();
    let report = DeviceReport {
        warnings: device_warnings(status),
        is_failing: smart.is_failing() || status.unwritable_blocks > 0 || status.read_only_cause.is_some(),
        is_read_only: status.read_only_cause.is_some(),
        used_bytes: status.used_bytes,
        free_bytes: status.free_bytes,
        failure: status.failure.clone(),
        damaged_shards: status.damaged_shards,
        moves: status.moves.as_ref().map(|moves| MoveReport {
            done_bytes: moves.done_bytes,
            remaining_bytes: moves.remaining_bytes,
            bytes_per_s: moves.bytes_per_s,
            blocked: moves.blocked.clone(),
        }),
        rebuild_start: rebuild_starts.get(&id).copied(),
    };
    Some((id, report))
}

/// The cumulative I/O counters of the node's devices, as the latest poll has found them.
#[derive(Debug, Clone)]
pub struct DeviceCounters {
    pub at: Instant,
    /// By device UUID. The counters restart when a device is attached again.
    pub operations: BTreeMap<String, Vec<OperationCounts>>,
}

/// Owns the report, to which the other parts add their observations.
pub(crate) struct Reporter<E: Environment> {
    node: Rc<LocalNode<E>>,
    report: RefCell<NodeReport>,
    due: Notify,
    /// When the polled part of the report was last refreshed.
    polled_at: Cell<Option<Instant>>,
    /// Spares the statistics a poll of their own, which would wake every core.
    device_counters: watch::Sender<Option<DeviceCounters>>,
}

impl<E: Environment> Reporter<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>) -> Self {
        let mut report = NodeReport::default();
        report.summary.instance = Some(node.instance());
        report.summary.version = env!("CARGO_PKG_VERSION").to_owned();
        let ScrubSettings { interval, bytes_per_s } = node.engine().scrubber().settings();
        report.summary.scrub_schedule =
            interval.map(|interval| ScrubSchedule { interval_h: interval.as_secs() / 3600, bytes_per_s });
        Self {
            node: Rc::clone(node),
            report: RefCell::new(report),
            due: Notify::new(),
            polled_at: Cell::new(None),
            device_counters: watch::Sender::new(None),
        }
    }

    pub(crate) fn watch_device_counters(&self) -> watch::Receiver<Option<DeviceCounters>> {
        self.device_counters.subscribe()
    }

    /// Returns the report with all updates so far. The reference must be dropped before the next update or await.
    pub(crate) fn current(&self) -> Ref<'_, NodeReport> {
        self.report.borrow()
    }

    /// Returns why this node cannot decrypt a volume that it has open.
    pub(crate) fn lock_cause(&self, id: VolumeId) -> Option<String> {
        self.report.borrow().volumes.get(&id)?.lock_cause.clone()
    }

    /// Changes the report. It is sent to all members on the next Raft tick.
    pub(crate) fn update(&self, update: impl FnOnce(&mut NodeReport)) {
        update(&mut self.report.borrow_mut());
        self.due.notify_one();
    }

    /// Changes the report, and leaves the submission to the next periodic one.
    pub(crate) fn update_lazily(&self, update: impl FnOnce(&mut NodeReport)) {
        update(&mut self.report.borrow_mut());
    }

    /// Submits the report whenever it has been updated.
    pub(crate) async fn submit_updates(self: Rc<Self>) {
        let platform = self.node.platform();
        loop {
            self.due.notified().await;
            // If polling is stuck on a data core, other updates must not make its old results look fresh.
            if let Some(polled_at) = self.polled_at.get()
                && platform.now().since(polled_at) < 2 * REPORT_INTERVAL
            {
                self.node.env().submit_report(self.node.id(), self.report.borrow().clone());
            }
            platform.sleep(SUBMIT_DELAY).await;
        }
    }

    /// Refreshes the observations that are polled.
    pub(crate) async fn poll(self: Rc<Self>) {
        let platform = self.node.platform();
        loop {
            match self.collect().await {
                Ok(()) => self.polled_at.set(Some(platform.now())),
                Err(error) => tracing::debug!(%error, "failed to collect node report"),
            }
            platform.tick(REPORT_INTERVAL).await;
        }
    }

    async fn collect(&self) -> Result<(), AgentError> {
        let devices = self.node.engine().reporter().device_statuses().await?;
        self.device_counters.send_replace(Some(DeviceCounters {
            at: self.node.platform().now(),
            operations: devices.iter().map(|device| (device.id.clone(), device.operations.clone())).collect(),
        }));
        let black_holes = self.node.env().black_holes();
        let mut damaged = BTreeMap::<VolumeId, BTreeSet<PoolId>>::new();
        for device in &devices {
            for volume in &device.damaged_volumes {
                damaged.entry(*volume).or_default().insert(device.pool_id);
            }
        }
        let local = self.node.engine().state()?;
        let mut missing = BTreeMap::<VolumeId, BTreeSet<_>>::new();
        let mut rebuild_starts = BTreeMap::new();
        for (device, record) in local.devices.iter() {
            if self.node.engine().devices().is_attached(*device) {
                continue;
            }
            if let Some(remaining) = self.node.engine().rebuilds().remaining_delay(record)
                && !remaining.is_zero()
            {
                rebuild_starts.insert(*device, RebuildStart::after(Some(remaining)));
            }
            for (segment, replica) in local.replicas_on(*device) {
                missing.entry(segment.volume).or_default().insert(replica);
            }
        }
        let delayed = local.scrubs.iter().filter(|(_, scrub)| scrub.delay_h >= SCRUB_DELAY_H_MIN);
        let scrub_delays = delayed.map(|(id, scrub)| (*id, Some(scrub.delay_h))).collect();
        let index_bytes: u64 = devices.iter().map(|device| device.index.full_bytes).sum();
        let index_percent =
            index_bytes.saturating_mul(100) / self.node.engine().lanes().index_limit_bytes().max(1);
        let shortage = self.node.platform().resource_shortage();
        if let Some(cause) = &shortage
            && self.current().summary.resource_shortage.is_none()
        {
            tracing::warn!(cause, "this process lacks resources; raise its limits");
        }
        self.update(|report| {
            report.summary.resource_shortage = shortage;
            report.summary.connection_shortage = self.node.env().connection_shortage();
            report.summary.index_percent = index_percent;
            report.summary.has_unconfined_transfers = self.node.env().has_unconfined_transfers();
            report.summary.devices =
                devices.iter().filter_map(|status| device_report(status, &rebuild_starts)).collect();
            report.summary.addresses = self.node.env().address_report();
            report.replace_field(
                black_holes,
                |volume| &volume.black_holes,
                |volume, new| volume.black_holes = new,
            );
            report.replace_field(
                scrub_delays,
                |volume| &volume.scrub_delay_h,
                |volume, new| volume.scrub_delay_h = new,
            );
            report.replace_field(
                damaged,
                |volume| &volume.damaged_pools,
                |volume, new| volume.damaged_pools = new,
            );
            report.replace_field(
                missing,
                |volume| &volume.missing_replicas,
                |volume, new| volume.missing_replicas = new,
            );
        });
        Ok(())
    }
}
