//! The thread that owns a member: it tells it of time and messages, and brings out what it wants said (CONTROL C4).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use ashlar_control::Entry;
use ashlar_control::apply::{Outcome, Refusal};
use ashlar_control::ids::MemberId;
use ashlar_control::member::{
    Answer, Envelope, Failed, Member, MemberChange, NotChanged, NotProposed, Output, Refused, Standing,
    Ticket,
};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::clock::now_ms;
use crate::dial::Dialer;
use crate::figures::Counts;
use crate::mark::Mark;
use crate::peers::{News, Peers};
use crate::plane::Disk;

/// Between two ticks. Heartbeats go out at every other one; after ten to nineteen without a leader a member looks for
/// another.
const TICK: Duration = Duration::from_millis(100);

/// What may wait for the thread: with messages of 1 MiB it is as much memory as this many.
const WAITING_MAX: usize = 256;

/// A member on whatever disk it has.
pub(crate) type Owned = Member<Disk>;

/// Looks at a member whose state is new enough; `None` if that could not be found out.
type Look = Box<dyn FnOnce(Option<&Owned>) + Send>;

type Reply<T> = oneshot::Sender<Result<T, AskError>>;

enum Ask {
    Message(Envelope),
    News(News),
    HandOver(MemberId),
    Propose(Box<Entry>, Reply<Answer>),
    Change(MemberChange, Reply<Answer>),
    Read(Look),
    Look(Look),
}

/// What was asked of a member was not done, or nobody knows.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// Only the leader does it.
    #[error("this member does not lead the control plane")]
    NotLeader {
        /// Who does, if that is known.
        leader: Option<MemberId>,
    },
    /// The members cannot be changed so.
    #[error(transparent)]
    NotChanged(NotChanged),
    /// It cannot be taken now.
    #[error("{0}")]
    Busy(String),
    /// The leader changed meanwhile. It may be done yet.
    #[error(
        "the leader of the control plane has changed, and nobody knows whether it was done: look, then try again"
    )]
    Unknown,
    /// There is no member any more.
    #[error("the node's member of the control plane has ended")]
    Ended,
}

/// Why a member does not go on. Its node can start it again, or has to join anew.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ending {
    #[error(transparent)]
    Failed(#[from] Failed),
    #[error("it was removed from the cluster")]
    Removed,
}

/// What others have of the thread.
pub(crate) struct Seat {
    asks: SyncSender<Ask>,
    standing: watch::Receiver<Standing>,
    revision: watch::Receiver<u64>,
    is_ending: Arc<AtomicBool>,
    thread: Mutex<Option<thread::JoinHandle<()>>>,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.end();
    }
}

impl Seat {
    /// Ends the member, whoever else has it still. Its databases are closed when this returns.
    pub(crate) fn end(&self) {
        self.is_ending.store(true, Ordering::Release);
        // It looks at each tick. It may be the thread itself that lets go.
        let thread = self.thread.lock().take();
        let thread = thread.filter(|thread| thread.thread().id() != thread::current().id());
        if let Some(thread) = thread {
            // A panic was told already.
            let _ = thread.join();
        }
    }
}

struct Desk {
    member: Owned,
    asks: Receiver<Ask>,
    peers: Peers,
    /// Where the others were when this member joined.
    hints: BTreeMap<MemberId, String>,
    mark: Mark,
    counts: Arc<Counts>,
    /// Who waits for an answer, and since when.
    answers: BTreeMap<Ticket, (Reply<Answer>, Instant)>,
    looks: BTreeMap<Ticket, Look>,
    standing: watch::Sender<Standing>,
    /// Revision of the state.
    revision: watch::Sender<u64>,
    is_ending: Arc<AtomicBool>,
}

impl Seat {
    /// Starts the thread. `ended` is called once the member cannot go on.
    pub(crate) fn start(
        member: Owned,
        (runtime, dialer): (tokio::runtime::Handle, Dialer),
        (hints, mark, counts): (BTreeMap<MemberId, String>, Mark, Arc<Counts>),
        ended: impl FnOnce(Ending) + Send + 'static,
    ) -> std::io::Result<Self> {
        let (asks, asked) = mpsc::sync_channel(WAITING_MAX);
        let (standing, follow) = watch::channel(member.standing());
        let (revision, revisions) = watch::channel(member.state().revision);
        let is_ending = Arc::new(AtomicBool::new(false));
        let tell = asks.clone();
        // Not told because too much waits: the member notices without.
        let peers = Peers::new((runtime, dialer), move |news| drop(tell.try_send(Ask::News(news))));
        let (answers, looks) = (BTreeMap::new(), BTreeMap::new());
        let ending = Arc::clone(&is_ending);
        let desk = Desk {
            member,
            asks: asked,
            peers,
            hints,
            mark,
            counts,
            answers,
            looks,
            standing,
            revision,
            is_ending: ending,
        };
        let thread = thread::Builder::new().name("control".to_owned()).spawn(move || {
            if let Err(ending) = desk.run() {
                ended(ending);
            }
        })?;
        Ok(Self { asks, standing: follow, revision: revisions, is_ending, thread: Mutex::new(Some(thread)) })
    }

