//! The Raft driver: a thread that owns the member, feeds it ticks and messages, and dispatches its output (CONTROL C4).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use ashlar_control::Entry;
use ashlar_control::ids::{MemberId, NodeId};
use ashlar_control::leader::Reconcilers;
use ashlar_control::raft::{
    AddressBook, Completion, Envelope, FatalError, Member, MemberChange, MemberChangeError, MessageError,
    Output, ProposeError, RaftStatus, TICK, Ticket,
};
use ashlar_control::report::NodeReport;
use ashlar_control::revision::StateRevision;
use ashlar_control::state::{Outcome, Rejection};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

use crate::clock::{now_ms, skew_ms};
use crate::dialer::Dialer;
use crate::peers::{self, PeerEvent, Peers};
use crate::raft_counters::RaftCounters;
use crate::route_table::RouteTable;
use crate::runtimes::{FailoverRuntime, LagProbe, WorkClass};
use crate::storage::DynStorage;

/// Capacity of the driver's request queue.
const QUEUE_MAX: usize = 8192;

/// Memory for queued peer messages.
const INBOX_BYTES: usize = 256 << 20;

/// Each message counts as at least this large, so that half of the queue is left for other requests.
const MESSAGE_BYTES_MIN: usize = 2 * INBOX_BYTES / QUEUE_MAX;

/// Maximum number of reads and membership changes that management work has in the queue. Further ones wait outside it.
const MANAGEMENT_REQUESTS_MAX: usize = 256;

/// Size of the entries that management work has proposed and that are not applied yet. The log is ordered, so a
/// failover waits for them. A larger entry is proposed alone.
const MANAGEMENT_ENTRY_BYTES: usize = 1 << 20;

/// Each such entry counts as at least this large, so that at most 16 share a sync.
const ENTRY_BYTES_MIN: usize = MANAGEMENT_ENTRY_BYTES / 16;

/// A member with type-erased storage.
pub type LocalMember = Member<DynStorage>;

/// A read callback. Receives `None` if a linearizable read timed out.
type ReadCallback = Box<dyn FnOnce(Option<&LocalMember>) + Send>;

type Reply<T> = oneshot::Sender<Result<T, RaftError>>;

/// What a request holds of a limit on management work. Requests that failover depends on have no such limit.
type Share = Option<OwnedSemaphorePermit>;

enum DriverRequest {
    Message(Envelope, OwnedSemaphorePermit),
    Peer(PeerEvent),
    Report(NodeId, Box<NodeReport>),
    Advertise(String),
    TransferLeadership(MemberId),
    Propose(Box<Entry>, Reply<Completion>, Share),
    ChangeMembers(MemberChange, Reply<Completion>, Share),
    Read(ReadCallback, Share),
    ReadLocal(ReadCallback, Share),
}

/// A request to the Raft driver failed or has an unknown outcome.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftError {
    /// The request requires the leader.
    #[error("this node is not the control plane leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// The membership change was rejected.
    #[error(transparent)]
    MemberChange(MemberChangeError),
    /// The command can never be proposed, so a retry is pointless.
    #[error("{0}; split the request into smaller ones")]
    TooLarge(ProposeError),
    /// The request had no effect and can be retried.
    #[error("{0}")]
    Busy(String),
    /// The request timed out or the leader changed. It may still take effect.
    #[error(
        "outcome unknown: the request timed out or the control plane leader changed; check the current \
         state before retrying"
    )]
    OutcomeUnknown,
    /// The member has stopped.
    #[error("this node's control plane has stopped")]
    Stopped,
}

impl From<ProposeError> for RaftError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader { leader },
            ProposeError::TooLarge { .. } => Self::TooLarge(error),
            other => Self::Busy(other.to_string()),
        }
    }
}

/// The reason the driver thread exited on its own.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExitReason {
    #[error(transparent)]
    Failed(#[from] FatalError),
    #[error("the node was removed from the cluster")]
    Removed,
}

