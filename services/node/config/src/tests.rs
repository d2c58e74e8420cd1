//! Tests of configuration parsing and error messages.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use ashlar_io::LinkSecurity;
use ashlar_reactor::Threads;

use super::*;

const PORTAL: &str = "[[portal]]\nlisten = \"127.0.0.1:4420\"\n";

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(Path::new("a.toml"), text, &Machine::with_cpus(vec![0, 1, 2, 6]))
}

fn config(text: &str) -> Config {
    parse(text).expect("a valid configuration")
}

/// Returns the full error message for an invalid configuration.
fn error_message(text: &str) -> String {
    parse(text).expect_err("an invalid configuration").to_string()
}

/// Returns the error message for `text` appended to a portal table, so that it starts on line 3.
fn error_after_portal(text: &str) -> String {
    error_message(&format!("{PORTAL}{text}"))
}

#[test]
fn example_is_valid() {
    let config = config(EXAMPLE);
    assert_eq!(config.portals.len(), 2);
    // The commented-out cluster example must also be a complete, valid configuration.
    let node = EXAMPLE.lines().skip_while(|line| *line != "# [[portal]]");
    let node: Vec<&str> = node.map(|line| line.trim_start_matches('#').trim_start()).collect();
    let node = self::config(&node.join("\n"));
    assert!(node.cluster.name.is_some() && !node.cluster.topology.is_empty());
    assert_eq!(node.portals.len(), 1);
    assert_eq!(node.pools.len(), 1);
}

#[test]
fn everything_has_a_default() {
    let config = config("");
    assert_eq!(config.cores.cpus, [Some(0), Some(1), Some(2), Some(6)]);
    assert_eq!(config.cores.spin, Duration::from_micros(50));
    assert_eq!(config.cores.buffers, ashlar_reactor::BufferCounts::default());
    assert_eq!(config.log, LogSettings { level: LogLevel::Info, format: LogFormat::Text });
    assert_eq!(config.metrics, "127.0.0.1:9420".parse().ok());
    assert_eq!(config.cluster.listen[0].to_string(), "127.0.0.1:4421");
}

#[test]
fn parses_cores_buffers_log_metrics_and_portals() {
    let config = config(
        r#"
        [cores]
        cpus = [6, 1]
        spin_us = 0
        [buffers]
        blocks = 100
        capsules = 200
        slices = 300
        [log]
        level = "debug"
        format = "json"
        [metrics]
        enabled = false
        [[portal]]
        listen = "0.0.0.0"
        advertise = "192.0.2.1"
        [[portal]]
        listen = "::1"
        discovery_only = true
        require_tls = true
        "#,
    );
    assert_eq!(config.cores.cpus, [Some(6), Some(1)]);
    assert_eq!(config.cores.spin, Duration::ZERO);
    let buffers = config.cores.buffers;
    assert_eq!(buffers.blocks, 100);
    assert_eq!(buffers.capsules, 200);
    assert_eq!(buffers.slices, 300);
    assert_eq!(config.log, LogSettings { level: LogLevel::Debug, format: LogFormat::Json });
    assert_eq!(config.metrics, None);
    let address = |text: &str| text.parse::<SocketAddr>().expect("parse address");
    assert_eq!(
        config.portals,
        [
            PortalSettings {
                listen: address("0.0.0.0:4420"),
                advertise: Some(address("192.0.2.1:4420")),
                discovery_only: false,
                require_tls: false
            },
            PortalSettings {
                listen: address("[::1]:8009"),
                advertise: None,
                discovery_only: true,
                require_tls: true
            },
        ]
    );
}

#[test]
fn threads_follow_the_load_unless_their_number_is_set() {
    assert_eq!(config(PORTAL).cores.threads, Threads::Balanced);
    assert_eq!(config(&format!("{PORTAL}[cores]\nthreads = 4\n")).cores.threads, Threads::Fixed(4));
}

