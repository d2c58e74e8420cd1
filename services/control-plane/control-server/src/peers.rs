//! Raft message transport, with an urgent and a bulk queue per peer. Sending never blocks: overflow is
//! dropped, and Raft retransmits.
//!
//! Each stream names its sender's address. That address is the fallback if the registered one is unknown or fails: a
//! member that missed an address change can learn of it only by answering the leader.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ashlar_control::ids::MemberId;
use ashlar_control::raft::{AddressBook, Envelope, Outgoing, Priority};
use ashlar_control::routes::Routes;
use ashlar_proto::control::v1::DeliverRequest;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_proto::root_cause;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::dialer::Dialer;
use crate::route_table::RouteTable;
use crate::wire;

/// Queue capacity, which matches Raft's limit of 64 in-flight messages of about 1 MiB each.
const QUEUE_MAX: usize = 64;

/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Minimum interval between warnings about one unreachable peer.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The gRPC metadata key for the sender's address.
pub(crate) const ADDRESS_HEADER: &str = "ashlar-address";

/// Interval between keepalives while the driver is stalled.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// The stall durations in which keepalives are sent. After that, the node is left to be declared down, because it
/// cannot follow configuration changes.
const KEEPALIVE_STALLS: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(10);

/// A notification from the transport to the Raft driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// Messages to the peer were dropped.
    Unreachable(MemberId),
    /// The peer is now reached at another of its addresses. Messages to it may have been dropped.
    Rerouted(MemberId),
    /// A peer reports that this member was removed.
    Removed,
}

/// The callback for transport events.
type EventCallback = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// The addresses that peers have named for themselves.
type Hints = Arc<Mutex<AddressBook>>;

/// The outgoing queues and sender tasks for all peers.
pub(crate) struct Peers {
    runtime: Handle,
    dialer: Dialer,
    routes: Arc<RouteTable>,
    notify: EventCallback,
    addresses: BTreeMap<MemberId, String>,
    queues: BTreeMap<(MemberId, Priority), Queue>,
    hints: Hints,
    /// This member's address, once it may be advertised.
    local_address: Option<String>,
    /// The time of the driver's last iteration, and the message to send if it stalls.
    progress: Option<(Instant, Envelope)>,
}

struct Queue {
    messages: mpsc::Sender<Envelope>,
    /// The peer's first address.
    address: String,
    /// The address that was selected in its place when the queue was created.
    selected: String,
    task: JoinHandle<()>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Peers {
    pub(crate) fn new(
        runtime: Handle,
        dialer: Dialer,
        routes: Arc<RouteTable>,
        notify: impl Fn(PeerEvent) + Send + Sync + 'static,
    ) -> Self {
        Self {
            runtime,
            dialer,
            routes,
            notify: Arc::new(notify),
            addresses: BTreeMap::new(),
            queues: BTreeMap::new(),
            hints: Hints::default(),
            local_address: None,
            progress: None,
        }
    }

    /// Starts naming this member's address in its streams.
    pub(crate) fn advertise(&mut self, address: &str) {
        if self.local_address.as_deref() != Some(address) {
            self.local_address = Some(address.to_owned());
            self.queues.clear();
        }
    }

    pub(crate) fn address_book(&self) -> Hints {
        Arc::clone(&self.hints)
    }

    /// Records that the driver has completed an iteration.
    pub(crate) fn record_progress(&mut self, keepalive: Envelope) {
        self.progress = Some((Instant::now(), keepalive));
    }

    /// Updates the peer addresses and drops the queues of removed or moved peers.
    pub(crate) fn set_addresses<'a>(
        &mut self,
        addresses: impl Iterator<Item = (&'a MemberId, &'a String)> + Clone,
    ) {
        // This runs for every batch of messages, so the common case must not allocate.
        let mut known = self.addresses.iter();
        if addresses.clone().all(|peer| known.next() == Some(peer)) && known.next().is_none() {
            return;
        }
        let addresses = addresses.map(|(member, address)| (*member, address.clone())).collect();
        let old = std::mem::replace(&mut self.addresses, addresses);
        self.queues.retain(|(member, _), _| old.get(member) == self.addresses.get(member));
    }

    /// Drops the queues whose address is no longer selected.
    fn reroute(&mut self) {
        let outdated =
            self.queues.extract_if(.., |_, queue| self.routes.select(&queue.address) != queue.selected);
        let members = BTreeSet::from_iter(outdated.map(|((member, _), _)| member));
        for to in members {
            (self.notify)(PeerEvent::Rerouted(to));
            // Connect now, and not only for the next heartbeat.
            if let Some((_, keepalive)) = self.progress.clone() {
                self.send(Outgoing { priority: Priority::Urgent, envelope: Envelope { to, ..keepalive } });
            }
        }
    }

