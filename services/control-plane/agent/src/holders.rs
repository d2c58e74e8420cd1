//! A primary's decision which boot holds an exclusive attachment (CONTROL C89).
//!
//! Targets refuse every boot but the holder, and their agents pass each refusal to the primary. It commits the first
//! boot at once, and a successor once the holder has been absent for [`TAKEOVER_DELAY`].
//!
//! The delay only protects a holder from losing its volume to a copy during a short network failure. Safety does not
//! depend on it: a target ends the controllers of a former holder, and admits the new one after they have drained.
//!
//! A copy that includes the RAM is the same boot. While targets report one, the primary keeps the holder pinned to the
//! address of the original, so that no node admits the copy.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::hosts::{HostCommand, PinHolder, SetHolder, TAKEOVER_DELAY, is_connected};
use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::Proposer;
use ashlar_control::state::State;
use ashlar_control::{Command, FeatureLevel};
use ashlar_io::sync::Notify;
use ashlar_io::{Bug, Instant, PrimaryEpoch};
use ashlar_nvme::HostId;
use ashlar_nvme::holder::{Boot, BootRole};
use ashlar_volume::Platform;
use ashlar_volume::task::until;
use futures_util::future::join;

use crate::environment::{ControlError, Environment};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::VolumeTable;

/// The steps in which absences are counted. A pause of this process, however long, counts as one.
const TICK: Duration = Duration::from_secs(1);

/// How long a conflict is reported after its last refusal. Hosts try again every 5 s.
const CONFLICT_HOLD_DOWN: Duration = Duration::from_secs(30);

/// A volume, and the NQN of one of its attachments.
type AttachmentKey = (VolumeId, String);

/// An uninterrupted time in which a holder has had no connection to a volume that is open on this node.
#[derive(Debug, Clone, Copy)]
struct Absence {
    epoch: PrimaryEpoch,
    holder: HostId,
    /// The part of it in which the volume was available.
    counted: Duration,
}

/// A second system that tries to use an attachment.
struct Conflict {
    address: IpAddr,
    refused_at: Instant,
}

pub(crate) struct Holders<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    reporter: Rc<Reporter<E>>,
    absences: RefCell<BTreeMap<AttachmentKey, Absence>>,
    conflicts: RefCell<BTreeMap<VolumeId, Conflict>>,
    /// When a copy of each pinned holder was last reported, or else when this node found the pin.
    copies: RefCell<BTreeMap<AttachmentKey, Instant>>,
    /// Notified when there is a new conflict, or an absence to count again.
    wake: Notify,
}

