//! Raft message transport, with an urgent and a bulk queue per peer (CONTROL C6). Sending never blocks: overflow is
//! dropped, and Raft retransmits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_control::ids::MemberId;
use ashlar_control::raft::{Envelope, Outgoing, Priority};
use ashlar_proto::control::v1::DeliverRequest;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_proto::root_cause;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::dialer::Dialer;
use crate::wire;

/// Queue capacity, which matches Raft's limit of 64 in-flight messages of about 1 MiB each.
const QUEUE_MAX: usize = 64;

/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Minimum interval between warnings about one unreachable peer.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// A notification from the transport to the Raft driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// Messages to the peer were dropped.
    Unreachable(MemberId),
    /// A peer reports that this member was removed.
    Removed,
}

/// The callback for transport events.
type EventCallback = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// The outgoing queues and sender tasks for all peers.
pub(crate) struct Peers {
    runtime: Handle,
    dialer: Dialer,
    notify: EventCallback,
    addresses: BTreeMap<MemberId, String>,
    queues: BTreeMap<(MemberId, Priority), Queue>,
}

struct Queue {
    messages: mpsc::Sender<Envelope>,
    task: JoinHandle<()>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Peers {
    pub(crate) fn new(
        (runtime, dialer): (Handle, Dialer),
        notify: impl Fn(PeerEvent) + Send + Sync + 'static,
    ) -> Self {
        Self {
            runtime,
            dialer,
            notify: Arc::new(notify),
            addresses: BTreeMap::new(),
            queues: BTreeMap::new(),
        }
    }

    /// Updates the peer addresses and drops the queues of removed or moved peers.
    pub(crate) fn set_addresses(&mut self, addresses: BTreeMap<MemberId, String>) {
        if self.addresses == addresses {
            return;
        }
        let old = std::mem::replace(&mut self.addresses, addresses);
        self.queues.retain(|(member, _), _| old.get(member) == self.addresses.get(member));
    }

    /// Queues a message. Returns false if it was dropped.
    pub(crate) fn send(&mut self, outgoing: Outgoing) -> bool {
        let Outgoing { priority, envelope } = outgoing;
        let member = envelope.to;
        let Some(address) = self.addresses.get(&member) else { return false };
        let queue = self.queues.entry((member, priority)).or_insert_with(|| {
            let (messages, receiver) = mpsc::channel(QUEUE_MAX);
            let to = (member, address.clone());
            let sender = send_loop(self.dialer.clone(), to, receiver, Arc::clone(&self.notify));
            Queue { messages, task: self.runtime.spawn(sender) }
        });
        queue.messages.try_send(envelope).is_ok()
    }
}

/// Drains one queue, connecting and reconnecting on demand.
async fn send_loop(
    dialer: Dialer,
    (member, address): (MemberId, String),
    mut receiver: mpsc::Receiver<Envelope>,
    notify: EventCallback,
) {
    let mut last_warning: Option<Instant> = None;
    while let Some(first) = receiver.recv().await {
        let mut is_unjoined = false;
        let reason = match dialer.connect(&address).await {
            Ok(channel) => match stream(channel, first, &mut receiver).await {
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
    }
}

/// Streams messages until the call ends, and returns its error status, if any.
async fn stream(
    channel: Channel,
    first: Envelope,
    receiver: &mut mpsc::Receiver<Envelope>,
) -> Option<Status> {
    let (messages, outgoing) = mpsc::channel::<DeliverRequest>(1);
    let mut client = MemberServiceClient::new(channel);
    let call = client.deliver(ReceiverStream::new(outgoing));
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
