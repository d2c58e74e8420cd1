//! Interoperability with Linux NVMe/TCP hosts: discovery, I/O, file systems, namespace changes and multipath.

use std::error::Error;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use ashlar_tests::dissect::dissect;
use ashlar_tests::guest::{Guest, HOST_ADDRESS, Kernel, Report};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::relay::Relay;

/// A run takes one to two minutes, and several times longer on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(15);

const NQN: &str = "nqn.2014-08.io.ashlar:main";
const HIDDEN_NQN: &str = "nqn.2014-08.io.ashlar:hidden";
const HOST_NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:a5b1a1d0-0000-4000-8000-000000000001";
/// The smallest that mkfs.xfs accepts is 300 MiB.
const LARGE_BYTES: u64 = 320 << 20;

const SHELL_LIBRARY: &str = include_str!("linux_host/lib.sh");

/// The node's exports, which tests change while a host is connected.
struct Exports {
    portals: Vec<SocketAddr>,
    /// The advertised address of each portal.
    advertised: Vec<SocketAddr>,
    large_bytes: u64,
    third_namespace: bool,
}

impl Exports {
    fn configuration(&self, directory: &Path) -> String {
        let mut text = String::from("[metrics]\nenabled = false\n[cores]\ncount = 2\npin = false\n");
        for (number, (listen, advertise)) in self.portals.iter().zip(&self.advertised).enumerate() {
            let port = advertise.port();
            let discovery_only = number == 2;
            let _ = writeln!(
                text,
                "[[portal]]\nlisten = \"{listen}\"\nadvertise = \"{HOST_ADDRESS}:{port}\"\n\
                 discovery_only = {discovery_only}"
            );
        }
        let _ = writeln!(text, "[[subsystem]]\nnqn = \"{NQN}\"\nhosts = [\"{HOST_NQN}\"]");
        let raw = directory.join("namespace-4");
        let mut namespaces = vec![
            (1, 4096, format!("kind = \"memory\", size = \"{} B\"", self.large_bytes)),
            (2, 512, "kind = \"memory\", size = \"128 MiB\"".to_owned()),
            (
                4,
                4096,
                format!("kind = \"raw\", path = \"{}\", size = \"64 MiB\", create = true", raw.display()),
            ),
        ];
        if self.third_namespace {
            namespaces.push((3, 4096, "kind = \"memory\", size = \"16 MiB\"".to_owned()));
        }
        for (nsid, block_size, backend) in namespaces {
            let _ = writeln!(
                text,
                "[[subsystem.namespace]]\nnsid = {nsid}\nblock_size = {block_size}\nbackend = {{ {backend} }}"
            );
        }
        let _ = writeln!(
            text,
            "[[subsystem]]\nnqn = \"{HIDDEN_NQN}\"\nhosts = [\"nqn.2014-08.io.ashlar:someone-else\"]\n\
             [[subsystem.namespace]]\nnsid = 1\nbackend = {{ kind = \"null\", size = \"16 MiB\" }}"
        );
        text
    }
}

/// A node with a relay in front of its second portal.
struct Fixture {
    exports: Exports,
    node: Node,
    second_path: Relay,
}

impl Fixture {
    fn start() -> Result<Self, Box<dyn Error>> {
        let portals = free_ports(3)?;
        let second_path = Relay::to(portals[1])?;
        let advertised = vec![portals[0], second_path.address(), portals[2]];
        let exports = Exports {
            portals: portals.clone(),
            advertised,
            large_bytes: LARGE_BYTES,
            third_namespace: false,
        };
        let node = Node::start(&portals, |directory| exports.configuration(directory))?;
        Ok(Self { exports, node, second_path })
    }

    fn run_guest(&mut self, kernel: Kernel, name: &str, scripts: &[&str]) -> Result<Report, Box<dyn Error>> {
        let mut guest = Guest::builder(kernel, name)
            .variable("PORT_A", self.exports.advertised[0].port())
            .variable("PORT_B", self.exports.advertised[1].port())
            .variable("DISCOVERY_PORT", self.exports.advertised[2].port())
            .variable("NQN", NQN)
            .variable("HIDDEN_NQN", HIDDEN_NQN)
            .script(SHELL_LIBRARY);
        for script in scripts {
            guest = guest.script(script);
        }
        Ok(guest.start()?.finish(TIMEOUT, |words| self.handle_request(words))?)
    }

    /// Handles a guest request. Errors are returned to the guest, where they fail its check.
    fn handle_request(&mut self, words: &[&str]) -> String {
        let result = match words {
            ["resize", "1", bytes] => match bytes.parse() {
                Ok(bytes) => {
                    self.exports.large_bytes = bytes;
                    self.reload()
                }
                Err(error) => Err(format!("invalid size {bytes}: {error}")),
            },
            ["add", "3"] => {
                self.exports.third_namespace = true;
                self.reload()
            }
            ["remove", "3"] => {
                self.exports.third_namespace = false;
                self.reload()
            }
            ["cut"] => {
                self.second_path.cut();
                Ok(())
            }
            ["restore"] => {
                self.second_path.restore();
                Ok(())
            }
            ["restart"] => self.node.crash_and_restart().map_err(|error| error.to_string()),
            other => Err(format!("unknown request {other:?}")),
        };
        match result {
            Ok(()) => "done".to_owned(),
            Err(problem) => problem.replace('\n', " | "),
        }
    }

    fn reload(&mut self) -> Result<(), String> {
        let text = self.exports.configuration(self.node.directory());
        self.node.reload(&text).map_err(|error| error.to_string())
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
    let port = fixture.exports.portals[0].port();
    let guest = Guest::builder(Kernel::V6_12, "capture")
        .variable("PORT_A", port)
        .variable("NQN", NQN)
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
