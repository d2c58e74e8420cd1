//! CPU time per data core on a node with 32 cores and 8 devices.

use std::fs;

use ashlar_tests::core_spread::Spread;
use ashlar_tests::testbed::{Build, Server};
use procfs_core::FromRead;
use procfs_core::process::Schedstat;

use crate::report::{Goal, row};

/// Returns the CPU time of each data core's thread, in microseconds.
fn cpu_us(server: &Server) -> Vec<f64> {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.node.pid())).expect("list threads");
    tasks
        .filter_map(|task| Some(task.ok()?.path()))
        .filter(|task| fs::read_to_string(task.join("comm")).is_ok_and(|name| name.starts_with("core-")))
        .map(|task| {
            let schedstat = Schedstat::from_file(task.join("schedstat")).expect("read schedstat");
            schedstat.sum_exec_runtime as f64 / 1e3
        })
        .collect()
}

pub(crate) fn run() {
    let build = Build::current();
    let spreads = [Spread::of_mirror(&build, "", cpu_us), Spread::of_secondary(&build, "", cpu_us)];
    for (node, spread) in ["4 GiB mirror", "its secondary"].into_iter().zip(spreads) {
        row(&format!("{node}: devices used, of 8"), spread.devices as f64, Goal::AtLeast(8.0), "");
        let details = format!("the busiest has {:.1} times the mean", spread.peak_to_mean());
        row(
            &format!("{node}: cores used, of 32"),
            spread.working_cores() as f64,
            Goal::AtLeast(24.0),
            &details,
        );
    }
}