/// A handle for sending requests to the driver thread.
pub struct RaftHandle {
    pub(crate) address_book: Arc<Mutex<AddressBook>>,
    requests: SyncSender<DriverRequest>,
    /// Unparked when a request cannot wait for the next tick.
    driver: thread::Thread,
    /// The free part of [`INBOX_BYTES`].
    inbox: Arc<Semaphore>,
    runtime: FailoverRuntime,
    counters: Arc<RaftCounters>,
    /// The free part of [`MANAGEMENT_REQUESTS_MAX`].
    management_requests: Arc<Semaphore>,
    /// The free part of [`MANAGEMENT_ENTRY_BYTES`].
    management_entries: Arc<Semaphore>,
    raft_status: watch::Receiver<RaftStatus>,
    leaderless_since: watch::Receiver<Option<Instant>>,
    revision: watch::Receiver<StateRevision>,
    is_stopping: Arc<AtomicBool>,
    thread: Mutex<Option<thread::JoinHandle<()>>>,
}

impl Drop for RaftHandle {
    fn drop(&mut self) {
        self.stop();
    }
}

impl RaftHandle {
    /// Stops the driver, even if the handle is still shared. The databases are closed on return.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
        self.driver.unpark();
        // The driver may drop the last handle itself and must not join its own thread.
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != thread::current().id()
        {
            // A panic has already been reported.
            let _ = thread.join();
        }
    }
}

struct PendingProposal {
    reply: Reply<Completion>,
    since: Instant,
    _share: Share,
}

struct RaftDriver {
    member: LocalMember,
    reconcilers: Reconcilers,
    requests: Receiver<DriverRequest>,
    peers: Arc<Mutex<Peers>>,
    /// Watches the runtime that receives the messages of the peers.
    transport: LagProbe,
    /// Peer addresses at join time, used until the state arrives.
    seed_peers: BTreeMap<MemberId, String>,
    /// The member is not at its registered address, and may be a copy of one that still is. Its reports would outrank
    /// those of the original, so it sends nothing until it has been cleared to advertise its address.
    is_muted: bool,
    counters: Arc<RaftCounters>,
    proposals: BTreeMap<Ticket, PendingProposal>,
    reads: BTreeMap<Ticket, ReadCallback>,
    raft_status: watch::Sender<RaftStatus>,
    /// Since when the member has known no leader, if it knows none.
    leaderless_since: watch::Sender<Option<Instant>>,
    /// Revision of the state.
    revision: watch::Sender<StateRevision>,
    is_stopping: Arc<AtomicBool>,
}

/// What a driver thread starts with.
pub(crate) struct DriverSetup<'a> {
    pub(crate) member: LocalMember,
    pub(crate) reconcilers: Reconcilers,
    /// The address at which this member is now, which may differ from the registered one.
    pub(crate) address: &'a str,
    pub(crate) runtime: FailoverRuntime,
    pub(crate) dialer: Dialer,
    pub(crate) routes: Arc<RouteTable>,
    /// Peer addresses at join time, used until the state arrives.
    pub(crate) seed_peers: BTreeMap<MemberId, String>,
    pub(crate) counters: Arc<RaftCounters>,
}

