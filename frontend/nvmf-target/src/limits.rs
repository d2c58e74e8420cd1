//! Size limits and timeouts of the target.

use std::time::Duration;

/// Maximum in-capsule data on an I/O queue, in bytes. Writes up to this size need no R2T round trip.
pub const IN_CAPSULE_BYTES: u32 = 16 * 1024;

/// Maximum in-capsule data on an admin queue, in bytes. NVMe/TCP requires 8 KiB regardless of IOCCSZ.
pub const ADMIN_IN_CAPSULE_BYTES: u32 = 8 * 1024;

/// Largest transfer of one command, in bytes.
pub const MAX_TRANSFER_BYTES: u32 = 1024 * 1024;

/// MDTS for [`MAX_TRANSFER_BYTES`] in units of 4 KiB (CAP.MPSMIN), as a power of two.
pub const MDTS: u8 = 8;

/// Size of the slices that a transfer is split into. Each uses one buffer and one C2HData or H2CData sequence (NVME N5,
/// N14).
pub const SLICE_BYTES: u32 = 128 * 1024;

/// Maximum slices of one command that the backend reads or writes at a time.
pub const CONCURRENT_SLICES: usize = 4;

/// Maximum slices of one command requested by R2T at a time, if the host allows that many. Slices that have arrived but
/// are not yet being written count too. 512 KiB keeps a 40 Gbit/s link busy for 100 µs (a round trip plus a write) and
/// is an eighth of the per-queue budget.
pub const R2TS_PER_COMMAND: usize = 4;

/// Largest Write Zeroes in bytes. Linux truncates the block count to 16 bits and honors only WZSL, so this is 65536
/// blocks of the smallest size (NVME N2).
pub const WRITE_ZEROES_BYTES_MAX: u64 = 65536 * 512;

/// WZSL for [`WRITE_ZEROES_BYTES_MAX`] in units of 4 KiB (CAP.MPSMIN), as a power of two.
pub const WZSL: u8 = 13;

/// Maximum entries of an I/O submission queue (CAP.MQES + 1).
pub const QUEUE_ENTRIES_MAX: u16 = 1024;

/// Maximum entries of an admin queue.
pub const ADMIN_QUEUE_ENTRIES_MAX: u16 = 256;

/// Maximum I/O queues per controller.
pub const IO_QUEUES_MAX: u16 = 128;

/// Largest NSID and maximum namespaces per subsystem (NN, MNAN). With one group per namespace the ANA log takes 160
/// KiB. It must stay below MDTS, or Linux disables ANA.
pub const NAMESPACES_MAX: u32 = 4096;

/// Maximum outstanding Asynchronous Event Requests per controller (AERL + 1).
pub const ASYNC_EVENTS_MAX: usize = 4;

/// Entries of the error log (ELPE + 1).
pub const ERROR_LOG_ENTRIES: usize = 64;

/// Unread reservation notifications per controller. Linux never reads them, so they must not accumulate.
pub const RESERVATION_NOTIFICATIONS_MAX: usize = 64;

/// Keep-alive granularity (KAS × 100 ms): a smaller KATO is rounded up to this (NVME N7).
pub const KEEP_ALIVE_GRANULARITY: Duration = Duration::from_secs(1);

/// Idle timeout of a discovery association with a longer keep-alive timeout. Anyone may request one of 49 days.
pub const DISCOVERY_IDLE_MAX: Duration = Duration::from_mins(10);

/// Idle timeout of a discovery association without keep-alive (NVME N7).
pub const DISCOVERY_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long an association is kept after a controller reset or shutdown (NVME N6).
pub const DISABLED_ASSOCIATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Time for a new connection to finish ICReq and Connect.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for a host to authenticate after Connect. Allows for ffdhe8192 on a slow host (NVME N20).
pub const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum commands on a connection that has not authenticated. Connect and one transaction take six.
pub const UNAUTHENTICATED_COMMANDS_MAX: u16 = 16;

/// Grace period before a Connect is rejected. A host that was just granted access may connect before the grant reaches
/// this node, and Linux does not retry a rejected Connect.
pub const CONNECT_GRACE_PERIOD: Duration = Duration::from_millis(300);

/// How long a Connect waits for its boot to become the holder of an exclusive attachment, which takes one commit. It is
/// short because Linux connects one controller at a time.
pub(crate) const HOLDER_WAIT_MAX: Duration = Duration::from_secs(1);

/// Interval at which such a Connect is checked again.
pub(crate) const HOLDER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The peer timeout of an attachment's controller once another has asked for its portal. It equals the idle timeout
/// that attachments choose, so it matters only for a client that sends no keep-alives.
pub(crate) const CONTESTED_PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the I/O from a further address of an attachment waits for a copy to show itself. A copy tries every portal
/// once per second, and the original's next keep-alive follows within another.
pub(crate) const NEW_ADDRESS_DELAY: Duration = Duration::from_secs(3);

