//! Probes the addresses of other members for the [`RouteSelector`], and publishes its choices (CONTROL C52).
//!
//! Each address has a connection of its own, whose TLS handshake shows that the right member is there. After that, a
//! probe is one meaningless byte, and the answer is the acknowledgment of the peer's kernel. A busy peer process
//! therefore delays no answer, and is not woken by a probe.
//!
//! A full link delays and drops probes. But then it carries other packets, so an acknowledgment on any connection to
//! the same address counts too.
//!
//! Some probes fill a packet, which does not pass a port with the wrong MTU. Small packets still do, so once a probe
//! has been lost repeatedly, only connections that carry bulk data count.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_control::ids::DiskId;
use ashlar_control::report::AddressReport;
use ashlar_control::routes::{PROBE_INTERVAL, RouteSelector};
use ashlar_control_server::connection_limits::ConnectionSlot;
use ashlar_control_server::pki::PeerGuard;
use ashlar_control_server::{ControlPlane, data_links, timers};
use ashlar_reactor::net::{TcpStatus, time_since_last_ack};
use parking_lot::Mutex;
use rustix::net::SendFlags;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// Minimum time between two versions of the cluster state.
const STATE_DELAY: Duration = Duration::from_millis(200);

/// Time allowed for connecting. A handshake can wait 1.5 s for a check of removed members (CONTROL C28).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay before connecting again.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Maximum size of a large probe: more than a jumbo frame holds.
const LARGE_BYTES: usize = 9_000;

static LARGE_PROBE: [u8; LARGE_BYTES] = [0; LARGE_BYTES];

/// Minimum time between the large probes of one connection: three rounds. With the 700 ms in which a lost one fails its
/// address, that is sooner than a replica is evicted.
const LARGE_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Maximum average number of large probes in a round, which limits them to 1.5 MB/s.
const LARGE_PER_ROUND_MAX: u32 = 16;

/// Time without progress from which a probe that is not simply in flight counts as lost: four rounds.
const LOSS_TIME: Duration = Duration::from_millis(350);

/// Number of packets in flight from which a connection carries bulk data.
const BULK_SEGMENTS_MIN: u32 = 4;

/// Time without progress after which a connection is replaced, even if other packets pass.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which received probes are discarded.
const DISCARD_INTERVAL: Duration = Duration::from_secs(1);

/// Number of intervals without a probe after which the receiver closes the connection.
const IDLE_INTERVALS_MAX: u32 = 30;

/// Returns a probe that fills exactly one packet. A longer one would pass a virtual switch, which does not check the
/// size of packets that are yet to be segmented. Returns a small one if the peer has stopped reading and is short of
/// space, so that a frozen node keeps answering on all its addresses.
fn large_probe(status: &TcpStatus) -> &'static [u8] {
    let bytes = (status.segment_bytes as usize).clamp(1, LARGE_BYTES);
    let has_space = status.peer_window_bytes as usize >= 2 * bytes;
    if has_space { &LARGE_PROBE[..bytes] } else { &[0] }
}

/// Sends a probe in a packet of its own, to which the kernel appends nothing. Fails if the send buffer is full, which
/// takes a stall.
fn send(socket: &TcpStream, probe: &[u8]) -> io::Result<usize> {
    Ok(rustix::net::send(socket, probe, SendFlags::EOR | SendFlags::NOSIGNAL)?)
}

/// Returns whether a probe has been dropped several times. One that this machine drops never counts as sent.
fn is_lost(status: &TcpStatus, stalled_for: Duration) -> bool {
    stalled_for >= LOSS_TIME && (status.retransmits > 0 || status.unacked_segments == 0)
}

fn carries_bulk_data(status: &TcpStatus) -> bool {
    status.retransmits == 0 && status.unacked_segments >= BULK_SEGMENTS_MIN
}

