//! Drives one Raft member and its reconcilers, as the control thread of `ashlard` does.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;

use ashlar_agent::VersionedState;
use ashlar_control::ids::{MemberId, NodeId};
use ashlar_control::leader::Reconcilers;
use ashlar_control::raft::{AddressBook, Completion, Envelope, FatalError, Member, TICK, Ticket};
use ashlar_control::recovery::Revision;
use ashlar_control::report::NodeReport;
use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_sim::SimWorld;
use ashlar_volume::task::until;
use tokio::sync::oneshot;

use crate::database::RaftDatabase;
use crate::rpc::{now_ms, timeout};

pub(crate) type SimMember = Member<RaftDatabase>;

/// The control plane member of one process, if it has joined a cluster.
#[derive(Default)]
pub(crate) struct RaftDriver {
    member: RefCell<Option<SimMember>>,
    pub(crate) address_book: RefCell<AddressBook>,
    /// Set when a storage error halts the member.
    pub(crate) has_failed: Cell<bool>,
    /// Set when a violated invariant halts the member. It is not restarted.
    pub(crate) is_halted: Cell<bool>,
    inbox: RefCell<Vec<Envelope>>,
    waiters: RefCell<BTreeMap<Ticket, oneshot::Sender<Completion>>>,
    wakeup: Notify,
    /// Set on every tick, and cleared by the health monitor.
    pub(crate) has_ticked: Cell<bool>,
    revision: Cell<Option<Revision>>,
    revision_changed: Notify,
}

impl RaftDriver {
    pub(crate) fn member(&self) -> Option<Ref<'_, SimMember>> {
        Ref::filter_map(self.member.borrow(), Option::as_ref).ok()
    }

    pub(crate) fn versioned_state(&self) -> Option<VersionedState> {
        self.member()
            .map(|member| VersionedState { revision: revision(&member), state: member.state().clone() })
    }

    /// Waits until the member has received the state and its revision differs from `seen`.
    pub(crate) async fn wait_for_change(&self, seen: Option<Revision>) -> VersionedState {
        loop {
            if self.revision.get().is_some_and(|revision| Some(revision) != seen)
                && let Some(versioned) = self.versioned_state()
            {
                return versioned;
            }
            self.revision_changed.notified().await;
        }
    }

    pub(crate) fn receive(&self, envelope: Envelope) {
        self.inbox.borrow_mut().push(envelope);
        self.wakeup.notify_one();
    }

    pub(crate) fn report_rerouted(&self, peer: MemberId) {
        if let Some(member) = self.member.borrow_mut().as_mut() {
            member.report_rerouted(peer);
        }
    }

    pub(crate) fn submit_report(&self, node: NodeId, report: NodeReport) {
        if let Some(member) = self.member.borrow_mut().as_mut() {
            member.submit_report(node, report);
        }
    }

    /// Submits a request and waits for its completion. Returns `None` if it is refused or the member stops.
    pub(crate) async fn submit(
        &self,
        request: impl FnOnce(&mut SimMember) -> Option<Ticket>,
    ) -> Option<Completion> {
        self.wakeup.notify_one();
        let ticket = request(self.member.borrow_mut().as_mut()?)?;
        let (sender, receiver) = oneshot::channel();
        self.waiters.borrow_mut().insert(ticket, sender);
        receiver.await.ok()
    }

    pub(crate) fn transfer_leadership(&self, to: MemberId) {
        self.wakeup.notify_one();
        if let Some(member) = self.member.borrow_mut().as_mut() {
            member.transfer_leadership(to);
        }
    }

    /// Transfers the leadership and the only vote before a shutdown.
    pub(crate) async fn step_down(&self, world: &SimWorld) {
        while self.member().is_some_and(|member| !member.can_stop()) {
            let candidate = self.member().and_then(|member| member.transfer_candidate());
            if let Some(next) = candidate {
                self.transfer_leadership(next);
            }
            world.sleep(TICK).await;
        }
    }

    pub(crate) fn halt(&self) {
        self.is_halted.set(true);
        self.stop();
    }

    pub(crate) fn stop(&self) {
        self.member.take();
        self.waiters.take();
        self.revision.take();
    }

    /// Runs `member`, whose storage is `database`, until it is stopped or removed from the cluster, or its storage
    /// fails. Calls `observe` after each step.
    pub(crate) async fn run(
        &self,
        world: &SimWorld,
        member: SimMember,
        database: &RaftDatabase,
        reconcilers: Reconcilers,
        send: impl Fn(Envelope),
        observe: impl Fn(&SimMember),
    ) -> Result<(), FatalError> {
        let writer = database.write_in_background(world, || self.wakeup.notify_one());
        let ended = until(writer, self.drive(world, member, reconcilers, send, observe)).await;
        ended.expect("the writer never ends")
    }

    async fn drive(
        &self,
        world: &SimWorld,
        member: SimMember,
        mut reconcilers: Reconcilers,
        send: impl Fn(Envelope),
        observe: impl Fn(&SimMember),
    ) -> Result<(), FatalError> {
        self.member.replace(Some(member));
        let mut next_tick = world.now();
        loop {
            timeout(world, next_tick.since(world.now()), self.wakeup.notified()).await;
            let mut slot = self.member.borrow_mut();
            let Some(member) = slot.as_mut() else { break };
            // Production also drops invalid messages, such as those of removed members.
            for envelope in self.inbox.take() {
                _ = member.receive(envelope);
            }
            if world.now() >= next_tick {
                next_tick = world.now() + TICK;
                member.tick();
                self.has_ticked.set(true);
                reconcilers.tick(member, now_ms(world));
            }
            let output = match member.process() {
                Err(FatalError::Storage(_)) => {
                    self.has_failed.set(true);
                    break;
                }
                result => result?,
            };
            if member.is_removed() {
                break;
            }
            drop(slot);
            let Some(member) = &self.member() else { break };
            for message in output.messages {
                send(message.envelope);
            }
            for (ticket, completion) in output.completions {
                reconcilers.on_completion(ticket, &completion);
                if let Some(waiter) = self.waiters.borrow_mut().remove(&ticket) {
                    drop(waiter.send(completion));
                }
            }
            let revision = revision(member);
            let state = member.state();
            if state.members.contains_key(&member.identity().id)
                && self.revision.replace(Some(revision)) != Some(revision)
            {
                self.revision_changed.notify_all();
            }
            observe(member);
        }
        self.stop();
        Ok(())
    }
}

pub(crate) fn revision(member: &SimMember) -> Revision {
    Revision { incarnation: member.identity().incarnation, revision: member.state().revision }
}
