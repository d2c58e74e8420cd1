//! Calls into a simulated process, and the addresses of machines.

use std::net::SocketAddr;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::SimWorld;
use ashlar_sim::network::{Network, Subnet};
use ashlar_volume::task::until;
use tokio::sync::oneshot;
use uuid::Uuid;

/// Spawns `task` in the process of `world`. Resolves to `None` if that process dies first.
pub(crate) fn run_in<T: 'static, F: Future<Output = T> + 'static>(
    world: &SimWorld,
    task: F,
) -> impl Future<Output = Option<T>> + use<T, F> {
    let (sender, receiver) = oneshot::channel();
    let task = Box::pin(task);
    world.spawn(async move { drop(sender.send(task.await)) });
    async { receiver.await.ok() }
}

/// Polls `condition` until it holds.
pub(crate) async fn wait_until(world: &SimWorld, condition: impl Fn() -> bool) {
    while !condition() {
        world.sleep(Duration::from_millis(100)).await;
    }
}

/// Runs `future` for at most `limit`.
pub(crate) async fn timeout<T>(
    world: &SimWorld,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    until(world.sleep(limit), future).await
}

/// Returns the first cluster address of a machine. The port is its address on the simulated network.
pub(crate) fn address(network: &Network, machine: usize) -> SocketAddr {
    address_on(network, machine, Subnet::First)
}

pub(crate) fn address_on(network: &Network, machine: usize, subnet: Subnet) -> SocketAddr {
    ([10, 0, 0, 1], network.address_on(machine, subnet) as u16).into()
}

/// Returns a UUID derived from the seed.
pub(crate) fn new_id(world: &SimWorld) -> Uuid {
    Uuid::from_u64_pair(world.random(), world.random())
}

/// Returns the wall-clock time in milliseconds, which is the same on all machines.
pub(crate) fn now_ms(world: &SimWorld) -> u64 {
    1_800_000_000_000
        + world.simulation().wall_clock_offset_ms().get()
        + world.simulation().now_ns() / 1_000_000
}