    fn ask(&self, ask: Ask) -> Result<(), AskError> {
        self.asks.try_send(ask).map_err(|error| match error {
            mpsc::TrySendError::Full(_) => AskError::Busy("the control plane has too much to do".to_owned()),
            mpsc::TrySendError::Disconnected(_) => AskError::Ended,
        })
    }

    /// Hands over a message of another member. One that finds no room is lost: it will come again.
    pub(crate) fn receive(&self, envelope: Envelope) {
        let _ = self.ask(Ask::Message(envelope));
    }

    /// Another member that could lead, if this one does.
    pub(crate) async fn next_leader(&self) -> Result<Option<MemberId>, AskError> {
        let next = self.look(|member| {
            let (voters, own) = (member.voters(), member.identity().id);
            let heard = member.followers().into_iter().filter(|(_, follower)| follower.is_heard);
            heard.map(|(id, _)| id).find(|id| *id != own && voters.contains(id))
        });
        next.await
    }

    /// Lets another member lead, if it can.
    pub(crate) fn hand_over(&self, to: MemberId) {
        // Whoever wants it looks at the standing, and asks again.
        let _ = self.ask(Ask::HandOver(to));
    }

    /// Follows the revision of the member's state.
    pub(crate) fn revisions(&self) -> watch::Receiver<u64> {
        self.revision.clone()
    }

    /// Who leads, as soon as somebody does. `None` if that takes too long.
    pub(crate) async fn leader(&self, until: tokio::time::Instant) -> Result<Option<MemberId>, AskError> {
        let mut standing = self.standing.clone();
        let known = async {
            let standing = standing.wait_for(|standing| standing.leader.is_some()).await;
            standing.map(|standing| standing.leader)
        };
        match tokio::time::timeout_at(until, known).await {
            Ok(known) => known.map_err(|_| AskError::Ended),
            Err(_) => Ok(None),
        }
    }

    /// Comes back when this one does not lead any more, as far as this member knows.
    pub(crate) async fn is_led_no_more(&self, leader: MemberId) {
        if self.standing.clone().wait_for(|standing| standing.leader != Some(leader)).await.is_err() {
            // This member has ended, perhaps by what the leader is asked for.
            std::future::pending().await
        }
    }

    /// Has a command agreed on and applied. Says what came of it.
    pub(crate) async fn propose(&self, entry: Entry) -> Result<Result<Outcome, Refusal>, AskError> {
        // Whoever asked may have waited for long, or not have compared clocks yet (CONTROL C8).
        let entry = Entry { now_ms: now_ms(), ..entry };
        let (reply, answer) = oneshot::channel();
        self.ask(Ask::Propose(Box::new(entry), reply))?;
        match answer.await.unwrap_or(Err(AskError::Ended))? {
            Answer::Applied(outcome) => Ok(outcome),
            Answer::Dropped => {
                Err(AskError::Busy("the leader of the control plane has just changed".to_owned()))
            }
            _ => Err(AskError::Unknown),
        }
    }

    /// Changes who is a member; returns the ids of those who are new.
    pub(crate) async fn change(&self, change: MemberChange) -> Result<Vec<MemberId>, AskError> {
        let (reply, answer) = oneshot::channel();
        self.ask(Ask::Change(change, reply))?;
        match answer.await.unwrap_or(Err(AskError::Ended))? {
            Answer::Members(new) => Ok(new),
            Answer::Dropped => Err(AskError::Busy("members were changed at the same time".to_owned())),
            _ => Err(AskError::Unknown),
        }
    }

    /// Looks at a state that has everything that was ever answered.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Owned) -> T + Send + 'static,
    ) -> Result<T, AskError> {
        let (reply, answer) = oneshot::channel();
        self.ask(Ask::Read(Box::new(move |member| drop(reply.send(member.map(look))))))?;
        let seen = answer.await.map_err(|_| AskError::Ended)?;
        seen.ok_or_else(|| {
            AskError::Busy(
                "no quorum of the control plane answers: `ashlar cluster status` shows who is missing"
                    .to_owned(),
            )
        })
    }

    /// Looks at the member as it is, however far behind.
    pub(crate) async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Owned) -> T + Send + 'static,
    ) -> Result<T, AskError> {
        let (reply, answer) = oneshot::channel();
        self.ask(Ask::Look(Box::new(move |member| drop(reply.send(member.map(look))))))?;
        answer.await.ok().flatten().ok_or(AskError::Ended)
    }
}

