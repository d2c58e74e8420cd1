//! A Linux host with ext4 is told of writes that may be lost, unless it has rebooted (PROTOCOL R37). It
//! attaches the volume `db`, and connects to the volume `plain` with nvme-cli.

use std::error::Error;
use std::fs;
use std::process::Command;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, device};
use ashlar_tests::command::succeed;
use ashlar_tests::guest::{Guest, Kernel};
use ashlar_tests::ports::free_ports;

use super::linux_paths::node;

/// A boot takes about a minute, and several times longer on a loaded machine.
const GUEST_TIMEOUT: Duration = Duration::from_mins(12);

const SUBSYSTEM_PREFIX: &str = "nqn.2026-01.io.ashlar:";

fn boot(name: &str, credential: &str, script: &str) -> Result<Guest, Box<dyn Error>> {
    let guest = Guest::builder(Kernel::V6_12, name)
        .program(&built::binary("ashlar")?)
        .file("etc/admin.json", credential.as_bytes())
        .script(include_str!("../linux_host/lib.sh"))
        .script(include_str!("write_loss.sh"))
        .script(script);
    Ok(guest.start()?)
}

/// Kills the node, and gives its device file another cache ID, as a reboot of its machine does.
fn cut_power(cluster: &mut Cluster) -> Result<(), Box<dyn Error>> {
    let node = &mut cluster.nodes[0];
    node.crash()?;
    let device = device(node.directory());
    let copy = device.with_extension("copy");
    succeed(Command::new("cp").arg("--sparse=always").args([&device, &copy]));
    Ok(fs::rename(copy, device)?)
}

fn start(cluster: &mut Cluster) -> Result<(), Box<dyn Error>> {
    cluster.nodes[0].restart()?;
    cluster.wait_until_healthy("db");
    cluster.wait_until_healthy("plain");
    Ok(())
}

fn count_loss_events(cluster: &Cluster) -> usize {
    cluster.run(&["events", "-n", "1000"]).matches("may have lost unflushed writes").count()
}

#[test]
#[ignore = "make test-long: boots two Linux guests"]
fn fsync_fails_after_a_loss_unless_the_host_has_rebooted() -> Result<(), Box<dyn Error>> {
    let ports = free_ports(4)?;
    let mut cluster = Cluster::form(vec![node(0, &ports)]);
    cluster.run(&["volume", "create", "plain", "--size", "32m", "--replicas", "1", "--allow-any-host"]);
    let connect = cluster.run(&["volume", "connect", "plain"]);
    let (_, volume) = connect.split_once(SUBSYSTEM_PREFIX).ok_or("no subsystem NQN")?;
    let volume = volume.split_whitespace().next().ok_or("no subsystem NQN")?;
    let settings = format!("NQN={SUBSYSTEM_PREFIX}{volume} PORT_A={}", ports[0].port());
    cluster.run(&["volume", "create", "db", "--size", "32m", "--replicas", "1"]);
    let path = cluster.nodes[0].directory().join("admin.json");
    succeed(cluster.command(&["credential", "create", "admin", "--role", "admin"]).arg(&path));
    let credential = fs::read_to_string(path)?.replace("127.0.0.1", "10.0.2.2");

    let mut guest = boot("write-loss", &credential, &format!("{settings}; outlive_the_node"))?;
    let first_boot = loop {
        let request = guest.next_request(GUEST_TIMEOUT)?;
        match request.words()[..] {
            ["stop"] => cluster.nodes[0].stop()?,
            ["cut-power"] => cut_power(&mut cluster)?,
            ["done", "0", archive, host_id] => break (archive.to_owned(), host_id.to_owned()),
            _ => panic!("unexpected {request:?}"),
        }
        start(&mut cluster)?;
        guest.reply("done")?;
    };
    assert_eq!(count_loss_events(&cluster), 2);

    drop(guest);
    cut_power(&mut cluster)?;
    start(&mut cluster)?;
    assert_eq!(count_loss_events(&cluster), 4);
    let (archive, host_id) = first_boot;
    let guest = boot(
        "write-loss-reboot",
        &credential,
        &format!("{settings}; reboot_with_the_node {archive} {host_id}"),
    )?;
    let report = guest.finish(GUEST_TIMEOUT, |args| panic!("unexpected {args:?}"))?;
    assert!(report.passed("the kernel has seen no error"), "{:?}", report.checks);
    Ok(())
}
