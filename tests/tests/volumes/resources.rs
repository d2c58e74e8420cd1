//! A node that runs out of file descriptors says so, and keeps its devices (CONTROL C16).

use std::fs;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::volumes::fixture::{Mirror, POOLS, succeed, wait_until};

#[test]
fn lack_of_file_descriptors_detaches_no_device() {
    let mut mirror = Mirror::start();
    mirror.wait_for("HEALTHY");
    succeed(&mut mirror.verify(&["--phase", "write"]));
    let pid = Pid::from_raw(mirror.node.pid().cast_signed());
    let exhausted = Rlimit { current: Some(0), ..getrlimit(Resource::Nofile) };
    let original = prlimit(pid, Resource::Nofile, exhausted).expect("lower the limit");
    wait_until("the shortage is logged", || mirror.node.log().contains("out of file descriptors"));
    // A real failure is still detected, which also shows that the other device has been checked.
    let device = mirror.device(POOLS[1]);
    fs::rename(&device, device.with_extension("aside")).expect("unplug device");
    wait_until("the failure is detected", || mirror.node.log().contains("deleted or moved"));
    fs::rename(device.with_extension("aside"), &device).expect("plug in device");
    prlimit(pid, Resource::Nofile, original).expect("restore the limit");
    let check = || mirror.node.cli(&["cluster", "check"]).output().expect("run command").stdout;
    wait_until("the API reports it", || String::from_utf8_lossy(&check()).contains("NodeResourcesLow"));
    mirror.wait_for("HEALTHY");
    let log = mirror.node.log();
    assert_eq!(log.matches("device failed").count(), 1, "{log}");
    succeed(&mut mirror.verify(&["--phase", "check"]));
    mirror.stop_and_check();
}
