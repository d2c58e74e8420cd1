//! Tests that a panic on a data core aborts the process.

use std::process::Command;

use ashlar_reactor::{CoreId, Cores, CoresConfig};

const CHILD: &str = "ASHLAR_TEST_PANIC_CHILD";

#[test]
fn core_panic_aborts_process_with_message() {
    if std::env::var_os(CHILD).is_some() {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let reply = cores.handle().run_on(CoreId(0), || async { panic!("deliberate") });
        let _: Result<(), _> = reply.wait();
        // The reply fails just before the abort. Park so that the test cannot exit first.
        loop {
            std::thread::park();
        }
    }
    let test = "panic::core_panic_aborts_process_with_message";
    let output = Command::new(std::env::current_exe().expect("locate test binary"))
        .args(["--exact", test, "--nocapture"])
        .env(CHILD, "1")
        .output()
        .expect("run the child");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(stderr.contains("deliberate"), "{stderr}");
    assert!(stderr.contains("panicked; aborting the process"), "{stderr}");
}