impl RaftHandle {
    /// Spawns the driver thread, which inherits the caller's priority. `on_exit` is called if the member fails or is
    /// removed.
    pub(crate) fn start(
        setup: DriverSetup<'_>,
        on_exit: impl FnOnce(ExitReason) + Send + 'static,
    ) -> std::io::Result<Self> {
        let DriverSetup { member, reconcilers, address, runtime, dialer, routes, seed_peers, counters } =
            setup;
        let (requests, receiver) = mpsc::sync_channel(QUEUE_MAX);
        let (raft_status, status_receiver) = watch::channel(member.status());
        let (leaderless_since, leaderless_receiver) =
            watch::channel(member.status().leader.is_none().then(Instant::now));
        let (revision, revisions) = watch::channel(member.state().revision);
        let is_stopping = Arc::new(AtomicBool::new(false));
        let sender = requests.clone();
        // Events wait for the next tick. Dropping one on a full queue is safe: the condition will be detected again.
        let peers = Peers::new(runtime.handle().clone(), dialer, Arc::clone(&routes), move |event| {
            let _ = sender.try_send(DriverRequest::Peer(event));
        });
        let address_book = peers.address_book();
        let peers = Arc::new(Mutex::new(peers));
        runtime.handle().spawn(peers::keep_alive(Arc::downgrade(&peers)));
        runtime.handle().spawn(peers::follow_routes(Arc::downgrade(&peers), routes.subscribe()));
        let registered = member.state().members.get(&member.identity().id);
        counters.progress.record(Instant::now());
        let mut driver = RaftDriver {
            is_muted: registered.is_some_and(|registered| registered.address != address),
            member,
            reconcilers,
            requests: receiver,
            peers,
            transport: LagProbe::new(runtime.handle()),
            seed_peers,
            counters: Arc::clone(&counters),
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            raft_status,
            leaderless_since,
            revision,
            is_stopping: Arc::clone(&is_stopping),
        };
        let thread = thread::Builder::new().name("control".to_owned()).spawn(move || {
            let result = driver.run();
            // This closes the databases.
            Arc::clone(&driver.counters).progress.wait_for_disk(|| drop(driver));
            if let Err(reason) = result {
                on_exit(reason);
            }
        })?;
        Ok(Self {
            address_book,
            requests,
            driver: thread.thread().clone(),
            inbox: Arc::new(Semaphore::new(INBOX_BYTES)),
            runtime,
            counters,
            management_requests: Arc::new(Semaphore::new(MANAGEMENT_REQUESTS_MAX)),
            management_entries: Arc::new(Semaphore::new(MANAGEMENT_ENTRY_BYTES)),
            raft_status: status_receiver,
            leaderless_since: leaderless_receiver,
            revision: revisions,
            is_stopping,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Waits until the caller may queue a request other than a proposal.
    async fn admit_request(&self) -> Share {
        match self.runtime.caller_class() {
            WorkClass::Failover => None,
            WorkClass::Management => Arc::clone(&self.management_requests).acquire_owned().await.ok(),
        }
    }

    /// Waits until the caller may propose `entry`.
    async fn admit_entry(&self, entry: &Entry) -> Share {
        if self.runtime.caller_class() == WorkClass::Failover {
            return None;
        }
        // The member reports an entry that cannot be encoded.
        let bytes = entry.encode().map_or(0, |encoded| encoded.len());
        let bytes = bytes.clamp(ENTRY_BYTES_MIN, MANAGEMENT_ENTRY_BYTES) as u32;
        Arc::clone(&self.management_entries).acquire_many_owned(bytes).await.ok()
    }

    fn submit(&self, request: DriverRequest) -> Result<(), RaftError> {
        let is_deferrable = match &request {
            DriverRequest::Message(envelope, _) => envelope.is_deferrable(),
            DriverRequest::Report(..) => true,
            _ => false,
        };
        self.requests.try_send(request).map_err(|error| match error {
            mpsc::TrySendError::Full(_) => {
                RaftError::Busy("the control plane is overloaded; try again".to_owned())
            }
            mpsc::TrySendError::Disconnected(_) => RaftError::Stopped,
        })?;
        if !is_deferrable {
            self.driver.unpark();
        }
        Ok(())
    }

    /// Queues a peer message whose encoding has `bytes`. Waits while the driver is far behind, which slows the peer
    /// down.
    pub async fn receive(&self, envelope: Envelope, bytes: usize) {
        let bytes = bytes.clamp(MESSAGE_BYTES_MIN, INBOX_BYTES) as u32;
        if let Ok(permit) = Arc::clone(&self.inbox).acquire_many_owned(bytes).await {
            // If other requests have filled the queue, the peer retransmits.
            let _ = self.submit(DriverRequest::Message(envelope, permit));
        }
    }

    /// Replaces the local node's report. Best effort: the caller repeats it.
    pub fn submit_report(&self, node: NodeId, mut report: NodeReport) {
        report.summary.clock_offset_ms = skew_ms();
        let sync_time = self.counters.sync_times.lock().typical(Instant::now());
        report.summary.state_disk_sync_ms = sync_time.map(|time| time.as_millis() as u64);
        let _ = self.submit(DriverRequest::Report(node, Box::new(report)));
    }

    /// Lets peers fall back to `address` for this member. Best effort: the caller repeats it.
    pub(crate) fn advertise(&self, local: MemberId, address: &str) {
        self.address_book.lock().add_hint(local, address.to_owned());
        let _ = self.submit(DriverRequest::Advertise(address.to_owned()));
    }

    /// Requests a leadership transfer.
    pub fn transfer_leadership(&self, to: MemberId) {
        // Best effort: callers poll the status and retry.
        let _ = self.submit(DriverRequest::TransferLeadership(to));
    }

    /// Subscribes to the state's revision.
    pub(crate) fn revisions(&self) -> watch::Receiver<StateRevision> {
        self.revision.clone()
    }

    /// Returns whether a leader is known, without waiting for the driver.
    pub(crate) fn has_leader(&self) -> bool {
        self.raft_status.borrow().leader.is_some()
    }

    /// Waits for a leader. Returns `None` if the deadline passes.
    pub async fn leader(&self, deadline: tokio::time::Instant) -> Result<Option<MemberId>, RaftError> {
        let mut raft_status = self.raft_status.clone();
        let known = async {
            let raft_status = raft_status.wait_for(|raft_status| raft_status.leader.is_some()).await;
            raft_status.map(|raft_status| raft_status.leader)
        };
        match tokio::time::timeout_at(deadline, known).await {
            Ok(known) => known.map_err(|_| RaftError::Stopped),
            Err(_) => Ok(None),
        }
    }

    /// Waits until the member has known no leader for `duration`, including the time before the call, or has stopped.
    pub(crate) async fn wait_until_leaderless(&self, duration: Duration) {
        let mut changes = self.leaderless_since.clone();
        loop {
            let leaderless_since = *changes.borrow_and_update();
            let has_changed = match leaderless_since {
                Some(since) => {
                    let left = duration.saturating_sub(since.elapsed());
                    matches!(tokio::time::timeout(left, changes.changed()).await, Ok(Ok(())))
                }
                None => changes.changed().await.is_ok(),
            };
            if !has_changed {
                return;
            }
        }
    }

    /// Waits until `leader` is no longer the known leader.
    pub(crate) async fn wait_for_leader_change(&self, leader: MemberId) {
        if self.raft_status.clone().wait_for(|raft_status| raft_status.leader != Some(leader)).await.is_err()
        {
            // This member stopped, possibly because the forwarded request removed it. Let that request finish.
            std::future::pending().await
        }
    }

    /// Proposes an entry and waits for its result.
    pub async fn propose(&self, entry: Entry) -> Result<Result<Outcome, Rejection>, RaftError> {
        let share = self.admit_entry(&entry).await;
        // Refresh the timestamp: the caller's may be old or from an unsynchronized clock (CONTROL C8).
        let entry = Entry { now_ms: now_ms(), ..entry };
        let (reply, response) = oneshot::channel();
        self.submit(DriverRequest::Propose(Box::new(entry), reply, share))?;
        match response.await.unwrap_or(Err(RaftError::Stopped))? {
            Completion::Applied(outcome) => Ok(outcome),
            Completion::Dropped => {
                Err(RaftError::Busy("the control plane leader has changed; try again".to_owned()))
            }
            _ => Err(RaftError::OutcomeUnknown),
        }
    }

    /// Commits a membership change and returns the IDs of added members.
    pub async fn change(&self, change: MemberChange) -> Result<Vec<MemberId>, RaftError> {
        let (reply, response) = oneshot::channel();
        self.submit(DriverRequest::ChangeMembers(change, reply, self.admit_request().await))?;
        match response.await.unwrap_or(Err(RaftError::Stopped))? {
            Completion::MembersChanged(new) => Ok(new),
            Completion::Dropped => {
                Err(RaftError::Busy("another node is joining or leaving; try again".to_owned()))
            }
            _ => Err(RaftError::OutcomeUnknown),
        }
    }

    /// Performs a linearizable read. See [`Self::read_local`] for what `query` may do.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&LocalMember) -> T + Send + 'static,
    ) -> Result<T, RaftError> {
        let (reply, response) = oneshot::channel();
        self.submit(DriverRequest::Read(read_callback(query, reply), self.admit_request().await))?;
        let result = response.await.map_err(|_| RaftError::Stopped)?;
        result.ok_or_else(|| {
            RaftError::Busy(
                "the control plane has no quorum; run `ashlar cluster status` to see which nodes are unreachable"
                    .to_owned(),
            )
        })
    }

    /// Reads the local member, whose state may be stale. `query` runs on the Raft thread, so its cost must not
    /// grow with the number of volumes or with a request. Clones of the state and the reports are cheap.
    pub async fn read_local<T: Send + 'static>(
        &self,
        query: impl FnOnce(&LocalMember) -> T + Send + 'static,
    ) -> Result<T, RaftError> {
        let (reply, response) = oneshot::channel();
        self.submit(DriverRequest::ReadLocal(read_callback(query, reply), self.admit_request().await))?;
        response.await.ok().flatten().ok_or(RaftError::Stopped)
    }
}

fn read_callback<T: Send + 'static>(
    query: impl FnOnce(&LocalMember) -> T + Send + 'static,
    reply: oneshot::Sender<Option<T>>,
) -> ReadCallback {
    Box::new(move |member| {
        // The caller may have been canceled.
        let _ = reply.send(member.map(query));
    })
}

