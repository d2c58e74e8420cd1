//! Self-tests of the guest harness, to distinguish harness failures from product failures.

use std::time::Duration;

use ashlar_tests::guest::{Guest, GuestError, Kernel};

/// A boot takes about ten seconds; a busy machine may need many times that.
const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
#[ignore = "make test-long: boots a guest"]
fn script_failure_reports_its_output() -> Result<(), GuestError> {
    let guest = Guest::builder(Kernel::V6_1, "failing").script("echo before; check 'truth' false").start()?;
    let error = guest.finish(TIMEOUT, |_| String::new()).expect_err("the check fails");
    let text = error.to_string();
    assert!(text.contains("before") && text.contains("NOT OK: truth"), "{text}");
    Ok(())
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn kernel_panic_reports_the_kernel_log() -> Result<(), GuestError> {
    let guest = Guest::builder(Kernel::V6_1, "panic").script("echo c > /proc/sysrq-trigger").start()?;
    let error = guest.finish(TIMEOUT, |_| String::new()).expect_err("nothing runs after a panic");
    assert!(error.to_string().contains("Kernel panic"), "{error}");
    Ok(())
}

/// Linux patches its code whenever a static key changes, for example after its first TCP connection.
#[test]
#[ignore = "make test-long: boots a guest"]
fn kernel_patches_code_that_another_cpu_is_running() -> Result<(), GuestError> {
    let script = r"
        taskset 2 sh -c 'while true; do usleep 1; done' &
        taskset -p 1 $$
        for round in $(seq 2000); do
            echo $((round % 2)) > /proc/sys/kernel/sched_schedstats
        done
        check 'the other CPU was busy' kill $!
    ";
    let guest = Guest::builder(Kernel::V6_12, "patching").script(script).start()?;
    guest.finish(TIMEOUT, |_| String::new()).map(drop)
}
