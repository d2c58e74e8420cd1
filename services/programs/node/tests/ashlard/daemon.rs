//! Metrics endpoint, configuration reload, systemd notification and shutdown.

use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;

use rustix::process::Signal;

use crate::exposition::value;
use crate::process::{Daemon, SETTINGS, subsystem, text, write};

const MEMORY: &str = "{ kind = \"memory\", size = \"1 MiB\" }";

fn settings_and(subsystems: &[String]) -> String {
    format!("{SETTINGS}{}", subsystems.concat())
}

/// Returns a namespace's size according to the metrics.
fn size_of(daemon: &Daemon, subsystem: &str, nsid: &str) -> Option<f64> {
    let page = daemon.metrics();
    let name = format!("nqn.2026-01.io.x:{subsystem}/{nsid}");
    let named = page.get("ashlar_volume")?.samples.iter().find(|sample| sample.labels["name"] == name)?;
    value(&page, "ashlar_volume_size_bytes", &[("volume", &named.labels["volume"])])
}

fn size(daemon: &Daemon, nsid: &str) -> Option<f64> {
    size_of(daemon, "a", nsid)
}

#[test]
fn metrics_and_health_are_served() {
    let daemon = Daemon::start(&settings_and(&[subsystem("a", &[(1, MEMORY)])]));
    let (head, body) = daemon.get("/healthz");
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_eq!(body, "ok\n");
    let (head, _) = daemon.get("/metrics");
    assert!(head.contains("content-type: application/openmetrics-text; version=1.0.0"), "{head}");
    let (head, _) = daemon.get("/elsewhere");
    assert!(head.starts_with("HTTP/1.1 404"), "{head}");
    assert_eq!(size(&daemon, "1"), Some(1048576.0));
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(1.0));
    assert!(daemon.metric("ashlar_core_iterations_total", &[("core", "1")]) > Some(0.0));
}

#[test]
fn idle_connections_do_not_block_health_checks() {
    const IDLE_CONNECTIONS: usize = 500;
    let daemon = Daemon::start(SETTINGS);
    let before = daemon.descriptors();
    let idle: Vec<TcpStream> = (0..IDLE_CONNECTIONS).map(|_| daemon.connect_to_metrics()).collect();
    let (head, _) = daemon.get("/healthz");
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let held = daemon.descriptors() - before;
    assert!(held < IDLE_CONNECTIONS / 4, "idle connections hold {held} descriptors");
    drop(idle);
}

#[test]
fn counters_are_monotonic() {
    let daemon = Daemon::start(SETTINGS);
    let mut before = daemon.metrics();
    for _ in 0..5 {
        let after = daemon.metrics();
        for (name, family) in before.iter().filter(|(_, family)| family.kind == "counter") {
            for old in &family.samples {
                let new = after[name].samples.iter().find(|new| new.labels == old.labels);
                assert!(new.is_some_and(|new| new.value >= old.value), "{old:?} became {new:?}");
            }
        }
        before = after;
    }
}

#[test]
fn logged_portals_accept_connections() {
    let daemon = Daemon::start(&format!("{SETTINGS}[[portal]]\nlisten = \"127.0.0.1:0\"\n"));
    let portals = daemon.portals();
    assert_eq!(portals.len(), 2);
    for portal in portals {
        TcpStream::connect(portal).expect("connect");
    }
}

