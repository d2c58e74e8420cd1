//! TCP and TLS on io_uring.

mod gather;
mod listener;
pub(crate) mod provided;
mod stream;
mod tcp_status;
mod tls;

pub use gather::Gather;
pub use listener::Listener;
pub use provided::ReceivedBuf;
pub use stream::{Stream, StreamOptions};
pub use tcp_status::{TcpStatus, TcpWatch, time_since_last_ack};
pub use tls::{DetachedStream, MaybeTlsStream};
