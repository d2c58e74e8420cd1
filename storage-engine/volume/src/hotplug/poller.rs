//! Polls for devices that have failed, changed, returned or are new, and warns about those that are nearly full.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, DeviceId, Instant};
use futures_util::future::{join, join_all};

use super::attacher::Attacher;
use super::growth::Growth;
use crate::data_core::ProbeFailure;
use crate::devices::{Device, Devices, Discovery, ReadOnly, ScanScope};
use crate::error::EngineError;
use crate::lanes::Lanes;
use crate::placement::Placement;
use crate::platform::Platform;
use crate::status::StatusReporter;
use crate::task::until;

/// Interval between device checks. Together with the probe timeout, this detects a dead device within 5 s.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of polls between scans of all block devices, and between queries of the drives' health.
const POLLS_PER_FULL_SCAN: u64 = 10;

/// Maximum backoff before reattaching a device that keeps failing.
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Maximum backoff while the process lacks resources, which is then the likely cause of the failure.
const SHORTAGE_BACKOFF_MAX: Duration = Duration::from_secs(4);

/// Timeout of the write that tests whether a read-only device takes writes again.
const WRITE_TEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Usage threshold for the nearly-full warning.
const NEARLY_FULL_PERCENT: u64 = 90;

/// Why a device has to be detached.
enum Finding {
    /// It has disappeared, shrunk, failed or stopped responding.
    Failed(String),
    /// It has become read-only or writable (PROTOCOL S35).
    AccessChanged(&'static str),
}

/// The time for which a failed device is left alone.
struct Backoff {
    since: Instant,
    delay: Duration,
}

/// Owned by its task, so its state needs no cells.
pub(crate) struct DevicePoller<P: Platform> {
    platform: P,
    devices: Rc<Devices<P>>,
    discovery: Rc<Discovery<P>>,
    placement: Rc<Placement>,
    lanes: Rc<Lanes<P>>,
    attacher: Rc<Attacher<P>>,
    growth: Rc<Growth<P>>,
    reporter: Rc<StatusReporter<P>>,
    /// The last error logged for each unusable path.
    logged: BTreeMap<PathBuf, String>,
    backoff: BTreeMap<DeviceId, Backoff>,
    /// Devices for which the nearly-full warning has been logged.
    nearly_full: BTreeSet<String>,
}

impl<P: Platform> DevicePoller<P> {
    pub(crate) fn new(
        platform: P,
        devices: Rc<Devices<P>>,
        discovery: Rc<Discovery<P>>,
        placement: Rc<Placement>,
        lanes: Rc<Lanes<P>>,
        attacher: Rc<Attacher<P>>,
        reporter: Rc<StatusReporter<P>>,
    ) -> Self {
        Self {
            growth: Rc::new(Growth::new(platform.clone(), devices.clone(), placement.clone())),
            platform,
            devices,
            discovery,
            placement,
            lanes,
            attacher,
            reporter,
            logged: BTreeMap::new(),
            backoff: BTreeMap::new(),
            nearly_full: BTreeSet::new(),
        }
    }

    pub(crate) async fn run(self) {
        join(Rc::clone(&self.growth).run(), self.poll_periodically()).await;
    }

    async fn poll_periodically(mut self) {
        for poll in (1..=POLLS_PER_FULL_SCAN).cycle() {
            self.platform.tick(POLL_INTERVAL).await;
            let scope =
                if poll == POLLS_PER_FULL_SCAN { ScanScope::AllBlockDevices } else { ScanScope::KnownPaths };
            // Fails only at shutdown or if the metadata store cannot write, which it logs. The next poll catches up.
            let _ = self.poll(scope).await;
        }
    }

    async fn poll(&mut self, scope: ScanScope) -> Result<(), EngineError> {
        for (device, finding) in self.detach_failed(scope).await {
            if matches!(finding, Finding::AccessChanged(_)) {
                self.backoff.remove(&device);
            }
            self.back_off(device, self.platform.now());
        }
        self.attach_found(scope).await?;
        if scope == ScanScope::AllBlockDevices {
            self.query_drives().await;
            // Other periodic tasks take the lock at the same tick. A failed device can block its holder.
            if let Some(mut map) = until(self.platform.sleep(POLL_INTERVAL), self.placement.lock()).await {
                self.lanes.update_budgets(&mut map).await?;
            }
            self.review_statuses().await?;
        }
        Ok(())
    }

    fn back_off(&mut self, device: DeviceId, now: Instant) {
        let limit =
            if self.platform.resource_shortage().is_some() { SHORTAGE_BACKOFF_MAX } else { BACKOFF_MAX };
        let delay = self.backoff.get(&device).map_or(POLL_INTERVAL, |last| (last.delay * 2).min(limit));
        self.backoff.insert(device, Backoff { since: now, delay });
    }