    /// Queues a message. Returns false if it was dropped.
    pub(crate) fn send(&mut self, outgoing: Outgoing) -> bool {
        let Outgoing { priority, envelope } = outgoing;
        let member = envelope.to;
        let queue = match self.queues.entry((member, priority)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let hint = || self.hints.lock().hint(member);
                let Some(address) = self.addresses.get(&member).cloned().or_else(hint) else { return false };
                let (messages, receiver) = mpsc::channel(QUEUE_MAX);
                let selected = self.routes.select(&address);
                let sender = Sender {
                    dialer: self.dialer.clone(),
                    local_address: self.local_address.clone(),
                    member,
                    selected: selected.clone(),
                    hints: Arc::clone(&self.hints),
                    routes: Arc::clone(&self.routes),
                    notify: Arc::clone(&self.notify),
                };
                let task = self.runtime.spawn(send_loop(sender, receiver));
                entry.insert(Queue { messages, address, selected, task })
            }
        };
        queue.messages.try_send(envelope).is_ok()
    }
}

/// Sends keepalives while the driver is busy, as with a large snapshot, so that this causes no failover (CONTROL C1).
pub(crate) async fn keep_alive(peers: Weak<Mutex<Peers>>) {
    let mut delay = KEEPALIVE_STALLS.start;
    loop {
        tokio::time::sleep(delay).await;
        let Some(peers) = peers.upgrade() else { return };
        let mut peers = peers.lock();
        let Some((since, keepalive)) = peers.progress.clone() else { continue };
        let stall = since.elapsed();
        delay = KEEPALIVE_STALLS.start.checked_sub(stall).unwrap_or(KEEPALIVE_INTERVAL);
        if KEEPALIVE_STALLS.contains(&stall) {
            // Any voter may have become the leader in the meantime.
            for to in Vec::from_iter(peers.addresses.keys().copied()) {
                peers.send(Outgoing {
                    priority: Priority::Urgent,
                    envelope: Envelope { to, ..keepalive.clone() },
                });
            }
        }
    }
}

/// Moves the queues to another address as soon as it is selected (CONTROL C52).
pub(crate) async fn follow_routes(peers: Weak<Mutex<Peers>>, mut changes: watch::Receiver<Routes>) {
    while changes.changed().await.is_ok() {
        let Some(peers) = peers.upgrade() else { return };
        peers.lock().reroute();
    }
}

/// What the task of one queue needs.
struct Sender {
    dialer: Dialer,
    local_address: Option<String>,
    member: MemberId,
    /// The registered address that is in use.
    selected: String,
    hints: Hints,
    routes: Arc<RouteTable>,
    notify: EventCallback,
}

/// Drains one queue, connecting and reconnecting on demand.
async fn send_loop(sender: Sender, mut receiver: mpsc::Receiver<Envelope>) {
    let Sender { dialer, local_address, member, selected, hints, routes, notify } = sender;
    let mut address = selected.clone();
    let mut last_warning: Option<Instant> = None;
    while let Some(first) = receiver.recv().await {
        let mut is_unjoined = false;
        let reason = match dialer.connect_for_stream(&address).await {
            Ok(channel) => match stream(channel, local_address.as_deref(), first, &mut receiver).await {
                Some(status) => {
                    if Reason::from_status(&status) == Some(Reason::MemberRemoved) {
                        notify(PeerEvent::Removed);
                    }
                    // Expected while the peer is joining or stopping.
                    is_unjoined = Reason::from_status(&status) == Some(Reason::NotInCluster);
                    status.message().to_owned()
                }
                None => "peer closed the stream".to_owned(),
            },
            Err(error) => root_cause(&error),
        };
        // Rate-limited; `ashlar cluster status` shows the current state.
        if !is_unjoined && last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARN_INTERVAL) {
            tracing::warn!(%member, address, reason, "control plane member is unreachable");
            last_warning = Some(Instant::now());
        }
        notify(PeerEvent::Unreachable(member));
        tokio::time::sleep(RECONNECT_DELAY).await;
        // Discard stale messages. Raft retransmits what is still needed.
        while receiver.try_recv().is_ok() {}
        // Alternate between the registered address and the one that the peer has named.
        address = match hints.lock().hint(member) {
            Some(hint) if address == selected => routes.select(&hint),
            _ => selected.clone(),
        };
    }
}

/// Streams messages until the call ends, and returns its error status, if any.
async fn stream(
    channel: Channel,
    local_address: Option<&str>,
    first: Envelope,
    receiver: &mut mpsc::Receiver<Envelope>,
) -> Option<Status> {
    let (messages, outgoing) = mpsc::channel::<DeliverRequest>(1);
    let mut client = MemberServiceClient::new(channel);
    let mut request = Request::new(ReceiverStream::new(outgoing));
    if let Some(address) = local_address.and_then(|address| address.parse().ok()) {
        request.metadata_mut().insert(ADDRESS_HEADER, address);
    }
    let call = client.deliver(request);
    let feed = async {
        let mut next = Some(first);
        while let Some(envelope) = next {
            if messages.send(wire::encode(envelope)).await.is_err() {
                // The call has ended; let the other branch return its status.
                return std::future::pending().await;
            }
            next = receiver.recv().await;
        }
    };
    tokio::select! {
        response = call => response.err(),
        () = feed => None,
    }
}