/// A connection that carries probes.
struct Connection {
    socket: TcpStream,
    peer: SocketAddr,
    _guard: PeerGuard,
    /// Bytes acknowledged at the previous probe.
    bytes_acked: u64,
    /// Bytes sent up to the end of the first large probe. The address does not work until they are acknowledged.
    proof_bytes: u64,
    probed_at: Instant,
    progressed_at: Instant,
    large_probed_at: Instant,
}

impl Connection {
    async fn open(plane: &ControlPlane, disk: DiskId, address: &str) -> io::Result<Self> {
        let peer = tokio::net::lookup_host(address).await?.next().ok_or(ErrorKind::NotFound)?;
        let (socket, guard) = data_links::connect_for_probes(plane, peer, disk).await?;
        // The last message of the handshake has acknowledged all that was sent.
        let status = TcpStatus::read(socket.as_fd())?;
        let bytes_acked = status.bytes_acked;
        let proof_bytes = bytes_acked + send(&socket, large_probe(&status))? as u64;
        let now = Instant::now();
        Ok(Self {
            socket,
            peer,
            _guard: guard,
            bytes_acked,
            proof_bytes,
            probed_at: now,
            progressed_at: now,
            large_probed_at: now,
        })
    }

    /// Sends a probe, and returns whether the address has answered since the previous one.
    fn probe(&mut self, plane: &ControlPlane, large_interval: Duration) -> io::Result<bool> {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.probed_at, now);
        let status = TcpStatus::read(self.socket.as_fd())?;
        let bytes_acked = status.bytes_acked;
        let has_progressed = bytes_acked > std::mem::replace(&mut self.bytes_acked, bytes_acked);
        if has_progressed {
            self.progressed_at = now;
        } else if now - self.progressed_at >= STALL_TIMEOUT {
            return Err(ErrorKind::TimedOut.into());
        }
        let is_large = now - self.large_probed_at >= large_interval;
        if is_large {
            self.large_probed_at = now;
        }
        send(&self.socket, if is_large { large_probe(&status) } else { &[0] })?;
        let needs_bulk_data = is_lost(&status, now - self.progressed_at);
        let has_answered = |socket: BorrowedFd<'_>| {
            time_since_last_ack(socket).is_ok_and(|age| age < elapsed)
                && (!needs_bulk_data || TcpStatus::read(socket).is_ok_and(|other| carries_bulk_data(&other)))
        };
        Ok(bytes_acked >= self.proof_bytes
            && (has_progressed || plane.any_connection_to(self.peer, has_answered)))
    }
}

/// The state of the probes of one address.
enum Prober {
    /// Connects at this time.
    Waiting(Instant),
    Connecting(oneshot::Receiver<io::Result<Connection>>),
    Connected(Connection),
}

impl Prober {
    /// Takes the next step, and returns whether the address has answered since the previous one.
    fn probe(
        &mut self,
        plane: &Arc<ControlPlane>,
        disk: DiskId,
        address: &str,
        large_interval: Duration,
    ) -> bool {
        let error = match self {
            Self::Waiting(due) => {
                if *due <= Instant::now() {
                    *self = Self::connect(Arc::clone(plane), disk, address.to_owned());
                }
                return false;
            }
            Self::Connecting(receiver) => match receiver.try_recv() {
                Ok(Ok(connection)) => {
                    *self = Self::Connected(connection);
                    return false;
                }
                Ok(Err(error)) => error,
                Err(TryRecvError::Empty) => return false,
                Err(TryRecvError::Closed) => ErrorKind::TimedOut.into(),
            },
            Self::Connected(connection) => match connection.probe(plane, large_interval) {
                Ok(has_answered) => return has_answered,
                Err(error) => error,
            },
        };
        tracing::debug!(address, %error, "failed to probe cluster address");
        *self = Self::Waiting(Instant::now() + RECONNECT_DELAY);
        false
    }