#[test]
fn reload_adds_removes_and_resizes() {
    let mut daemon = Daemon::start(&settings_and(&[subsystem("a", &[(1, MEMORY), (2, MEMORY)])]));
    let larger = "{ kind = \"memory\", size = \"3 MiB\" }";
    let changed =
        settings_and(&[subsystem("a", &[(1, larger), (3, MEMORY)]), subsystem("b", &[(1, MEMORY)])]);
    assert_eq!(daemon.reload(&changed), (5, 0));
    assert_eq!(size(&daemon, "1"), Some(3145728.0));
    assert_eq!(size(&daemon, "2"), None);
    assert_eq!(size(&daemon, "3"), Some(1048576.0));
    assert_eq!(size_of(&daemon, "b", "1"), Some(1048576.0));
    // Reloading the same file is a no-op; reloading the original reverts the changes.
    assert_eq!(daemon.reload(&changed), (0, 0));
    let first = settings_and(&[subsystem("a", &[(1, MEMORY), (2, MEMORY)])]);
    assert_eq!(daemon.reload(&first), (4, 0));
    assert_eq!(size(&daemon, "1"), Some(1048576.0));
    assert_eq!(size(&daemon, "2"), Some(1048576.0));
    assert_eq!(size_of(&daemon, "b", "1"), None);
    assert_eq!(daemon.metric("ashlar_config_reloads_total", &[("result", "applied")]), Some(3.0));
    assert!(daemon.stop().success());
}

#[test]
fn reload_replaces_the_backend_of_a_namespace() {
    let mut daemon = Daemon::start(&settings_and(&[subsystem("a", &[(1, MEMORY)])]));
    let null = "{ kind = \"null\", size = \"2 MiB\" }";
    assert_eq!(daemon.reload(&settings_and(&[subsystem("a", &[(1, null)])])), (2, 0));
    assert_eq!(size(&daemon, "1"), Some(2097152.0));
}

#[test]
fn invalid_reload_changes_nothing() {
    let good = settings_and(&[subsystem("a", &[(1, MEMORY)])]);
    let mut daemon = Daemon::start(&good);
    let broken = settings_and(&[subsystem("b", &[(1, "{ kind = \"tape\" }")])]);
    write(daemon.directory.path(), &broken);
    daemon.signal(Signal::HUP);
    let line = daemon.log_line("configuration rejected");
    let config_path = daemon.directory.path().join("ashlard.toml");
    let expected = format!(
        "configuration rejected: {}:17: subsystem.namespace.backend.kind: unknown variant `tape`, \
         expected one of `null`, `memory`, `raw`",
        config_path.display()
    );
    assert_eq!(text(&line, "message"), expected);
    daemon.log_line("keeping the previous configuration");
    assert_eq!(size(&daemon, "1"), Some(1048576.0));
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(0.0));
    assert_eq!(daemon.metric("ashlar_config_reloads_total", &[("result", "failed")]), Some(1.0));
    assert_eq!(daemon.reload(&good), (0, 0));
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(1.0));
}

#[test]
fn reload_logs_changes_that_require_a_restart() {
    let mut daemon = Daemon::start(SETTINGS);
    write(daemon.directory.path(), &SETTINGS.replace("count = 2", "count = 1"));
    daemon.signal(Signal::HUP);
    let line = daemon.log_line("configuration change requires a restart");
    assert_eq!(text(&line, "key"), "cores and buffers");
}

#[test]
fn backing_files_are_created_and_extended() {
    let directory = tempfile::tempdir().expect("create directory");
    let path = directory.path().join("disk");
    let raw = |size: &str| {
        let path = path.display();
        let backend = format!(
            "{{ kind = \"raw\", path = \"{path}\", size = \"{size}\", create = true, page_cache = true }}"
        );
        settings_and(&[subsystem("a", &[(1, &backend)])])
    };
    let mut daemon = Daemon::start(&raw("1 MiB"));
    assert_eq!(fs::metadata(&path).expect("stat file").len(), 1 << 20);
    assert_eq!(daemon.reload(&raw("2 MiB")), (1, 0));
    assert_eq!(fs::metadata(&path).expect("stat file").len(), 2 << 20);
    assert_eq!(size(&daemon, "1"), Some(2097152.0));
    assert!(daemon.stop().success());
}

