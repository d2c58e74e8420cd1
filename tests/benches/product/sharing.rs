//! How a data core is shared: between queues, and with other processes while it is idle.

use std::thread;
use std::time::Duration;

use ashlar_tests::command::wait_until;
use ashlar_tests::testbed::Build;

use crate::Settings;
use crate::cpu_cost::memory_mirror;
use crate::isolation::deep_queue;
use crate::report::{Goal, row};

const IDLE_PERIOD: Duration = Duration::from_secs(10);

pub(crate) fn fairness(settings: &Settings) {
    let (_server, volume) = memory_mirror(&Build::current());
    deep_queue(settings, "memory", &volume);
}

pub(crate) fn idle() {
    let (server, volume) = memory_mirror(&Build::current());
    let load = format!("--rw read --depth 1 --rate 1 --queues 24 --time {}s", IDLE_PERIOD.as_secs() + 2);
    thread::scope(|scope| {
        // Four controllers, each with 24 I/O queues and an admin queue.
        for _ in 0..4 {
            scope.spawn(|| volume.perf(&load));
        }
        wait_until("all queues are connected", || {
            server.series("ashlar_connections", "").iter().sum::<f64>() >= 100.0
        });
        let before = server.cpu_seconds();
        thread::sleep(IDLE_PERIOD);
        let percent = 100.0 * (server.cpu_seconds() - before) / IDLE_PERIOD.as_secs_f64();
        row("idle node: % of a core", percent, Goal::AtMost(1.0), "100 connections");
    });
}
