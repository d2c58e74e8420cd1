//! Tests of configuration parsing and error messages.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_target::inventory::{HostAccess, LbaSize};

use super::*;

const PORTAL: &str = "[[portal]]\nlisten = \"127.0.0.1:4420\"\n";

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(Path::new("a.toml"), text, &Machine { cpus: vec![0, 1, 2, 6] })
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

/// Returns the error message for `keys` in a namespace table whose header is on line 5.
fn namespace_error(keys: &str) -> String {
    error_after_portal(&format!(
        "[[subsystem]]\nnqn = \"nqn.2026-01.io.x:a\"\n[[subsystem.namespace]]\n{keys}"
    ))
}

fn nqn(text: &str) -> Nqn {
    Nqn::parse(text).expect("parse NQN")
}

#[test]
fn example_is_valid() {
    let config = config(EXAMPLE);
    assert_eq!(config.portals.len(), 2);
    assert_eq!(config.subsystems.len(), 1);
    // The commented-out cluster example must also be a complete, valid configuration.
    let node = EXAMPLE.lines().skip_while(|line| *line != "# [[portal]]");
    let node: Vec<&str> = node.map(|line| line.trim_start_matches('#').trim_start()).collect();
    let node = self::config(&node.join("\n"));
    assert!(node.cluster.is_some_and(|cluster| cluster.name.is_some() && !cluster.topology.is_empty()));
    assert_eq!((node.portals.len(), node.pools.len()), (1, 1));
}

#[test]
fn everything_but_a_portal_has_a_default() {
    let config = config(PORTAL);
    assert_eq!(config.cores.cpus, [Some(0), Some(1), Some(2), Some(6)]);
    assert_eq!(config.cores.spin, Duration::from_micros(50));
    assert_eq!(config.cores.buffers, ashlar_reactor::BufferCounts::default());
    assert_eq!(config.log, LogSettings { level: LogLevel::Info, format: LogFormat::Text });
    assert_eq!(config.metrics, METRICS_LISTEN.parse().ok());
    assert!(config.subsystems.is_empty());
}

#[test]
fn parses_every_key() {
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
        [[subsystem]]
        nqn = "nqn.2026-01.io.x:a"
        serial = "S1"
        model = "M 1"
        hosts = ["nqn.2026-01.io.x:h"]
        [[subsystem.namespace]]
        nsid = 7
        uuid = "2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4"
        block_size = 512
        backend = { kind = "raw", path = "/dev/x", size = "1 GiB", create = true, page_cache = true }
        [[subsystem.namespace]]
        nsid = 8
        backend = { kind = "memory", size = "8 MiB", memory_max = "4 MiB" }
        [[subsystem]]
        nqn = "nqn.2026-01.io.x:b"
        allow_any_host = true
        "#,
    );
    assert_eq!(config.cores.cpus, [Some(6), Some(1)]);
    assert_eq!(config.cores.spin, Duration::ZERO);
    let buffers = config.cores.buffers;
    assert_eq!((buffers.blocks, buffers.capsules, buffers.slices), (100, 200, 300));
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
    let a = &config.subsystems[&nqn("nqn.2026-01.io.x:a")];
    assert_eq!((a.serial.as_str(), a.model.as_str()), ("S1", "M 1"));
    assert!(a.hosts.allows(&nqn("nqn.2026-01.io.x:h")));
    assert!(!a.hosts.allows(&nqn("nqn.2026-01.io.x:g")));
    let namespace = &a.namespaces[&Nsid(7)];
    assert_eq!(namespace.uuid.to_string(), "2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4");
    assert_eq!(namespace.block_size, LbaSize::B512);
    let extent = RawExtent::Create { bytes: 1 << 30 };
    let page_cache = PageCache::Used;
    assert_eq!(namespace.backend, BackendSettings::Raw { path: "/dev/x".into(), extent, page_cache });
    let bytes = 8 << 20;
    let memory_max = Some(4 << 20);
    assert_eq!(a.namespaces[&Nsid(8)].backend, BackendSettings::Memory { bytes, memory_max });
    assert_eq!(config.subsystems[&nqn("nqn.2026-01.io.x:b")].hosts, HostAccess::any_read_write());
}