#[test]
fn only_a_list_of_cpus_confines_the_threads() {
    assert!(config(&format!("{PORTAL}[cores]\ncpus = [1]\n")).cores.is_confined);
    assert!(!config(&format!("{PORTAL}[cores]\ncount = 1\n")).cores.is_confined);
}

#[test]
fn unpinned_cores_may_outnumber_cpus() {
    let config = config(&format!("{PORTAL}[cores]\ncount = 9\npin = false\n"));
    assert_eq!(config.cores.cpus, [None; 9]);
}

#[test]
fn syntax_error_reports_line() {
    assert_eq!(error_message("[cores]\ncount = = 1\n"), "a.toml:2: extra `=`, expected nothing");
    assert_eq!(error_message("[cores]\ncount = 1\ncount = 2\n"), "a.toml:3: duplicate key");
}

#[test]
fn unknown_key_reports_line_and_valid_keys() {
    for (text, message) in [
        (
            "x = 1\n",
            "a.toml:1: x: unknown key; expected one of `cores`, `buffers`, `log`, `metrics`, `traces`, `state`, \
             `scrub`, `rebuild`, `snapshots`, `encryption`, `dhchap`, `cluster`, `pool`, \
             `device`, `portal`",
        ),
        (
            "[cores]\n\nspin = 1\n",
            "a.toml:3: cores.spin: unknown key; expected one of `cpus`, `count`, `pin`, `threads`, `spin_us`",
        ),
        (
            "[[portal]]\nlisten = \"::\"\nport = 1\n",
            "a.toml:3: portal.port: unknown key; expected one of `listen`, `advertise`, `discovery_only`, \
             `require_tls`",
        ),
    ] {
        assert_eq!(error_message(text), message);
    }
}

#[test]
fn type_error_reports_key_and_expected_type() {
    for (text, message) in [
        (
            "[cores]\ncount = \"2\"\n",
            "a.toml:2: cores.count: invalid type: string \"2\", expected an integer",
        ),
        ("[portal]\nlisten = \"::\"\n", "a.toml:1: portal: invalid type: table, expected an array"),
        ("[[cores]]\n", "a.toml:1: cores: [[cores]] is invalid; expected a single [cores] table"),
        ("cores = 3\n", "a.toml:1: cores: invalid type: integer `3`, expected a table"),
        (
            "[log]\nlevel = \"loud\"\n",
            "a.toml:2: log.level: unknown variant `loud`, expected one of `error`, `warn`, `info`, \
             `debug`, `trace`",
        ),
        (
            "[log]\nformat = \"xml\"\n",
            "a.toml:2: log.format: unknown variant `xml`, expected `text` or `json`",
        ),
        ("\n[[pool]]\nclass = \"a\"\n", "a.toml:2: pool: missing key `name`"),
    ] {
        assert_eq!(error_message(text), message);
    }
}

