//! NVMe/TCP target: serves subsystems and controllers on the data cores, on top of any
//! [`Backend`](ashlar_backend::Backend).
//!
//! | module | contents | runs on |
//! |---|---|---|
//! | [`backend`] | opening a namespace's storage; the store of its reservations | data core |
//! | [`inventory`] | immutable description of subsystems, portals and host access | any thread |
//! | [`controller`] | controller state machine and admin commands; no sockets | owner core |
//! | [`io`] | execution of I/O commands against a backend | data core |
//! | [`target`] | startup, reconfiguration, metrics, shutdown; per-core state | control threads, data cores |
//! | `transport` | connections: PDUs, queues, queue placement | data core |
//! | `write_cache` | the Volatile Write Cache setting | any thread |
//! | [`limits`] | size limits and timeouts | |

pub mod backend;
pub mod controller;
pub mod inventory;
pub mod io;
pub mod limits;
pub mod target;
mod transport;
mod write_cache;

pub use target::Target;
pub use transport::binding::TCP_BINDING;
pub use write_cache::WriteCache;
