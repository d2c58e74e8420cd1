//! TCP connections.

use std::cell::Cell;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::URGENT_SOCKET_PRIORITY;
use io_uring::{cqueue, opcode, squeue, types};
use socket2::{SockAddr, SockRef, TcpKeepalive};

use crate::buffer::IoBuf;
use crate::limits::PROVIDED_BUFFER_BYTES;
use crate::net::provided::{self, BUFFER_GROUP, ReceivedBuf};
use crate::net::tcp_status::TcpWatch;
use crate::net::{Gather, TcpStatus};
use crate::op_table::{Cleanup, Completion};
use crate::ops::{Op, no_cleanup};
use crate::sys;

/// `IORING_RECVSEND_POLL_FIRST`: waits until the socket is readable before the first attempt to receive.
const POLL_FIRST: u16 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamOptions {
    /// Timeout for detecting a dead peer. Applies to unacknowledged data (`TCP_USER_TIMEOUT`) and, on an idle
    /// connection, to keepalive probes (`SO_KEEPALIVE`). The resolution is one second.
    pub user_timeout: Duration,
}

impl Default for StreamOptions {
    fn default() -> Self {
        Self { user_timeout: Duration::from_secs(30) }
    }
}

impl StreamOptions {
    pub(super) fn apply(self, socket: &SockRef<'_>) -> io::Result<()> {
        // The kernel takes milliseconds as an int.
        let timeout = self.user_timeout.min(Duration::from_millis(i32::MAX as u64));
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_user_timeout(Some(timeout))?;
        // Send several probes per timeout so that one lost probe does not close the connection.
        let idle = (timeout / 2).max(Duration::from_secs(1));
        let interval = (timeout / 6).max(Duration::from_secs(1));
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(idle).with_interval(interval))
    }
}

/// A TCP connection on one core. Clones share the socket.
#[derive(Debug, Clone)]
pub struct Stream {
    fd: Rc<OwnedFd>,
    /// Whether the last receive left the socket empty. The next one then skips an attempt that would probably fail.
    is_drained: Cell<bool>,
}

impl Stream {
    /// Takes a connected socket, for example one that another core accepted.
    pub fn from_fd(fd: OwnedFd) -> Self {
        Self { fd: Rc::new(fd), is_drained: Cell::new(false) }
    }

    /// Returns the socket so that it can be moved to another core. Fails while a clone or an operation is alive.
    pub fn into_fd(self) -> Result<OwnedFd, Stream> {
        Rc::try_unwrap(self.fd).map_err(|fd| Stream { fd, is_drained: self.is_drained })
    }

    pub async fn connect(address: &SocketAddr, options: StreamOptions) -> io::Result<Self> {
        let stream = Self::from_fd(sys::tcp_socket(address)?.into());
        stream.set_options(options)?;
        let resource = (Box::new(SockAddr::from(*address)), Rc::clone(&stream.fd));
        // SAFETY: the address is on the heap and owned by the operation.
        let op = unsafe {
            Op::submit(resource, no_cleanup, |(address, fd)| {
                let pointer = address.as_ptr().cast();
                opcode::Connect::new(types::Fd(fd.as_raw_fd()), pointer, address.len()).build()
            })
        };
        let (completion, _) = op.await;
        completion.value()?;
        Ok(stream)
    }

    /// Applies the options and disables Nagle's algorithm.
    ///
    /// The kernel sizes the socket's buffers. Setting `SO_RCVBUF` or `SO_SNDBUF` would disable that autotuning, and the
    /// value would be clamped to `net.core.rmem_max` or `wmem_max`, which are only 208 KiB on many systems.
    pub fn set_options(&self, options: StreamOptions) -> io::Result<()> {
        options.apply(&self.socket())
    }

    /// Makes sends wait while the kernel has `bytes` that it has not transmitted yet. `None` restores the default.
    pub fn limit_unsent(&self, bytes: Option<u32>) -> io::Result<()> {
        self.socket().set_tcp_notsent_lowat(bytes.unwrap_or(0))
    }

    /// Puts this connection's packets ahead of others, if the interface's queueing discipline has priorities.
    pub fn prioritize(&self) -> io::Result<()> {
        self.socket().set_priority(URGENT_SOCKET_PRIORITY)
    }