#[test]
fn file_that_grew_is_seen_on_reload() {
    let directory = tempfile::tempdir().expect("create directory");
    let path = directory.path().join("disk");
    let file = File::create(&path).expect("create file");
    file.set_len(1 << 20).expect("resize file");
    let backend = format!("{{ kind = \"raw\", path = \"{}\", page_cache = true }}", path.display());
    let config = settings_and(&[subsystem("a", &[(1, &backend)])]);
    let mut daemon = Daemon::start(&config);
    assert_eq!(size(&daemon, "1"), Some(1048576.0));
    assert_eq!(daemon.reload(&config), (0, 0));
    file.set_len(2 << 20).expect("resize file");
    assert_eq!(daemon.reload(&config), (1, 0));
    assert_eq!(size(&daemon, "1"), Some(2097152.0));
}

#[test]
fn disk_can_move_to_another_nsid_in_one_reload() {
    let directory = tempfile::tempdir().expect("create directory");
    let path = directory.path().join("disk");
    fs::write(&path, vec![0; 8192]).expect("write file");
    let backend = format!("{{ kind = \"raw\", path = \"{}\", page_cache = true }}", path.display());
    let mut daemon = Daemon::start(&settings_and(&[subsystem("a", &[(2, &backend)])]));
    let moved = settings_and(&[subsystem("a", &[(1, &backend)])]);
    assert_eq!(daemon.reload(&moved), (2, 0));
    assert_eq!((size(&daemon, "1"), size(&daemon, "2")), (Some(8192.0), None));
}

#[test]
fn unusable_backend_is_skipped_and_retried_on_reload() {
    let directory = tempfile::tempdir().expect("create directory");
    let path = directory.path().join("disk");
    let backend = format!("{{ kind = \"raw\", path = \"{}\", page_cache = true }}", path.display());
    let config = settings_and(&[subsystem("a", &[(1, &backend), (2, MEMORY)])]);
    let mut daemon = Daemon::start(&config);
    assert_eq!((size(&daemon, "1"), size(&daemon, "2")), (None, Some(1048576.0)));
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(0.0));
    assert_eq!(daemon.reload(&config), (0, 1));
    fs::write(&path, vec![0; 8192]).expect("write file");
    assert_eq!(daemon.reload(&config), (1, 0));
    assert_eq!(size(&daemon, "1"), Some(8192.0));
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(1.0));
}

#[test]
fn sigterm_and_sigint_exit_cleanly() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut daemon = Daemon::start(&settings_and(&[subsystem("a", &[(1, MEMORY)])]));
        let connection = TcpStream::connect(daemon.portals()[0]).expect("connect");
        daemon.signal(signal);
        assert_eq!(daemon.wait_for_exit().code(), Some(0));
        drop(connection);
    }
}

#[test]
fn systemd_is_notified_of_ready_and_stopping() {
    let directory = tempfile::tempdir().expect("create directory");
    let path = directory.path().join("notify");
    let supervisor = UnixDatagram::bind(&path).expect("bind socket");
    let mut daemon = Daemon::start_with(SETTINGS, &[("NOTIFY_SOCKET", &path)]);
    assert!(daemon.stop().success());
    let mut message = [0; 64];
    let mut next = || {
        let len = supervisor.recv(&mut message).expect("receive notification");
        String::from_utf8_lossy(&message[..len]).into_owned()
    };
    assert_eq!([next(), next()], ["READY=1\n", "STOPPING=1\n"]);
}

#[test]
fn healthy_daemon_pings_the_watchdog() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let path = directory.path().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("bind socket");
    let environment = [("NOTIFY_SOCKET", path.as_path()), ("WATCHDOG_USEC", "2000000".as_ref())];
    let _daemon = Daemon::start_with(SETTINGS, &environment);
    let mut messages = [(); 2].map(|()| {
        let mut message = [0; 64];
        let len = systemd.recv(&mut message).expect("receive notification");
        String::from_utf8_lossy(&message[..len]).into_owned()
    });
    messages.sort();
    assert_eq!(messages[1], "WATCHDOG=1\n");
}