    fn connect(plane: Arc<ControlPlane>, disk: DiskId, address: String) -> Self {
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(async move {
            if let Ok(result) =
                tokio::time::timeout(CONNECT_TIMEOUT, Connection::open(&plane, disk, &address)).await
            {
                drop(sender.send(result));
            }
        });
        Self::Connecting(receiver)
    }
}

/// Keeps the routes of `plane` and the failed addresses in `report` up to date.
pub(super) async fn run(plane: Arc<ControlPlane>, report: Arc<Mutex<AddressReport>>) {
    let mut selector = RouteSelector::default();
    let mut probers = BTreeMap::<(DiskId, String), Prober>::new();
    let mut next_state = pin!(plane.next_state(None, STATE_DELAY));
    let mut next_round = pin!(timers::tick(PROBE_INTERVAL));
    loop {
        tokio::select! {
            (revision, state) = &mut next_state => {
                next_state.set(plane.next_state(Some(revision), STATE_DELAY));
                let Some(identity) = plane.identity() else { continue };
                selector.update(&state, identity.id);
                let mut previous = std::mem::take(&mut probers);
                for (disk, address) in selector.probed() {
                    let key = (disk, address.to_owned());
                    let prober = previous.remove(&key).unwrap_or_else(|| Prober::Waiting(Instant::now()));
                    probers.insert(key, prober);
                }
            }
            () = &mut next_round, if !selector.is_idle() => {
                let budgeted = PROBE_INTERVAL * probers.len() as u32 / LARGE_PER_ROUND_MAX;
                let large_interval = LARGE_INTERVAL_MIN.max(budgeted);
                selector.run_round(|disk, address| {
                    let prober = probers.get_mut(&(disk, address.to_owned())).expect("each address has a prober");
                    prober.probe(&plane, disk, address, large_interval)
                });
                next_round.set(timers::tick(PROBE_INTERVAL));
            }
        }
        plane.routes().publish(selector.routes());
        let mut addresses = report.lock();
        addresses.failed = selector.failed_addresses();
        addresses.recovering = selector.recovering_addresses();
    }
}

/// Reads another node's probes now and then, until their connection ends.
pub(super) async fn discard_probes(mut socket: TcpStream, _slot: ConnectionSlot) {
    if socket.set_nonblocking(true).is_err() {
        return;
    }
    let mut idle_intervals = 0;
    while idle_intervals < IDLE_INTERVALS_MAX {
        timers::tick(DISCARD_INTERVAL).await;
        // This is twice as much as arrives in one interval.
        let mut buffer = [0; 8 * LARGE_BYTES];
        match socket.read(&mut buffer) {
            Ok(1..) => idle_intervals = 0,
            Err(error) if error.kind() == ErrorKind::WouldBlock => idle_intervals += 1,
            Ok(0) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_probe_fills_one_packet_unless_the_peer_lacks_space() {
        let size = |segment_bytes, peer_window_bytes| {
            large_probe(&TcpStatus { segment_bytes, peer_window_bytes, ..TcpStatus::default() }).len()
        };
        assert_eq!(size(8_948, 65_536), 8_948);
        assert_eq!(size(32_768, 65_536), LARGE_BYTES);
        assert_eq!(size(8_948, 10_000), 1);
    }

    #[test]
    fn lost_probe_is_told_from_a_queued_one_and_bulk_data_from_heartbeats() {
        let status = |retransmits, unacked_segments| TcpStatus {
            retransmits,
            unacked_segments,
            ..TcpStatus::default()
        };
        assert!(!is_lost(&status(0, 3), STALL_TIMEOUT), "it is in a queue");
        assert!(is_lost(&status(1, 3), LOSS_TIME));
        assert!(is_lost(&status(0, 0), LOSS_TIME), "this machine drops it");
        assert!(!is_lost(&status(0, 0), PROBE_INTERVAL));
        assert!(carries_bulk_data(&status(0, 50)));
        assert!(!carries_bulk_data(&status(0, 1)) && !carries_bulk_data(&status(1, 50)));
    }
}
