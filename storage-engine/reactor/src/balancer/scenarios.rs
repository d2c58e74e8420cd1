//! Compares the balancer with a thread per core in the simulation. `--nocapture` prints the tables.

use super::simulation::Arrivals::{self, Depth, Rate};
use super::simulation::{FAST_DEVICE, Job, Machine, Policy, Report, SLOW_DEVICE, Simulation};

const LARGE: Machine = Machine {
    nodes: 4,
    cores: 12,
    threads: 12,
    device_latency: FAST_DEVICE,
    cost_percent: 100,
    polls: true,
    is_contended: false,
    requests_per_interval: 500,
};
const FOUR_CPUS: Machine = Machine { nodes: 1, cores: 4, threads: 4, ..LARGE };
const TWO_CPUS: Machine = Machine { nodes: 1, cores: 2, threads: 2, ..LARGE };
/// The machine on which the costs were measured.
const MEASURED: Machine = Machine { nodes: 1, cores: 48, threads: 2, polls: false, ..LARGE };

/// Time after which no core may move at a steady load.
const SETTLE_MS: u128 = 5_000;

fn writes(arrivals: Arrivals, connections: usize) -> Job {
    Job { arrivals, connections, writes: true, hot_percent: 0 }
}

fn reads(arrivals: Arrivals, connections: usize) -> Job {
    Job { writes: false, ..writes(arrivals, connections) }
}

fn skewed(arrivals: Arrivals, connections: usize) -> Job {
    Job { hot_percent: 50, ..writes(arrivals, connections) }
}

fn start(machine: Machine, policy: Policy, jobs: &[Job]) -> Simulation {
    let mut simulation = Simulation::new(machine, policy);
    for &job in jobs {
        simulation.start(job);
    }
    simulation
}

fn run_fixed(machine: Machine, jobs: &[Job], milliseconds: u128) -> Report {
    let mut simulation = start(machine, Policy::Fixed, jobs);
    simulation.run(300);
    simulation.run(milliseconds)
}

/// The balancer at a steady load. Ratios are to all threads with a fixed placement, for the job that fares worst.
#[derive(Debug)]
struct Comparison {
    rate: f64,
    p99: f64,
    threads: usize,
    moves: usize,
}

impl Comparison {
    fn new(machine: Machine, jobs: &[Job], milliseconds: u128) -> Self {
        let fixed = run_fixed(machine, jobs, 2_000);
        let mut simulation = start(machine, Policy::Balanced, jobs);
        simulation.run(SETTLE_MS);
        let balanced = simulation.run(milliseconds);
        let mut rate = f64::MAX;
        let mut p99 = 0.0_f64;
        let mut names = Vec::new();
        for (index, job) in jobs.iter().enumerate() {
            rate = rate.min(balanced.rate(index) / fixed.rate(index));
            p99 = p99.max(balanced.percentile_us(index, 99) / fixed.percentile_us(index, 99));
            let kind = if job.writes { "writes" } else { "reads" };
            let skew = if job.hot_percent > 0 { " skewed" } else { "" };
            names.push(format!("{:?} × {}{skew} {kind}", job.arrivals, job.connections));
        }
        let threads = simulation.threads_in_use();
        let moves = balanced.moves;
        let cpu = balanced.cpu_us_per_request() / fixed.cpu_us_per_request();
        println!(
            "{} × {}, {}: {:.0}/s, rate {rate:.2}, p99 {p99:.2}, CPU {cpu:.2}, {threads} threads, {moves} moves",
            machine.nodes,
            machine.cores,
            names.join(" and "),
            balanced.rate(0),
        );
        Self { rate, p99, threads, moves }
    }

    fn holds(&self) -> bool {
        self.rate >= 0.9 && self.p99 <= 1.1 && self.moves == 0
    }
}

