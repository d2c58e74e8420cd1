//! Full links, failures and rebuilds, on three nodes in network namespaces.

use std::time::Duration;

use ashlar_tests::namespaces::{Network, Subnet, rerun_isolated};
use ashlar_tests::shaped_cluster::{LinkFault, MACHINES, NodeFault, ShapedCluster, Victim};
use ashlar_tests::testbed::Build;

use crate::Settings;
use crate::measure::Samples;
use crate::report::{Goal, ratio, row};

/// A rebuild is measured for this many times `--seconds`.
const REBUILD_TIME_FACTOR: u64 = 10;

pub(crate) fn run(settings: &Settings) {
    let builds = settings.builds();
    let arguments = [
        "network".to_owned(),
        format!("--rounds={}", settings.rounds),
        format!("--seconds={}", settings.seconds),
        format!("--saturation-seconds={}", settings.saturation_seconds),
        format!("--baseline={}", builds[0].0.display()),
    ];
    rerun_isolated(&arguments, || {
        let network = Network::new(MACHINES);
        network.add_second_subnet();
        saturation(settings, &network);
        node_faults(settings, &network, &builds);
        link_faults(settings, &network);
        rebuilds(settings, &network);
    });
}

fn disruptions_row(disruptions: &[String]) {
    let first = disruptions.first().map_or("", String::as_str);
    row("evictions and failovers meanwhile", disruptions.len() as f64, Goal::AtMost(0.0), first);
}

fn saturation(settings: &Settings, network: &Network) {
    for mbit_per_s in [100, 1000] {
        let cluster = ShapedCluster::start(network, &Build::current(), &[Subnet::First]);
        let share = cluster.saturate(mbit_per_s, Duration::from_secs(settings.saturation_seconds));
        let figure = format!("saturating writes ÷ what links of {mbit_per_s} Mbit/s allow");
        row(
            &figure,
            share,
            Goal::AtLeast(0.8),
            &format!("{} s without an I/O error", settings.saturation_seconds),
        );
        disruptions_row(&cluster.disruptions());
    }
}

fn node_faults(settings: &Settings, network: &Network, builds: &[Build; 2]) {
    for fault in [NodeFault::Killed, NodeFault::Frozen] {
        for victim in [Victim::Secondary, Victim::Primary, Victim::Leader] {
            let [baseline, current] = settings.interleave(|index| {
                let cluster = ShapedCluster::start(network, &builds[index], &[Subnet::First]);
                cluster.pause_after_node_fault(victim, fault).as_secs_f64()
            });
            let figure = format!("pause when the {victim:?} is {fault:?} ÷ baseline").to_lowercase();
            let details = format!("{:.2} ÷ {:.2} s", current.median(), baseline.median());
            ratio(&figure, &current.ratios_to(&baseline), Goal::AtMost(1.1), &details);
        }
    }
}

fn link_faults(settings: &Settings, network: &Network) {
    for (fault, part) in [
        (LinkFault::PrimaryCable, "the primary's cable"),
        (LinkFault::SecondaryCable, "a secondary's cable"),
        (LinkFault::Switch, "the switch"),
    ] {
        let mut pauses = Vec::new();
        let mut disruptions = Vec::new();
        for _ in 0..settings.rounds {
            let cluster = ShapedCluster::start(network, &Build::current(), &[Subnet::Second, Subnet::First]);
            pauses.push(cluster.pause_after_link_fault(fault).as_secs_f64());
            disruptions.extend(cluster.disruptions());
        }
        let pauses = Samples::from(pauses);
        let figure = format!("seconds of pause when {part} of one of two networks fails");
        let details = format!("the longest of all rounds; median {:.2} s", pauses.median());
        row(&figure, pauses.percentile(100), Goal::AtMost(2.0), &details);
        disruptions_row(&disruptions);
    }
}

fn rebuilds(settings: &Settings, network: &Network) {
    let cluster = ShapedCluster::start(network, &Build::current(), &[Subnet::First]);
    let report = cluster.rebuild(200, Duration::from_secs(REBUILD_TIME_FACTOR * settings.seconds));
    row(
        "eight rebuilds beside a light writer ÷ a link of 200 Mbit/s",
        report.link_share,
        Goal::AtLeast(0.5),
        "",
    );
    let details = format!("{} ÷ {} µs", report.latency.as_micros(), report.idle_latency.as_micros());
    let slowdown = report.latency.div_duration_f64(report.idle_latency);
    row("that writer's median latency ÷ before", slowdown, Goal::AtMost(3.0), &details);
    disruptions_row(&cluster.disruptions());
}
