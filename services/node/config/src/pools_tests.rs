//! Tests of the pool, device, state and scrub tables.

use std::path::Path;
use std::time::Duration;

use super::*;

/// Configuration prefix that occupies lines 1 to 12.
const POOLS: &str = "[[portal]]\nlisten = \"127.0.0.1:4420\"\n[[pool]]\nname = \"a\"\n[[pool]]\nname = \"b\"\n\
                     [[device]]\npath = \"/dev/x\"\npool = \"a\"\n\
                     [[device]]\npath = \"memory:2 GiB\"\npool = \"b\"\n";

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(Path::new("a.toml"), &format!("{POOLS}{text}"), &Machine::with_cpus(vec![0]))
}

fn name(text: &str) -> Name {
    Name::parse(text).expect("parse name")
}

#[test]
fn parses_pools_and_state_directory() {
    let custom = parse("[state]\ndirectory = \"/srv/ashlar\"\n").expect("valid");
    assert_eq!(custom.state_directory, Path::new("/srv/ashlar"));
    let config = parse("").expect("valid");
    assert_eq!(config.state_directory, Path::new("/var/lib/ashlar"));
    assert_eq!(config.pools[&name("a")], [DeviceSource::Path("/dev/x".into())]);
    assert_eq!(config.pools[&name("b")], [DeviceSource::Memory { bytes: 2 << 30, preallocate: false }]);
}

#[test]
fn parses_pool_class() {
    let with = |class: &str| {
        let text = POOLS.replacen("name = \"a\"\n", &format!("name = \"a\"\nclass = {class}\n"), 1);
        Config::parse(Path::new("a.toml"), &text, &Machine::with_cpus(vec![0]))
    };
    let config = with("\"nvme\"").expect("valid");
    assert_eq!(config.classes, [(name("a"), name("nvme"))].into());
    assert!(with("\"very fast\"").is_err());
}

#[test]
fn rejects_duplicate_names() {
    let pool = parse("[[pool]]\nname = \"a\"\n").expect_err("duplicate definition").to_string();
    assert_eq!(pool, "a.toml:14: pool.name: pool a is already defined (line 4)");
    let device =
        parse("[[device]]\npath = \"/dev/x\"\npool = \"b\"\n").expect_err("duplicate definition").to_string();
    assert_eq!(device, "a.toml:14: device.path: device /dev/x is already defined (line 8)");
}

#[test]
fn rejects_unknown_and_empty_pools() {
    let unknown = parse("[[device]]\npath = \"/dev/y\"\npool = \"c\"\n").expect_err("no pool").to_string();
    assert_eq!(unknown, "a.toml:15: device.pool: there is no [[pool]] with name = \"c\"");
    let empty = parse("[[pool]]\nname = \"c\"\n").expect_err("no device").to_string();
    assert_eq!(
        empty,
        "a.toml:14: pool.name: pool c has no devices; add at least one [[device]] with pool = \"c\""
    );
}

#[test]
fn only_memory_devices_can_be_preallocated() {
    let config = parse("preallocate = true\n").expect("valid");
    assert_eq!(config.pools[&name("b")], [DeviceSource::Memory { bytes: 2 << 30, preallocate: true }]);
    let error =
        parse("[[device]]\npath = \"/dev/y\"\npool = \"a\"\npreallocate = true\n").expect_err("drive");
    assert_eq!(
        error.to_string(),
        "a.toml:16: device.preallocate: \"/dev/y\" is not an in-memory device; remove this key"
    );
}

#[test]
fn device_path_must_be_absolute_or_memory() {
    let device = |path: &str| {
        let text = format!("[[device]]\npath = \"{path}\"\npool = \"a\"\n");
        parse(&text).expect_err("invalid device path").to_string()
    };
    assert_eq!(
        device("nvme0n1"),
        "a.toml:14: device.path: \"nvme0n1\" is invalid; expected an absolute path, or \"memory:10 GiB\""
    );
    assert!(device("memory:big").contains("invalid size"), "{}", device("memory:big"));
    for size in ["memory:2 TiB", "memory:1023 MiB"] {
        assert!(device(size).contains("expected 1 GiB to 1 TiB"), "{}", device(size));
    }
    let state = parse("[state]\ndirectory = \"here\"\n").expect_err("relative").to_string();
    assert_eq!(state, "a.toml:14: state.directory: \"here\" is invalid; expected an absolute path");
}

#[test]
fn scrub_defaults_to_weekly() {
    let scrub = |text: &str| parse(text).expect("valid").scrub;
    let settings = |bytes_per_s, hours: u64| ScrubSettings {
        bytes_per_s,
        interval: Some(Duration::from_secs(hours * 3600)),
    };
    assert_eq!(scrub(""), settings(64 << 20, 168));
    assert_eq!(scrub("[scrub]\nrate = \"1 GiB\"\ninterval_h = 0\n"), settings(1 << 30, 0));
    assert_eq!(
        scrub("[scrub]\nenabled = false\nrate = \"1 GiB\"\n"),
        ScrubSettings { bytes_per_s: 1 << 30, interval: None }
    );
}

#[test]
fn rejects_invalid_scrub_settings() {
    let error = |text: &str| parse(&format!("[scrub]\n{text}")).expect_err("invalid").to_string();
    assert!(error("rate = \"1 KiB\"").contains("expected at least 1 MiB"));
    assert!(error("rate = \"fast\"").contains("invalid size"));
    assert!(error("interval_h = -1").contains("expected 0 to 8760"));
    assert!(error("interval_h = 8761").contains("expected 0 to 8760"));
}
