//! Runs what `make bench DEVICES=...` runs, on loop devices in a guest that has md and nvmet.

use std::error::Error;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::guest::{Guest, Kernel};

/// A run takes a few minutes, and several times longer on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(40);
/// For the binaries, the daemon's default buffers and the contents of the devices.
const MEMORY_MIB: u32 = 4096;

#[test]
#[ignore = "make test-long: runs the daemon under emulation, with no other test beside it"]
fn reports_run_on_blank_devices_only_and_leave_nothing_behind() -> Result<(), Box<dyn Error>> {
    let guest = Guest::builder(Kernel::V6_12, "bench-devices")
        .memory_mib(MEMORY_MIB)
        .program(&built::binary("ashlard")?)
        .program(&built::binary("ashlar")?)
        .mdadm()?
        .file("bench/lib.sh", include_bytes!("../benches/stacks/lib.sh"))
        .file("bench/devices.sh", include_bytes!("../benches/stacks/devices.sh"))
        .script(include_str!("bench_devices.sh"))
        .start()?;
    let report = guest.finish(TIMEOUT, |_| String::new())?;
    assert!(report.passed("the complete run leaves nothing behind"), "{:?}", report.checks);
    Ok(())
}
