//! A Linux multipath host verifies its data while nodes with default settings fail one after another.

use std::error::Error;
use std::time::Duration;

use ashlar_tests::cluster::node_with_defaults;
use ashlar_tests::guest::{Guest, Kernel};
use ashlar_tests::node::NodeError;

use crate::cluster::fixture::{Fixture, NAMES};

/// All faults take about two minutes, and several times longer on a loaded machine.
const GUEST_TIMEOUT: Duration = Duration::from_mins(12);

const SHELL_LIBRARIES: [&str; 2] = [include_str!("../linux_host/lib.sh"), include_str!("../volumes/lib.sh")];

/// Injects the fault requested by the guest and waits for recovery.
fn inject_fault(fixture: &mut Fixture, args: &[&str]) -> Result<(), NodeError> {
    let primary = fixture.primary();
    match args {
        // The volume fails over in the meantime.
        ["kill", "primary"] => fixture.node(primary).crash_and_restart()?,
        ["kill", "replica"] => fixture.node((primary + 1) % 3).crash_and_restart()?,
        ["stop", "primary"] => {
            fixture.node(primary).stop()?;
            fixture.node(primary).restart()?;
        }
        ["suspend", "primary"] => fixture.node(primary).suspend_for(Duration::from_secs(5))?,
        ["replace", "primary"] => fixture.replace(primary),
        ["move"] => {
            fixture.run(&["volume", "move", "db", NAMES[3]]);
        }
        ["restart", "all"] => fixture.restart()?,
        other => panic!("unexpected {other:?}"),
    }
    fixture.wait_until_healthy();
    Ok(())
}

#[test]
fn linux_host_verifies_data_across_a_failover() -> Result<(), Box<dyn Error>> {
    fail_over("cluster-failover", "")
}

#[test]
#[ignore = "make test-long: takes two minutes"]
fn linux_host_verifies_data_across_node_failures() -> Result<(), Box<dyn Error>> {
    fail_over("cluster-failovers", include_str!("more_failovers.sh"))
}

/// Kills the primary under a guest's I/O, and then runs the shell commands `more_faults` in the guest.
fn fail_over(guest_name: &str, more_faults: &str) -> Result<(), Box<dyn Error>> {
    let mut fixture = Fixture::start_with("3", &["--allow-any-host"], node_with_defaults);
    // XFS requires at least 300 MB.
    fixture.run(&["volume", "resize", "db", "384m"]);
    let [ports @ .., new_port] = fixture.portals.map(|portal| portal.port().to_string());
    let guest = Guest::builder(Kernel::V6_12, guest_name)
        .variable("PORTS", ports.join(" "))
        .variable("NEW_PORT", new_port)
        .variable("NQN", fixture.subsystem())
        .script(SHELL_LIBRARIES[0])
        .script(SHELL_LIBRARIES[1])
        .script(include_str!("failover.sh"))
        .script(more_faults)
        .script(r#"check "disconnects after all faults" detach"#)
        .start()?;
    let report = guest.finish(GUEST_TIMEOUT, |args| match args {
        ["pause", fault @ .., ms] => {
            println!("longest write while nodes failed ({}): {ms} ms", fault.join(" "));
            "noted".to_owned()
        }
        args => match inject_fault(&mut fixture, args) {
            Ok(()) => "done".to_owned(),
            Err(error) => error.to_string().replace('\n', " | "),
        },
    })?;
    assert!(report.passed("disconnects after all faults"), "{:?}", report.checks);
    Ok(fixture.stop()?)
}