/// Returns the error for a log that lacks entries which the member once had.
pub(crate) fn rollback_error() -> FatalError {
    FatalError::DataLoss(
        "the control directory was rolled back to an older copy, or has lost its latest writes",
    )
}

impl RaftDriver {
    fn run(&mut self) -> Result<(), ExitReason> {
        let mut next_tick = Instant::now() + TICK;
        while !self.is_stopping.load(Ordering::Acquire) {
            thread::park_timeout(next_tick.saturating_duration_since(Instant::now()));
            // Batch queued requests so that they share one sync.
            let batch: Vec<DriverRequest> = self.requests.try_iter().take(QUEUE_MAX).collect();
            for request in batch {
                self.handle(request)?;
            }
            let now = Instant::now();
            self.counters.progress.record(now);
            if now >= next_tick {
                // Skip missed ticks (CONTROL C1).
                next_tick = now + TICK;
                if self.transport.is_lagging() {
                    self.member.report_transport_lag();
                }
                self.member.tick();
                self.reconcilers.tick(&mut self.member, now_ms());
            }
            let output = self.member.process()?;
            if self.member.is_removed() {
                return Err(ExitReason::Removed);
            }
            self.dispatch(output);
        }
        Ok(())
    }

    fn handle(&mut self, request: DriverRequest) -> Result<(), ExitReason> {
        match request {
            DriverRequest::Message(envelope, _permit) => {
                let from = envelope.from;
                match self.member.receive(envelope) {
                    Ok(()) => {}
                    Err(MessageError::LogRegressed { .. }) => return Err(rollback_error().into()),
                    Err(rejection) => tracing::debug!(%from, %rejection, "rejected Raft message"),
                }
            }
            DriverRequest::Peer(PeerEvent::Unreachable(member)) => self.member.report_unreachable(member),
            DriverRequest::Peer(PeerEvent::Rerouted(member)) => self.member.report_rerouted(member),
            DriverRequest::Peer(PeerEvent::Removed) => return Err(ExitReason::Removed),
            DriverRequest::Report(node, report) => self.member.submit_report(node, *report),
            DriverRequest::Advertise(address) => {
                self.is_muted = false;
                self.peers.lock().advertise(&address);
            }
            DriverRequest::TransferLeadership(member) => self.member.transfer_leadership(member),
            DriverRequest::Propose(entry, reply, share) => match self.member.propose(&entry) {
                Ok(ticket) => self.track_proposal(ticket, reply, share),
                Err(error) => {
                    let _ = reply.send(Err(error.into()));
                }
            },
            DriverRequest::ChangeMembers(change, reply, share) => match self.member.change_members(&change) {
                Ok(ticket) => self.track_proposal(ticket, reply, share),
                Err(error) => {
                    let error = match error {
                        MemberChangeError::NotLeader { leader } => RaftError::NotLeader { leader },
                        MemberChangeError::Busy => RaftError::Busy(error.to_string()),
                        other => RaftError::MemberChange(other),
                    };
                    let _ = reply.send(Err(error));
                }
            },
            // The share ends here, so that reads which wait for a quorum do not hold up local ones.
            DriverRequest::Read(query, _share) => {
                let ticket = self.member.read();
                self.reads.insert(ticket, query);
            }
            DriverRequest::ReadLocal(query, _share) => query(Some(&self.member)),
        }
        Ok(())
    }

