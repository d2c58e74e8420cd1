//! Runs the Linux NVMe/TCP target (nvmet) in a guest, as an independent check of Ashlar's initiator.

use std::net::SocketAddr;
use std::time::Duration;

use crate::guest::{Guest, GuestError, Kernel, Report};

/// The port inside the guest.
const PORT: u16 = 4420;
/// A boot takes seconds, the longest test a minute; a busy machine may need many times that.
const TIMEOUT: Duration = Duration::from_mins(10);

/// A subsystem that the kernel serves: namespace 1 with blocks of 4096 bytes and namespace 2 with 512, 64 MiB
/// each, open to any host.
#[derive(Debug)]
pub struct KernelTarget {
    guest: Guest,
    address: SocketAddr,
}

impl KernelTarget {
    /// Name of the subsystem.
    pub const NQN: &str = "nqn.2014-08.io.ashlar:kernel";
    /// Size of each namespace.
    pub const NAMESPACE_BYTES: u64 = 64 << 20;

    /// Boots a guest and waits until its target accepts connections. `name` is used for log files.
    ///
    /// # Errors
    /// If the guest or the target fails to start.
    pub fn start(kernel: Kernel, name: &str) -> Result<Self, GuestError> {
        let mut guest = Guest::builder(kernel, name)
            .variable("NQN", Self::NQN)
            .variable("PORT", PORT)
            .script(include_str!("nvmet.sh"))
            .forward(PORT)
            .start()?;
        let address = guest.address_of(PORT).unwrap_or(SocketAddr::from(([127, 0, 0, 1], PORT)));
        guest.next_request(TIMEOUT)?;
        Ok(Self { guest, address })
    }

    /// Returns the target's address as seen from the test process.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Checks the guest's kernel log and shuts the guest down.
    ///
    /// # Errors
    /// If the kernel logged errors.
    pub fn finish(mut self) -> Result<Report, GuestError> {
        self.guest.reply("done")?;
        self.guest.finish(TIMEOUT, |_| String::new())
    }
}
