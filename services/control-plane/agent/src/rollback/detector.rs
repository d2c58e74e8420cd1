//! Exchanges marks with the other nodes, and withholds this node's replicas until they have been compared.
//!
//! There are two checks before data is used. A process is *admitted* once it has a quorum and has asked all nodes that
//! are up. A node that returns later may have the newer replica, so a primary also has the nodes of a takeover or a
//! resync [compared with each other](RollbackDetector::cross_check).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::cluster::FeatureLevel;
use ashlar_control::ids::{Instance, NodeId};
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::state::State;
use ashlar_io::Bug;
use ashlar_io::sync::Notify;
use ashlar_volume::{DeviceBackup, EngineError, ImportedPool, JournalPositions, Platform as _};
use futures_util::future::{join_all, try_join_all};
use tokio::sync::Mutex;

use super::image;
use super::record::{Forgotten, ProgressRecord};
use crate::agent_request::{AgentRequest, CallError, Mark, Operation};
use crate::environment::{Environment, VersionedState};
use crate::error::{AgentError, ImportError};
use crate::node::failures::{FailureLog, Task};
use crate::node::local_node::{ADMISSION_TIMEOUT, LocalNode, not_admitted};

/// Minimum time between two writes of the record, in which the marks of a large cluster collect.
const SAVE_DELAY: Duration = Duration::from_millis(100);

/// An idle node asks one peer in so many rounds, which take half a second each.
const ROUNDS_PER_POLL: usize = 2;

/// How long the admission waits for nodes that are marked down. They may have just started.
const DOWN_PEER_WAIT: Duration = Duration::from_millis(300);

/// How long it waits for nodes that are up, once another has answered. The link to them may be cut.
const SILENT_PEER_WAIT: Duration = Duration::from_secs(2);

/// Timeout of a cross-check. The volume's task has other work, for which hosts may be waiting.
const CROSS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// What this process knows about another node.
#[derive(Debug, Default)]
struct Peer {
    /// The instance that was registered when it last answered, and the mark that it held. That mark has been compared.
    answer: Option<(Instance, Option<Mark>)>,
    is_being_called: bool,
    /// Whether it is asked again although nothing has changed.
    is_polled: bool,
}

pub(crate) struct RollbackDetector<E: Environment> {
    node: Rc<LocalNode<E>>,
    record: RefCell<ProgressRecord>,
    is_loaded: Cell<bool>,
    /// The record as it is stored. Locked while it is being written.
    saved: Mutex<ProgressRecord>,
    /// This process's latest stored mark. No other may be sent.
    durable: RefCell<Option<Mark>>,
    /// Locked while a mark that proves a rollback takes effect.
    verdict: Mutex<()>,
    is_admitted: Cell<bool>,
    peers: RefCell<BTreeMap<NodeId, Peer>>,
    /// The process of a node that has been compared with a witness, by node and witness.
    cross_checked: RefCell<BTreeMap<(NodeId, NodeId), Instance>>,
    changed: Notify,
}

