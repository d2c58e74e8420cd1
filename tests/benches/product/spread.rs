//! CPU time per data core on a node with 32 cores and 8 devices.

use std::fs;

use ashlar_tests::core_spread::Spread;
use ashlar_tests::testbed::Server;
use procfs_core::FromRead;
use procfs_core::process::Schedstat;

use crate::plot::Plot;
use crate::report::{Goal, row};
use crate::{BUILD_NAMES, Settings};

/// Returns the CPU time of each data core's thread, in microseconds.
fn cpu_us(server: &Server) -> Vec<f64> {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.node.pid())).expect("list threads");
    tasks
        .filter_map(|task| Some(task.ok()?.path()))
        .filter(|task| fs::read_to_string(task.join("comm")).is_ok_and(|name| name.starts_with("core-")))
        .map(|task| {
            Schedstat::from_file(task.join("schedstat")).expect("read schedstat").sum_exec_runtime as f64
                / 1e3
        })
        .collect()
}

pub(crate) fn run(settings: &Settings) {
    let mut plot =
        Plot::new("Writes to 8 devices on 32 data cores", "core, busiest first", "share of CPU time (%)");
    let mirror = settings.builds().map(|build| Spread::of_mirror(&build, "", cpu_us));
    let secondary = settings.builds().map(|build| Spread::of_secondary(&build, "", cpu_us));
    for (node, spreads) in [("local mirror", mirror), ("secondary", secondary)] {
        let [old, new] = spreads.each_ref().map(Spread::working_cores);
        row(
            &format!("{node}: working cores, of 32"),
            new as f64,
            Goal::AtLeast(24.0),
            &format!("0.2: {old}"),
        );
        let [old, new] = spreads.each_ref().map(Spread::peak_to_mean);
        row(
            &format!("{node}: busiest storage core ÷ mean"),
            new,
            Goal::AtMost(2.5),
            &format!("0.2: {old:.1}"),
        );
        for (build, spread) in BUILD_NAMES.iter().zip(spreads) {
            let total: f64 = spread.work.iter().sum();
            for (rank, work) in spread.work.iter().enumerate() {
                plot.add(format!("{node}, {build}"), rank + 1, 100.0 * work / total);
            }
        }
    }
    plot.save("core-spread");
}
