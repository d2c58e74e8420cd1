//! DH-HMAC-CHAP between a Linux host and `ashlard`, and between `ashlar` and Linux's target (NVME N19 to N21).

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::guest::{Guest, Kernel};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::{built, metrics};

use crate::linux_fixture::{HOST_NQN, HostKeys, KeyFiles, create_volume, storage_configuration};

/// A run takes up to a few minutes, and several times longer on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(15);

/// The port of Linux's target inside the guest.
const NVMET_PORT: u16 = 4420;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Executes the guest's requests. Keys are stored in the node's directory, as `NAME.host` and `NAME.controller`.
struct Fixture {
    node: Node,
    /// The configuration, without `[dhchap]`.
    base: String,
    /// The NQN of the volume, and of the subsystem of Linux's target.
    subsystem: String,
    keys: HostKeys,
    metrics: SocketAddr,
    nvmet: SocketAddr,
    ashlar: PathBuf,
}

impl Fixture {
    fn handle_request(&mut self, words: &[&str]) -> Outcome<String> {
        match words {
            ["store", name, key] => std::fs::write(self.node.directory().join(name), key)?,
            ["configure", hash, group, keys @ ..] => self.configure(hash, group, keys)?,
            ["initiator", host, controller @ ..] => self.run_initiator(host, controller.first().copied())?,
            ["count", "successes"] => return self.metric("ashlar_host_authentications_total"),
            ["count", reason] => {
                return self
                    .metric(&format!("ashlar_host_authentication_failures_total{{reason=\"{reason}\"}}"));
            }
            other => return Err(format!("unknown request {other:?}").into()),
        }
        Ok("done".to_owned())
    }

    fn key_file(&self, name: &str, role: &str) -> PathBuf {
        self.node.directory().join(format!("{name}.{role}"))
    }

    fn metric(&self, series: &str) -> Outcome<String> {
        let page = metrics::scrape(self.metrics)?;
        let value = page.lines().find_map(|line| line.strip_prefix(series));
        Ok(value.ok_or_else(|| format!("no metric {series}"))?.trim().to_owned())
    }

    fn key_files(&self, name: &str) -> KeyFiles {
        vec![
            ("--host-key-file", self.key_file(name, "host")),
            ("--controller-key-file", self.key_file(name, "controller")),
        ]
    }

    fn configure(&mut self, hash: &str, group: &str, keys: &[&str]) -> Outcome<()> {
        let reloads = "ashlar_config_reloads_total{result=\"applied\"}";
        let before = self.metric(reloads)?;
        self.node
            .reload(&format!("{}[dhchap]\nhashes = [{hash:?}]\ndh_groups = [{group:?}]\n", self.base))?;
        wait_until("the configuration is applied", || {
            self.metric(reloads).is_ok_and(|count| count != before)
        });
        let keys: Vec<KeyFiles> = keys.iter().map(|name| self.key_files(name)).collect();
        self.keys.accept(&self.node, &keys);
        Ok(())
    }

    fn run_initiator(&self, host: &str, controller: Option<&str>) -> Outcome<()> {
        let mut command = Command::new(&self.ashlar);
        command.args(["io", "verify", "--length", "256k", "--yes", "--timeout", "2m"]);
        command.args(["--address", &self.nvmet.to_string(), "--subsystem", &self.subsystem]);
        command.args(["--host-nqn", HOST_NQN]);
        command.arg("--dhchap-key-file").arg(self.key_file(host, "host"));
        if let Some(controller) = controller {
            command.arg("--dhchap-controller-key-file").arg(self.key_file(controller, "controller"));
        }
        let output = command.output()?;
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into()) }
    }
}

/// Runs the script with the given pairs of hash function and DH group. Successive pairs use different key transforms.
fn run(name: &str, algorithms: &[(&str, &str)]) -> Outcome<()> {
    let [portal, metrics] = free_ports(2)?[..] else { return Err("expected two ports".into()) };
    let mut base = String::new();
    let node = Node::start(&[portal], |directory| {
        base = format!(
            "[metrics]\nlisten = \"{metrics}\"\n[[portal]]\nlisten = \"{portal}\"\n{}authenticate_discovery = true\n",
            storage_configuration(directory)
        );
        base.clone()
    })?;
    succeed(&mut node.cli(&["cluster", "init"]));
    let subsystem =
        create_volume(&node, "db", &["--size", "16m", "--host", HOST_NQN, "--require", "authentication"]);
    let cases = algorithms.iter().zip((0..4).cycle());
    let cases: Vec<_> =
        cases.map(|((hash, group), transform)| format!("{hash}:{group}:{transform}")).collect();
    let guest = Guest::builder(Kernel::V6_12, name)
        .variable("PORT_A", portal.port())
        .variable("NVMET_PORT", NVMET_PORT)
        .variable("NQN", &subsystem)
        .variable("CASES", cases.join(" "))
        .script(include_str!("linux_host/lib.sh"))
        .script(include_str!("linux_host/authentication.sh"))
        .forward(NVMET_PORT)
        .start()?;
    let nvmet = guest.address_of(NVMET_PORT).ok_or("the port is not forwarded")?;
    let keys = HostKeys::new(portal, &subsystem);
    let mut fixture =
        Fixture { node, base, subsystem, keys, metrics, nvmet, ashlar: built::binary("ashlar")? };
    let report = guest.finish(TIMEOUT, |words| {
        fixture.handle_request(words).unwrap_or_else(|error| error.to_string().replace('\n', " | "))
    })?;
    assert!(report.passed("initiator notices a wrong controller key"), "{:?}", report.checks);
    let log = fixture.node.log();
    assert!(log.contains("host authentication failed") && !log.contains("DHHC-1"), "{log}");
    Ok(fixture.node.stop()?)
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn authentication_interoperates_with_linux() -> Outcome<()> {
    let algorithms =
        [("sha512", "ffdhe3072"), ("sha384", "null"), ("sha512", "null"), ("sha256", "ffdhe2048")];
    run("authentication", &algorithms)
}

#[test]
#[ignore = "make test-long: the large groups are slow under emulation"]
fn every_hash_and_group_interoperates_with_linux() -> Outcome<()> {
    let groups = ["ffdhe8192", "ffdhe6144", "ffdhe4096", "ffdhe3072", "ffdhe2048", "null"];
    let pairs = groups.map(|group| ["sha256", "sha384", "sha512"].map(|hash| (hash, group)));
    run("authentication-all", pairs.as_flattened())
}
