//! A Linux host verifies its data on a mirrored volume across daemon crashes, disk removal and full file systems.

use std::error::Error;
use std::fs::File;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::guest::{Guest, Kernel};
use ashlar_tests::replicas::EXTENT_BYTES;

use crate::volumes::fixture::{EXTENTS, Mirror, POOLS, assert_intact_and_identical, wait_until};

/// A run takes about a minute, and several times longer on a loaded machine.
const GUEST_TIMEOUT: Duration = Duration::from_mins(12);

/// Writes to wait for before a kill, so that it interrupts active I/O.
const WRITES_BEFORE_KILL: f64 = 150.0;

/// The minimum device size.
const DISK_BYTES: u64 = 1 << 30;

const SHELL_LIBRARIES: [&str; 2] = [include_str!("../linux_host/lib.sh"), include_str!("lib.sh")];

#[test]
#[ignore = "make test-long: make test kills nodes of a cluster under a Linux host"]
fn linux_verifies_its_data_while_the_node_is_killed_twice() -> Result<(), Box<dyn Error>> {
    let mut mirror = Mirror::start();
    let guest = Guest::builder(Kernel::V6_1, "volume-kills")
        .variable("PORT_A", mirror.portal.port())
        .variable("NQN", &mirror.subsystem)
        .script(SHELL_LIBRARIES[0])
        .script(SHELL_LIBRARIES[1])
        .script(include_str!("crashes.sh"))
        .start()?;
    let report = guest.finish(GUEST_TIMEOUT, |words| match words {
        ["kill"] => {
            wait_until("the host writes", || mirror.writes() >= WRITES_BEFORE_KILL);
            match mirror.node.crash_and_restart() {
                Ok(()) => "killed".to_owned(),
                Err(error) => error.to_string().replace('\n', " | "),
            }
        }
        other => panic!("unexpected {other:?}"),
    })?;
    assert!(report.passed("disconnects after the kills"), "{:?}", report.checks);
    mirror.stop_and_check();
    Ok(())
}

/// Returns the configuration for a node inside the guest, with one pool and device per replica.
fn configuration_in_guest(devices: [&str; 2], state: &str) -> String {
    let mut text = String::from(
        "[cores]\ncount = 1\npin = false\nspin_us = 0\n[buffers]\nblocks = 256\n[[portal]]\nlisten = \"127.0.0.1\"\n",
    );
    text += &format!("[state]\ndirectory = \"{state}\"\n");
    for (pool, device) in POOLS.iter().zip(devices) {
        text += &format!("[[pool]]\nname = \"{pool}\"\n[[device]]\npath = \"{device}\"\npool = \"{pool}\"\n");
    }
    text + "[cluster]\nlisten = \"127.0.0.1\"\nname = \"guest\"\n" + NO_GRAY_FAILURE_DETECTION
}

#[test]
#[ignore = "make test-long: runs the daemon under emulation, with no other test beside it"]
fn linux_verifies_its_data_while_a_disk_is_pulled_out_and_file_systems_fill_up() -> Result<(), Box<dyn Error>>
{
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let disks = POOLS.map(|pool| directory.path().join(pool));
    let disks_settings = configuration_in_guest(["/dev/nvme0n1", "/dev/nvme1n1"], "/run/ashlar-disks");
    let files_settings = configuration_in_guest(["/srv/0/device", "/srv/1/device"], "/run/ashlar-files");
    let mut guest = Guest::builder(Kernel::V6_12, "volume-devices")
        .variable("VOLUME_BYTES", EXTENTS * EXTENT_BYTES)
        .file("etc/disks.toml", disks_settings.as_bytes())
        .file("etc/full.toml", files_settings.as_bytes())
        .program(&built::binary("ashlard")?)
        .program(&built::binary("ashlar")?)
        .script(SHELL_LIBRARIES[0])
        .script(SHELL_LIBRARIES[1])
        .script(include_str!("removal.sh"))
        .script(include_str!("full.sh"));
    for disk in &disks {
        File::create(disk)?.set_len(DISK_BYTES)?;
        guest = guest.disk(disk);
    }
    let mut volume = None;
    let report = guest.start()?.finish(GUEST_TIMEOUT, |words| match words {
        ["volume", id] => {
            volume = Some((*id).to_owned());
            "done".to_owned()
        }
        other => panic!("unexpected {other:?}"),
    })?;
    assert!(report.passed("the node on files exits cleanly"), "{:?}", report.checks);
    assert_intact_and_identical(&disks, &volume.ok_or("the guest did not report the volume ID")?, EXTENTS);
    Ok(())
}