impl<E: Environment> Holders<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
        reporter: &Rc<Reporter<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            reporter: Rc::clone(reporter),
            absences: RefCell::default(),
            conflicts: RefCell::default(),
            copies: RefCell::default(),
            wake: Notify::new(),
        }
    }

    /// Makes a refused boot the holder if it may be. Also succeeds if it may not, because its host keeps trying.
    pub(crate) async fn consider(&self, id: VolumeId, host: String, boot: Boot) -> Result<(), AgentError> {
        let epoch = self.volumes.open_epoch(id).ok_or(AgentError::NotPrimary)?;
        let state = self.dispatched.get().ok_or(ControlError::NotInCluster)?;
        let Some(grant) = state.volumes.get(&id).and_then(|volume| volume.grants.get(&host)) else {
            return Ok(());
        };
        let key = (id, host);
        let previous = grant.holder.as_ref().map(|holder| holder.boot.id);
        if let Some(holder) = &grant.holder {
            match (holder.role_of(boot.id), self.absence(&state, &key)) {
                (BootRole::Holder, _) => return Ok(()),
                (BootRole::Successor, Some(absence)) => {
                    if absence.counted < TAKEOVER_DELAY || !self.confirm_absence(&key).await {
                        return Ok(());
                    }
                }
                (BootRole::Successor | BootRole::Fenced | BootRole::OtherMachine, _) => {
                    self.record_conflict(id, boot.address);
                    return Ok(());
                }
            }
        }
        let proposer = Proposer { volume: id, primary: self.node.as_primary(), epoch };
        self.node
            .commit(Command::Host(HostCommand::SetHolder(SetHolder {
                proposer,
                host: key.1,
                boot,
                previous,
            })))
            .await
    }

    /// Pins a holder that runs twice to an address from which it is connected to this node, preferably `original`.
    pub(crate) async fn exclude_copy(
        &self,
        id: VolumeId,
        host: String,
        copy: Boot,
        original: IpAddr,
    ) -> Result<(), AgentError> {
        let epoch = self.volumes.open_epoch(id).ok_or(AgentError::NotPrimary)?;
        let state = self.dispatched.get().ok_or(ControlError::NotInCluster)?;
        let holder = state.volumes.get(&id).and_then(|volume| volume.grants.get(&host)?.holder.as_ref());
        let Some(holder) = holder.filter(|holder| holder.boot.id == copy.id) else { return Ok(()) };
        self.record_conflict(id, copy.address);
        self.copies.borrow_mut().insert((id, host.clone()), self.node.platform().now());
        if holder.pinned.is_some()
            || state.feature_level < FeatureLevel::V0_7
            || self.node.bug(Bug::SkipHolderPin)
        {
            return Ok(());
        }
        // The reporter may be a standby that the copy has reached first.
        let connected = self.node.env().connected_hosts().await;
        let sources = connected.get(&id).and_then(|hosts| hosts.get(&host)).into_iter().flatten();
        let Some(source) = sources.map(IpAddr::to_canonical).max_by_key(|source| *source == original) else {
            return Ok(());
        };
        let proposer = Proposer { volume: id, primary: self.node.as_primary(), epoch };
        let pin = PinHolder { proposer, host, boot: copy.id, address: Some(source) };
        self.node.commit(Command::Host(HostCommand::PinHolder(pin))).await
    }

    /// Unpins the holders of which no copy has been reported for [`TAKEOVER_DELAY`].
    async fn expire_pins(&self) {
        let Some(state) = self.dispatched.get() else { return };
        let now = self.node.platform().now();
        let reported = self.copies.take();
        let mut expired = Vec::new();
        for id in self.volumes.ids() {
            let Some(epoch) = self.volumes.open_epoch(id) else { continue };
            for (host, grant) in state.volumes.get(&id).into_iter().flat_map(|volume| volume.grants.active())
            {
                let Some(holder) = grant.holder.as_ref().filter(|holder| holder.pinned.is_some()) else {
                    continue;
                };
                let key = (id, host.clone());
                let reported_at = reported.get(&key).copied().unwrap_or(now);
                self.copies.borrow_mut().insert(key, reported_at);
                if now.since(reported_at) >= TAKEOVER_DELAY {
                    let proposer = Proposer { volume: id, primary: self.node.as_primary(), epoch };
                    expired.push(PinHolder {
                        proposer,
                        host: host.clone(),
                        boot: holder.boot.id,
                        address: None,
                    });
                }
            }
        }
        for pin in expired {
            // The next tick tries again.
            if self.node.commit(Command::Host(HostCommand::PinHolder(pin))).await.is_err() {
                return;
            }
        }
    }

    fn record_conflict(&self, id: VolumeId, address: IpAddr) {
        self.conflicts.borrow_mut().insert(id, Conflict { address, refused_at: self.node.platform().now() });
        self.wake.notify_one();
    }

    /// Returns whether an absence that has been counted in full still lasts, and otherwise starts the count again. The
    /// holder may have returned during a loss of the quorum, when its paths could not be committed.
    async fn confirm_absence(&self, key: &AttachmentKey) -> bool {
        let (id, host) = key;
        let has_quorum = self.node.env().read().await.is_ok();
        let connected = self.node.env().connected_hosts().await;
        let is_absent = has_quorum && !connected.get(id).is_some_and(|hosts| hosts.contains_key(host));
        if !is_absent {
            self.absences.borrow_mut().remove(key);
            self.wake.notify_one();
        }
        is_absent
    }

    /// Counts absences, expires pins and reports conflicts. Sets no timer while there are none.
    pub(crate) async fn run(self: Rc<Self>) {
        join(self.count_absences(), self.end_absences()).await;
    }

    /// Follows every state, so that a connection ends an absence even if it lasts less than a tick.
    async fn end_absences(&self) {
        loop {
            self.volumes.changed().await;
            let Some(state) = self.dispatched.get() else { continue };
            self.absences.borrow_mut().retain(|(id, host), _| !is_connected(&state, *id, host));
        }
    }

    async fn count_absences(&self) {
        loop {
            self.expire_pins().await;
            self.update_absences();
            self.report_conflicts();
            let is_counting = self.absences.borrow().values().any(|absence| absence.counted < TAKEOVER_DELAY);
            if !is_counting && self.conflicts.borrow().is_empty() && self.copies.borrow().is_empty() {
                until(self.volumes.changed(), self.wake.notified()).await;
            }
            self.node.platform().sleep(TICK).await;
            // Without a quorum, the paths in the state say nothing about the present.
            if is_counting
                && (self.node.env().read().await.is_ok() || self.node.bug(Bug::CountAbsenceInOutage))
            {
                self.count_tick();
            }
        }
    }

    /// Returns the absence of an attachment's holder in `state`, with the time that has been counted for it.
    fn absence(&self, state: &State, key: &AttachmentKey) -> Option<Absence> {
        let (id, host) = key;
        let holder = state.volumes.get(id)?.grants.get(host)?.holder.as_ref()?.boot.id;
        let epoch = self.volumes.open_epoch(*id)?;
        if is_connected(state, *id, host) {
            return None;
        }
        let known = self.absences.borrow().get(key).copied();
        let known = known.filter(|known| known.epoch == epoch && known.holder == holder);
        Some(known.unwrap_or(Absence { epoch, holder, counted: Duration::ZERO }))
    }

    fn update_absences(&self) {
        let Some(state) = self.dispatched.get() else { return };
        let mut absences = BTreeMap::new();
        for id in self.volumes.ids() {
            let Some(volume) = state.volumes.get(&id) else { continue };
            for (host, _) in volume.grants.active().filter(|(_, grant)| grant.holder.is_some()) {
                let key = (id, host.clone());
                if let Some(absence) = self.absence(&state, &key) {
                    absences.insert(key, absence);
                }
            }
        }
        self.absences.replace(absences);
    }

    fn count_tick(&self) {
        let report = self.reporter.current();
        for ((id, _), absence) in self.absences.borrow_mut().iter_mut() {
            let is_available = report.volumes.get(id).is_some_and(|volume| {
                volume.lock_cause.is_none()
                    && !volume.symptoms.is_suspended
                    && volume.symptoms.blocking.is_empty()
            });
            if is_available {
                absence.counted += TICK;
            }
        }
    }

    fn report_conflicts(&self) {
        let now = self.node.platform().now();
        let mut conflicts = self.conflicts.borrow_mut();
        if conflicts.is_empty() {
            return;
        }
        conflicts.retain(|_, conflict| now.since(conflict.refused_at) < CONFLICT_HOLD_DOWN);
        let addresses = conflicts.iter().map(|(id, conflict)| (*id, Some(conflict.address))).collect();
        self.reporter.update_lazily(|report| {
            report.replace_field(
                addresses,
                |volume| &volume.refused_system,
                |volume, new| volume.refused_system = new,
            );
        });
    }
}
