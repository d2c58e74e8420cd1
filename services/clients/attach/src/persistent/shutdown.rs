//! Disconnects the attached volumes when the host shuts down (design decision 76).
//!
//! The kernel retries a lost connection forever, so any access to a volume after the network has stopped would block
//! the shutdown. LVM makes one on every Debian host that has it installed.
//!
//! No unit is ordered after the one that runs this, so it starts with the shutdown, and delays the network's stop:
//!
//! 1. Wait until systemd has stopped all that it can stop before the network. That includes services and guests which
//!    use a volume without declaring it, however long their own timeouts are.
//! 2. Stop the remaining users of each volume: processes, mounts, swap and stacked devices.
//! 3. Write out what is still cached, and disconnect.
//!
//! Any of these steps blocks on a volume that is unavailable. Meanwhile, a volume that has stalled for [`STALL_LIMIT`]
//! is therefore disconnected early, which fails its I/O.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::select_all;
use tonic::Status;
use uuid::Uuid;

use super::system::{REQUEST_TIMEOUT, SERVICE, SHUTDOWN_SERVICE};
use super::{Attacher, Cluster};
use crate::host::{Controller, Host, Layer, LayerKind, Traffic};
use crate::{SHORT_TIMEOUT, io_error, mounts, paths, run};

/// How long a volume may stall before its unwritten data is discarded. A failover takes about 12 s at worst. After
/// 90 s, systemd would start to kill the services that wait for the volume.
const STALL_LIMIT: Duration = Duration::from_mins(1);

/// Interval for polling systemd's jobs, processes and the traffic of volumes.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Failed requests for systemd's jobs after which the shutdown continues without that knowledge.
const LIST_FAILURES_MAX: usize = 10;

/// The signals for processes that systemd has left running, and how long they get to exit after each.
const SIGNALS: [(&str, Duration); 2] =
    [("-TERM", Duration::from_secs(30)), ("-KILL", Duration::from_secs(5))];

/// Timeout for a command that writes cached data. A slow volume can exceed it, and so can a hung file system that is
/// not on a volume.
const WRITEBACK_TIMEOUT: Duration = Duration::from_mins(5);

/// How often the last `sync` is run while the volumes keep transferring data, which makes an hour.
const SYNC_ATTEMPTS_MAX: usize = 12;

/// The shutdown itself needs these. They depend on a volume if that is, for example, one half of their mirror.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/", "/usr", "/var"];

/// Measures for how long a volume could not complete I/O.
#[derive(Debug, Default)]
struct Stall {
    sectors: u64,
    duration: Duration,
}

impl Stall {
    /// Takes the traffic of all paths, `elapsed` after the previous call. Returns whether the limit is reached.
    fn observe(&mut self, paths: &[Traffic], elapsed: Duration) -> bool {
        let sectors = paths.iter().map(|path| path.sectors).fold(0, u64::wrapping_add);
        if paths.is_empty() || sectors != self.sectors {
            *self = Self { sectors, duration: Duration::ZERO };
            return false;
        }
        // Being idle does not end a stall, because a path also looks idle between two retries of a request.
        let is_idle = paths.iter().any(|path| path.is_usable) && paths.iter().all(|path| path.in_flight == 0);
        if !is_idle {
            self.duration += elapsed;
        }
        self.duration >= STALL_LIMIT
    }
}

