//! Runs the reactor's test suite on the oldest supported kernel.

use std::error::Error;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::guest::{Guest, Kernel};

/// The tests take seconds natively, but minutes under emulation on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(8);

/// A program that does not depend on the kernel, and would use up the timeout under emulation.
const MODEL_CHECK: &str = "wakeups-";
/// Tests of which the same is true.
const SIMULATIONS: &str = "balancer::scenarios";

/// Creates an ext4 file system, because tmpfs in Linux 6.1 does not support direct I/O.
const DISK: &str = r#"
modprobe brd rd_nr=1 rd_size=262144
check "file system" mkfs.ext4 -q /dev/ram0
mount -t ext4 /dev/ram0 /mnt
export TMPDIR=/mnt RUST_BACKTRACE=1
# Provide CARGO_TARGET_TMPDIR at the path compiled into the tests.
mkdir -p "${CARGO_TMP%/*}"
ln -s /mnt "$CARGO_TMP"
cd /mnt
"#;

#[test]
#[ignore = "make test-long: a second kernel"]
fn reactor_tests_pass_on_linux_6_1() -> Result<(), Box<dyn Error>> {
    let programs = built::test_binaries("ashlar-reactor")?;
    let mut guest = Guest::builder(Kernel::V6_1, "reactor")
        .variable("CARGO_TMP", env!("CARGO_TARGET_TMPDIR"))
        .script(DISK);
    let mut checks = Vec::new();
    for program in programs {
        let name = program.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if name.starts_with(MODEL_CHECK) {
            continue;
        }
        // Unit tests keep their files beside their program.
        let script = format!(
            "cp /usr/bin/{name} program\ncheck '{name}' ./program --test-threads 2 --skip {SIMULATIONS}"
        );
        guest = guest.script(&script).program(&program);
        checks.push(name);
    }
    let report = guest.start()?.finish(TIMEOUT, |_| String::new())?;
    for check in &checks {
        assert!(report.passed(check), "{check} did not run: {report:?}");
    }
    Ok(())
}
