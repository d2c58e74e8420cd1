//! NVMe/TCP with TLS between a Linux host and `ashlard` (NVME N23).

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_auth::{DhchapKey, TlsKey};
use ashlar_tests::command::{ashlar, succeed};
use ashlar_tests::guest::{Builder, Guest, Kernel};
use ashlar_tests::metrics;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::relay::Relay;

use crate::linux_fixture::{HOST_NQN, HostKeys, KeyFiles, create_volume, storage_configuration};

/// A run takes about a minute, and several times longer on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(15);

/// The bytes 0 to 47, for SHA-384.
const KEY_384: &str =
    "NVMeTLSkey-1:02:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vcSEgBQ==:";

type Outcome<T> = Result<T, Box<dyn Error>>;

/// A node with two portals, of which the second requires TLS. The first is reached through a recording relay.
struct Fixture {
    node: Node,
    /// The two portals and the metrics endpoint.
    ports: Vec<SocketAddr>,
    relay: Relay,
    subsystem: String,
    mechanism: Mechanism,
    keys: HostKeys,
}

/// How the host gets its TLS key.
#[derive(Clone, Copy)]
enum Mechanism {
    PreSharedKey,
    /// Secure concatenation, with DH-HMAC-CHAP keys.
    Concatenation,
}

impl Fixture {
    /// Starts a node whose host has no keys, and a guest that has each of `keys` in a variable.
    fn start(
        guest: Builder,
        mechanism: Mechanism,
        keys: &[(&str, String)],
        script: &str,
    ) -> Outcome<(Self, Guest)> {
        let ports = free_ports(3)?;
        let node = Node::start(&ports, |directory| {
            format!(
                "[[portal]]\nlisten = \"{}\"\n[[portal]]\nlisten = \"{}\"\nrequire_tls = true\n\
                 [metrics]\nlisten = \"{}\"\n{}",
                ports[0],
                ports[1],
                ports[2],
                storage_configuration(directory)
            )
        })?;
        succeed(&mut node.cli(&["cluster", "init"]));
        let subsystem = create_volume(&node, "db", &["--size", "16m", "--host", HOST_NQN]);
        let relay = Relay::recording(ports[0])?;
        let mut guest = guest
            .variable("PORT_A", relay.address().port())
            .variable("PORT_B", ports[1].port())
            .variable("NQN", &subsystem)
            .tls_tools()?
            .script(include_str!("linux_host/lib.sh"))
            .script(include_str!("linux_host/tls_lib.sh"));
        for (name, key) in keys {
            std::fs::write(node.directory().join(name), key)?;
            guest = guest.variable(name, key);
        }
        let keys = HostKeys::new(ports[0], &subsystem);
        Ok((Self { node, ports, relay, subsystem, mechanism, keys }, guest.script(script).start()?))
    }

    fn key_files(&self, name: &str) -> KeyFiles {
        let directory = self.node.directory();
        match self.mechanism {
            Mechanism::PreSharedKey => vec![("--tls-key-file", directory.join(name))],
            Mechanism::Concatenation => vec![
                ("--host-key-file", directory.join(name)),
                ("--controller-key-file", directory.join("CONTROLLER_KEY")),
            ],
        }
    }

    fn metric(&self, series: &str) -> String {
        let page = metrics::scrape(self.ports[2]).expect("scrape metrics");
        page.lines().find_map(|line| line.strip_prefix(series)).expect("series exists").trim().to_owned()
    }

    fn handle_request(&mut self, words: &[&str]) -> Outcome<String> {
        match words {
            ["keys", keys @ ..] => {
                let keys: Vec<KeyFiles> = keys.iter().map(|name| self.key_files(name)).collect();
                self.keys.accept(&self.node, &keys);
            }
            ["restart"] => self.node.crash_and_restart()?,
            ["count", reason] => {
                return Ok(
                    self.metric(&format!("ashlar_host_authentication_failures_total{{reason=\"{reason}\"}}"))
                );
            }
            other => return Err(format!("unknown request {other:?}").into()),
        }
        Ok("done".to_owned())
    }

    fn run(&mut self, guest: Guest) -> Outcome<()> {
        let report = guest.finish(TIMEOUT, |words| {
            self.handle_request(words).unwrap_or_else(|error| error.to_string().replace('\n', " | "))
        });
        let log = self.node.log();
        if report.is_err() {
            eprintln!("{log}");
        }
        let report = report?;
        assert!(report.passed("script is complete"));
        assert!(log.contains("host authentication failed") && !log.contains("NVMeTLSkey-1"), "{log}");
        assert!(self.relay.has_recorded(self.subsystem.as_bytes()), "traffic bypassed the relay");
        assert!(!self.relay.has_recorded(b"confidential"), "data was sent in plaintext");
        Ok(())
    }
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn tls_interoperates_with_linux() -> Outcome<()> {
    let generate = || TlsKey::generate().map(|key| key.expose_text());
    let keys = [("KEY", generate()?), ("NEW_KEY", generate()?), ("KEY_384", KEY_384.to_owned())];
    let guest = Guest::builder(Kernel::V6_12, "tls");
    let (mut fixture, guest) =
        Fixture::start(guest, Mechanism::PreSharedKey, &keys, include_str!("linux_host/tls.sh"))?;
    fixture.run(guest)?;

    // The guest cannot use SHA-384 (NVME N23).
    fixture.handle_request(&["keys", "KEY_384"])?;
    let mut verify = ashlar();
    verify.args(["io", "verify", "--length", "256k", "--yes", "--subsystem", &fixture.subsystem]);
    verify.args(["--host-nqn", HOST_NQN]);
    verify.args(["--address", &fixture.ports[1].to_string(), "--tls-key-file"]);
    succeed(verify.arg(fixture.node.directory().join("KEY_384")));
    Ok(fixture.node.stop()?)
}

#[test]
#[ignore = "make test-long: needs the newest kernel from Debian's backports"]
fn secure_concatenation_interoperates_with_linux() -> Outcome<()> {
    let generate = || DhchapKey::generate().map(|key| key.expose_text());
    let keys = [("KEY", generate()?), ("NEW_KEY", generate()?), ("CONTROLLER_KEY", generate()?)];
    let guest = Guest::builder(Kernel::Latest, "concatenation");
    let script = include_str!("linux_host/concatenation.sh");
    let (mut fixture, guest) = Fixture::start(guest, Mechanism::Concatenation, &keys, script)?;
    fixture.run(guest)?;
    Ok(fixture.node.stop()?)
}
