//! A node's part in the control plane: it may have none yet, be a member, or have been one that cannot go on.

use std::collections::BTreeMap;
use std::fmt;
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::Level;
use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::member::{Failed, Identity, Member, Role, Storage, StorageFailure, found};
use ashlar_control::state::{Authority, ControlMember, Secret};
use ashlar_proto::cause;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::{AddMemberRequest, AddMemberResponse};
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;
use uuid::Uuid;

use crate::channels::Channels;
use crate::dial::{Dialer, connect_to_join};
use crate::figures::{Counts, Timed};
use crate::mark::Mark;
use crate::record::{Place, Record, RecordError};
use crate::recovery::Open;
use crate::seat::{Ending, Owned, Seat, older};
use crate::trust::Trust;
use crate::{address, appointing, clock, promotion, rebuilding, recovery, trust};

/// Where a member keeps log and state.
pub type Disk = Box<dyn Storage + Send>;

/// Where a node's member lives.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The folder for everything of the member.
    pub folder: PathBuf,
    /// Where others reach it: `HOST:PORT`.
    pub address: String,
    /// What people call the node.
    pub name: String,
    /// The node's id, as its devices name it; without devices it is known by its member's disk.
    pub node: Option<Uuid>,
    /// After what time others get the replicas of a node that is silent, if they do.
    pub rebuild_after: Option<Duration>,
    /// Opens the two databases in a folder.
    pub open: Open,
}

/// How long another member may take to lead before this one ends.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// Between two looks at whether it does.
const LED_AGAIN: Duration = Duration::from_millis(20);

/// Ticks after which who asks hears that there is no answer: 6 s, before commands give up by themselves.
const PATIENCE_TICKS: u32 = 60;

/// A node could not get a part in a control plane.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlaneError {
    /// It has one.
    #[error(
        "this node is in cluster {0} already; if that is lost, `--leave-former` of `ashlar cluster join` and `ashlar \
         cluster restore` gives up the membership"
    )]
    AlreadyInside(Uuid),
    /// What it remembers.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// Its databases.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// It cannot go on from what they have.
    #[error(transparent)]
    Member(#[from] Failed),
    /// There is no member.
    #[error("{} has no member of a control plane: is that the node's state folder?", .0.display())]
    NoMember(PathBuf),
    /// The system gives it no thread, or does not let it rename a folder.
    #[error("the system refuses what a member needs: {0}")]
    System(#[from] std::io::Error),
    /// It is no token.
    #[error("that is not a token; `ashlar cluster token` on a member prints one: HOST:PORT/SECRET")]
    NoToken,
    /// The token does not contain a CA fingerprint in the current format.
    #[error(
        "the join token is truncated or was issued by Ashlar 0.2 or earlier; create one with `ashlar cluster token` on a member that runs version 0.3 or later"
    )]
    OldToken,
    /// There are databases, and nothing says whose.
    #[error("{} has databases of a member that is not known any more: delete it first", .0.display())]
    Leftover(PathBuf),
    /// Neither the member of before nor that which takes its place is where it belongs.
    #[error(
        "the recovery of {} was cut short when it was nearly done: `ashlard control recover --yes`, repeated on this node \
         while ashlard is stopped, ends it", .0.display()
    )]
    CutShort(PathBuf),
    /// There is no quorum to be lost.
    #[error(
        "member {0} is the only one of its cluster, as after a recovery: there is nothing to recover, start ashlard"
    )]
    Alone(MemberId),
    /// It is not lost.
    #[error(
        "the control plane lives: its member at {0} knows who leads, and a second one would decide beside it about the \
         same volumes. A node that has lost its part joins anew (`ashlar cluster join TOKEN --leave-former`); \
         `--despite-living` is for a control plane that nobody shall use any more"
    )]
    Lives(String),
    /// Nobody is there.
    #[error("member {address} is not reached: {why}")]
    NotReached {
        /// Where it should be.
        address: String,
        /// Why it is not.
        why: String,
    },
    /// The member says no.
    #[error("member {address} says: {}", status.message())]
    Refused {
        /// Where it is.
        address: String,
        /// What it says.
        status: Box<Status>,
    },
    /// Its answer makes no sense.
    #[error("member {0} gave an answer that makes no sense: is it of another version?")]
    Answer(String),
}

#[derive(Clone)]
enum Stage {
    Outside,
    Inside(Arc<Seat>, Identity),
    Failed(Arc<str>),
    Stopping,
}

