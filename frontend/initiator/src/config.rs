//! Host identity and connection settings.

use std::time::Duration;

use ashlar_auth::{DhchapKeys, TlsKey};
use ashlar_nvme::pdu::DigestUse;
use ashlar_nvme::{HostId, Nqn};
use ashlar_reactor::net::StreamOptions;

/// Default I/O queue size, the same as in Linux.
pub const QUEUE_ENTRIES_DEFAULT: u16 = 128;

/// Maximum queue size. A command identifier has 12 bits for the slot index; the rest are a generation counter.
pub const QUEUE_ENTRIES_MAX: u16 = 4096;

/// Minimum queue size. With flow control, one entry always stays empty.
pub const QUEUE_ENTRIES_MIN: u16 = 2;

/// Whether the host asks to disable submission queue flow control (NVMe Base 2.0 §6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum FlowControl {
    /// Every completion carries SQHD, and reads end with a response.
    #[default]
    Enabled,
    /// Request that flow control be disabled. If granted, a read can complete with just the C2HData success flag.
    Disabled,
}

/// How to handle a subsystem or namespace that does not exist when a session is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum MissingNamespace {
    /// Fail immediately.
    #[default]
    Fail,
    /// Keep retrying. Use this for a new volume that the node may not have exported yet.
    Wait,
}

/// Backoff and timeout for reconnecting a lost association. Also applies if the namespace disappears from the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReconnectPolicy {
    /// Initial backoff, doubled after each failed attempt.
    pub initial_backoff: Duration,
    pub max_backoff: Duration,
    /// Time after a disconnect at which commands stop waiting for the path.
    pub give_up_after: Duration,
    /// Whether to also wait for a namespace that does not exist yet.
    pub missing_namespace: MissingNamespace,
}

impl Default for ReconnectPolicy {
    /// Backs off from 100 ms to 5 s and gives up after ten minutes, Linux's default controller loss timeout.
    fn default() -> Self {
        Self {
            initial_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(5),
            give_up_after: Duration::from_mins(10),
            missing_namespace: MissingNamespace::default(),
        }
    }
}

/// Whether a host encrypts its connections. It never falls back to plaintext.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum TlsMode {
    /// No encryption.
    #[default]
    Off,
    /// TLS with a configured key.
    Key(TlsKey),
    /// TLS with a key that DH-HMAC-CHAP generates for each association. Requires [`HostConfig::dhchap`].
    Concatenation,
}

/// Settings of an NVMe/TCP host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostConfig {
    /// The host NQN, which targets use for access control.
    pub host_nqn: Nqn,
    /// Host identifier; never zero over Fabrics.
    pub host_id: HostId,
    /// Keys for DH-HMAC-CHAP, used if the controller requests authentication. With a controller key, a controller that
    /// does not request it is rejected.
    pub dhchap: Option<DhchapKeys>,
    /// Whether every queue uses TLS, and with which key.
    pub tls: TlsMode,
    /// Whether to use header digests. The controller must grant exactly this setting.
    pub header_digest: DigestUse,
    /// Whether to use data digests. The controller must grant exactly this setting.
    pub data_digest: DigestUse,
    /// I/O queue size, from [`QUEUE_ENTRIES_MIN`] to [`QUEUE_ENTRIES_MAX`], capped at the controller's limit. The
    /// usable depth is one less.
    pub queue_entries: u16,
    /// Number of I/O queues to request; 0 for a discovery controller.
    pub io_queues: u16,
    /// Keep Alive timeout; zero disables it. Keep Alive is sent at half this interval, so an unreachable controller is
    /// detected within 1.5 times the timeout. Use about one second with multipath.
    pub keep_alive: Duration,
    /// Submission queue flow control.
    pub flow_control: FlowControl,
    /// Maximum in-capsule data in bytes, capped at the controller's limit. Keep the default with the Linux target,
    /// which never sends an R2T for a write that would fit in the capsule.
    pub in_capsule_max: u32,
    /// R2Ts that a controller may have outstanding for one command, 1 or more.
    pub r2t_max: u32,
    /// Options of each TCP connection.
    pub stream: StreamOptions,
    /// Timeout for connecting a queue and for each admin command.
    pub admin_timeout: Duration,
    /// Timeout for an I/O command, after which its queue is disconnected. Checked four times per period; zero disables
    /// it.
    pub io_timeout: Duration,
    /// How [`crate::Session`] reconnects a lost path.
    pub reconnect: ReconnectPolicy,
}

impl HostConfig {
    /// Creates the default configuration: one I/O queue of 128 entries, no digests, and a 5 s Keep Alive timeout.
    #[must_use]
    pub fn new(host_nqn: Nqn, host_id: HostId) -> Self {
        Self {
            host_nqn,
            host_id,
            dhchap: None,
            tls: TlsMode::Off,
            header_digest: DigestUse::Off,
            data_digest: DigestUse::Off,
            queue_entries: QUEUE_ENTRIES_DEFAULT,
            io_queues: 1,
            keep_alive: Duration::from_secs(5),
            flow_control: FlowControl::Enabled,
            in_capsule_max: u32::MAX,
            r2t_max: 16,
            stream: StreamOptions::default(),
            admin_timeout: Duration::from_secs(60),
            io_timeout: Duration::from_secs(30),
            reconnect: ReconnectPolicy::default(),
        }
    }
}