    fn socket(&self) -> SockRef<'_> {
        SockRef::from(&self.fd)
    }

    pub fn local_address(&self) -> io::Result<SocketAddr> {
        sys::ip_address(&self.socket().local_addr()?)
    }

    pub fn peer_address(&self) -> io::Result<SocketAddr> {
        sys::ip_address(&self.socket().peer_addr()?)
    }

    /// Samples the connection's state, in two or three system calls.
    pub fn tcp_status(&self) -> io::Result<TcpStatus> {
        TcpStatus::read(self.fd.as_fd())
    }

    /// See [`TcpWatch::is_established`].
    pub fn is_established(&self) -> bool {
        super::tcp_status::is_established(self.fd.as_fd())
    }

    /// Returns a handle for other threads, which takes a file descriptor.
    pub fn watch(&self) -> io::Result<TcpWatch> {
        self.fd.try_clone().map(TcpWatch)
    }

    /// Shuts down both directions, which completes pending receives and sends.
    pub fn shut_down(&self) {
        // Fails only if the connection is already closed.
        let _ = self.socket().shutdown(Shutdown::Both);
    }

    /// Like [`Stream::shut_down`], but resets the connection and discards unsent data.
    pub fn abort(&self) {
        // Connecting to AF_UNSPEC resets the connection and discards unsent data (connect(2)).
        let _ = rustix::net::connect_unspec(&self.fd);
        // Wakes pending operations.
        self.shut_down();
    }

    /// Shuts down the write half. Receiving continues.
    pub fn shut_down_write(&self) {
        let _ = self.socket().shutdown(Shutdown::Write);
    }

    /// Receives into a provided buffer, waiting for one if all are in use. Returns `None` at the end of the stream.
    pub async fn receive(&self) -> io::Result<Option<ReceivedBuf>> {
        self.receive_at_most(PROVIDED_BUFFER_BYTES).await
    }

    /// Like [`Stream::receive`], but receives at most `limit` bytes (at least one).
    pub async fn receive_at_most(&self, limit: usize) -> io::Result<Option<ReceivedBuf>> {
        let limit = limit.clamp(1, PROVIDED_BUFFER_BYTES) as u32;
        let release: Cleanup = |completion| drop(ReceivedBuf::selected_by(completion));
        loop {
            // SAFETY: the kernel chooses a buffer of the group, which outlives the ring.
            let op = unsafe {
                Op::submit(Rc::clone(&self.fd), release, |fd| {
                    opcode::Recv::new(types::Fd(fd.as_raw_fd()), std::ptr::null_mut(), limit)
                        .ioprio(self.receive_flags())
                        .buf_group(BUFFER_GROUP)
                        .build()
                        .flags(squeue::Flags::BUFFER_SELECT)
                })
            };
            let (completion, _) = op.await;
            if completion.result == -libc::ENOBUFS {
                provided::available().await;
                continue;
            }
            self.record_receive(completion);
            // The kernel may have selected a buffer even at the end of the stream. Dropping it releases it.
            let received = ReceivedBuf::selected_by(completion);
            let len = completion.value()?;
            return Ok(if len == 0 { None } else { received });
        }
    }

    /// Receives into `buffer[from..]`; returns the number of bytes, zero at the end of the stream.
    pub async fn receive_into(&self, buffer: IoBuf, from: usize) -> (io::Result<usize>, IoBuf) {
        let range = from..buffer.len();
        self.receive_range(buffer, range).await
    }

    /// Like [`Stream::receive_into`], but receives only into `range` and leaves further bytes in the socket.
    pub async fn receive_range(&self, buffer: IoBuf, range: Range<usize>) -> (io::Result<usize>, IoBuf) {
        let end = range.end.min(buffer.len());
        let start = range.start.min(end);
        // SAFETY: the bytes belong to the buffer, which the operation owns; moving an `IoBuf` does not move
        // them.
        let op = unsafe {
            Op::submit((buffer, Rc::clone(&self.fd)), no_cleanup, |(buffer, fd)| {
                let pointer = buffer.pointer().wrapping_add(start);
                let len = (end - start) as u32;
                opcode::Recv::new(types::Fd(fd.as_raw_fd()), pointer, len)
                    .ioprio(self.receive_flags())
                    .build()
            })
        };
        let (completion, (buffer, _)) = op.await;
        self.record_receive(completion);
        (completion.value().map(|received| received as usize), buffer)
    }

    fn receive_flags(&self) -> u16 {
        if self.is_drained.get() { POLL_FIRST } else { 0 }
    }

    fn record_receive(&self, completion: Completion) {
        self.is_drained.set(completion.result > 0 && !cqueue::sock_nonempty(completion.flags));
    }

    /// Sends what fits in the socket's buffer right now, and ignores errors.
    pub(crate) fn try_send(&self, bytes: &[u8]) {
        let _ = self.socket().send_with_flags(bytes, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
    }

    /// Sends a copy of `bytes`. For handshakes.
    pub async fn send_bytes(&self, bytes: &[u8]) -> io::Result<()> {
        let mut buffer = IoBuf::heap(bytes.len());
        buffer.copy_from_slice(bytes);
        let (result, _) = self.send_all(buffer, bytes.len()).await;
        result
    }

    /// Sends all of `buffer[..len]`.
    pub(crate) async fn send_all(&self, mut buffer: IoBuf, len: usize) -> (io::Result<()>, IoBuf) {
        let mut sent = 0;
        while sent < len {
            let result;
            (result, buffer) = self.send_range(buffer, sent..len).await;
            match result {
                Ok(bytes) => sent += bytes,
                Err(error) => return (Err(error), buffer),
            }
        }
        (Ok(()), buffer)
    }

    /// Sends some or all of `buffer[range]` and returns the number of bytes sent.
    async fn send_range(&self, buffer: IoBuf, range: Range<usize>) -> (io::Result<usize>, IoBuf) {
        // SAFETY: the bytes belong to the buffer, which the operation owns; moving an `IoBuf` does not move them.
        let op = unsafe {
            Op::submit((buffer, Rc::clone(&self.fd)), no_cleanup, |(buffer, fd)| {
                let bytes = &buffer[range];
                opcode::Send::new(types::Fd(fd.as_raw_fd()), bytes.as_ptr(), bytes.len() as u32)
                    .flags(libc::MSG_NOSIGNAL)
                    .build()
            })
        };
        let (completion, (buffer, _)) = op.await;
        (completion.value().map(|sent| sent as usize), buffer)
    }

    /// Sends some or all of `gather`, advances it, and returns the number of bytes sent. Call repeatedly until it is
    /// empty.
    pub async fn send(&self, mut gather: Box<Gather>) -> (io::Result<usize>, Box<Gather>) {
        let only_segment = gather.only_segment();
        let message = gather.message();
        // SAFETY: message, segments, headers and buffers are on the heap, owned by the gather that the
        // operation owns, and do not move with it.
        let op = unsafe {
            Op::submit((gather, Rc::clone(&self.fd)), no_cleanup, |(_, fd)| {
                let fd = types::Fd(fd.as_raw_fd());
                match only_segment {
                    // Spares the kernel from importing a message header.
                    Some(bytes) => opcode::Send::new(fd, bytes.iov_base.cast(), bytes.iov_len as u32)
                        .flags(libc::MSG_NOSIGNAL)
                        .build(),
                    None => opcode::SendMsg::new(fd, message).flags(libc::MSG_NOSIGNAL as u32).build(),
                }
            })
        };
        let (completion, (mut gather, _)) = op.await;
        let result = completion.value().map(|sent| sent as usize);
        if let Ok(sent) = result {
            gather.advance(sent);
        }
        (result, gather)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads which buffers have a fixed size, as one bit per direction (asm-generic/socket.h, since Linux 5.14).
    const SO_BUF_LOCK: i32 = 72;

    #[test]
    fn options_leave_buffer_autotuning_enabled() {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let stream = Stream::from_fd(sys::tcp_socket(&address).expect("create socket").into());
        let fixed_buffers = || {
            let bits = sys::socket_option::<4>(stream.fd.as_fd(), libc::SOL_SOCKET, SO_BUF_LOCK);
            u32::from_ne_bytes(bits.expect("read SO_BUF_LOCK")).count_ones()
        };
        stream.set_options(StreamOptions::default()).expect("set options");
        assert_eq!(fixed_buffers(), 0);

        stream.socket().set_recv_buffer_size(1 << 20).expect("set SO_RCVBUF");
        stream.socket().set_send_buffer_size(1 << 20).expect("set SO_SNDBUF");
        assert_eq!(fixed_buffers(), 2, "SO_BUF_LOCK must reveal fixed sizes");
    }
}