/// Why a node has no member that could be asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoMember {
    #[error(
        "this node is in no cluster: `ashlar cluster init` founds one, `ashlar cluster join` joins one that is there, and \
         `ashlar cluster restore` brings back one that was lost with all its members, from a backup"
    )]
    Outside,
    #[error("this node's member of the control plane has ended: {0}")]
    Failed(Arc<str>),
    #[error("the node is stopping")]
    Stopping,
}

/// See the module.
pub struct ControlPlane {
    pub(crate) settings: Settings,
    pub(crate) counts: Arc<Counts>,
    /// Drawn at each start.
    pub(crate) process: Uuid,
    stage: Mutex<Stage>,
    pub(crate) trust: Arc<Trust>,
    pub(crate) dialer: Dialer,
    pub(crate) channels: Channels,
    /// Founding and joining: one at a time.
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl fmt::Debug for ControlPlane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlPlane").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl ControlPlane {
    /// Takes up the node's part in a control plane, if it has one. A member that cannot go on is told in the log,
    /// and stops nothing else: volumes are served without it (design D6).
    pub async fn start(settings: Settings) -> Arc<Self> {
        let trust = Arc::new(Trust::of(&settings.folder));
        let dialer = Dialer::member(Arc::clone(&trust));
        let plane = Arc::new(Self {
            settings,
            counts: Arc::default(),
            process: Uuid::new_v4(),
            stage: Mutex::new(Stage::Outside),
            trust,
            channels: Channels::new(dialer.clone()),
            dialer,
            changing: tokio::sync::Mutex::default(),
        });
        let outcome = match Record::load(&plane.settings.folder) {
            Ok(Some(record)) if record.place.is_some() => plane.begin(record).await,
            Ok(None) => recovery::check_whole(&plane.settings.folder),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        };
        if let Err(error @ PlaneError::CutShort(_)) = outcome {
            tracing::error!(%error, "this node has no member of the control plane for now");
            *plane.stage() = Stage::Failed(error.to_string().into());
        } else if let Err(error) = outcome {
            plane.fail(&error.to_string(), matches!(error, PlaneError::Member(Failed::Lost(_))));
        }
        plane
    }

    /// Ends the member, with the node. Its databases are closed when this returns.
    pub async fn stop(&self) {
        // Otherwise the others would notice first, and then look for a leader.
        let _late = tokio::time::timeout(HAND_OVER_MAX, self.let_lead()).await;
        self.end(Stage::Stopping).await;
    }

    /// Lets another member lead, if this one does and there is one.
    async fn let_lead(&self) {
        let Ok(seat) = self.member() else { return };
        let Ok(Some(next)) = seat.next_leader().await else { return };
        seat.hand_over(next);
        let leads = || seat.look(|member| member.standing().role == Role::Leader);
        while leads().await.unwrap_or(false) {
            tokio::time::sleep(LED_AGAIN).await;
        }
    }

    /// Ends the member because its folder is a copy: the node that has the other one is the member.
    pub(crate) async fn end_copy(&self, elsewhere: &str) {
        let why = format!("another node, at {elsewhere}, is this member: it has the same folder");
        self.end(self.failed(&why, true)).await;
    }

    /// Ends the member because the node leaves its cluster.
    pub(crate) async fn leave_member(&self) {
        self.end(Stage::Outside).await;
    }

    async fn end(&self, next: Stage) {
        let stage = std::mem::replace(&mut *self.stage(), next);
        // Its thread may be waiting for a disk.
        let ended = tokio::task::spawn_blocking(move || {
            if let Stage::Inside(seat, _) = stage {
                seat.end();
            }
        });
        let ended = ended.await;
        if let Err(error) = ended {
            tracing::error!(%error, "the control thread did not end well");
        }
    }

    fn stage(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock()
    }

    /// The member cannot go on. `is_lost` if no restart helps.
    fn fail(&self, why: &str, is_lost: bool) {
        *self.stage() = self.failed(why, is_lost);
    }

    fn failed(&self, why: &str, is_lost: bool) -> Stage {
        let folder = self.settings.folder.display();
        let anew = format!(
            "remove it on another node (`ashlar cluster remove`), delete {folder} here, restart ashlard, and join anew"
        );
        let next = match is_lost {
            true => format!("if {folder} is a copy of what another node has, delete it here; if not, {anew}"),
            false => format!(
                "see that its disk works and has room, and restart ashlard; if that does not help, {anew}"
            ),
        };
        tracing::error!(why, next, "this node's member of the control plane cannot go on");
        Stage::Failed(format!("{why}; {next}").into())
    }

