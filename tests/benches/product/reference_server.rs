//! Writes on a server with 48 cores and 8 drives, simulated on a smaller machine, against the baseline.
//!
//! At its peak, such a server runs a thread per core, so the peak rows fix that number. If each thread had its own CPU,
//! the busiest would set the pace. The estimated rate is therefore the number of writes divided by that thread's CPU
//! time, capped by the drives' IOPS. This includes the placement and the costs of the real code, but neither NUMA nor
//! contention for cache lines. Threads still sleep between batches, which saturated ones would not, so the ratios mean
//! more than the rates.
//!
//! The rows with one queue leave the number of threads to the node.

use std::io;

use crate::Settings;
use crate::deployment::{Comparison, Cost, Load, Shape, Threads, Volumes};
use crate::report::{Goal, row, time_ratio};

pub(crate) const CORES: usize = 48;
const DEVICES: usize = 8;
const DEVICE_IOPS: f64 = 730_000.0;
/// CPU time, as a ratio to the baseline's.
const CPU_TIME_GOAL: Goal = Goal::AtMost(1.05);

/// Long enough that connecting thousands of queue entries is a small part of it.
const ONE_VOLUME_PEAK: Load = Load { queues: 32, depth: 128, time_factor: 2 };
const HUNDRED_VOLUMES_PEAK: Load = Load { queues: 1, depth: 128, time_factor: 4 };

/// A saturating load.
struct Peak {
    name: &'static str,
    volumes: Volumes,
    devices: usize,
}

const PEAKS: [Peak; 5] = [
    Peak { name: "local, 8 devices", volumes: Volumes::Local, devices: DEVICES },
    Peak { name: "two nodes, 8 devices", volumes: Volumes::TwoNodes, devices: DEVICES },
    Peak { name: "local, 2 devices", volumes: Volumes::Local, devices: 2 },
    Peak { name: "two nodes, 2 devices", volumes: Volumes::TwoNodes, devices: 2 },
    Peak { name: "100 volumes", volumes: Volumes::Hundred, devices: DEVICES },
];

/// The goals for one host queue.
struct OneQueue {
    name: &'static str,
    volumes: Volumes,
    /// Per write at depth 1.
    sleeps_max: f64,
    /// Per write at depth 128.
    device_writes_max: f64,
}

const ONE_QUEUE: [OneQueue; 2] = [
    OneQueue { name: "local", volumes: Volumes::Local, sleeps_max: 3.0, device_writes_max: 2.8 },
    OneQueue { name: "two nodes", volumes: Volumes::TwoNodes, sleeps_max: 6.0, device_writes_max: 3.3 },
];

/// Returns the rate that the busiest thread or the drives would allow.
fn estimated_iops(cost: &Cost, peak: &Peak) -> f64 {
    let devices = match peak.volumes {
        Volumes::Local | Volumes::Hundred => peak.devices,
        Volumes::TwoNodes => 2 * peak.devices,
    };
    f64::min(1e6 / cost.busiest_us, devices as f64 * DEVICE_IOPS / cost.device_writes)
}

fn measure_peak(settings: &Settings, name: &str, peak: &Peak) -> io::Result<()> {
    let shape =
        Shape { volumes: peak.volumes, cores: CORES, devices: peak.devices, threads: Threads::PerCore };
    let (load, all_threads_goal) = match peak.volumes {
        Volumes::Local | Volumes::TwoNodes => (ONE_VOLUME_PEAK, CPU_TIME_GOAL),
        Volumes::Hundred => (HUNDRED_VOLUMES_PEAK, Goal::None),
    };
    let costs = Comparison::start(settings, shape)?.measure(load);

    let [old, new] = costs.samples(|cost| cost.busiest_us);
    time_ratio(&format!("{name}: CPU time of the busiest thread ÷ baseline"), &new, &old, CPU_TIME_GOAL);
    let [old, new] = costs.samples(|cost| cost.cpu_us);
    time_ratio(&format!("{name}: CPU time of all threads ÷ baseline"), &new, &old, all_threads_goal);
    let [old, new] = costs.samples(|cost| (estimated_iops(cost, peak) / 1e3).round());
    let details = format!("baseline: {}", old.median());
    row(&format!("{name}: thousand IOPS, estimated"), new.median(), Goal::None, &details);
    Ok(())
}

fn measure_one_queue(settings: &Settings, name: &str, goals: &OneQueue) -> io::Result<()> {
    let shape = Shape { volumes: goals.volumes, cores: CORES, devices: DEVICES, threads: Threads::Varying };
    let comparison = Comparison::start(settings, shape)?;
    for (depth, cpu_time_goal, sleeps_goal, device_writes_goal) in [
        (1, Goal::None, Goal::AtMost(goals.sleeps_max), Goal::None),
        (16, CPU_TIME_GOAL, Goal::None, Goal::None),
        (128, CPU_TIME_GOAL, Goal::None, Goal::AtMost(goals.device_writes_max)),
    ] {
        let costs = comparison.measure(Load::one_queue(depth));
        let [old, new] = costs.samples(|cost| cost.cpu_us);
        time_ratio(&format!("{name}, depth {depth}: CPU time ÷ baseline"), &new, &old, cpu_time_goal);
        for (figure, [old, new], goal) in [
            ("sleeps", costs.samples(|cost| cost.sleeps), sleeps_goal),
            ("device writes", costs.samples(|cost| cost.device_writes), device_writes_goal),
        ] {
            let details = format!("baseline: {:.2}", old.median());
            row(&format!("{name}, depth {depth}: {figure} per write"), new.median(), goal, &details);
        }
    }
    Ok(())
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    for peak in &PEAKS {
        let name = format!("peak, {}", peak.name);
        if name.contains(&settings.only) {
            measure_peak(settings, &name, peak)?;
        }
    }
    for goals in &ONE_QUEUE {
        let name = format!("one queue, {}", goals.name);
        if name.contains(&settings.only) {
            measure_one_queue(settings, &name, goals)?;
        }
    }
    Ok(())
}