impl<E: Environment> RollbackDetector<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>) -> Self {
        Self {
            node: Rc::clone(node),
            record: RefCell::default(),
            is_loaded: Cell::new(false),
            saved: Mutex::default(),
            durable: RefCell::new(None),
            verdict: Mutex::default(),
            is_admitted: Cell::new(false),
            peers: RefCell::default(),
            cross_checked: RefCell::default(),
            changed: Notify::new(),
        }
    }

    pub(crate) async fn run(self: Rc<Self>, failures: Rc<FailureLog>) {
        self.load().await;
        self.node.spawn(Rc::clone(&self).keep_admitted(failures));
        let mut positions = JournalPositions::default();
        for round in 0..=usize::MAX {
            let current = self.node.engine().lanes().next_journal_positions().await;
            // Without a member, no peer would accept a call.
            if let Ok(VersionedState { state, .. }) = self.node.env().read_local().await
                && self.is_enabled(&state)
            {
                self.advance(&state, &positions, &current).await;
                positions = current;
                if round.is_multiple_of(ROUNDS_PER_POLL) {
                    self.poll_peer(round / ROUNDS_PER_POLL);
                }
                self.call_peers(&state);
            }
        }
    }

    /// Has the peers asked in turn. A process that is resumed from an image of its RAM has no other reason to ask.
    fn poll_peer(&self, turn: usize) {
        let mut peers = self.peers.borrow_mut();
        if let Some(peer) = turn.checked_rem(peers.len()).and_then(|index| peers.values_mut().nth(index)) {
            peer.is_polled = true;
        }
    }

    fn is_enabled(&self, state: &State) -> bool {
        state.feature_level >= FeatureLevel::V0_7
            && state.nodes.len() > 1
            && !self.node.bug(Bug::IgnorePeerMarks)
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.changed.notified().await;
        }
    }

    async fn load(&self) {
        let is_reinstalled = self.node.engine().state().is_ok_and(|local| local.is_restored);
        let loaded = self.node.env().load_progress().await;
        let loaded = loaded.and_then(|bytes| Ok(serde_json::from_slice::<ProgressRecord>(&bytes)?));
        let record = match loaded {
            Ok(record) => {
                self.saved.lock().await.clone_from(&record);
                record
            }
            // The image may be older than the first mark.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_reinstalled => {
                ProgressRecord::default()
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%error, "failed to load progress marks; an earlier rollback will go unnoticed");
                }
                let found = self.node.engine().restored_positions().clone();
                ProgressRecord::replacement(self.node.platform().unix_time_s(), found)
            }
        };
        self.record.replace(record);
        self.is_loaded.set(true);
        self.changed.notify_all();
        if is_reinstalled {
            // The next process may no longer know why the file is missing. A failure is retried with the first mark.
            let _ = self.save().await;
        }
    }

    /// Makes the record durable. Concurrent callers share a write.
    async fn save(&self) -> Result<(), AgentError> {
        let mut saved = self.saved.lock().await;
        if *saved == *self.record.borrow() {
            return Ok(());
        }
        let record = self.record.borrow().clone();
        self.node.env().save_progress(serde_json::to_vec(&record)?).await.map_err(AgentError::Progress)?;
        self.durable.replace(record.current(self.node.instance()));
        *saved = record;
        Ok(())
    }

    /// Stores a new mark if a replica or the cluster state has changed.
    async fn advance(&self, state: &State, earlier: &JournalPositions, current: &JournalPositions) {
        if let Some(identity) = self.node.env().identity()
            && self.is_admitted.get()
        {
            let mut record = self.record.borrow_mut();
            let changed = current.changed_since(earlier);
            record.changes.keep_latest(&changed, current);
            record.advance(self.node.instance(), !changed.is_empty(), (identity.disk, state.revision));
            record.unheard.retain(|node| state.nodes.contains_key(node));
        }
        // A state directory that cannot be written has a health condition. It only weakens the check.
        if let Err(error) = self.save().await {
            tracing::debug!(%error, "failed to advance the progress mark");
        }
    }

    /// Returns the other nodes that are members, with their registered instances.
    fn peers_in<'a>(&self, state: &'a State) -> impl Iterator<Item = (NodeId, Instance)> + use<'a, E> {
        let local = self.node.id();
        let peers = state.nodes.iter();
        let peers = peers.filter(move |(id, node)| **id != local && state.members.contains_key(&node.member));
        peers.map(|(id, node)| (*id, node.instance))
    }

    fn has_answered(&self, peer: NodeId) -> bool {
        self.peers.borrow().get(&peer).is_some_and(|peer| peer.answer.is_some())
    }

    /// Starts an exchange with each node that has not answered yet, or may lack the latest mark.
    fn call_peers(self: &Rc<Self>, state: &State) {
        let mut peers = self.peers.borrow_mut();
        peers.retain(|id, _| state.nodes.contains_key(id));
        for (id, instance) in self.peers_in(state) {
            let peer = peers.entry(id).or_default();
            let is_polled = std::mem::take(&mut peer.is_polled);
            let is_due = peer.answer.as_ref().is_none_or(|(answered, held)| {
                let durable = self.durable.borrow();
                let is_outdated = durable.is_some() && *held != *durable;
                (is_outdated || *answered != instance) && !state.is_down(id)
            });
            // An image that has a quorum by itself counts as down, so the poll includes such nodes.
            if !(is_due || is_polled) || std::mem::replace(&mut peer.is_being_called, true) {
                continue;
            }
            let detector = Rc::clone(self);
            let state = state.clone();
            self.node.spawn(async move {
                if let Err(error) = detector.exchange(&state, id, instance).await {
                    tracing::debug!(%error, "failed to exchange progress marks");
                }
                detector.peers.borrow_mut().entry(id).or_default().is_being_called = false;
                detector.changed.notify_all();
            });
        }
    }

    /// Compares the mark that a peer holds. It replaces only one that has been compared, so no evidence is lost.
    async fn exchange(&self, state: &State, id: NodeId, instance: Instance) -> Result<(), AgentError> {
        let answer = self.peers.borrow().get(&id).and_then(|peer| peer.answer.clone());
        let operation = Operation::SwapMark {
            node: self.node.id(),
            new: answer.as_ref().and_then(|_| self.durable.borrow().clone()),
            old: answer.and_then(|(_, held)| held),
        };
        let held = self.call(state, id, operation).await?;
        self.compare(id, held.as_ref()).await?;
        // An image from before its node had peers, or from before the upgrade, holds no marks and asks for none.
        let mark = self.record.borrow().peers.get(&id).cloned();
        if held.is_none() && mark.is_some() {
            self.call(state, id, Operation::CompareMark { witness: self.node.id(), mark }).await?;
        }
        self.peers.borrow_mut().entry(id).or_default().answer = Some((instance, held));
        Ok(())
    }

    async fn call(
        &self,
        state: &State,
        node: NodeId,
        operation: Operation,
    ) -> Result<Option<Mark>, AgentError> {
        let failed = |cause| AgentError::Remote { node: state.node_name(node), cause };
        let address =
            state.address(node).ok_or_else(|| failed(CallError::unreachable("it has no address")))?;
        let limit = operation.timeout();
        let call = self.node.env().call_agent(&address, AgentRequest { node, operation });
        self.node.timeout(limit, call).await.ok_or(AgentError::TimedOut(limit))?.map_err(failed)
    }

    /// Implements [`Operation::SwapMark`].
    pub(crate) async fn swap(
        &self,
        node: NodeId,
        old: Option<Mark>,
        new: Option<Mark>,
    ) -> Result<Option<Mark>, AgentError> {
        self.wait_until(|| self.is_loaded.get()).await;
        let held = self.record.borrow().peers.get(&node).cloned();
        let Some(new) = new else { return Ok(held) };
        if held != old {
            return Ok(held);
        }
        self.record.borrow_mut().peers.insert(node, new.clone());
        self.node.platform().tick(SAVE_DELAY).await;
        self.save().await?;
        Ok(Some(new))
    }

    /// Implements [`Operation::CompareMark`].
    pub(crate) async fn confirm(&self, witness: NodeId, held: Option<Mark>) -> Result<(), AgentError> {
        self.wait_until(|| self.is_loaded.get()).await;
        self.compare(witness, held.as_ref()).await?;
        self.check_not_rolled_back()
    }

    fn check_not_rolled_back(&self) -> Result<(), AgentError> {
        if self.record.borrow().rollback.is_some() { Err(AgentError::RolledBack) } else { Ok(()) }
    }

    /// Compares the mark that `witness` holds, and stops using whatever it shows to be outdated.
    async fn compare(&self, witness: NodeId, held: Option<&Mark>) -> Result<(), AgentError> {
        let _verdict = self.verdict.lock().await;
        let forgotten = held.map_or_else(Forgotten::default, |mark| self.record.borrow().compare(mark));
        if let Some(mark) = held
            && forgotten != Forgotten::default()
        {
            tracing::error!(
                %witness, has_lost_writes = forgotten.writes,
                "this node was restored from an image: another node has seen it further ahead"
            );
            // First, because the record will no longer show that the member has forgotten votes (CONTROL C84).
            if forgotten.entries {
                self.node.env().discard_member(mark.disk).await.map_err(AgentError::Progress)?;
            }
            let is_serving = self.is_admitted.get();
            self.record.borrow_mut().accept(mark, witness, is_serving);
            if forgotten.writes {
                self.is_admitted.set(false);
                self.changed.notify_all();
            }
            if forgotten.writes && is_serving {
                // This needs no quorum, and ends all access by primaries, which have to open the replicas again.
                self.node.engine().device_admin().reopen_all("this node was restored from an image").await?;
            }
        }
        self.record.borrow_mut().unheard.remove(&witness);
        Ok(())
    }

    /// Admits this process, and again after a rollback has been found late.
    async fn keep_admitted(self: Rc<Self>, failures: Rc<FailureLog>) {
        loop {
            self.wait_until(|| !self.is_admitted.get()).await;
            // Returns as soon as the node is in a cluster.
            self.node.env().wait_for_change(None).await;
            if let Some(backoff) = failures.record(Task::RollbackCheck, self.admit().await) {
                self.node.platform().sleep(backoff).await;
            }
        }
    }

    async fn admit(self: &Rc<Self>) -> Result<(), AgentError> {
        // The local state may be from the image, and lack nodes or the feature level.
        let state = self.node.env().read().await?.state;
        if self.is_enabled(&state) {
            self.ask_peers(state.clone()).await?;
        }
        drop(self.verdict.lock().await);
        if self.check_not_rolled_back().is_err() {
            return self.report().await;
        }
        if self.is_enabled(&state) {
            let others = state.nodes.keys().copied().filter(|node| *node != self.node.id());
            self.record.borrow_mut().unheard = others.filter(|node| !self.has_answered(*node)).collect();
        }
        self.node.first_admission.set();
        self.is_admitted.set(true);
        self.changed.notify_all();
        Ok(())
    }

    /// Returns once every peer has answered, or has had its time to.
    async fn ask_peers(self: &Rc<Self>, mut state: State) -> Result<(), AgentError> {
        let start = self.node.platform().now();
        loop {
            let (answered, silent): (Vec<_>, Vec<_>) =
                self.peers_in(&state).map(|(id, _)| id).partition(|id| self.has_answered(*id));
            let waited = self.node.platform().now().since(start);
            if silent.is_empty()
                || (waited >= DOWN_PEER_WAIT && silent.iter().all(|id| state.is_down(*id)))
                || (waited >= SILENT_PEER_WAIT && !answered.is_empty())
            {
                return Ok(());
            }
            self.call_peers(&state);
            let all_answered = self.wait_until(|| silent.iter().all(|id| self.has_answered(*id)));
            self.node.timeout(DOWN_PEER_WAIT, all_answered).await;
            state = self.node.env().read_local().await?.state;
        }
    }

    /// Has the control plane stop relying on this node's replicas.
    async fn report(&self) -> Result<(), AgentError> {
        self.save().await?;
        let local = self.node.engine().state()?;
        let versioned = self.node.env().read().await?;
        let Some(rollback) = self.record.borrow().rollback else { return Ok(()) };
        if versioned.state.feature_level < FeatureLevel::V0_7 {
            return Err(AgentError::RolledBack);
        }
        // A node that has served has replaced the records of the image.
        let segments =
            if rollback.has_served { Vec::new() } else { image::restored_segments(&local, &versioned.state) };
        let report = IntegrityCommand::ReportRestoredNode {
            node: self.node.id(),
            pool: None,
            has_served: rollback.has_served,
            deleted: image::deleted_replicas(&local, &versioned),
            segments,
        };
        self.node.commit(Command::Integrity(report)).await?;
        // Replicas are opened by the local state, which must have the new in-sync sets.
        self.node.env().read().await?;
        self.record.borrow_mut().rollback.take_if(|current| *current == rollback);
        // After a crash, a second report would stop the volumes again that an operator has recovered meanwhile.
        self.save().await
    }

    /// Waits until this node's replicas may be opened.
    pub(crate) async fn wait_for_admission(&self) -> Result<(), AgentError> {
        if !self.is_admitted.get() {
            let decided = self.wait_until(|| self.is_admitted.get() || self.check_not_rolled_back().is_err());
            self.node.timeout(ADMISSION_TIMEOUT, decided).await;
        }
        self.check_not_rolled_back()?;
        if !self.is_admitted.get() {
            return Err(not_admitted().into());
        }
        Ok(())
    }

    /// Has each of the `sources` compared with the mark that each of the `witnesses` holds. The marks pass through this
    /// node, because the others may not reach each other. A process is compared with a witness only once.
    pub(crate) async fn cross_check(
        &self,
        state: &State,
        sources: impl IntoIterator<Item = (NodeId, Instance)>,
        witnesses: &BTreeSet<NodeId>,
    ) -> Result<(), AgentError> {
        if !self.is_enabled(state) || self.node.bug(Bug::SkipCrossCheck) {
            return Ok(());
        }
        let mut checks = Vec::new();
        for (node, instance) in BTreeSet::from_iter(sources) {
            let is_due = |witness: &&NodeId| {
                **witness != node && self.cross_checked.borrow().get(&(node, **witness)) != Some(&instance)
            };
            let due = witnesses.iter().filter(is_due);
            checks.extend(due.map(|witness| self.check_pair(state, node, instance, *witness)));
        }
        if !checks.is_empty() {
            let results = self.node.timeout(CROSS_CHECK_TIMEOUT, try_join_all(checks)).await;
            results.ok_or(AgentError::TimedOut(CROSS_CHECK_TIMEOUT))??;
        }
        Ok(())
    }

    /// Returns the mark of `node` that `witness` holds.
    async fn mark_of(
        &self,
        state: &State,
        node: NodeId,
        witness: NodeId,
    ) -> Result<Option<Mark>, AgentError> {
        if witness == self.node.id() {
            return self.swap(node, None, None).await;
        }
        self.call(state, witness, Operation::SwapMark { node, old: None, new: None }).await
    }

    /// Refuses to import devices that any node has seen further ahead, because the current ones could not follow them.
    /// If those have been declared lost, it has the control plane stop relying on the pool's replicas instead.
    pub(crate) async fn check_import(
        &self,
        state: &State,
        imported: &ImportedPool,
        devices: &[DeviceBackup],
    ) -> Result<(), AgentError> {
        let pool = imported.id;
        let Some(node) = state.node_of(pool).filter(|owner| *owner != self.node.id()) else { return Ok(()) };
        if !self.is_enabled(state) {
            return Ok(());
        }
        let found =
            self.node.engine().pool_imports().read_positions(devices).await.map_err(EngineError::from)?;
        let witnesses = state.nodes.keys().filter(|id| **id != node && !state.is_down(**id));
        let marks = join_all(witnesses.map(|witness| self.mark_of(state, node, *witness))).await;
        if marks.iter().flatten().flatten().any(|mark| found.is_behind(&mark.changes)) {
            let mut devices = state.devices.values().filter(|device| device.pool == pool);
            if state.nodes.get(&node).is_some_and(|owner| !owner.is_lost)
                && !devices.all(|device| device.is_lost)
            {
                return Err(ImportError::OlderImage(state.pool_name(pool), state.node_name(node)).into());
            }
            tracing::error!(%pool, "the imported devices are an image: another node has seen them further ahead");
            let report = IntegrityCommand::ReportRestoredNode {
                node,
                pool: Some(pool),
                has_served: false,
                deleted: Vec::new(),
                segments: image::restored_segments(&imported.previous, state),
            };
            self.node.commit(Command::Integrity(report)).await?;
        }
        Ok(())
    }

    async fn check_pair(
        &self,
        state: &State,
        node: NodeId,
        instance: Instance,
        witness: NodeId,
    ) -> Result<(), AgentError> {
        let mark = self.mark_of(state, node, witness).await?;
        if node == self.node.id() {
            // The caller may be canceled, which must not interrupt the consequences of a rollback.
            self.check_not_rolled_back()?;
            if mark.is_some_and(|mark| self.record.borrow().compare(&mark) != Forgotten::default()) {
                self.peers.borrow_mut().entry(witness).or_default().answer = None;
                return Err(AgentError::RolledBack);
            }
        } else {
            self.call(state, node, Operation::CompareMark { witness, mark }).await?;
        }
        self.cross_checked.borrow_mut().insert((node, witness), instance);
        Ok(())
    }
}