/// Interval at which the acknowledgment of a failed Flush is checked.
pub(crate) const RECEIPT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Timeout for progress on a partially received PDU or on data requested by R2T.
pub const RECEIVE_PROGRESS: Duration = Duration::from_secs(30);

/// All data of one R2T must arrive within this multiple of [`RECEIVE_PROGRESS`]. Otherwise a host that trickles bytes
/// could pin a command and a buffer indefinitely, and block anything waiting for that command.
pub const R2T_TIMEOUT_FACTOR: u32 = 4;

/// Timeout for the peer to accept any of the data being sent to it.
pub const SEND_PROGRESS: Duration = Duration::from_secs(30);

/// A connection starts no new commands while it has more unsent bytes than this (NVME N14).
pub const UNSENT_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Heap memory that the hosts of one core may hold on top of its pool. Beyond this, [`OVERDRAFT_PROGRESS`] applies.
pub const BUFFER_OVERDRAFT_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Replaces [`RECEIVE_PROGRESS`] and [`SEND_PROGRESS`] on a core that is short of memory (NVME N14).
pub const OVERDRAFT_PROGRESS: Duration = Duration::from_millis(500);

/// A core that stalls for longer than this closes the connections that hosts may have abandoned (PROTOCOL R9).
pub const STALL_MAX: Duration = Duration::from_millis(250);

/// Maximum connections to the target. Without the reserves of NVME N27, that is 2,000 paths with 64 queues each.
/// Connections that have not completed Connect may take a sixteenth of them, and so may anonymous discovery
/// controllers.
pub const CONNECTIONS_MAX: usize = 170_000;

/// How long a refusal for lack of connections is reported. Linux retries every 10 s.
pub const SHORTAGE_HOLD_DOWN: Duration = Duration::from_mins(1);

/// Maximum anonymous discovery controllers per peer address. A host needs one per portal.
pub const DISCOVERY_CONTROLLERS_PER_PEER: usize = 256;

/// Maximum PSKs from secure channel concatenation that can start new connections; the oldest is dropped first.
pub const GENERATED_KEYS_MAX: usize = 1024;

/// Time for which such a PSK can start new connections. A host connects its queues at once, and generates another PSK
/// when it reconnects.
pub const GENERATED_KEY_LIFETIME: Duration = Duration::from_mins(10);

/// Maximum connections per peer address that have not yet completed Connect and authentication.
pub const UNBOUND_CONNECTIONS_PER_PEER: usize = 256;

/// A peer is considered dead after acknowledging neither data nor TCP keepalive probes for this long.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a black hole is reported after it was last observed, unless data is delivered again (NVME N18).
pub const BLACK_HOLE_HOLD_DOWN: Duration = Duration::from_mins(5);

/// Maximum controllers per host NQN. Allows for multiple paths, overlapping reconnects and discovery. Controllers
/// that did not authenticate are counted separately (NVME N20).
pub const CONTROLLERS_PER_HOST: usize = 1024;

/// Maximum controllers of one host NQN in one subsystem: about half of the IDs that a node has for it.
pub const CONTROLLERS_PER_SUBSYSTEM: usize = 256;

/// Limits that can be overridden, mainly so that tests can reach them quickly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// [`CONNECT_TIMEOUT`]
    pub connect_timeout: Duration,
    /// [`AUTHENTICATION_TIMEOUT`]
    pub authentication_timeout: Duration,
    /// [`RECEIVE_PROGRESS`]
    pub receive_progress: Duration,
    /// [`SEND_PROGRESS`]
    pub send_progress: Duration,
    /// [`PEER_TIMEOUT`]
    pub peer_timeout: Duration,
    /// [`STALL_MAX`]
    pub stall_max: Duration,
    /// [`CONNECTIONS_MAX`]
    pub connections: usize,
    /// [`UNBOUND_CONNECTIONS_PER_PEER`]
    pub unbound_connections_per_peer: usize,
    /// [`CONTROLLERS_PER_HOST`]
    pub controllers_per_host: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connect_timeout: CONNECT_TIMEOUT,
            authentication_timeout: AUTHENTICATION_TIMEOUT,
            receive_progress: RECEIVE_PROGRESS,
            send_progress: SEND_PROGRESS,
            peer_timeout: PEER_TIMEOUT,
            stall_max: STALL_MAX,
            connections: CONNECTIONS_MAX,
            unbound_connections_per_peer: UNBOUND_CONNECTIONS_PER_PEER,
            controllers_per_host: CONTROLLERS_PER_HOST,
        }
    }
}

impl Limits {
    /// Returns how many connections peers may hold for one purpose that needs no access to a subsystem.
    pub(crate) fn anonymous_connections(&self) -> usize {
        (self.connections / 16).max(self.unbound_connections_per_peer)
    }
}
