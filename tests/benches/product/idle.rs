//! CPU usage of an idle target with 100 connections.

use std::thread;
use std::time::{Duration, Instant};

use crate::Settings;
use crate::daemon::Daemon;
use crate::error::BenchError;

const NAMESPACES: &str =
    "[[subsystem.namespace]]\nnsid = 1\nbackend = { kind = \"null\", size = \"1 GiB\" }\n";

/// Sampling period.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// Timeout for establishing all connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures and prints the share of a core.
pub(crate) fn run(settings: &Settings) -> Result<(), BenchError> {
    let daemon = Daemon::start(settings, NAMESPACES)?;
    // Four controllers with 24 I/O queues and one admin queue each make 100 idle connections.
    let hosts: Vec<_> = (0..4).map(|_| daemon.hold_connections(settings, 24)).collect::<Result<_, _>>()?;
    let started = Instant::now();
    while daemon.metric("ashlar_connections", "")? < 100.0 {
        if started.elapsed() > CONNECT_TIMEOUT {
            return Err(BenchError::Output {
                program: "ashlard's /metrics",
                expected: "100 connections".to_owned(),
            });
        }
        thread::sleep(Duration::from_millis(100));
    }
    let before = daemon.cpu_seconds()?;
    thread::sleep(IDLE_PERIOD);
    let share = (daemon.cpu_seconds()? - before) / IDLE_PERIOD.as_secs_f64();
    drop(hosts);
    println!(
        "Idle with 100 connections: {:.2}% of a core over {} s.\n",
        share * 100.0,
        IDLE_PERIOD.as_secs()
    );
    Ok(())
}