    /// The member, if there is one that works.
    pub(crate) fn seat(&self) -> Result<Arc<Seat>, NoMember> {
        match &*self.stage() {
            Stage::Inside(seat, _) => Ok(Arc::clone(seat)),
            Stage::Outside => Err(NoMember::Outside),
            Stage::Failed(why) => Err(NoMember::Failed(Arc::clone(why))),
            Stage::Stopping => Err(NoMember::Stopping),
        }
    }

    /// Which member of what this node is.
    pub fn identity(&self) -> Option<Identity> {
        match &*self.stage() {
            Stage::Inside(_, identity) => Some(*identity),
            Stage::Outside | Stage::Failed(_) | Stage::Stopping => None,
        }
    }

    /// The node is in no cluster: there is nothing that it should know and does not.
    pub fn is_outside(&self) -> bool {
        matches!(&*self.stage(), Stage::Outside)
    }

    /// Where others reach this node.
    pub(crate) fn address(&self) -> &str {
        &self.settings.address
    }

    /// What the node remembers, if it is in no cluster.
    pub(crate) fn outside(&self) -> Result<Record, PlaneError> {
        let folder = &self.settings.folder;
        recovery::check_whole(folder)?;
        let record = match Record::load(folder)? {
            Some(record) => record,
            None if folder.read_dir().is_ok_and(|mut entries| entries.next().is_some()) => {
                return Err(PlaneError::Leftover(folder.clone()));
            }
            None => Record::new(),
        };
        match &record.place {
            Some(place) => Err(PlaneError::AlreadyInside(place.identity.cluster)),
            None => Ok(record),
        }
    }

    /// Founds a cluster with this node as its only member.
    ///
    /// # Errors
    /// It is in one, or its disk fails.
    pub async fn found(self: &Arc<Self>) -> Result<(), PlaneError> {
        let _changing = self.changing.lock().await;
        let mut record = self.outside()?;
        let identity =
            Identity { cluster: Uuid::new_v4(), incarnation: 1, id: MemberId(1), disk: record.disk };
        record.place = Some(Place { identity, is_founder: true, is_begun: false, others: BTreeMap::new() });
        record.save(&self.settings.folder)?;
        self.begin(record).await
    }

    /// Joins a cluster with a token of one of its members. Returns this node's id as a member. If it `leaves` the
    /// cluster that it is in, it does so when the other one has taken it in.
    ///
    /// # Errors
    /// It is in one, the member is not reached or says no, or the disk fails. It can be tried again with the same
    /// token.
    pub async fn join(self: &Arc<Self>, token: &str, leaves: bool) -> Result<MemberId, PlaneError> {
        let _changing = self.changing.lock().await;
        // One that cannot be read is left as well.
        let former = self.outside().err().filter(|_| leaves).map(|_| {
            let known = Record::load(&self.settings.folder).ok().flatten();
            known.map_or(DiskId(Uuid::nil()), |known| known.disk)
        });
        let parts = token.trim().split_once('/').filter(|(address, secret)| {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            port.is_some() && !secret.is_empty()
        });
        let (address, secret) = parts.ok_or(PlaneError::NoToken)?;
        let mut record = match former {
            Some(former) => Record::after(former, &self.settings.address, secret),
            None => {
                let record = self.outside()?;
                // By this it is known if the answer is lost.
                record.save(&self.settings.folder)?;
                record
            }
        };
        let unreached = |why: String| PlaneError::NotReached { address: address.to_owned(), why };
        let fingerprint = trust::authority_in(secret).ok_or(PlaneError::OldToken)?;
        let channel =
            connect_to_join(address, fingerprint).await.map_err(|error| unreached(cause(&*error)))?;
        let request = AddMemberRequest {
            secret: secret.to_owned(),
            disk: record.disk.to_string(),
            address: self.settings.address.clone(),
            node_name: self.settings.name.clone(),
            node_uid: self.settings.node.unwrap_or(record.disk.0).to_string(),
            level: Level::NEWEST.0,
        };
        let answer = ClusterServiceClient::new(channel).add_member(request).await;
        let answer = answer.map_err(|status| match Reason::of(&status) {
            // Whatever is there does not speak to members.
            None => unreached(format!("{}; is that a node's [cluster] address?", status.message())),
            Some(_) => PlaneError::Refused { address: address.to_owned(), status: Box::new(status) },
        })?;
        let mut answer = answer.into_inner();
        let (certificate, key) = (take(&mut answer.authority), Secret(take(&mut answer.authority_key)));
        let place = place(record.disk, answer).ok_or_else(|| PlaneError::Answer(address.to_owned()))?;
        let Identity { id, cluster, .. } = place.identity;
        if former.is_some() {
            self.put_aside().await?;
        }
        if !certificate.is_empty() {
            self.trust.learn(cluster, &Authority { certificate, key });
        }
        record.place = Some(place);
        record.save(&self.settings.folder)?;
        self.begin(record).await?;
        Ok(id)
    }

