//! Test fixture: a one-node cluster with a volume that has a replica on each device.

use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ashlar_initiator::{HostError, IoQueue};
use ashlar_nvme::ids::Lba;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{CreateVolumeRequest, Volume, VolumeHealth, VolumeSpec};
use ashlar_reactor::IoBuf;
use tempfile::TempDir;
use tonic::Status;

use crate::cluster::Member;
use crate::devices::api;
use crate::process::Daemon;
use crate::replication::{eventually, update, volume};
use crate::volumes::{NSID, as_host_of, check_all, device, temp_dir, write_all};

/// Returns the `[[device]]` table that puts `path` in the pool with this index.
pub(crate) fn device_table(path: &Path, pool: usize) -> String {
    format!("[[device]]\npath = \"{}\"\npool = \"p{pool}\"\n", path.display())
}

/// A node with one pool per device, and the 200 MiB volume `db`.
pub(crate) struct SingleNode {
    pub(crate) member: Member,
    pub(crate) devices: Vec<PathBuf>,
    pub(crate) subsystem: String,
    pub(crate) dir: TempDir,
}

impl SingleNode {
    /// Starts a node with `count` file-backed devices, named `device-0` and so on.
    pub(crate) fn with_files(count: usize) -> Self {
        let dir = temp_dir();
        let devices = (0..count).map(|index| device(dir.path(), &format!("device-{index}"))).collect();
        Self::start(dir, devices, 4096)
    }

    /// Starts a node with two memory devices.
    pub(crate) fn in_memory(block_size: u32) -> Self {
        Self::start(temp_dir(), vec![PathBuf::from("memory:1 GiB"); 2], block_size)
    }

    /// Starts a node on formatted devices and waits until its volume is healthy.
    pub(crate) fn start(dir: TempDir, devices: Vec<PathBuf>, block_size: u32) -> Self {
        let pool =
            |index: usize| format!("[[pool]]\nname = \"p{index}\"\n{}", device_table(&devices[index], index));
        let pools: String = (0..devices.len()).map(pool).collect();
        let member = Member::start(dir.path(), "a", &pools);
        member.init_cluster().expect("create cluster");
        let request = CreateVolumeRequest {
            display_name: "db".to_owned(),
            size_bytes: 200 << 20,
            spec: Some(VolumeSpec {
                replica_count: devices.len() as u32,
                failure_domain: "device".to_owned(),
                block_size,
                ..VolumeSpec::default()
            }),
            allow_any_host: true,
            ..CreateVolumeRequest::default()
        };
        let create = || {
            let request = request.clone();
            api(&member.dir, async |channel| VolumeServiceClient::new(channel).create_volume(request).await)
        };
        eventually("the pools are registered", create, Result::is_ok);
        let subsystem = volume(&member).expect("get volume").subsystem_nqn;
        let node = Self { member, devices, subsystem, dir };
        node.wait_for(VolumeHealth::Healthy);
        node
    }

    pub(crate) fn daemon(&mut self) -> &mut Daemon {
        self.member.daemon.as_mut().expect("daemon is running")
    }

    /// Stops the daemon, which must exit cleanly.
    pub(crate) fn stop(&mut self) {
        assert!(self.daemon().stop().success());
    }

    /// Starts the stopped daemon and waits until the volume has the given health.
    pub(crate) fn restart(&mut self, health: VolumeHealth) {
        self.member.restart();
        self.wait_for(health);
    }

    /// Waits until the volume has the given health and, unless it is unavailable, serves its full size.
    pub(crate) fn wait_for(&self, health: VolumeHealth) {
        let is_ready = |volume: &Volume| {
            volume.health() == health && (health == VolumeHealth::Unavailable || self.serves(volume))
        };
        eventually(
            health.as_str_name(),
            || volume(&self.member),
            |volume| volume.as_ref().is_ok_and(is_ready),
        );
    }

    /// Returns whether a host can read the last block. The path becomes accessible shortly after the volume opens.
    fn serves(&self, volume: &Volume) -> bool {
        let portal = self.member.daemon.as_ref().expect("daemon is running").portals()[0];
        let last = Lba(volume.size_bytes / u64::from(volume.spec().block_size) - 1);
        let bytes = volume.spec().block_size;
        let read = as_host_of(&self.subsystem, portal, move |queue| async move {
            queue.read(NSID, last, 1, IoBuf::heap(bytes as usize)).await.is_ok()
        });
        read == Some(true)
    }

    /// Returns the path that a device has while it is unplugged.
    pub(crate) fn aside(&self, device: usize) -> PathBuf {
        self.devices[device].with_extension("aside")
    }

    pub(crate) fn unplug(&self, device: usize) {
        fs::rename(&self.devices[device], self.aside(device)).expect("unplug device");
    }

    pub(crate) fn plug_in(&self, device: usize) {
        fs::rename(self.aside(device), &self.devices[device]).expect("plug in device");
    }

    /// Resizes the volume and waits until it is served with the new size.
    pub(crate) fn resize(&self, size_bytes: u64) -> Result<(), Status> {
        let health = volume(&self.member)?.health();
        update(&self.member, Volume { size_bytes, ..Volume::default() }, "size_bytes")?;
        self.wait_for(health);
        Ok(())
    }

    /// Connects to the volume, runs `work` on an I/O queue, and disconnects. Like Linux, reconnects and repeats the I/O
    /// if a stalled core closes the connection (PROTOCOL R9). Any other error fails the test.
    pub(crate) fn as_host<F: Future<Output = Result<(), HostError>> + 'static>(
        &mut self,
        work: impl FnOnce(Rc<IoQueue>) -> F + Copy + Send + 'static,
    ) {
        let portal = self.daemon().portals()[0];
        let completes = move |queue: Rc<IoQueue>| async move {
            match work(queue).await {
                Ok(()) => true,
                Err(HostError::ConnectionLost { .. }) => false,
                Err(error) => panic!("I/O failed: {error}"),
            }
        };
        while as_host_of(&self.subsystem, portal, completes) != Some(true) {
            self.daemon().log_line("core stalled");
        }
    }

    /// Writes `generation` to the test blocks and flushes.
    pub(crate) fn write(&mut self, generation: u8) {
        self.as_host(move |queue| async move { write_all(&queue, generation).await });
    }

    /// Asserts that the test blocks hold `generation`.
    pub(crate) fn check(&mut self, generation: u8) {
        self.as_host(move |queue| async move { check_all(&queue, generation).await });
    }
}