#[test]
fn unpinned_cores_may_outnumber_cpus() {
    let config = config(&format!("{PORTAL}[cores]\ncount = 9\npin = false\n"));
    assert_eq!(config.cores.cpus, [None; 9]);
}

#[test]
fn no_host_is_allowed_by_default() {
    let config = config(&format!("{PORTAL}[[subsystem]]\nnqn = \"nqn.2026-01.io.x:a\"\n"));
    assert_eq!(config.subsystems[&nqn("nqn.2026-01.io.x:a")].hosts, HostAccess::default());
}

#[test]
fn derives_default_identity() {
    let config = config(&format!(
        "{PORTAL}[[subsystem]]\nnqn = \"nqn.2026-01.io.x:a\"\n[[subsystem.namespace]]\nnsid = 3\n\
         backend = {{ kind = \"null\", size = \"1 MiB\" }}\n"
    ));
    let name = nqn("nqn.2026-01.io.x:a");
    let subsystem = &config.subsystems[&name];
    assert_eq!(subsystem.serial, identity::serial(&name));
    assert_eq!(subsystem.namespaces[&Nsid(3)].uuid, identity::namespace_uuid(&name, Nsid(3)));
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
             `scrub`, `rebuild`, `snapshots`, `encryption`, `dhchap`, `discovery`, `cluster`, `pool`, \
             `device`, `portal`, `subsystem`",
        ),
        (
            "[cores]\n\nspin = 1\n",
            "a.toml:3: cores.spin: unknown key; expected one of `cpus`, `count`, `pin`, `spin_us`",
        ),
        (
            "[[portal]]\nlisten = \"::\"\nport = 1\n",
            "a.toml:3: portal.port: unknown key; expected one of `listen`, `advertise`, `discovery_only`, \
             `require_tls`",
        ),
        (
            "[[subsystem]]\nnqn = \"a\"\n[[subsystem.namespace]]\nnsid = 1\nbackend = { kind = \"null\", \
             sise = \"1 GiB\" }\n",
            "a.toml:5: subsystem.namespace.backend.sise: unknown key; expected one of `kind`, `size`, \
             `path`, `create`, `page_cache`, `memory_max`",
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
        ("\n[[subsystem]]\nserial = \"1\"\n", "a.toml:2: subsystem: missing key `nqn`"),
    ] {
        assert_eq!(error_message(text), message);
    }
}

