//! Does what the cluster decided about volumes that concern this node: it exports those of which it has replicas, and
//! serves those to which it was appointed (PROTOCOL R1, CONTROL C12).
//!
//! Every node has the cluster's state in its own memory. A task per volume brings it to what that says, so that a slow
//! volume holds up no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ashlar_control::Command;
use ashlar_control::command::{Cause, Move};
use ashlar_control::ids::{DeviceId, PoolId, VolumeId};
use ashlar_control::state::{Moment, State, Target, Volume};
use ashlar_control_server::ControlPlane;
use ashlar_nvme::ids::Nqn;
use ashlar_target::target::ChangeError;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::exports::Export;
use crate::storage::Storage;
use crate::volumes::{Missing, NotServed, Obstacle, Serves, Serving};

/// How often the state is looked at: a takeover takes longer.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// How often volumes are looked after that are served here, and those that are not yet as they shall be.
const TEND_AGAIN: Duration = Duration::from_secs(1);

/// How often it is noted how far the control plane is, while that changes.
const HEARD_AGAIN: Duration = Duration::from_secs(5);

/// The same for volumes of which nothing new is known: a thousand of them cost nothing.
const TEND_SETTLED: Duration = Duration::from_secs(30);

/// Volumes without hosts that are opened at a time, when a node takes over those of another.
pub(super) const OPENED_TOGETHER: usize = 32;

/// How often space of deleted volumes is looked for.
const FREE_AGAIN: Duration = Duration::from_secs(2);

/// Controller ids that a node gives out, so that a host finds no two alike on its paths to a volume (NVMe Base 2.0,
/// section 3.1.1). Members take turns in as many ranges as there are.
const CONTROLLERS: u16 = 2047;
const RANGES: u64 = 32;

/// What the cluster decided about a volume, and how often something else made it worth a look.
#[derive(Default)]
struct Wish {
    volume: Option<Arc<Volume>>,
    looks: u64,
}

/// See the module.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) plane: Arc<ControlPlane>,
    pub(super) serving: Serving,
    pub(super) target: ashlar_target::Target<Storage>,
    /// Volumes that are served here.
    pub(super) served: Arc<Served>,
    /// Volumes that something here may refer to.
    pub(super) in_use: Arc<Mutex<BTreeSet<VolumeId>>>,
    /// What is missing elsewhere.
    pub(super) missing: Arc<Mutex<Missing>>,
    /// Subsystems that hosts were connected to a moment ago.
    pub(super) used: Arc<Mutex<BTreeSet<Nqn>>>,
    /// For opening others.
    pub(super) turns: Arc<Semaphore>,
    /// How many volumes hosts could see here so far.
    pub(super) exported: Arc<AtomicUsize>,
}

/// Volumes of the cluster that a node serves, and under which epochs.
#[derive(Debug, Default)]
pub(super) struct Served(Mutex<BTreeMap<VolumeId, u32>>);

impl Served {
    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// The epoch under which a volume is served, if it is.
    pub(super) fn epoch(&self, volume: VolumeId) -> Option<u32> {
        self.0.lock().get(&volume).copied()
    }
}

