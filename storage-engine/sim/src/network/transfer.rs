//! The transfer of messages through interfaces with limited bandwidth.
//!
//! A message waits in its connection's send queue and is cut into packets. Each packet passes the sender's egress queue
//! and then the receiver's ingress queue. As with TCP, a connection keeps an equal share of the fuller queue in flight.
//! Connections therefore get equal bandwidth, and a message on an idle connection waits only for the shared queues.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use super::interface::PacketQueue;
use super::{Connection, Message};

const PACKET_BYTES: u64 = 1500;

/// The messages of one direction of a connection that have not completely arrived.
#[derive(Default)]
pub(super) struct SendQueue {
    messages: VecDeque<Message>,
    /// The size of `messages`.
    bytes: u64,
    /// The part of the first message that has arrived.
    arrived_bytes: u64,
    in_flight_bytes: u64,
    /// Whether the connection is counted in [`PacketQueue::senders`].
    is_sender: bool,
}

impl SendQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the bytes that have not arrived.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.bytes - self.arrived_bytes
    }

    pub(super) fn push(&mut self, message: Message) {
        self.bytes += message.bytes();
        self.messages.push_back(message);
    }

    /// Returns the bytes that have not arrived and precede the first message with a payload.
    fn bytes_before_payload(&self) -> u64 {
        let small = self.messages.iter().take_while(|message| message.data.is_none());
        small.map(Message::bytes).sum::<u64>().saturating_sub(self.arrived_bytes)
    }

    fn pop_arrived(&mut self) -> Option<Message> {
        let bytes = self.messages.front()?.bytes();
        self.arrived_bytes = self.arrived_bytes.checked_sub(bytes)?;
        self.bytes -= bytes;
        self.messages.pop_front()
    }
}

/// In all methods, `side` is the sender's index into `ends`.
impl Connection {
    fn packet_queues(&self, side: usize) -> [&PacketQueue; 2] {
        [&self.ends[side].interface.egress, &self.ends[1 - side].interface.ingress]
    }

    /// Returns the limit of the send queue. `None` if the bandwidth is unlimited.
    pub(super) fn send_queue_bytes_max(&self, side: usize) -> Option<u64> {
        let limits = self.packet_queues(side).into_iter().filter_map(|queue| queue.bandwidth.get());
        limits.map(|bandwidth| bandwidth.send_queue_bytes).min()
    }

    /// Sends as many packets as the route and the connection's share of the queues allow.
    pub(super) fn transmit(self: &Rc<Self>, side: usize) {
        let Some(network) = self.network.upgrade() else { return };
        let sender = &self.ends[side];
        let receiver = &self.ends[1 - side];
        let mut queue = sender.send_queue.borrow_mut();
        let is_open = network.is_open_on(self.subnet, sender.machine, receiver.machine);
        let sendable_bytes = if !is_open || receiver.closed.get() {
            0
        } else if network.payload_loss.borrow().contains(&(sender.machine, receiver.machine)) {
            queue.bytes_before_payload()
        } else {
            queue.pending_bytes()
        };
        let packet_queues = self.packet_queues(side);
        let is_sender = sendable_bytes > 0;
        if queue.is_sender != is_sender {
            queue.is_sender = is_sender;
            for packets in packet_queues {
                packets.senders.update(|count| if is_sender { count + 1 } else { count - 1 });
            }
        }
        let share_bytes = packet_queues.into_iter().filter_map(PacketQueue::share_bytes).min();
        // With one packet in each queue, a single connection can fill the link.
        let window_bytes = share_bytes.unwrap_or(u64::MAX).max(2 * PACKET_BYTES);
        while queue.in_flight_bytes < sendable_bytes.min(window_bytes) {
            let bytes = PACKET_BYTES.min(sendable_bytes - queue.in_flight_bytes);
            queue.in_flight_bytes += bytes;
            let delay_ns = sender.interface.egress.push(network.simulation.now_ns(), bytes);
            let connection = Rc::clone(self);
            network.simulation.after(Duration::from_nanos(delay_ns), move || connection.forward(side, bytes));
        }
    }

    /// Moves a packet from the sender's interface to the receiver's.
    fn forward(self: Rc<Self>, side: usize, bytes: u64) {
        let Some(network) = self.network.upgrade() else { return };
        self.ends[side].interface.sent_bytes.update(|sent| sent + bytes);
        let delay_ns = self.ends[1 - side].interface.ingress.push(network.simulation.now_ns(), bytes);
        network.simulation.after(Duration::from_nanos(delay_ns), move || self.arrive(side, bytes));
    }

    /// Delivers the messages that a packet completes.
    fn arrive(self: Rc<Self>, side: usize, bytes: u64) {
        let Some(network) = self.network.upgrade() else { return };
        let sender = &self.ends[side];
        let mut queue = sender.send_queue.borrow_mut();
        queue.in_flight_bytes -= bytes;
        queue.arrived_bytes += bytes;
        let receiver = &self.ends[1 - side];
        receiver.received_bytes.update(|received| received + bytes);
        receiver.unreported_bytes.update(|unreported| unreported + bytes);
        if receiver.has_progress() {
            receiver.wake();
        }
        while let Some(message) = queue.pop_arrived() {
            self.deliver(&network, side, message);
        }
        drop(queue);
        if !self.is_send_queue_full(side) {
            sender.has_space.notify_all();
        }
        self.transmit(side);
    }

    pub(super) fn is_send_queue_full(&self, side: usize) -> bool {
        let pending_bytes = self.ends[side].send_queue.borrow().pending_bytes();
        self.send_queue_bytes_max(side).is_some_and(|bytes_max| pending_bytes >= bytes_max.max(1))
    }
}