#[test]
fn validates_cluster_table() {
    let cluster =
        |keys: &str| config(&format!("{PORTAL}[cluster]\n{keys}")).cluster.expect("cluster settings");
    let settings = cluster("listen = \"127.0.0.1\"\nname = \"a\"\ntopology = { zone = \"z\" }\n");
    assert_eq!(settings.listen, "127.0.0.1:4421".parse().expect("parse address"));
    assert_eq!(settings.data, LinkSecurity::Encrypted, "loopback is no exception");
    assert_eq!(settings.topology, [("zone".to_owned(), "z".to_owned())].into());
    let open = cluster("listen = \"0.0.0.0\"\nadvertise = \"n1.example:4421\"\n");
    assert_eq!((open.advertise.as_deref(), open.data), (Some("n1.example:4421"), LinkSecurity::Encrypted));
    let closed = cluster("listen = \"192.0.2.1\"\ninsecure = \"data\"\n");
    assert_eq!(closed.data, LinkSecurity::Plaintext);
    for safe in ["", "insecure = false\n"] {
        let safe = cluster(&format!("listen = \"192.0.2.1\"\n{safe}"));
        assert_eq!(safe.data, LinkSecurity::Encrypted);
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
fn rejects_invalid_subsystems() {
    let a = "[[subsystem]]\nnqn = \"nqn.2026-01.io.x:a\"\n";
    for (text, message) in [
        (
            "[[subsystem]]\nnqn = \"disks\"\n".to_owned(),
            "a.toml:4: subsystem.nqn: the NQN \"disks\" does not have the form \
             nqn.yyyy-mm.reverse.domain[:name]",
        ),
        (
            "[[subsystem]]\nnqn = \"nqn.2014-08.org.nvmexpress.discovery\"\n".to_owned(),
            "a.toml:4: subsystem.nqn: this NQN is reserved for the discovery subsystem",
        ),
        (
            format!("{a}{a}"),
            "a.toml:6: subsystem.nqn: subsystem nqn.2026-01.io.x:a is already defined (line 4)",
        ),
        (
            format!("{a}serial = \"123456789012345678901\"\n"),
            "a.toml:5: subsystem.serial: \"123456789012345678901\" is invalid; expected 1 to 20 printable \
             ASCII characters without leading or trailing spaces",
        ),
        (
            format!("{a}model = \"\"\n"),
            "a.toml:5: subsystem.model: \"\" is invalid; expected 1 to 40 printable ASCII characters \
             without leading or trailing spaces",
        ),
        (
            format!("{a}hosts = [\"me\"]\n"),
            "a.toml:5: subsystem.hosts: the NQN \"me\" does not have the form \
             nqn.yyyy-mm.reverse.domain[:name]",
        ),
        (
            format!("{a}hosts = [\"nqn.2026-01.io.x:h\",\n\"nqn.2026-01.io.x:h\"]\n"),
            "a.toml:6: subsystem.hosts: host nqn.2026-01.io.x:h is listed twice",
        ),
        (
            format!("{a}hosts = [\"nqn.2026-01.io.x:h\"]\nallow_any_host = true\n"),
            "a.toml:6: subsystem.allow_any_host: allow_any_host and hosts are mutually exclusive",
        ),
    ] {
        assert_eq!(error_after_portal(&text), message);
    }
}

#[test]
fn rejects_invalid_namespaces() {
    let null = "backend = { kind = \"null\", size = \"1 MiB\" }\n";
    for (text, message) in [
        (format!("nsid = 0\n{null}"), "a.toml:6: subsystem.namespace.nsid: 0 is invalid; expected 1 to 4096"),
        (
            format!("nsid = 4097\n{null}"),
            "a.toml:6: subsystem.namespace.nsid: 4097 is invalid; expected 1 to 4096",
        ),
        (
            format!(
                "nsid = 1\n{null}[[subsystem.namespace]]\nnsid = 1\nuuid = \
                 \"2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4\"\n{null}"
            ),
            "a.toml:9: subsystem.namespace.nsid: namespace 1 is already defined (line 6)",
        ),
        (
            format!("nsid = 1\nuuid = \"2b6f\"\n{null}"),
            "a.toml:7: subsystem.namespace.uuid: \"2b6f\" is not a valid UUID; expected a nonzero UUID, \
             such as \"2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4\"",
        ),
        (
            format!("nsid = 1\nblock_size = 1024\n{null}"),
            "a.toml:7: subsystem.namespace.block_size: 1024 is invalid; expected 4096 or 512",
        ),
        ("nsid = 1\n".to_owned(), "a.toml:5: subsystem.namespace: missing key `backend`"),
    ] {
        assert_eq!(namespace_error(&text), message);
    }
}

#[test]
fn rejects_duplicate_namespace_uuid() {
    let namespace = |nsid| {
        format!(
            "[[subsystem.namespace]]\nnsid = {nsid}\nuuid = \"2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4\"\n\
             backend = {{ kind = \"null\", size = \"1 MiB\" }}\n"
        )
    };
    let subsystem = |name| format!("[[subsystem]]\nnqn = \"nqn.2026-01.io.x:{name}\"\n");
    let text = format!("{PORTAL}{}{}{}{}", subsystem("a"), namespace(1), subsystem("b"), namespace(2));
    assert_eq!(
        error_message(&text),
        "a.toml:13: subsystem.namespace.uuid: UUID 2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4 is already used \
         by another namespace (line 7)"
    );
}

#[test]
fn rejects_invalid_backends() {
    for (backend, message) in [
        ("{ kind = \"tape\" }", "kind: unknown variant `tape`, expected one of `null`, `memory`, `raw`"),
        ("{ kind = \"null\" }", ": missing key `size`, such as \"10 GiB\""),
        (
            "{ kind = \"null\", size = \"0 B\" }",
            "size: \"0 B\" is invalid; expected a nonzero multiple of the block size, 4096 B",
        ),
        (
            "{ kind = \"null\", size = \"6 kB\" }",
            "size: \"6 kB\" is invalid; expected a nonzero multiple of the block size, 4096 B",
        ),
        (
            "{ kind = \"null\", size = \"big\" }",
            "size: invalid size \"big\": expected a whole number and a unit, such as 10G or 10GiB (binary) \
             or 10GB (decimal)",
        ),
        (
            "{ kind = \"memory\", size = \"1 GiB\", path = \"/x\" }",
            "path: not supported for kind \"memory\"; supported keys are kind, size and memory_max",
        ),
        (
            "{ kind = \"raw\", size = \"1 GiB\" }",
            ": missing key `path`: the absolute path of a file or block device",
        ),
        (
            "{ kind = \"null\", size = \"1 GiB\", page_cache = false }",
            "page_cache: not supported for kind \"null\"; supported keys are kind and size",
        ),
        (
            "{ kind = \"raw\", path = \"/x\", memory_max = \"1 MiB\" }",
            "memory_max: not supported for kind \"raw\"; supported keys are kind, path, size, create and page_cache",
        ),
        (
            "{ kind = \"raw\", path = \"/x\", size = \"1 GiB\" }",
            "size: size requires create = true; omit size to use the whole file or device",
        ),
        ("{ kind = \"raw\", path = \"x\" }", "path: \"x\" is invalid; expected an absolute path"),
        (
            "{ kind = \"raw\", path = \"/x\", create = true }",
            "create: create = true requires a size, such as \"10 GiB\"",
        ),
    ] {
        let message = format!(
            "a.toml:7: subsystem.namespace.backend{}{message}",
            if message.starts_with(':') { "" } else { "." }
        );
        assert_eq!(namespace_error(&format!("nsid = 1\nbackend = {backend}\n")), message);
    }
}

#[test]
fn rejects_duplicate_backend_path() {
    let raw = "backend = { kind = \"raw\", path = \"/dev/x\" }\n";
    let text = format!("nsid = 1\n{raw}[[subsystem.namespace]]\nnsid = 2\n{raw}");
    assert_eq!(
        namespace_error(&text),
        "a.toml:10: subsystem.namespace.backend.path: /dev/x is already used by another namespace (line 7)"
    );
}

#[test]
fn reports_all_errors_in_line_order() {
    let text = "[[subsystem]]\nnqn = \"x\"\n[[portal]]\nlisten = \"y\"\n[cores]\ncount = 0\n";
    let lines: Vec<String> = error_message(text).lines().map(|line| line.chars().take(9).collect()).collect();
    assert_eq!(lines, ["a.toml:2:", "a.toml:4:", "a.toml:6:"]);
}

#[test]
fn reports_errors_nested_in_invalid_tables() {
    let text = "\
        [[subsystem]]
        nqn = \"x\"
        serial = \" \"
        hosts = [\"y\"]
        [[subsystem.namespace]]
        nsid = 0
        block_size = 1024
        backend = { kind = \"raw\", path = \"z\", size = \"10\", create = true }
        [[subsystem.namespace]]
        nsid = 0
        uuid = \"1\"
        backend = { kind = \"memory\", size = \"1 B\", memory_max = \"2 B\" }
        [[subsystem.namespace]]
        nsid = 1
        backend = { kind = \"null\", size = \"1 MiB\" }
    ";
    let lines: Vec<String> = error_after_portal(text)
        .lines()
        .map(|line| line.splitn(3, ':').take(2).last().unwrap_or_default().to_owned())
        .collect();
    // Line 10 has an invalid size and path, and line 14 two invalid sizes. Invalid NSIDs are not also reported as
    // duplicates.
    assert_eq!(lines, ["4", "5", "6", "8", "9", "10", "10", "12", "13", "14", "14"]);
}

#[test]
fn read_error_includes_path() {
    let error = Config::load(Path::new("/nonexistent/a.toml")).expect_err("no such file");
    assert_eq!(
        error.to_string(),
        "failed to read configuration /nonexistent/a.toml: No such file or directory (os error 2)"
    );
}
