//! Interoperability with Linux NVMe/TCP hosts: discovery, I/O, file systems, resizing and multipath.

use std::error::Error;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_tests::command::succeed;
use ashlar_tests::dissect::dissect;
use ashlar_tests::guest::{Guest, HOST_ADDRESS, Kernel, Report};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::relay::Relay;

use crate::linux_fixture::{HOST_NQN, create_volume, storage_configuration};

/// A run takes one to two minutes, and several times longer on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(15);

const SHELL_LIBRARY: &str = include_str!("linux_host/lib.sh");

/// A node with two I/O portals and a discovery portal, and a relay in front of the second.
struct Fixture {
    node: Node,
    /// The address under which each portal is reached.
    advertised: [SocketAddr; 3],
    second_path: Relay,
    /// The NQN of the volume `db`, which has 4096-byte blocks.
    subsystem: String,
}

impl Fixture {
    fn start() -> Result<Self, Box<dyn Error>> {
        let portals = free_ports(3)?;
        let second_path = Relay::to(portals[1])?;
        let advertised = [portals[0], second_path.address(), portals[2]];
        let node = Node::start(&portals, |directory| {
            let mut text = storage_configuration(directory) + "[metrics]\nenabled = false\n";
            for (number, (listen, advertise)) in portals.iter().zip(advertised).enumerate() {
                let port = advertise.port();
                let discovery_only = number == 2;
                let _ = writeln!(
                    text,
                    "[[portal]]\nlisten = \"{listen}\"\nadvertise = \"{HOST_ADDRESS}:{port}\"\n\
                     discovery_only = {discovery_only}"
                );
            }
            text
        })?;
        succeed(&mut node.cli(&["cluster", "init"]));
        // The smallest size that mkfs.xfs accepts is 300 MiB.
        let subsystem = create_volume(&node, "db", &["--size", "320m", "--host", HOST_NQN]);
        Ok(Self { node, advertised, second_path, subsystem })
    }

    fn run_guest(&mut self, kernel: Kernel, name: &str, scripts: &[&str]) -> Result<Report, Box<dyn Error>> {
        let small = ["--size", "128m", "--block-size", "512", "--host", HOST_NQN];
        let hidden = ["--size", "16m", "--host", "nqn.2014-08.io.ashlar:someone-else"];
        let mut guest = Guest::builder(kernel, name)
            .variable("PORT_A", self.advertised[0].port())
            .variable("PORT_B", self.advertised[1].port())
            .variable("DISCOVERY_PORT", self.advertised[2].port())
            .variable("NQN", &self.subsystem)
            .variable("SMALL_NQN", create_volume(&self.node, "small", &small))
            .variable("HIDDEN_NQN", create_volume(&self.node, "hidden", &hidden))
            .script(SHELL_LIBRARY)
            .script(include_str!("linux_host/two_volumes_lib.sh"));
        for script in scripts {
            guest = guest.script(script);
        }
        Ok(guest.start()?.finish(TIMEOUT, |words| self.handle_request(words))?)
    }

    /// Handles a guest request.
    fn handle_request(&mut self, words: &[&str]) -> String {
        match words {
            ["resize", bytes] => {
                succeed(&mut self.node.cli(&["volume", "resize", "db", bytes]));
            }
            ["cut"] => self.second_path.cut(),
            ["restore"] => self.second_path.restore(),
            ["restart"] => self.node.crash_and_restart().expect("restart node"),
            other => panic!("unknown request {other:?}"),
        }
        "done".to_owned()
    }
}

fn run_all_scripts(kernel: Kernel) -> Result<(), Box<dyn Error>> {
    let scripts = [
        include_str!("linux_host/discover.sh"),
        include_str!("linux_host/connect.sh"),
        include_str!("linux_host/identify.sh"),
        include_str!("linux_host/device.sh"),
        include_str!("linux_host/files.sh"),
        include_str!("linux_host/changes.sh"),
        include_str!("linux_host/paths.sh"),
        include_str!("linux_host/compare.sh"),
    ];
    let mut fixture = Fixture::start()?;
    let report = fixture.run_guest(kernel, "host", &scripts)?;
    for last in [
        "discovery accepts an unknown host",
        "disconnects with queue size 1024",
        "disconnects after identify",
        "disconnects after the device",
        "disconnects after fsck",
        "disconnects after changes",
        "disconnects both paths",
        "disconnects after connect-all",
        "disconnects from the kernel",
    ] {
        assert!(report.passed(last), "'{last}' did not run: {:?}", report.checks);
    }
    fixture.node.stop()?;
    Ok(())
}

/// PDU types (NVMe-TCP 1.0 §3.6.2.1): everything but terminations.
const PDU_TYPES: [u8; 7] = [0, 1, 4, 5, 6, 7, 9];

#[test]
#[ignore = "make test-long: boots a guest"]
fn wireshark_dissects_all_traffic_without_errors() -> Result<(), Box<dyn Error>> {
    let fixture = Fixture::start()?;
    let port = fixture.advertised[0].port();
    let guest = Guest::builder(Kernel::V6_12, "capture")
        .variable("PORT_A", port)
        .variable("NQN", &fixture.subsystem)
        .script(SHELL_LIBRARY)
        .script(include_str!("linux_host/capture.sh"))
        .capture()
        .start()?;
    let capture = guest.capture_path();
    let report = guest.finish(TIMEOUT, |_| String::new())?;
    assert!(report.passed("disconnects after the capture"), "{:?}", report.checks);
    let dissection = dissect(&capture, port)?;
    assert!(dissection.bad_frames.is_empty(), "{}", dissection.bad_frames.join("\n"));
    assert_eq!(dissection.pdu_types.iter().copied().collect::<Vec<_>>(), PDU_TYPES);
    assert!(dissection.good_header_digests > 50 && dissection.good_data_digests > 10, "{dissection:?}");
    Ok(())
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn linux_6_1_host_interoperates() -> Result<(), Box<dyn Error>> {
    run_all_scripts(Kernel::V6_1)
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn linux_6_12_host_interoperates() -> Result<(), Box<dyn Error>> {
    run_all_scripts(Kernel::V6_12)
}