/// Returns whether the output of `systemctl list-jobs` has a unit that is stopping, other than the caller's.
fn is_another_unit_stopping(jobs: &str) -> bool {
    jobs.lines().any(|job| match Vec::from_iter(job.split_whitespace())[..] {
        // The job of a device waits for something else to remove that device.
        [_, unit, "stop", "running"] => {
            unit != SHUTDOWN_SERVICE && !matches!(unit.rsplit_once('.'), Some((_, "device")))
        }
        _ => false,
    })
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// Disconnects all volumes if the host is shutting down, and otherwise does nothing. They stay attached. `report`
    /// gets a message for each problem.
    pub async fn shut_down(&self, report: &impl Fn(&str)) -> Result<(), Status> {
        let state = self.host.run("systemctl", &["is-system-running"], REQUEST_TIMEOUT).await;
        if state.map_err(io_error("run systemctl is-system-running"))?.stdout != "stopping" {
            return Ok(());
        }
        let volumes = self.store.volumes()?;
        if volumes.is_empty() {
            return Ok(());
        }
        tokio::select! {
            result = self.disconnect_in_order(report) => result,
            (never, ..) = select_all(volumes.iter().map(|volume| Box::pin(self.limit_stalls(*volume, report)))) => {
                match never {}
            }
        }
    }

    async fn disconnect_in_order(&self, report: &impl Fn(&str)) -> Result<(), Status> {
        self.wait_for_other_units().await;
        let volumes = self.store.volumes()?;
        if volumes.is_empty() {
            return Ok(());
        }
        let report_failure = |result: Result<(), Status>| {
            if let Err(status) = result {
                report(status.message());
            }
        };
        // It has normally stopped by now. Otherwise it would connect the volumes again.
        report_failure(self.stop_unit(SERVICE).await);
        // One at a time, because an array or a logical volume can span several.
        for volume in &volumes {
            report_failure(self.stop_remaining_users(*volume, report).await);
        }
        let controllers = paths::controllers(&self.host).map(|mut controllers| {
            controllers.retain(|controller| volumes.contains(&controller.volume));
            controllers
        });
        // The data must be written even if the controllers are unknown.
        report_failure(self.write_back(controllers.as_deref().unwrap_or_default()).await);
        paths::disconnect(&self.host, &controllers?).await
    }

    /// Writes out all cached data. That covers mounts in other namespaces, and waits for an unmount that has timed out.
    async fn write_back(&self, controllers: &[Controller]) -> Result<(), Status> {
        let sectors =
            || Vec::from_iter(controllers.iter().map(|controller| self.host.traffic(controller).sectors));
        let mut attempts = 0;
        loop {
            let before = sectors();
            let result = run(&self.host, "sync", &[], WRITEBACK_TIMEOUT).await;
            attempts += 1;
            if result.is_ok() || sectors() == before || attempts == SYNC_ATTEMPTS_MAX {
                return result;
            }
        }
    }

    async fn wait_for_other_units(&self) {
        let mut previous = None;
        let mut failures = 0;
        // A unit that detaches the last volume, as Proxmox VE does when it stops its guests, waits for this one.
        while failures < LIST_FAILURES_MAX && !self.store.volumes().is_ok_and(|volumes| volumes.is_empty()) {
            let arguments = ["list-jobs", "--no-legend", "--full"];
            let output = self.host.run("systemctl", &arguments, SHORT_TIMEOUT).await;
            let jobs = output.ok().filter(|output| output.code == 0).map(|output| output.stdout);
            match &jobs {
                None => failures += 1,
                // A single listing may fall between the end of one job and the start of the next.
                Some(text) if jobs == previous && !is_another_unit_stopping(text) => return,
                Some(_) => {}
            }
            previous = jobs;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Disconnects a volume whenever it has stalled for too long.
    async fn limit_stalls(&self, volume: Uuid, report: &impl Fn(&str)) -> Infallible {
        let record = self.store.load(volume).ok().flatten();
        let name = record.map_or_else(|| volume.to_string(), |record| record.name);
        let mut stall = Stall::default();
        loop {
            let start = Instant::now();
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Ok(controllers) = paths::of_volume(&self.host, volume) else { continue };
            let traffic = Vec::from_iter(controllers.iter().map(|controller| self.host.traffic(controller)));
            if !stall.observe(&traffic, start.elapsed()) {
                continue;
            }
            report(&format!(
                "volume {name} has been unavailable for {} s; disconnecting it, which discards unwritten data",
                STALL_LIMIT.as_secs()
            ));
            if let Err(status) = paths::disconnect(&self.host, &controllers).await {
                report(status.message());
            }
            stall = Stall::default();
        }
    }

    async fn stop_remaining_users(&self, volume: Uuid, report: &impl Fn(&str)) -> Result<(), Status> {
        let Some(disk) = paths::disk(&self.host, volume)? else { return Ok(()) };
        let mut layers =
            self.host.stack(&disk).map_err(io_error(format!("find the users of {}", disk.path())))?;
        for mount in mounts::list(&self.host)? {
            if SYSTEM_DIRECTORIES.map(Path::new).contains(&mount.mount_point.as_path()) {
                layers.retain(|layer| layer.number != mount.device);
            }
        }
        if let Err(status) = self.stop_processes(&layers).await {
            report(status.message());
        }
        for layer in &layers {
            if let Err(status) = self.remove_layer(layer).await {
                report(status.message());
            }
        }
        Ok(())
    }

    /// systemd would send the same signals at the very end, when the processes could no longer save their data.
    async fn stop_processes(&self, layers: &[Layer]) -> Result<(), Status> {
        let devices = BTreeSet::from_iter(layers.iter().map(|layer| layer.number.clone()));
        let mut pids = self.other_processes(&devices).await?;
        for (signal, limit) in SIGNALS {
            if pids.is_empty() {
                break;
            }
            let arguments = Vec::from_iter([signal].into_iter().chain(pids.iter().map(String::as_str)));
            // This fails if one of them has just exited.
            let _ = run(&self.host, "kill", &arguments, SHORT_TIMEOUT).await;
            let start = Instant::now();
            while !pids.is_empty() && start.elapsed() < limit {
                tokio::time::sleep(CHECK_INTERVAL).await;
                pids = self.other_processes(&devices).await?;
            }
        }
        Ok(())
    }

    /// Returns the IDs of the processes that use the devices, except for systemd and this one.
    async fn other_processes(&self, devices: &BTreeSet<String>) -> Result<Vec<String>, Status> {
        let pids =
            self.host.processes(devices).await.map_err(io_error("find the processes that use a volume"))?;
        Ok(pids.iter().filter(|pid| ![1, std::process::id()].contains(pid)).map(u32::to_string).collect())
    }

    /// Unmounts a device, and stops it if it is a stacked one. An array would otherwise record its member as failed.
    async fn remove_layer(&self, layer: &Layer) -> Result<(), Status> {
        let host = &self.host;
        let path = layer.path.as_str();
        if layer.is_swap {
            run(host, "swapoff", &[path], WRITEBACK_TIMEOUT).await?;
        }
        if mounts::list(host)?.iter().any(|mount| mount.device == layer.number) {
            run(host, "umount", &["--all-targets", "--recursive", path], WRITEBACK_TIMEOUT).await?;
        }
        match &layer.kind {
            LayerKind::Plain => Ok(()),
            LayerKind::Mapper(name) => {
                run(host, "dmsetup", &["remove", "--retry", name], WRITEBACK_TIMEOUT).await
            }
            LayerKind::Array => run(host, "mdadm", &["--stop", path], WRITEBACK_TIMEOUT).await,
            LayerKind::Loop => run(host, "losetup", &["--detach", path], WRITEBACK_TIMEOUT).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Traffic = Traffic { is_usable: true, in_flight: 0, sectors: 0 };
    const BUSY: Traffic = Traffic { in_flight: 1, ..IDLE };
    const DOWN: Traffic = Traffic { is_usable: false, ..IDLE };

    /// Returns the second at which a volume is given up, if that happens within ten minutes.
    fn given_up_at(paths: impl Fn(u64) -> [Traffic; 2]) -> Option<u64> {
        let mut stall = Stall::default();
        (1..600).find(|second| stall.observe(&paths(*second), Duration::from_secs(1)))
    }

    #[test]
    fn only_a_volume_that_completes_no_io_is_given_up() {
        assert_eq!(given_up_at(|_| [DOWN, DOWN]), Some(60));
        assert_eq!(given_up_at(|_| [BUSY, IDLE]), Some(60));
        let retrying = |second: u64| [if second.is_multiple_of(30) { IDLE } else { BUSY }, DOWN];
        assert_eq!(given_up_at(retrying), Some(62));

        assert_eq!(given_up_at(|_| [IDLE, DOWN]), None);
        let slow = |second| [Traffic { sectors: second / 50, ..BUSY }, DOWN];
        assert_eq!(given_up_at(slow), None);
        let failing_over = |second| [DOWN, if second < 50 { DOWN } else { IDLE }];
        assert_eq!(given_up_at(failing_over), None);
    }

    #[test]
    fn only_jobs_that_end_by_themselves_are_awaited() {
        let blocked = "1 ashlar-shutdown.service stop running\n2 networking.service stop waiting\n\
                       3 dev-dm\\x2d0.device stop running\n4 other.service start running\n";
        assert!(!is_another_unit_stopping(blocked));
        assert!(is_another_unit_stopping(&format!("{blocked}15 postgresql.service   stop  running")));
    }
}
