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
