//! Metrics endpoint, configuration reload, systemd notification and shutdown.

use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;

use ashlar_tests::command::wait_until;
use rustix::process::Signal;

use crate::process::{Daemon, empty_node, text, write};
use crate::volumes::temp_dir;

#[test]
fn metrics_and_health_are_served() {
    let directory = temp_dir();
    let daemon = Daemon::start(&empty_node(directory.path()));
    let health = daemon.get("/healthz");
    assert!(health.head.starts_with("HTTP/1.1 200"), "{}", health.head);
    assert_eq!(health.body, "ok\n");
    let head = daemon.get("/metrics").head;
    assert!(head.contains("content-type: application/openmetrics-text; version=1.0.0"), "{head}");
    let head = daemon.get("/elsewhere").head;
    assert!(head.starts_with("HTTP/1.1 404"), "{head}");
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(1.0));
    assert!(daemon.metric("ashlar_thread_iterations_total", &[("thread", "0")]) > Some(0.0));
}

#[test]
fn idle_connections_do_not_block_health_checks() {
    const IDLE_CONNECTIONS: usize = 500;
    let directory = temp_dir();
    let daemon = Daemon::start(&empty_node(directory.path()));
    let before = daemon.descriptors();
    let idle: Vec<TcpStream> = (0..IDLE_CONNECTIONS).map(|_| daemon.connect_to_metrics()).collect();
    let head = daemon.get("/healthz").head;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let held = daemon.descriptors() - before;
    assert!(held < IDLE_CONNECTIONS / 4, "idle connections hold {held} descriptors");
    drop(idle);
}

#[test]
fn counters_are_monotonic() {
    let directory = temp_dir();
    let daemon = Daemon::start(&empty_node(directory.path()));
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
    let directory = temp_dir();
    let daemon = Daemon::start(&(empty_node(directory.path()) + "[[portal]]\nlisten = \"127.0.0.1:0\"\n"));
    let portals = daemon.portals();
    assert_eq!(portals.len(), 2);
    for portal in portals {
        TcpStream::connect(portal).expect("connect");
    }
}

#[test]
fn reload_changes_the_log_level() {
    let directory = temp_dir();
    let config = empty_node(directory.path());
    let mut daemon = Daemon::start(&config);
    // At the default level, the change to `[scrub]` would log a warning.
    let quiet = format!("{config}[log]\nlevel = \"error\"\n[scrub]\nenabled = false\n");
    write(daemon.directory.path(), &quiet);
    daemon.signal(Signal::HUP);
    let reloads = || daemon.metric("ashlar_config_reloads_total", &[("result", "applied")]);
    wait_until("the configuration is applied", || reloads() == Some(1.0));
    daemon.reload(&config);
    let mentions_restart = |line| text(line, "message").contains("requires a restart");
    assert!(!daemon.seen().iter().any(mentions_restart), "{:#?}", daemon.seen());
    assert!(daemon.stop().success());
}

#[test]
fn invalid_reload_changes_nothing() {
    let directory = temp_dir();
    let good = empty_node(directory.path());
    let mut daemon = Daemon::start(&good);
    write(daemon.directory.path(), &format!("[log]\nlevel = \"error\"\n[scrub]\ninterval_h = -1\n{good}"));
    daemon.signal(Signal::HUP);
    let line = daemon.log_line("configuration rejected");
    let config_path = daemon.directory.path().join("ashlard.toml");
    let expected = format!(
        "configuration rejected: {}:4: scrub.interval_h: -1 is invalid; expected 0 to 8760",
        config_path.display()
    );
    assert_eq!(text(&line, "message"), expected);
    daemon.log_line("keeping the previous configuration");
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(0.0));
    assert_eq!(daemon.metric("ashlar_config_reloads_total", &[("result", "failed")]), Some(1.0));
    // The valid log level in the rejected file would suppress this line.
    daemon.signal(Signal::TERM);
    daemon.log_line("stopping");
}

#[test]
fn valid_reload_clears_an_earlier_failure() {
    let directory = temp_dir();
    let good = empty_node(directory.path());
    let mut daemon = Daemon::start(&good);
    write(daemon.directory.path(), "broken");
    daemon.signal(Signal::HUP);
    daemon.log_line("keeping the previous configuration");
    daemon.reload(&good);
    assert_eq!(daemon.metric("ashlar_config_applied", &[]), Some(1.0));
}

#[test]
fn reload_logs_changes_that_require_a_restart() {
    let directory = temp_dir();
    let config = empty_node(directory.path());
    let mut daemon = Daemon::start(&config);
    write(daemon.directory.path(), &config.replace("count = 2", "count = 1"));
    daemon.signal(Signal::HUP);
    let line = daemon.log_line("configuration change requires a restart");
    assert_eq!(text(&line, "key"), "cores and buffers");
}

#[test]
fn sigterm_and_sigint_exit_cleanly() {
    for signal in [Signal::TERM, Signal::INT] {
        let directory = temp_dir();
        let mut daemon = Daemon::start(&empty_node(directory.path()));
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
    let mut daemon = Daemon::start_with(&empty_node(directory.path()), &[("NOTIFY_SOCKET", &path)]);
    assert!(daemon.stop().success());
    let mut message = [0; 64];
    let mut next = || {
        let len = supervisor.recv(&mut message).expect("receive notification");
        String::from_utf8_lossy(&message[..len]).into_owned()
    };
    assert_eq!(next(), "READY=1\n");
    assert_eq!(next(), "STOPPING=1\n");
}

#[test]
fn healthy_daemon_pings_the_watchdog() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let path = directory.path().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("bind socket");
    let environment = [("NOTIFY_SOCKET", path.as_path()), ("WATCHDOG_USEC", "2000000".as_ref())];
    let _daemon = Daemon::start_with(&empty_node(directory.path()), &environment);
    let mut messages = [(); 2].map(|()| {
        let mut message = [0; 64];
        let len = systemd.recv(&mut message).expect("receive notification");
        String::from_utf8_lossy(&message[..len]).into_owned()
    });
    messages.sort();
    assert_eq!(messages[1], "WATCHDOG=1\n");
}
