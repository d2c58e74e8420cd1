//! Linux guests for tests: stock Debian kernels in QEMU, driven by a shell script.
//!
//! The test machine needs neither root nor NVMe/TCP support. A guest boots an `initramfs` with the usual storage tools,
//! runs the test's script, and communicates with the test over its second serial port (`console`). See
//! `docs/how-to/testing.md`.

mod console;
mod cpio;
mod error;
mod initramfs;
mod kernel;
mod qemu;

pub use console::{GuestRequest, Report};
pub use error::GuestError;
pub use kernel::Kernel;
pub use qemu::{Builder, Guest};

/// The address by which a guest reaches the test machine's 127.0.0.1 (QEMU's user network).
pub const HOST_ADDRESS: &str = "10.0.2.2";
