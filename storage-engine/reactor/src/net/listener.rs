//! Accepting connections.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr;
use std::rc::Rc;

use io_uring::{opcode, types};

use crate::net::Stream;
use crate::ops::{Op, close_descriptor};
use crate::{shortage, sys};

/// Length of the kernel's accept queue.
const BACKLOG: i32 = 1024;

/// A listening socket on one core.
pub struct Listener {
    fd: Rc<OwnedFd>,
    address: SocketAddr,
    /// Outlives a canceled call of `accept`, so that no connection is lost.
    accepting: Option<Op<Rc<OwnedFd>>>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Listener {
    /// Listens on `address`; port 0 takes a free one, see [`Listener::local_address`]. If no interface has
    /// the address yet, connections arrive once one does.
    pub fn bind(address: &SocketAddr) -> io::Result<Self> {
        let socket = sys::tcp_socket(address)?;
        socket.set_reuse_address(true)?;
        // Linux applies this option to IPv6 too.
        socket.set_freebind_v4(true)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.bind(&(*address).into())?;
        socket.listen(BACKLOG)?;
        let address = sys::ip_address(&socket.local_addr()?)?;
        Ok(Self { fd: Rc::new(socket.into()), address, accepting: None })
    }

    /// Returns the bound address.
    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts the next connection. Errors affect a single connection (`ECONNABORTED`) or are transient (`EMFILE`), so
    /// callers should back off and retry.
    pub async fn accept(&mut self) -> io::Result<Stream> {
        let accepting = self.accepting.get_or_insert_with(|| {
            // SAFETY: the operation references no memory and keeps the descriptor open.
            unsafe {
                Op::submit(Rc::clone(&self.fd), close_descriptor, |fd| {
                    opcode::Accept::new(types::Fd(fd.as_raw_fd()), ptr::null_mut(), ptr::null_mut())
                        .flags(libc::SOCK_CLOEXEC)
                        .build()
                })
            }
        });
        let (completion, _) = accepting.await;
        self.accepting = None;
        completion.value().inspect_err(shortage::record)?;
        Ok(Stream::from_fd(sys::adopt(completion.result)))
    }
}
