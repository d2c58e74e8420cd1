//! Console benchmark: the time per page with many volumes, and the API calls that one and ten browsers cause.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use ashlar_tests::console::{Console, Visitor};
use ashlar_tests::metrics::api_calls;

use crate::Settings;
use crate::fixture::{Cores, Deployment, percentile, timed};
use crate::scale::{create_volume, form_for, name, wait_until_all_are_healthy};

/// As in `console.js`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of timed loads of a page whose data is cached, and the pause between them, so that they span refreshes.
const LOADS: usize = 40;
const LOAD_INTERVAL: Duration = Duration::from_millis(100);

/// Number of polls by each browser during which API calls are counted.
const POLLS: u32 = 30;

fn load(visitor: &Visitor, path: &str) -> usize {
    let reply = visitor.get(path);
    assert_eq!(reply.status, 200, "{path}: {}", reply.body);
    reply.body.len()
}

/// Returns the API calls per second on all nodes while each visitor polls the overview.
fn call_rate(visitors: &[Visitor], metrics: &[SocketAddr]) -> f64 {
    let calls = || metrics.iter().map(|address| api_calls(*address, "")).sum::<u64>();
    load(&visitors[0], "/");
    let before = calls();
    let started_at = Instant::now();
    thread::scope(|scope| {
        for (index, visitor) in visitors.iter().enumerate() {
            scope.spawn(move || {
                thread::sleep(POLL_INTERVAL.mul_f64(index as f64 / visitors.len() as f64));
                for _ in 0..POLLS {
                    thread::sleep(POLL_INTERVAL.saturating_sub(timed(|| load(visitor, "/"))));
                }
            });
        }
    });
    (calls() - before) as f64 / started_at.elapsed().as_secs_f64()
}

/// Runs the benchmark and prints its tables.
pub(crate) fn run(settings: Settings) {
    let Deployment { cluster, metrics, .. } = form_for(settings, Cores::One);
    (0..settings.volumes).for_each(|number| create_volume(&cluster, number));
    wait_until_all_are_healthy(&cluster, settings);
    let credential = |name: &str, role: &str| {
        let path = cluster.nodes[0].directory().join(name);
        cluster.run(&["credential", "create", name, &path.to_string_lossy(), "--role", role]);
        path
    };
    let own = credential("web", "console");
    let user = credential("alice", "admin");
    let log_in = |console: &Console| console.log_in(&console.link_for(&user, "1h"));

    let volume = format!("/volumes/{}", cluster.volume(&name(0))["uid"].as_str().expect("volume has a UID"));
    let pages = [
        ("overview", "/"),
        ("volumes", "/volumes"),
        ("search", "/volumes?q=v1"),
        ("one volume", &volume),
        ("nodes", "/nodes"),
        ("backups", "/backups"),
        ("activity", "/activity"),
    ];
    println!(
        "| page with {} volumes | first load, p50 | later loads, p50 | slowest | size |",
        settings.volumes
    );
    println!("|---|---|---|---|---|");
    for (label, path) in pages {
        // A new console has an empty cache.
        let first_load = |_| {
            let console = Console::shared(&own);
            let visitor = log_in(&console);
            timed(|| load(&visitor, path))
        };
        let first = Vec::from_iter((0..settings.rounds).map(first_load));
        let console = Console::shared(&own);
        let visitor = log_in(&console);
        let bytes = load(&visitor, path);
        let later = Vec::from_iter((0..LOADS).map(|_| {
            thread::sleep(LOAD_INTERVAL);
            timed(|| load(&visitor, path))
        }));
        println!(
            "| {label} | {:.0} ms | {:.0} ms | {:.0} ms | {} kB |",
            percentile(&first, 50),
            percentile(&later, 50),
            percentile(&later, 100),
            bytes / 1000
        );
    }

    println!("\n| browsers on the overview | API calls per second |\n|---|---|");
    for count in [1, 10] {
        let console = Console::shared(&own);
        let visitors = Vec::from_iter((0..count).map(|_| log_in(&console)));
        println!("| {count} | {:.1} |", call_rate(&visitors, &metrics));
    }
    println!();
}