#[test]
fn validates_cluster_table() {
    let cluster = |keys: &str| config(&format!("{PORTAL}[cluster]\n{keys}")).cluster;
    let settings = cluster("listen = \"127.0.0.1\"\nname = \"a\"\ntopology = { zone = \"z\" }\n");
    assert_eq!(settings.advertised(&settings.listen), ["127.0.0.1:4421"]);
    assert_eq!(settings.data, LinkSecurity::Encrypted, "loopback is no exception");
    assert_eq!(settings.topology, [("zone".to_owned(), "z".to_owned())].into());
    let open = cluster("listen = \"0.0.0.0\"\nadvertise = \"n1.example:4421\"\n");
    assert_eq!(open.advertised(&open.listen), ["n1.example:4421"]);
    let several = cluster("listen = [\"127.0.0.1\", \"192.0.2.9\", \"[2001:db8::1]:7\"]\n");
    assert_eq!(several.advertised(&several.listen), ["192.0.2.9:4421", "[2001:db8::1]:7"]);
    let named = cluster("listen = \"::\"\nadvertise = [\"b:1\", \"a:1\"]\n");
    assert_eq!(named.advertised(&named.listen), ["b:1", "a:1"]);
    assert_eq!(open.data, LinkSecurity::Encrypted);
    let closed = cluster("listen = \"192.0.2.1\"\ninsecure = \"data\"\n");
    assert_eq!(closed.data, LinkSecurity::Plaintext);
    for safe in ["", "insecure = false\n"] {
        let safe = cluster(&format!("listen = \"192.0.2.1\"\n{safe}"));
        assert_eq!(safe.data, LinkSecurity::Encrypted);
    }
    for (key, latency_ms) in [("", 500), ("single_copy_latency_ms = 20", 20)] {
        let latency = cluster(&format!("listen = \"192.0.2.1\"\n{key}\n")).single_copy_latency;
        assert_eq!(latency.as_millis(), latency_ms);
    }
    for (key, wait_s) in
        [("", Some(60)), ("replica_wait_s = 0", Some(0)), ("replica_wait_s = \"forever\"", None)]
    {
        let wait = cluster(&format!("listen = \"192.0.2.1\"\n{key}\n")).replica_wait;
        assert_eq!(wait.map(|wait| wait.as_secs()), wait_s);
    }
    for (keys, message) in [
        ("listen = \"127.0.0.1\"\nreplica_wait_s = -1", "expected 0 to 604800, or"),
        ("listen = \"127.0.0.1\"\ninsecure = \"a bit\"", "expected false, or"),
        ("listen = \"127.0.0.1\"\ninsecure = true", "expected false, or"),
        ("listen = \"0.0.0.0\"", "set advertise"),
        ("listen = []", "list of 1 to 4 different strings"),
        ("listen = [\"192.0.2.1\", 7]", "list of 1 to 4 different strings"),
        ("advertise = [\"a:1\", \"a:1\"]", "list of 1 to 4 different strings"),
        ("listen = [\"192.0.2.1\", \"192.0.2\"]", "such as \"192.0.2.1:4421\""),
        ("listen = \"127.0.0.1:4420\"", "choose another port for cluster traffic"),
        ("listen = \"127.0.0.1\"\nadvertise = \"nowhere\"", "expected HOST:PORT"),
        ("listen = \"127.0.0.1\"\nname = \"A b\"", "is not a valid name"),
        ("listen = \"127.0.0.1\"\ntopology = { zone = \"\" }", "1 to 64 bytes"),
    ] {
        let error = error_after_portal(&format!("[cluster]\n{keys}\n"));
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn rejects_metrics_port_used_by_portal() {
    assert_eq!(
        error_after_portal("[metrics]\nlisten = \"127.0.0.1:4420\"\n"),
        "a.toml:4: metrics.listen: 127.0.0.1:4420 is already used by a portal (line 2); choose another port for metrics"
    );
}

#[test]
fn rejects_invalid_core_settings() {
    for (text, message) in [
        ("[cores]\ncount = 0\n", "a.toml:4: cores.count: 0 is invalid; expected 1 to 128"),
        (
            "[cores]\ncount = 5\n",
            "a.toml:4: cores.count: 5 cores cannot be pinned to the available CPUs (0-2,6); use at most 4, or set \
             pin = false",
        ),
        ("[cores]\ncount = -1\n", "a.toml:4: cores.count: -1 is invalid; expected 1 to 128"),
        ("[cores]\ncount = 129\npin = false\n", "a.toml:4: cores.count: 129 is invalid; expected 1 to 128"),
        (
            "[cores]\ncpus = []\n",
            "a.toml:4: cores.cpus: the list is empty; add at least one CPU, or omit cpus",
        ),
        (
            "[cores]\ncpus = [\n0,\n3]\n",
            "a.toml:6: cores.cpus: CPU 3 is not available; available CPUs are 0-2,6",
        ),
        ("[cores]\ncpus = [0, 0]\n", "a.toml:4: cores.cpus: CPU 0 is listed twice"),
        ("[cores]\ncpus = [0]\ncount = 1\n", "a.toml:5: cores.count: count and cpus are mutually exclusive"),
        (
            "[cores]\ncpus = [0]\npin = false\n",
            "a.toml:5: cores.pin: pin = false conflicts with cpus; omit pin, or use count instead of cpus",
        ),
        ("[cores]\nthreads = 0\n", "a.toml:4: cores.threads: 0 is invalid; expected 1 to 128"),
        (
            "[cores]\ncount = 2\nthreads = 3\n",
            "a.toml:5: cores.threads: 3 threads are more than the number of data cores; use at most 2, or add cores",
        ),
        ("[cores]\nspin_us = 51\n", "a.toml:4: cores.spin_us: 51 is invalid; expected 0 to 50"),
        ("[buffers]\nslices = 1\n", "a.toml:4: buffers.slices: 1 is invalid; expected 16 to 1048576"),
    ] {
        assert_eq!(error_after_portal(text), message);
    }
}

#[test]
fn rejects_invalid_addresses() {
    for (text, message) in [
        (
            "[metrics]\nlisten = \"9420\"\n",
            "a.toml:4: metrics.listen: \"9420\" is not a valid address; expected IP:PORT, such as \
             \"127.0.0.1:9420\" or \"[::1]:9420\"",
        ),
        (
            "[[portal]]\nlisten = \"host:4420\"\n",
            "a.toml:4: portal.listen: \"host:4420\" is not a valid address; expected IP or IP:PORT, such \
             as \"192.0.2.1:4420\" or \"[2001:db8::1]:4420\"",
        ),
        (
            "[[portal]]\nlisten = \"127.0.0.1\"\n",
            "a.toml:4: portal.listen: another portal listens on 127.0.0.1:4420 (line 2)",
        ),
        (
            "[[portal]]\nlisten = \"::\"\nadvertise = \"0.0.0.0\"\n",
            "a.toml:5: portal.advertise: hosts cannot connect to 0.0.0.0:4420; specify an address and \
             port that they can reach",
        ),
    ] {
        assert_eq!(error_after_portal(text), message);
    }
}

#[test]
fn reports_all_errors_in_line_order() {
    let text = "[state]\ndirectory = \"x\"\n[[portal]]\nlisten = \"y\"\n[cores]\ncount = 0\n";
    let lines: Vec<String> = error_message(text).lines().map(|line| line.chars().take(9).collect()).collect();
    assert_eq!(lines, ["a.toml:2:", "a.toml:4:", "a.toml:6:"]);
}

#[test]
fn read_error_includes_path() {
    let error = Config::load(Path::new("/nonexistent/a.toml")).expect_err("no such file");
    assert_eq!(
        error.to_string(),
        "failed to read configuration /nonexistent/a.toml: No such file or directory (os error 2)"
    );
}

#[test]
fn assigned_addresses_apply_only_where_the_file_has_none() {
    let listeners = |text: &str| {
        let config = config(text).with_addresses(&[[10, 0, 0, 1].into()]);
        let all = config.cluster.listen.iter().chain(config.portals.iter().map(|portal| &portal.listen));
        Vec::from_iter(all.map(SocketAddr::to_string)).join(" ")
    };
    assert_eq!(listeners("[cluster]\n"), "10.0.0.1:4421 127.0.0.1:4421 10.0.0.1:4420 127.0.0.1:4420");
    assert_eq!(listeners(PORTAL), "10.0.0.1:4421 127.0.0.1:4421 127.0.0.1:4420");
    assert_eq!(listeners("[cluster]\nlisten = '127.0.0.1'"), "127.0.0.1:4421 10.0.0.1:4420 127.0.0.1:4420");
}