    /// Checks all attached devices. Returns those that are now detached.
    async fn detach_failed(&self, scope: ScanScope) -> Vec<(DeviceId, Finding)> {
        let devices = Vec::from_iter(self.devices.attached().values().cloned());
        // Detach concurrently: the holder of the placement lock may be blocked on any of the failed devices.
        let checks = devices.into_iter().map(|device| async move {
            let id = device.id();
            let path = device.path.display();
            let finding = self.check_device(&device, scope).await?;
            let reason = match &finding {
                Finding::Failed(reason) => {
                    tracing::error!(device = %id, %path, reason, "device failed; detaching it");
                    reason.clone()
                }
                Finding::AccessChanged(reason) => {
                    tracing::warn!(device = %id, %path, reason, "reopening device");
                    (*reason).to_owned()
                }
            };
            self.attacher.detach_device(id, reason).await.ok()?;
            Some((id, finding))
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Returns the reason if a device cannot stay attached as it is.
    async fn check_device(&self, device: &Device<P>, scope: ScanScope) -> Option<Finding> {
        let id = device.id();
        let state = match self.platform.refresh_device(&device.handle).await {
            Ok(state) => state,
            Err(error) => return Some(Finding::Failed(error.to_string())),
        };
        let bytes = state.blocks * BLOCK_BYTES as u64;
        let expected = device.superblock.layout.device_blocks() * BLOCK_BYTES as u64;
        if bytes == 0 {
            return Some(Finding::Failed("device was unplugged or truncated".to_owned()));
        }
        if bytes < expected {
            return Some(Finding::Failed(format!("device shrank from {expected} to {bytes} bytes")));
        }
        self.devices.record_cache(id, state.volatile_cache);
        match &device.read_only {
            None if state.is_read_only => return Some(Finding::AccessChanged("device has become read-only")),
            None => self.growth.request(device, state.blocks),
            Some(cause) if !state.is_read_only && self.takes_writes(device, cause, scope).await => {
                return Some(Finding::AccessChanged("device takes writes again"));
            }
            Some(_) => {}
        }
        let reason = self.probe(id).await?.to_string();
        // The probe may never have reached the device (CONTROL C16).
        if self.platform.is_starved(&device.handle) {
            return None;
        }
        // A device that was removed meanwhile has stopped lanes, but has not failed.
        self.devices.is_attached(id).then_some(Finding::Failed(reason))
    }

    /// Returns whether a read-only device, which the kernel would let write, is known to have recovered (PROTOCOL S35).
    async fn takes_writes(&self, device: &Device<P>, cause: &ReadOnly, scope: ScanScope) -> bool {
        if cause.error.is_none() {
            return true;
        }
        // Each refused write adds to the kernel's log.
        if scope != ScanScope::AllBlockDevices {
            return false;
        }
        until(self.platform.sleep(WRITE_TEST_TIMEOUT), self.lanes.repeat_refused(device)).await
            == Some(Ok(None))
    }

    /// Probes a device on a few cores, which also see stopped lanes of the others. Returns `None` if it works.
    ///
    /// A probe can time out in the queue of a device that is only slow. Detaching that would take its replicas from
    /// all volumes, so it is kept if it has completed other I/O meanwhile (CONTROL C19).
    async fn probe(&self, id: DeviceId) -> Option<ProbeFailure> {
        let cores = self.platform.core_allocator().base_lane_cores(id);
        let probes = cores
            .into_iter()
            .map(|core| self.platform.run_on(core, move |core| async move { core.probe(id).await }));
        let mut probes = pin!(join_all(probes));
        let mut bytes_before = None;
        // Starting the count later leaves out what a device has completed just before it hung.
        let results = match until(self.platform.sleep(POLL_INTERVAL), &mut probes).await {
            Some(results) => results,
            None => {
                bytes_before = self.transferred_bytes(id).await;
                probes.await
            }
        };
        let results: Result<Vec<_>, _> = results.into_iter().collect();
        let failure = results.ok()?.into_iter().flatten().min()?;
        if failure == ProbeFailure::TimedOut && self.transferred_bytes(id).await != bytes_before {
            return None;
        }
        Some(failure)
    }

    /// Returns `None` at shutdown.
    async fn transferred_bytes(&self, id: DeviceId) -> Option<u64> {
        let cores = self.platform.on_all_cores(move |core| async move { core.transferred_bytes(id) }).await;
        Some(cores.ok()?.into_iter().sum())
    }

    async fn attach_found(&mut self, scope: ScanScope) -> Result<(), EngineError> {
        let now = self.platform.now();
        let skip = self.backoff.iter().filter(|(_, backoff)| now.since(backoff.since) < backoff.delay);
        let skip = skip.map(|(id, _)| *id).collect();
        let found = self.discovery.rescan(scope, &skip, &mut self.logged).await?;
        let ids = Vec::from_iter(found.iter().map(Device::id));
        self.attacher.attach_devices(found).await?;
        for id in ids {
            if !self.devices.is_attached(id) {
                self.back_off(id, now);
            }
        }
        Ok(())
    }

    async fn query_drives(&self) {
        let devices = Vec::from_iter(self.devices.attached().values().cloned());
        let queries = devices.iter().map(|device| self.platform.drive_info(&device.handle));
        for (device, drive) in devices.iter().zip(join_all(queries).await) {
            if let Some(drive) = drive {
                self.devices.update(device.id(), |device| device.record_drive(drive));
            }
        }
    }

    /// Records which devices have unwritable blocks, and warns about those that are nearly full.
    async fn review_statuses(&mut self) -> Result<(), EngineError> {
        for device in self.reporter.device_statuses().await? {
            if device.unwritable_blocks > 0
                && let Ok(id) = device.id.parse()
            {
                self.devices.update(DeviceId(id), |device| device.has_unwritable_blocks = true);
            }
            let capacity = device.used_bytes + device.free_bytes;
            let free_bytes = device.free_bytes;
            if device.used_bytes < capacity / 100 * NEARLY_FULL_PERCENT {
                self.nearly_full.remove(&device.id);
            } else if capacity > 0 && self.nearly_full.insert(device.id.clone()) {
                tracing::warn!(device = device.id, pool = %device.pool, free_bytes, "device is nearly full");
            }
        }
        Ok(())
    }
}