    fn track_proposal(&mut self, ticket: Ticket, reply: Reply<Completion>, share: Share) {
        self.proposals.insert(ticket, PendingProposal { reply, since: Instant::now(), _share: share });
    }

    fn dispatch(&mut self, output: Output) {
        let members = &self.member.state().members;
        let local = self.member.identity().id;
        let mut peers = self.peers.lock();
        if !self.is_muted {
            peers.record_progress(self.member.keepalive());
        }
        if members.is_empty() {
            peers.set_addresses(self.seed_peers.iter());
        } else {
            let others = members.iter().filter(|(id, _)| **id != local);
            peers.set_addresses(others.map(|(id, member)| (id, &member.address)));
        }
        for message in output.messages {
            let to = message.envelope.to;
            if self.is_muted || !peers.send(message) {
                self.member.report_unreachable(to);
            }
        }
        drop(peers);
        for (ticket, completion) in output.completions {
            self.reconcilers.on_completion(ticket, &completion);
            if let Some(PendingProposal { reply, since, .. }) = self.proposals.remove(&ticket) {
                if matches!(completion, Completion::Applied(_) | Completion::MembersChanged(_)) {
                    self.counters.commits.record(since.elapsed());
                }
                // The caller may have been canceled.
                let _ = reply.send(Ok(completion));
            } else if let Some(query) = self.reads.remove(&ticket) {
                query((completion == Completion::ReadReady).then_some(&self.member));
            }
        }
        let revision = self.member.state().revision;
        self.revision.send_if_modified(|before| std::mem::replace(before, revision) != revision);
        if let Some(raft_status) = output.status {
            let RaftStatus { role, leader, term } = raft_status;
            let new_terms = term.saturating_sub(self.raft_status.borrow().term);
            self.counters.elections.fetch_add(new_terms, Ordering::Relaxed);
            let leader = leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string());
            tracing::info!(?role, leader, term, "control plane leadership changed");
            self.leaderless_since.send_modify(|since| match raft_status.leader {
                Some(_) => *since = None,
                None => *since = since.or_else(|| Some(Instant::now())),
            });
            self.raft_status.send_replace(raft_status);
        }
    }
}