    /// Starts the member that the record names.
    pub(crate) async fn begin(self: &Arc<Self>, record: Record) -> Result<(), PlaneError> {
        let (settings, counts) = (self.settings.clone(), Arc::clone(&self.counts));
        let hints = record.place.iter().flat_map(|place| place.others.clone()).collect();
        let opened = tokio::task::spawn_blocking(move || open(&settings, counts, record)).await;
        let member = opened.map_err(std::io::Error::other)??;
        let identity = member.identity();
        let Identity { cluster, id, disk, .. } = identity;
        let mark = Mark::new(&self.settings.folder, disk);
        if mark.noted() > member.last() {
            return Err(older().into());
        }
        let plane = Arc::downgrade(self);
        let ended = move |ending: Ending| {
            if let Some(plane) = plane.upgrade() {
                let is_lost = matches!(ending, Ending::Removed | Ending::Failed(Failed::Lost(_)));
                plane.fail(&ending.to_string(), is_lost);
            }
        };
        let runtime = (tokio::runtime::Handle::current(), self.dialer.clone());
        let counts = Arc::clone(&self.counts);
        let seat = Arc::new(Seat::start(member, runtime, (hints, mark, counts), ended)?);
        tokio::spawn(promotion::promote(Arc::downgrade(&seat)));
        tokio::spawn(appointing::appoint(Arc::downgrade(&seat)));
        tokio::spawn(rebuilding::rebuild(Arc::downgrade(&seat), self.settings.rebuild_after));
        *self.stage() = Stage::Inside(seat, identity);
        tokio::spawn(address::keep(Arc::downgrade(self)));
        tokio::spawn(trust::keep(Arc::downgrade(self)));
        tokio::spawn(clock::keep(Arc::downgrade(self), identity));
        tracing::info!(%cluster, member = %id, "this node is a member of the control plane");
        Ok(())
    }
}

/// Opens the databases, and makes the member of what they have.
fn open(settings: &Settings, counts: Arc<Counts>, mut record: Record) -> Result<Owned, PlaneError> {
    let Some(place) = record.place.as_mut() else { return Err(Failed::Halted.into()) };
    let (identity, address) = (place.identity, settings.address.clone());
    let mut disk: Disk = Box::new(Timed { disk: (settings.open)(&settings.folder)?, counts });
    if place.is_begun {
        if disk.load()?.head.is_none() {
            return Err(Failed::Lost("its databases are blank").into());
        }
    } else if place.is_founder {
        let founder = ControlMember { disk: identity.disk, address };
        found(&mut disk, identity, &[(identity.id, founder)].into())?;
    }
    let (seed, _) = identity.disk.0.as_u64_pair();
    let patience_ticks = PATIENCE_TICKS;
    let how = ashlar_control::member::Settings { seed, patience_ticks, ..Default::default() };
    let member = Member::start(identity, disk, how)?;
    if !place.is_begun {
        // Before it promises anybody anything.
        place.is_begun = true;
        record.save(&settings.folder)?;
    }
    Ok(member)
}

/// What a member's answer to one that joins says.
fn place(disk: DiskId, answer: AddMemberResponse) -> Option<Place> {
    let AddMemberResponse { cluster, incarnation, member_id, members, .. } = answer;
    let identity = Identity {
        cluster: Uuid::parse_str(&cluster).ok()?,
        incarnation,
        id: Some(MemberId(member_id)).filter(|id| id.0 > 0)?,
        disk,
    };
    let others = members.into_iter().map(|member| (MemberId(member.id), member.address));
    let others = others.filter(|(id, _)| *id != identity.id).collect();
    Some(Place { identity, is_founder: false, is_begun: false, others })
}
