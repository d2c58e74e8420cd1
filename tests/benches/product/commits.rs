//! Commits on memory devices, which have no volatile cache, like drives with power-loss protection.

use crate::Settings;
use crate::cpu_cost::{memory_mirror, warm_up};
use crate::report::{Goal, iops_ratio, row};

pub(crate) fn run(settings: &Settings) {
    let mirrors = settings.builds().map(|build| memory_mirror(&build));
    let [old, new] = mirrors.each_ref().map(|(server, volume)| {
        warm_up(volume);
        let before = server.volume_operations("flush");
        let report = volume.perf("--rw commit --depth 1 --warmup 0s --time 1s");
        (server.volume_operations("flush") - before) / report.operations()
    });
    row(
        "protected drives: Flush commands per commit",
        new,
        Goal::AtMost(0.0),
        &format!("baseline: {old:.2}"),
    );
    let [old, new] = settings.iops(mirrors.each_ref().map(|(_, volume)| volume), "--rw commit --depth 1");
    iops_ratio("protected drives: commits ÷ baseline, depth 1", &new, &old, Goal::AtLeast(0.95));
}
