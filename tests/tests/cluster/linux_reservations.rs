//! Two Linux hosts fence each other with reservations across failovers.

use std::error::Error;
use std::time::Duration;

use ashlar_tests::command::wait_until;
use ashlar_tests::guest::{Guest, Kernel};

use crate::cluster::fixture::{Fixture, NAMES};

/// Measured from the start of a guest.
const GUEST_TIMEOUT: Duration = Duration::from_mins(8);

/// Starts a guest that runs the commands that the test sends it.
fn start_host(fixture: &Fixture, number: u8) -> Result<Guest, Box<dyn Error>> {
    let ports = fixture.portals.map(|portal| portal.port().to_string());
    Ok(Guest::builder(Kernel::V6_12, &format!("cluster-reservations-{number}"))
        .variable("PORTS", ports[..3].join(" "))
        .variable("NQN", fixture.subsystem())
        .variable("KEY", number)
        .script(include_str!("../linux_host/lib.sh"))
        .script(include_str!("reservations.sh"))
        .start()?)
}

/// Has a host run one step of its script, and waits until it asks for the next.
fn step(host: &mut Guest, name: &str) -> Result<(), Box<dyn Error>> {
    host.reply(name)?;
    host.next_request(GUEST_TIMEOUT)?;
    Ok(())
}

/// Kills the primary and restarts it after another node has taken over.
fn fail_over(fixture: &mut Fixture) -> Result<(), Box<dyn Error>> {
    let primary = fixture.primary();
    fixture.node(primary).crash()?;
    wait_until("another node is the primary", || {
        let name = fixture.volume()["primary_node"].clone();
        name.as_str().is_some_and(|name| !name.is_empty() && name != NAMES[primary])
    });
    fixture.node(primary).restart()?;
    fixture.wait_until_healthy();
    Ok(())
}

#[test]
#[ignore = "boots two guests and takes over a minute"]
fn linux_hosts_fence_each_other_across_failovers() -> Result<(), Box<dyn Error>> {
    let mut fixture = Fixture::start("3", &["--allow-any-host"]);
    let mut first = start_host(&fixture, 1)?;
    let mut second = start_host(&fixture, 2)?;
    first.next_request(GUEST_TIMEOUT)?;
    second.next_request(GUEST_TIMEOUT)?;
    step(&mut first, "acquire")?;
    step(&mut second, "is_fenced")?;
    let shown = fixture.run(&["volume", "show", "db"]);
    assert!(
        shown.contains("a5b1a1d0-0000-4000-8000-000000000001") && shown.contains("write exclusive"),
        "{shown}"
    );

    fail_over(&mut fixture)?;
    step(&mut second, "is_fenced")?;
    step(&mut first, "start_writer")?;
    step(&mut second, "preempt 1 2")?;
    step(&mut first, "was_preempted")?;
    step(&mut second, "holds")?;

    fail_over(&mut fixture)?;
    step(&mut first, "is_fenced")?;
    step(&mut second, "start_writer")?;
    step(&mut first, "preempt 2 1")?;
    step(&mut second, "was_preempted")?;

    fixture.restart()?;
    fixture.wait_until_healthy();
    step(&mut second, "is_fenced")?;
    step(&mut first, "holds")?;
    step(&mut first, "release_and_acquire")?;
    fixture.run(&["volume", "clear-reservation", "db", "--yes"]);
    assert!(fixture.volume()["reservation"].is_null());
    step(&mut second, "is_unfenced")?;

    for mut host in [first, second] {
        host.reply("finish")?;
        let report = host.finish(GUEST_TIMEOUT, |args| panic!("unexpected {args:?}"))?;
        assert!(report.passed("disconnects"), "{:?}", report.checks);
    }
    Ok(())
}
