//! Runs rounds of faults under load, then checks the history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ashlar_tests::namespaces::run_isolated;

use crate::faults::fixture::{Fixture, HOSTS, NODES, VOLUMES};
use crate::faults::hosts::{Host, Workload};
use crate::faults::linearizability::{NEVER, Operation, check};
use crate::faults::schedule::{Rest, Schedule};

/// Environment variable that sets the seed. Every run prints the seed it used.
const SEED_VARIABLE: &str = "ASHLAR_FAULT_SEED";

/// Environment variable that sets the duration of fault injection, in seconds.
const SECONDS_VARIABLE: &str = "ASHLAR_FAULT_SECONDS";

/// Start time and faults of a round.
struct RoundRecord {
    start_us: u64,
    faults: String,
}

/// Returns the longest gap between a host's completions on a volume, keyed by the faults of the latest round.
fn pauses<'a>(operations: &[Operation], rounds: &'a [RoundRecord]) -> BTreeMap<&'a str, u64> {
    let mut ends: BTreeMap<(usize, usize), Vec<u64>> = BTreeMap::new();
    for operation in operations {
        let (volume, _) = operation.register;
        ends.entry((operation.host, volume)).or_default().push(operation.end_us);
    }
    let mut longest = BTreeMap::new();
    for mut ends in ends.into_values() {
        ends.sort_unstable();
        for pair in ends.windows(2) {
            let latest_round = rounds.iter().rev().find(|round| round.start_us < pair[1]);
            let Some(RoundRecord { start_us, faults }) = latest_round else { continue };
            // Skip operations with an unknown outcome, which sort last.
            if pair[1] < NEVER {
                let pause = longest.entry(faults.as_str()).or_default();
                *pause = u64::max(*pause, pair[1] - pair[0].max(*start_us));
            }
        }
    }
    longest
}

#[test]
#[ignore = "make test-long: make test runs the failover scenario of the simulator"]
fn blocks_are_linearizable_under_node_faults() {
    run_isolated("faults::run::blocks_are_linearizable_under_node_faults", || run(80));
}

#[test]
#[ignore = "make test-long: takes 15 minutes"]
fn blocks_stay_linearizable_for_fifteen_minutes() {
    run_isolated("faults::run::blocks_stay_linearizable_for_fifteen_minutes", || run(900));
}

fn run(default_seconds: u64) {
    let number = |variable| std::env::var(variable).ok().map(|text| text.parse().expect("value is a number"));
    let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |time| time.as_nanos() as u64);
    let seed = number(SEED_VARIABLE).unwrap_or(now_ns);
    let time = Duration::from_secs(number(SECONDS_VARIABLE).unwrap_or(default_seconds));
    println!("{SEED_VARIABLE}={seed} {SECONDS_VARIABLE}={}", time.as_secs());

    let mut fixture = Fixture::start();
    let stop = Arc::new(AtomicBool::new(false));
    let start = Instant::now();
    let volumes = fixture.volumes();
    let workload = Workload { start, stop: Arc::clone(&stop), seed, hosts: HOSTS, volumes };
    // Prefill with an extra host index, so that its values differ from those of the other hosts.
    let mut operations = fixture.network.on(NODES, || Host::write_all(HOSTS, workload.clone()));
    let hosts = (0..HOSTS).map(|index| {
        let workload = workload.clone();
        fixture.network.on(NODES + index, || Host::start(index, workload))
    });
    let hosts: Vec<Host> = hosts.collect();
    let mut rounds = Vec::new();
    for round in Schedule::new(seed, NODES, VOLUMES.len()) {
        if start.elapsed() >= time {
            break;
        }
        let victims = fixture.victims(&round.injections);
        let start_us = u64::try_from(start.elapsed().as_micros()).expect("elapsed time fits in u64");
        println!("{:.1} s: round {}", start.elapsed().as_secs_f64(), rounds.len() + 1);
        for (injection, victim) in round.injections.iter().zip(&victims) {
            println!("    {injection} ({victim})");
        }
        let faults: Vec<_> =
            round.injections.iter().map(|injection| format!("{:?}", injection.fault)).collect();
        rounds.push(RoundRecord { start_us, faults: faults.join("+") });
        fixture.inject(&round.injections, &victims);
        match round.rest {
            Rest::Brief(time) => thread::sleep(time),
            Rest::Healthy => fixture.wait_until_healthy(),
        }
    }
    fixture.wait_until_healthy();
    stop.store(true, Ordering::Relaxed);
    operations.extend(hosts.into_iter().flat_map(Host::join));
    let last = fixture.network.on(NODES, || Host::read_all(0, workload));
    for (faults, pause_us) in pauses(&operations, &rounds) {
        println!("longest pause after {faults}: {} ms", pause_us / 1000);
    }
    operations.extend(last);
    println!("{} operations on blocks in {} rounds", operations.len(), rounds.len());
    if let Err(violation) = check(operations) {
        panic!("{violation}");
    }
    fixture.stop_and_check();
}