/// The member's folder is a copy from before.
pub(crate) fn older() -> Failed {
    Failed::Lost("its folder is older than it was")
}

impl Desk {
    fn run(mut self) -> Result<(), Ending> {
        let mut next_tick = Instant::now() + TICK;
        while !self.is_ending.load(Ordering::Acquire) {
            let first = match self.asks.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                Ok(ask) => Some(ask),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            // What has come meanwhile is made durable together.
            let more: Vec<Ask> = first.into_iter().chain(self.asks.try_iter().take(WAITING_MAX)).collect();
            more.into_iter().try_for_each(|ask| self.take(ask))?;
            let now = Instant::now();
            if now >= next_tick {
                // Missed ones are not made up for (CONTROL C1).
                next_tick = now + TICK;
                self.member.tick();
            }
            let output = self.member.work()?;
            if self.member.is_removed() {
                return Err(Ending::Removed);
            }
            self.mark.note(self.member.applied().index);
            self.bring(output);
        }
        Ok(())
    }

    fn take(&mut self, ask: Ask) -> Result<(), Ending> {
        match ask {
            Ask::Message(envelope) => {
                let from = envelope.from;
                match self.member.receive(envelope) {
                    Ok(()) => {}
                    Err(Refused::Forgetful { .. }) => return Err(older().into()),
                    Err(refused) => tracing::debug!(%from, %refused, "a message of a member was not taken"),
                }
            }
            Ask::News(News::Lost(member)) => self.member.unreachable(member),
            Ask::News(News::Removed) => return Err(Ending::Removed),
            Ask::HandOver(member) => self.member.hand_over(member),
            Ask::Propose(entry, reply) => match self.member.propose(&entry) {
                Ok(ticket) => self.expect(ticket, reply),
                Err(error) => drop(reply.send(Err(match error {
                    NotProposed::NotLeader { leader } => AskError::NotLeader { leader },
                    other => AskError::Busy(other.to_string()),
                }))),
            },
            Ask::Change(change, reply) => match self.member.change_members(&change) {
                Ok(ticket) => self.expect(ticket, reply),
                Err(error) => drop(reply.send(Err(match error {
                    NotChanged::NotLeader { leader } => AskError::NotLeader { leader },
                    NotChanged::Busy => AskError::Busy(error.to_string()),
                    other => AskError::NotChanged(other),
                }))),
            },
            Ask::Read(look) => drop(self.looks.insert(self.member.read(), look)),
            Ask::Look(look) => look(Some(&self.member)),
        }
        Ok(())
    }

    fn expect(&mut self, ticket: Ticket, reply: Reply<Answer>) {
        self.answers.insert(ticket, (reply, Instant::now()));
    }

    fn bring(&mut self, output: Output) {
        let members = &self.member.state().members;
        let own = self.member.identity().id;
        self.peers.follow(match members.is_empty() {
            true => self.hints.clone(),
            false => {
                let others = members.iter().filter(|(id, _)| **id != own);
                others.map(|(id, member)| (*id, member.address.clone())).collect()
            }
        });
        for message in output.messages {
            let to = message.envelope.to;
            if !self.peers.send(message) {
                self.member.unreachable(to);
            }
        }
        for (ticket, answer) in output.answers {
            if let Some((reply, since)) = self.answers.remove(&ticket) {
                if matches!(answer, Answer::Applied(_) | Answer::Members(_)) {
                    self.counts.commits.note(since.elapsed());
                }
                // Who has gone does not want to know.
                let _ = reply.send(Ok(answer));
            } else if let Some(look) = self.looks.remove(&ticket) {
                look((answer == Answer::Current).then_some(&self.member));
            }
        }
        let revision = self.member.state().revision;
        self.revision.send_if_modified(|before| std::mem::replace(before, revision) != revision);
        if let Some(standing) = output.standing {
            let Standing { role, leader, term } = standing;
            let began = term.saturating_sub(self.standing.borrow().term);
            self.counts.elections.fetch_add(began, Ordering::Relaxed);
            let leader = leader.map_or_else(|| "nobody".to_owned(), |leader| leader.to_string());
            tracing::info!(?role, leader, term, "the control plane's leader");
            self.standing.send_replace(standing);
        }
    }
}
