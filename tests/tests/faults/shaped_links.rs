//! Short runs of the measurements of `ops/scripts/bench network`. Speeds and pauses are printed but not asserted.

use std::time::Duration;

use ashlar_tests::namespaces::{Network, Subnet, run_isolated};
use ashlar_tests::shaped_cluster::{LinkFault, MACHINES, NodeFault, ShapedCluster, Victim};
use ashlar_tests::testbed::Build;

const DURATION: Duration = Duration::from_secs(10);

#[test]
#[ignore = "make test-long: keeps a link full for 20 s"]
fn full_link_costs_no_redundancy() {
    run_isolated("faults::shaped_links::full_link_costs_no_redundancy", || {
        let network = Network::new(MACHINES);
        let cluster = ShapedCluster::start(&network, &Build::current(), &[Subnet::First]);
        println!("share of the link: {:.2}", cluster.saturate(100, DURATION));
        assert_eq!(cluster.disruptions(), [""; 0]);
    });
}

#[test]
#[ignore = "make test-long: fills and rebuilds eight volumes"]
fn rebuilds_on_a_slow_link_cost_no_redundancy() {
    run_isolated("faults::shaped_links::rebuilds_on_a_slow_link_cost_no_redundancy", || {
        let network = Network::new(MACHINES);
        let cluster = ShapedCluster::start(&network, &Build::current(), &[Subnet::First]);
        println!("{:?}", cluster.rebuild(200, DURATION));
        assert_eq!(cluster.disruptions(), [""; 0]);
    });
}

#[test]
#[ignore = "make test-long: starts three clusters"]
fn loss_of_one_network_costs_no_redundancy() {
    run_isolated("faults::shaped_links::loss_of_one_network_costs_no_redundancy", || {
        let network = Network::new(MACHINES);
        network.add_second_subnet();
        for fault in [LinkFault::PrimaryCable, LinkFault::SecondaryCable, LinkFault::Switch] {
            let cluster = ShapedCluster::start(&network, &Build::current(), &[Subnet::Second, Subnet::First]);
            println!("pause after {fault:?}: {:?}", cluster.pause_after_link_fault(fault));
            assert_eq!(cluster.disruptions(), [""; 0], "{fault:?}");
        }
    });
}

#[test]
#[ignore = "make test-long: writes for 12 s"]
fn wrong_mtu_on_one_network_costs_no_redundancy() {
    run_isolated("faults::shaped_links::wrong_mtu_on_one_network_costs_no_redundancy", || {
        let network = Network::new(MACHINES);
        network.add_second_subnet();
        network.set_mtu(Subnet::Second, 9_000);
        let cluster = ShapedCluster::start(&network, &Build::current(), &[Subnet::Second, Subnet::First]);
        println!("pause: {:?}", cluster.pause_after_mtu_change(1_500));
        assert_eq!(cluster.disruptions(), [""; 0]);
    });
}

#[test]
#[ignore = "make test-long: starts six clusters"]
fn writer_outlives_a_killed_or_frozen_node() {
    run_isolated("faults::shaped_links::writer_outlives_a_killed_or_frozen_node", || {
        let network = Network::new(MACHINES);
        for fault in [NodeFault::Killed, NodeFault::Frozen] {
            for victim in [Victim::Secondary, Victim::Primary, Victim::Leader] {
                let cluster = ShapedCluster::start(&network, &Build::current(), &[Subnet::First]);
                println!(
                    "pause after {victim:?} is {fault:?}: {:?}",
                    cluster.pause_after_node_fault(victim, fault)
                );
            }
        }
    });
}
