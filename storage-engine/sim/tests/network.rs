//! Tests of the simulated network's bandwidth and subnets.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Dial, Link, World};
use ashlar_sim::network::{Bandwidth, Component, Network, SimLink, Subnet};
use ashlar_sim::{SimWorld, Simulation};

const BANDWIDTH: Bandwidth = Bandwidth::new(1_000_000);

/// Takes 100 ms.
const BULK: &[u8] = &[0; 100_000];

struct Fixture {
    world: SimWorld,
    network: Network,
}

/// The two ends of a connection.
struct Ends {
    sender: SimLink,
    receiver: SimLink,
}

impl Fixture {
    /// Runs `test` with two subnets. Only machine 0 has limited bandwidth, on the first.
    fn run(test: impl AsyncFnOnce(Self)) {
        let simulation = Simulation::new(1);
        simulation.disable_latency_spikes();
        let network = Network::new(&simulation);
        network.add_second_subnet();
        network.set_bandwidth(0, Subnet::First, Some(BANDWIDTH));
        simulation.run(test(Self { world: simulation.world(), network })).expect("run test");
        simulation.finish();
    }

    async fn connect(&self, from: usize, to: usize, subnet: Subnet) -> Ends {
        let listener = self.network.listen(to, &self.world);
        let dialer = self.network.dialer(from, &self.world, self.network.address_on(to, subnet));
        Ends { sender: dialer.dial().await.expect("connect"), receiver: listener.accept().await }
    }

    /// Sends without end on a new connection, and returns its receiving end.
    async fn flood(&self, from: usize, to: usize) -> Rc<SimLink> {
        let Ends { sender, receiver } = self.connect(from, to, Subnet::First).await;
        let receiver = Rc::new(receiver);
        let reader = Rc::clone(&receiver);
        self.world.spawn(async move { while sender.send(BULK, None).await.is_ok() {} });
        self.world.spawn(async move { while reader.receive(&mut Vec::new()).await.is_ok() {} });
        receiver
    }
}

#[test]
fn connections_share_each_direction_equally() {
    Fixture::run(async |fixture| {
        let mut receivers = Vec::new();
        for (from, to) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            receivers.push(fixture.flood(from, to).await);
        }
        fixture.world.sleep(Duration::from_secs(10)).await;
        for receiver in receivers {
            let bytes = receiver.received_bytes();
            assert!((4_700_000..5_400_000).contains(&bytes), "{receiver:?} received {bytes} bytes");
        }
    });
}

#[test]
fn small_message_waits_only_for_the_shared_queue() {
    Fixture::run(async |fixture| {
        let ends = fixture.connect(0, 1, Subnet::First).await;
        fixture.flood(0, 1).await;
        fixture.world.sleep(Duration::from_secs(1)).await;
        let start = fixture.world.now();
        let expected = fixture.network.queue_delay(Subnet::First, 0, 1);
        ends.sender.send(b"ping", None).await.expect("send");
        ends.receiver.receive(&mut Vec::new()).await.expect("receive");
        for delay in [expected, fixture.world.now().since(start)] {
            assert!((45..55).contains(&delay.as_millis()), "{delay:?}");
        }
    });
}

#[test]
fn full_send_queue_blocks_and_is_delivered_after_a_close() {
    Fixture::run(async |fixture| {
        let ends = fixture.connect(0, 1, Subnet::First).await;
        let start = fixture.world.now();
        for index in 0..10 {
            ends.sender.send(&vec![index; BULK.len()], None).await.expect("send");
        }
        let blocked = fixture.world.now().since(start);
        assert!((600..700).contains(&blocked.as_millis()), "{blocked:?}");
        ends.sender.close();
        let mut header = Vec::new();
        for index in 0..10 {
            ends.receiver.receive(&mut header).await.expect("receive");
            assert_eq!(header[0], index);
        }
        assert!(ends.receiver.receive(&mut header).await.is_err());
    });
}

#[test]
fn failed_component_stalls_only_its_subnet() {
    for component in [Component::Cable(1, Subnet::First), Component::Switch(Subnet::First)] {
        Fixture::run(async |fixture| {
            let first = fixture.connect(0, 1, Subnet::First).await;
            fixture.network.cut(component);
            assert_eq!(fixture.network.route(0, 1), Some(Subnet::Second));
            let second = fixture.connect(0, 1, Subnet::Second).await;
            for ends in [&first, &second] {
                ends.sender.send(BULK, None).await.expect("send");
            }
            second.receiver.receive(&mut Vec::new()).await.expect("receive");
            fixture.world.sleep(Duration::from_secs(1)).await;
            assert_eq!(first.receiver.received_bytes(), 0);
            fixture.network.repair(component);
            first.receiver.receive(&mut Vec::new()).await.expect("receive");
        });
    }
}