/// Returns the number of threads in use.
#[track_caller]
fn assert_holds(machine: Machine, jobs: &[Job]) -> usize {
    let comparison = Comparison::new(machine, jobs, 2_000);
    assert!(comparison.holds(), "{machine:?}, {jobs:?}: {comparison:?}");
    comparison.threads
}

#[track_caller]
fn assert_near(simulated: f64, measured: f64) {
    assert!((0.85..1.15).contains(&(simulated / measured)), "simulated {simulated}, measured {measured}");
}

#[test]
fn costs_match_the_measurements() {
    let one_thread = Machine { threads: 1, ..MEASURED };
    let thread_per_core = Machine { threads: 48, ..MEASURED };
    let report = run_fixed(one_thread, &[writes(Depth(1), 1)], 300);
    assert_near(report.cpu_us_per_request(), 113.0);
    assert_near(report.sleeps_per_request(), 2.7);
    assert_near(report.percentile_us(0, 50), 184.0);
    let report = run_fixed(thread_per_core, &[writes(Depth(1), 1)], 300);
    assert_near(report.cpu_us_per_request(), 184.0);
    assert_near(report.sleeps_per_request(), 8.3);
    assert_near(report.percentile_us(0, 50), 223.0);
    assert_near(run_fixed(one_thread, &[writes(Depth(16), 1)], 300).cpu_us_per_request(), 50.0);
    assert_near(run_fixed(thread_per_core, &[writes(Depth(16), 1)], 300).cpu_us_per_request(), 127.0);
    assert_near(run_fixed(one_thread, &[writes(Depth(128), 1)], 300).cpu_us_per_request(), 31.0);
}

#[test]
fn light_loads_use_one_thread_per_node() {
    assert_eq!(assert_holds(LARGE, &[writes(Depth(1), 1)]), 4);
    assert_eq!(assert_holds(LARGE, &[writes(Rate(8_000), 32)]), 4);
    assert_eq!(assert_holds(TWO_CPUS, &[writes(Depth(1), 1)]), 1);
    assert_eq!(assert_holds(MEASURED, &[writes(Depth(1), 1)]), 1);
}

#[test]
fn closed_loops_keep_their_rate_and_p99() {
    assert_holds(LARGE, &[writes(Depth(16), 1)]);
    assert_holds(LARGE, &[writes(Depth(16), 32)]);
    assert_holds(FOUR_CPUS, &[writes(Depth(4), 1)]);
    assert_holds(TWO_CPUS, &[writes(Depth(2), 1)]);
}

#[test]
fn open_loops_keep_their_p99() {
    assert_holds(LARGE, &[writes(Rate(20_000), 32)]);
    assert_holds(LARGE, &[writes(Rate(32_000), 32)]);
    assert_holds(LARGE, &[skewed(Rate(64_000), 8)]);
}

#[test]
fn light_reader_keeps_its_p99_beside_a_heavy_writer() {
    assert_holds(LARGE, &[writes(Depth(32), 1), reads(Depth(1), 1)]);
}

#[test]
fn saturated_thread_is_split_although_it_gets_only_part_of_a_cpu() {
    assert_eq!(assert_holds(Machine { is_contended: true, ..MEASURED }, &[writes(Depth(16), 1)]), 2);
}

#[test]
fn peak_gets_its_threads_in_half_a_second_and_returns_them_in_five() {
    let peak = writes(Depth(16), 32);
    let fixed = run_fixed(LARGE, &[peak], 500);
    let mut simulation = Simulation::new(LARGE, Policy::Balanced);
    simulation.run(1_000);
    let job = simulation.start(peak);
    simulation.run(500);
    let threads = simulation.threads_in_use();
    let rate = simulation.run(500).rate(job) / fixed.rate(0);
    println!("after 0.5 s: {threads} threads, rate {rate:.2}");
    assert!(rate >= 0.9);

    simulation.stop(job);
    simulation.start(writes(Rate(4_000), 32));
    simulation.run(5_000);
    assert_eq!(simulation.threads_in_use(), LARGE.nodes);
}