/// A volume could not be brought to what the cluster decided.
#[derive(Debug, thiserror::Error)]
enum NotDone {
    #[error(transparent)]
    Served(#[from] NotServed),
    #[error(transparent)]
    Exported(#[from] ChangeError),
}

/// Follows until it is aborted. Tells `is_ready` when hosts can see all volumes that were there at first.
pub(super) async fn follow(site: Site, is_ready: watch::Sender<bool>) {
    let mut follower =
        Follower { site, tasks: JoinSet::new(), volumes: BTreeMap::new(), at: None, seen: None, heard: None };
    follower.tasks.spawn(free(follower.site.clone()));
    let (mut there_at_first, mut tended) = (None, Instant::now());
    loop {
        if there_at_first.is_some_and(|count| follower.site.exported.load(Ordering::Acquire) >= count) {
            is_ready.send_replace(true);
        }
        tokio::time::sleep(LOOK_AGAIN).await;
        if tended.elapsed() >= TEND_AGAIN {
            follower.tend().await;
            tended = Instant::now();
        }
        if follower.look().await {
            there_at_first.get_or_insert(follower.volumes.len());
        }
    }
}

/// What was known when volumes were looked at last.
struct Seen {
    own: Target,
    /// Pools of this node.
    pools: BTreeSet<PoolId>,
    state: State,
}

struct Follower {
    site: Site,
    /// One for each volume that concerns this node, and told what the cluster wants of it.
    tasks: JoinSet<()>,
    volumes: BTreeMap<VolumeId, watch::Sender<Wish>>,
    /// What the tasks were told last.
    at: Option<Moment>,
    /// `None`: every volume must be looked at anew, and not only what has changed.
    seen: Option<Seen>,
    /// What the node's state says of how far the control plane was, and since when.
    heard: Option<(Moment, Instant)>,
}

impl Follower {
    /// Notes how far the control plane is, now and then.
    async fn hear(&mut self) {
        let Some(at) = self.at else { return };
        let is_due = |(noted, since): &(Moment, Instant)| *noted != at && since.elapsed() >= HEARD_AGAIN;
        if self.heard.as_ref().is_none_or(is_due) && self.site.serving.hear(at).await.is_ok() {
            self.heard = Some((at, Instant::now()));
        }
    }

    async fn tend(&mut self) {
        self.hear().await;
        for id in self.site.closed().await {
            self.volumes.get(&id).into_iter().for_each(|wish| wish.send_modify(|wish| wish.looks += 1));
        }
        if let Ok(connected) = self.site.target.connected().await {
            *self.site.used.lock() = connected.into_iter().map(|(subsystem, _)| subsystem).collect();
        }
    }

    /// Has done what the cluster decided since the last look. False if there was nothing new.
    async fn look(&mut self) -> bool {
        let site = &self.site;
        let (Ok(own), Some(member)) = (site.serving.target(), site.plane.identity()) else { return false };
        let first = (member.id.0 % RANGES) as u16 * CONTROLLERS;
        site.target.set_controller_ids(&(first..first + CONTROLLERS));
        let Ok(remembered) = site.serving.remembered() else { return false };
        let Some((at, state)) = site.plane.newer(self.at).await else { return false };
        if let Err(error) = site.serving.enter(state.cluster).await {
            tracing::debug!(%error, "it is not noted which cluster this node is in");
            return false;
        }
        if state.waits_for(own.node) {
            // What it remembers settles volumes by what is known of the node: first that must be told.
            if !site.serving.is_known_to(&state) {
                return false;
            }
            if let Err(error) = site.serving.recall().await {
                tracing::debug!(%error, "the control plane was not told what this node remembers");
            }
            return false;
        }
        let pools = state.pools.iter().filter(|(_, pool)| pool.node == own.node).map(|(id, _)| *id).collect();
        let seen = self.seen.take().filter(|seen| seen.own == own && seen.pools == pools);
        let changed = match &seen {
            Some(seen) => state.changed_volumes(&seen.state),
            None => state.volumes.keys().chain(self.volumes.keys()).copied().collect(),
        };
        let seen = Seen { own, pools, state };
        let decided = changed.iter().filter_map(|id| Some((*id, seen.state.volumes.get(id)?)));
        let news = decided.filter(|(id, volume)| remembered.lacks(at, (*id, volume), seen.concerns(volume)));
        let news = news.map(|(id, volume)| (id, volume.clone())).collect();
        // It is done all the same: the keeper of the state says what is wrong with it.
        let is_remembered = site.serving.remember(at, news).await.inspect_err(|error| {
            tracing::debug!(%error, "what the cluster decided is not remembered");
        });
        self.tell(changed, &seen);
        (self.at, self.seen) = (Some(at), is_remembered.is_ok().then_some(seen));
        while self.tasks.try_join_next().is_some() {}
        true
    }

    /// Tells the tasks of these volumes what has become of them, and all tasks if something is missing elsewhere.
    fn tell(&mut self, changed: BTreeSet<VolumeId>, seen: &Seen) {
        let missing = Missing::of(&seen.state, seen.own.node);
        if std::mem::replace(&mut *self.site.missing.lock(), missing.clone()) != missing {
            self.volumes.values().for_each(|wish| wish.send_modify(|_| {}));
        }
        for id in changed {
            let volume = seen.state.volumes.get(&id).filter(|volume| seen.concerns(volume));
            match (volume, self.volumes.get(&id)) {
                (Some(volume), Some(wish)) => drop(wish.send_if_modified(|wish| {
                    let is_new = wish.volume.as_deref() != Some(volume);
                    if is_new {
                        wish.volume = Some(Arc::new(volume.clone()));
                    }
                    is_new
                })),
                (Some(volume), None) => {
                    let wish = Wish { volume: Some(Arc::new(volume.clone())), looks: 0 };
                    let (wish, wishes) = watch::channel(wish);
                    self.volumes.insert(id, wish);
                    self.tasks.spawn(attend(self.site.clone(), id, wishes));
                }
                // Nothing is decided about it yet: it stays as it is.
                (None, Some(_)) if seen.state.adopting.contains_key(&id) => {}
                (None, Some(wish)) => {
                    wish.send_modify(|wish| wish.volume = None);
                    self.volumes.remove(&id);
                }
                (None, None) => {}
            }
        }
    }
}

impl Seen {
    /// This node has replicas of a volume, or shall serve it.
    fn concerns(&self, volume: &Volume) -> bool {
        let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
        volume.target == Some(self.own) || replicas.any(|replica| self.pools.contains(&replica.pool))
    }
}

/// Looks after devices that go, and frees what is of no use any more, beside all else: it may take long.
async fn free(site: Site) {
    loop {
        tokio::time::sleep(FREE_AGAIN).await;
        if let Err(error) = site.serving.attend_to_devices().await {
            tracing::debug!(%error, "devices of the cluster were not looked after");
        }
        let in_use = || site.in_use().clone();
        let served = || site.served.0.lock().clone();
        if let Err(error) = site.serving.free_left(in_use, served).await {
            tracing::debug!(%error, "space of deleted volumes is not free yet");
        }
        if let Err(error) = site.serving.forget_deleted(in_use).await {
            tracing::debug!(%error, "deleted volumes are not forgotten yet");
        }
    }
}

/// What is of a volume here.
#[derive(Default)]
struct Here {
    export: Option<Export>,
    serves: Option<Serves>,
    /// The volume as whoever serves it here knows it.
    known: Option<Arc<Volume>>,
    /// Devices that are missing elsewhere, and about which it is clear what the volume had there.
    lacking: BTreeSet<DeviceId>,
    /// The last epoch under which it could not be served.
    failed: Option<u32>,
}

async fn attend(site: Site, id: VolumeId, mut wishes: watch::Receiver<Wish>) {
    site.in_use().insert(id);
    let mut here = Here::default();
    let mut told = None;
    loop {
        let Some(volume) = wishes.borrow_and_update().volume.clone() else { break };
        let brought = site.bring(id, &volume, &mut here).await;
        let patience = if matches!(brought, Ok(true)) { TEND_SETTLED } else { TEND_AGAIN };
        let failure = brought.err().map(|error| error.to_string());
        if failure != told {
            if let Some(why) = &failure {
                tracing::warn!(volume = %volume.name, why, "a volume of the cluster is not as it shall be");
            }
            told = failure;
        }
        if tokio::time::timeout(patience, wishes.changed()).await.is_ok_and(|changed| changed.is_err()) {
            break;
        }
    }
    if let Err(error) = site.end(id, here).await {
        tracing::debug!(volume = %id, %error, "a volume of the cluster was not let go well");
    }
    site.in_use().remove(&id);
}

impl Site {
    fn in_use(&self) -> MutexGuard<'_, BTreeSet<VolumeId>> {
        self.in_use.lock()
    }

    /// Volumes that are served here and whose last device has gone.
    async fn closed(&self) -> Vec<VolumeId> {
        // Cores that do not answer are stopping.
        let Ok(closed) = self.serving.suspended().await else { return Vec::new() };
        let served = self.served.0.lock();
        closed.into_iter().map(VolumeId).filter(|id| served.contains_key(id)).collect()
    }

    /// Brings a volume to what the cluster decided. False if it must soon be looked after again.
    async fn bring(&self, id: VolumeId, volume: &Arc<Volume>, here: &mut Here) -> Result<bool, NotDone> {
        let export = match &mut here.export {
            Some(export) => export,
            none => {
                let place = self.serving.reserve(id.0, volume).await?;
                let export = Export::begin(self.target.clone(), (id, volume), place).await?;
                self.exported.fetch_add(1, Ordering::AcqRel);
                none.insert(export)
            }
        };
        export.admit(&volume.hosts).await?;
        let own = match self.serving.target() {
            Ok(own) => own,
            Err(error) => {
                // Its member of the control plane has ended, and nobody tells this node any more who serves what.
                // Replicas do, and hosts shall not come here in vain.
                if let Some(serves) = &here.serves
                    && self.serving.is_deposed(serves).await
                {
                    export.serve(false).await?;
                    self.serving.close(serves).await;
                    here.serves = None;
                    self.served.0.lock().remove(&id);
                }
                return Err(error.into());
            }
        };
        let is_target = volume.target == Some(own);
        if let Some(serves) = &here.serves {
            let is_open = self.serving.is_open(serves).await;
            let is_present = is_target && serves.epoch() == volume.target_epoch;
            if !is_present || !is_open {
                export.serve(false).await?;
                self.serving.close(serves).await;
                here.serves = None;
                self.served.0.lock().remove(&id);
                // Whoever has it by now shall keep it, also this node under a later epoch.
                if is_present {
                    here.failed = Some(volume.target_epoch);
                    self.give_up(id, volume).await;
                }
            }
        }
        if !is_target {
            if export.resize(volume.bytes).await? {
                self.serving.reserve(id.0, volume).await?;
            }
            return Ok(true);
        }
        if here.failed == Some(volume.target_epoch) {
            // Nobody had heard of it.
            self.give_up(id, volume).await;
            return Ok(false);
        }
        if here.serves.as_ref().is_some_and(|serves| serves.bytes() != volume.bytes) {
            // It has grown, and is opened with its new size under a new epoch.
            self.appoint(id, volume, volume.target).await;
            return Ok(false);
        }
        match &here.serves {
            Some(serves) => {
                if let Some(before) = here.known.replace(Arc::clone(volume)) {
                    self.serving.dismiss_removed(serves, &before, volume).await;
                    if before.catch_up_limit != volume.catch_up_limit {
                        self.serving.limit_catch_up(serves, volume).await;
                    }
                }
                let missing = self.missing.lock().clone();
                let is_clear =
                    self.serving.miss_incomplete(serves, volume, &missing, &mut here.lacking).await;
                // The cluster tells when others are heard again.
                let can_return = missing.can_return(volume);
                if can_return && !self.serving.bring_back(serves, volume).await? {
                    self.appoint(id, volume, volume.target).await;
                }
                Ok(is_clear && !can_return)
            }
            None => match self.open(id, volume, export.nqn()).await {
                Ok(serves) => {
                    self.served.0.lock().insert(id, serves.epoch());
                    self.serving.limit_catch_up(&serves, volume).await;
                    here.serves = Some(serves);
                    here.known = Some(Arc::clone(volume));
                    export.resize(volume.bytes).await?;
                    export.serve(true).await?;
                    Ok(false)
                }
                Err(error) => {
                    here.failed = Some(volume.target_epoch);
                    self.give_up(id, volume).await;
                    Err(error.into())
                }
            },
        }
    }

    /// Opens a volume to serve it. Hosts that are connected do not wait for volumes that nobody uses.
    async fn open(&self, id: VolumeId, volume: &Volume, nqn: &Nqn) -> Result<Serves, NotServed> {
        let is_used = self.used.lock().contains(nqn);
        // It is never closed.
        let _turn = if is_used { None } else { self.turns.acquire().await.ok() };
        self.serving.open(id.0, volume).await
    }

    /// Asks for another target, if only this one again: an epoch serves for one attempt (PROTOCOL R1).
    async fn give_up(&self, volume: VolumeId, of: &Volume) {
        match self.serving.obstacle(volume, of).await {
            Obstacle::Passing => self.move_target(volume, of, None, Cause::Failed).await,
            Obstacle::Device => self.move_target(volume, of, None, Cause::Lacks).await,
            // The next look finds that it was told.
            Obstacle::UntoldDevice => {}
        }
    }

    async fn appoint(&self, volume: VolumeId, of: &Volume, target: Option<Target>) {
        self.move_target(volume, of, target, Cause::Asked).await;
    }

    async fn move_target(&self, volume: VolumeId, of: &Volume, target: Option<Target>, cause: Cause) {
        let moves = vec![Move { volume, epoch: of.target_epoch, target, cause }];
        if let Err(error) = self.plane.propose(Command::MoveTargets { moves }).await {
            tracing::debug!(%volume, %error, "no other target was asked for");
        }
    }

    async fn end(&self, id: VolumeId, here: Here) -> Result<(), NotDone> {
        // First what commands of hosts may wait for.
        if let Some(serves) = &here.serves {
            self.serving.close(serves).await;
            self.served.0.lock().remove(&id);
        }
        if let Some(export) = here.export {
            export.end().await?;
        }
        self.serving.leave(id.0).await;
        Ok(())
    }
}
