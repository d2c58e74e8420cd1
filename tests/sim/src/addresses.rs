//! Address exchanges between members, which gRPC carries in production (CONTROL C7).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_agent::Environment;
use ashlar_control::ids::MemberId;
use ashlar_control::raft::EXCHANGE_INTERVAL;
use ashlar_io::World;
use futures_util::future::join_all;

use crate::cluster::{Cluster, Process};
use crate::rpc::{address, timeout};

impl Cluster {
    /// Returns whether machine `from` knows that `member` is at the current address of machine `to`.
    pub(crate) fn knows_address(&self, from: usize, member: MemberId, to: usize) -> bool {
        let Some(process) = self.machine(from).process() else { return false };
        let raft = &process.environment.raft;
        let actual = address(&self.network, to).to_string();
        if raft.address_book.borrow().hint(member).as_ref() == Some(&actual) {
            return true;
        }
        let Some(local) = raft.member() else { return false };
        local.state().members.get(&member).is_some_and(|registered| registered.address == actual)
    }

    /// Runs a process's rounds of exchanges. Its only seed is a name of the first machine that is a member.
    pub(crate) async fn discover_peers(self: Rc<Self>, process: Rc<Process>) {
        loop {
            process.world.sleep(EXCHANGE_INTERVAL).await;
            let exchanges = self.next_peers(&process).into_iter().map(|peer| self.exchange(&process, peer));
            timeout(&process.world, EXCHANGE_INTERVAL, join_all(exchanges)).await;
        }
    }

    /// Returns the addresses to contact in the next round.
    fn next_peers(&self, process: &Process) -> BTreeSet<String> {
        let raft = &process.environment.raft;
        let Some(member) = raft.member() else { return BTreeSet::new() };
        if !member.is_missing_peers() {
            return BTreeSet::new();
        }
        let members = self.processes().into_iter().filter(|peer| peer.environment.identity().is_some());
        let seeds = members.take(1).map(|seed| address(&self.network, seed.environment.machine).to_string());
        raft.address_book.borrow_mut().next_round(&member, seeds.collect())
    }

    async fn exchange(self: &Rc<Self>, process: &Process, peer: String) -> Option<()> {
        let from = process.environment.machine;
        let local = process.environment.identity()?.id;
        let to = self.network.resolve(peer.parse::<SocketAddr>().ok()?.port().into())?;
        let local_address = address(&self.network, from).to_string();
        let handler = async move |remote: Rc<Process>| {
            let raft = &remote.environment.raft;
            let member = raft.member()?;
            let mut book = raft.address_book.borrow_mut();
            book.add_hint(local, local_address);
            Some((member.identity().id, book.known(&member)))
        };
        let (member, referrals) = self.call(from, to, handler).await?;
        let mut book = process.environment.raft.address_book.borrow_mut();
        book.add_hint(member, peer);
        book.add_referrals(referrals);
        Some(())
    }
}