#[test]
fn depth_1_returns_to_one_of_two_threads() {
    let mut simulation = start(MEASURED, Policy::Balanced, &[writes(Depth(16), 1)]);
    simulation.run(500);
    assert_eq!(simulation.threads_in_use(), 2);
    simulation.stop(0);
    simulation.start(writes(Depth(1), 1));
    simulation.run(5_000);
    assert_eq!(simulation.threads_in_use(), 1);
}

#[test]
fn bursts_keep_their_threads() {
    let mut simulation = Simulation::new(LARGE, Policy::Balanced);
    let mut moves = Vec::new();
    for _ in 0..12 {
        let job = simulation.start(writes(Depth(4), 32));
        let during = simulation.run(200).moves;
        simulation.stop(job);
        moves.push(during + simulation.run(900).moves);
    }
    assert!(moves[0] > 0, "{moves:?}");
    assert_eq!(moves[4..], [0; 8], "{moves:?}");
}

fn all_loads() -> Vec<Vec<Job>> {
    let mut loads = Vec::new();
    for connections in [1, 4, 32] {
        for depth in [1, 2, 4, 16, 128] {
            loads.push(vec![writes(Depth(depth), connections)]);
        }
    }
    for thousands in [1, 4, 8, 12, 16, 32, 64, 128] {
        loads.push(vec![writes(Rate(thousands * 1_000), 1)]);
    }
    for thousands in [4, 16, 20, 24, 28, 32, 48, 64, 96, 128, 256, 512] {
        loads.push(vec![writes(Rate(thousands * 1_000), 32)]);
    }
    for thousands in [16, 32, 48, 64] {
        loads.push(vec![skewed(Rate(thousands * 1_000), 8)]);
        loads.push(vec![reads(Rate(thousands * 2_000), 32)]);
    }
    for depth in [1, 16, 128] {
        loads.push(vec![skewed(Depth(depth), 8)]);
        loads.push(vec![reads(Depth(depth), 8)]);
        loads.push(vec![writes(Depth(depth), 1), reads(Depth(1), 1)]);
    }
    loads
}

#[test]
#[ignore = "takes two minutes with optimization"]
fn every_steady_load_on_48_cpus() {
    let mut misses = Vec::new();
    let virtual_machine = Machine { requests_per_interval: 2_500, ..LARGE };
    let bare_metal = Machine { device_latency: SLOW_DEVICE, cost_percent: 40, ..virtual_machine };
    for machine in [virtual_machine, bare_metal] {
        println!("{machine:?}");
        for jobs in all_loads() {
            let comparison = Comparison::new(machine, &jobs, 5_000);
            if !comparison.holds() {
                misses.push((machine, jobs, comparison));
            }
        }
    }
    assert!(misses.is_empty(), "{misses:?}");
}

/// Random arrivals that keep a thread 25–75% busy have the same counters as queue depth 1, but do wait for each other.
/// Where one thread runs all steps of a request, their p99 therefore misses the 10% until the thread is split.
#[test]
#[ignore = "takes several seconds with optimization"]
fn every_steady_load_on_few_cpus() {
    for (machine, open_loop_p99_max) in [(FOUR_CPUS, 1.25), (TWO_CPUS, 2.0)] {
        for depth in [1, 2, 3, 4, 16, 128] {
            assert_holds(machine, &[writes(Depth(depth), 1)]);
            assert_holds(machine, &[writes(Depth(depth), 4)]);
        }
        assert_holds(machine, &[writes(Depth(128), 1), reads(Depth(1), 1)]);
        for thousands in [1, 3, 4, 6, 8, 10, 12, 16, 24] {
            let comparison = Comparison::new(machine, &[writes(Rate(thousands * 1_000), 4)], 5_000);
            assert!(comparison.rate >= 0.9, "{comparison:?}");
            assert!(comparison.p99 <= open_loop_p99_max, "{comparison:?}");
            assert_eq!(comparison.moves, 0);
        }
    }
}
