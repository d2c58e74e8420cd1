//! What can be counted of a member, for metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ashlar_control::ids::MemberId;
use ashlar_control::member::storage::{LogWrite, Stored};
use ashlar_control::member::{Role, Snapshots, Storage, StorageFailure};
use ashlar_control::state::{Changes, Row};
use ashlar_io::latency::Histogram;
use parking_lot::{Mutex, MutexGuard};

use crate::api::tolerated;
use crate::plane::{ControlPlane, Disk, NoMember};
use crate::seat::Owned;

/// How long something took, each time.
#[derive(Debug, Default)]
pub(crate) struct Times(Mutex<Histogram>);

impl Times {
    fn lock(&self) -> MutexGuard<'_, Histogram> {
        self.0.lock()
    }

    pub(crate) fn note(&self, took: Duration) {
        self.lock().note(took);
    }
}

/// What is counted as long as the process lives, also if its member becomes another one.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) commits: Times,
    pub(crate) fsyncs: Times,
    /// Terms that have begun.
    pub(crate) elections: AtomicU64,
}

/// A member's disk, with a look at the clock.
pub(crate) struct Timed {
    pub(crate) disk: Disk,
    pub(crate) counts: Arc<Counts>,
}

impl Storage for Timed {
    fn load(&mut self) -> Result<Stored, StorageFailure> {
        self.disk.load()
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        let begin = Instant::now();
        self.disk.write_log(write)?;
        self.counts.fsyncs.note(begin.elapsed());
        Ok(())
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        self.disk.write_state(changes)
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        self.disk.sync_state()
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        self.disk.replace_state(rows)
    }
}

/// A node's member at a moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberFigures {
    /// It cannot go on.
    Failed,
    /// It works.
    Works(Box<Figures>),
}

/// What is known of a member that works.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Figures {
    /// It leads.
    pub leads: bool,
    /// It knows who does.
    pub knows_leader: bool,
    /// The term.
    pub term: u64,
    /// Terms that have begun since the process started.
    pub elections: u64,
    /// Members that vote.
    pub voters: u64,
    /// Those that do not.
    pub learners: u64,
    /// Voters that may still fail; only the leader knows.
    pub tolerated_failures: Option<u64>,
    /// Entries that others lack; only the leader knows.
    pub lags: BTreeMap<MemberId, u64>,
    /// The last entry that the state has.
    pub applied_index: u64,
    /// Entries after that.
    pub lag_entries: u64,
    /// Entries that are kept.
    pub log_entries: u64,
    /// Their bytes.
    pub log_bytes: u64,
    /// States that were sent and received.
    pub snapshots: Snapshots,
    /// From proposals to answers.
    pub commits: Histogram,
    /// Durable writes of the log.
    pub fsyncs: Histogram,
}

impl ControlPlane {
    /// How the node's member is; `None` if it has none, or does not answer.
    pub async fn figures(&self) -> Option<MemberFigures> {
        let seat = match self.seat() {
            Ok(seat) => seat,
            Err(NoMember::Outside | NoMember::Stopping) => return None,
            Err(NoMember::Failed(_)) => return Some(MemberFigures::Failed),
        };
        let mut figures = seat.look(figures).await.ok()?;
        figures.elections = self.counts.elections.load(Ordering::Relaxed);
        (figures.commits, figures.fsyncs) = (*self.counts.commits.lock(), *self.counts.fsyncs.lock());
        Some(MemberFigures::Works(Box::new(figures)))
    }
}

fn figures(member: &Owned) -> Figures {
    let (standing, voters, log) = (member.standing(), member.voters().len() as u64, member.log_size());
    let (leads, followers) = (standing.role == Role::Leader, member.followers());
    let applied_index = member.applied().index;
    Figures {
        leads,
        knows_leader: standing.leader.is_some(),
        term: standing.term,
        voters,
        learners: (member.state().members.len() as u64).saturating_sub(voters),
        tolerated_failures: leads.then(|| tolerated(member).into()),
        lags: followers.into_iter().map(|(id, follower)| (id, follower.missing_entries)).collect(),
        applied_index,
        lag_entries: member.last().saturating_sub(applied_index),
        log_entries: log.entries,
        log_bytes: log.bytes,
        snapshots: member.snapshots(),
        ..Figures::default()
    }
}
