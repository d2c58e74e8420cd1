//! The kernel's view of a TCP connection's progress.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use socket2::SockRef;

use super::stream::StreamOptions;
use crate::sys;

// Offsets in `struct tcp_info` (linux/tcp.h), which the C libraries declare only in part.
const TCPI_STATE: usize = 0;
const TCPI_RETRANSMITS: usize = 2;
const TCPI_SND_MSS: usize = 16;
const TCPI_UNACKED: usize = 24;
const TCPI_LAST_DATA_RECV: usize = 52;
const TCPI_LAST_ACK_RECV: usize = 56;
const TCPI_BYTES_ACKED: usize = 120;
const TCPI_BYTES_RECEIVED: usize = 128;
const TCPI_NOTSENT_BYTES: usize = 144;
const TCPI_BYTES_SENT: usize = 200;
const TCPI_BYTES_RETRANS: usize = 208;
const TCPI_SND_WND: usize = 228;
const TCP_INFO_BYTES: usize = 232;

/// `TCP_ESTABLISHED`
const ESTABLISHED: u8 = 1;

/// Lets any thread see whether a connection has ended, even if its core has not read that far. Keeps the socket open.
#[derive(Debug)]
pub struct TcpWatch(pub(super) OwnedFd);

impl TcpWatch {
    /// Returns whether neither side has closed or reset the connection.
    pub fn is_established(&self) -> bool {
        is_established(self.0.as_fd())
    }

    /// Changes the options of the connection.
    pub fn set_options(&self, options: StreamOptions) -> io::Result<()> {
        options.apply(&SockRef::from(&self.0))
    }
}

pub(super) fn is_established(fd: BorrowedFd<'_>) -> bool {
    let info = sys::socket_option::<{ TCPI_STATE + 1 }>(fd, libc::IPPROTO_TCP, libc::TCP_INFO);
    info.is_ok_and(|info| info[TCPI_STATE] == ESTABLISHED)
}

/// A sample of a connection's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TcpStatus {
    /// Bytes received in order.
    pub bytes_received: u64,
    /// Time since data last arrived, with the resolution of the kernel's tick (at most 10 ms).
    pub since_last_data: Duration,
    /// Bytes that the kernel has accepted for sending.
    pub bytes_written: u64,
    /// Bytes that the peer has acknowledged.
    pub bytes_acked: u64,
    /// Bytes that can be read now.
    pub readable_bytes: u64,
    /// Memory of all received segments that have not been read, including those that arrived out of order.
    pub receive_memory_bytes: u32,
    /// The peer's receive window.
    pub peer_window_bytes: u32,
    /// The most data that one packet to the peer carries.
    pub segment_bytes: u32,
    /// Packets that were sent and are not acknowledged in order yet.
    pub unacked_segments: u32,
    /// Consecutive retransmission timeouts.
    pub retransmits: u8,
    /// Whether any data is unsent or unacknowledged.
    pub is_sending: bool,
}

fn field<const N: usize>(info: &[u8; TCP_INFO_BYTES], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| info[offset + index])
}

/// Returns the time since the peer last sent an acknowledgment, even a duplicate one. The resolution is at most 10 ms.
///
/// # Errors
/// Fails if `fd` is not a TCP socket.
pub fn time_since_last_ack(fd: BorrowedFd<'_>) -> io::Result<Duration> {
    let info = sys::socket_option(fd, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    Ok(Duration::from_millis(u32::from_ne_bytes(field(&info, TCPI_LAST_ACK_RECV)).into()))
}

impl TcpStatus {
    /// Samples a socket that need not belong to a core.
    ///
    /// # Errors
    /// Fails if `fd` is not a TCP socket.
    pub fn read(fd: BorrowedFd<'_>) -> io::Result<Self> {
        let info = sys::socket_option(fd, libc::IPPROTO_TCP, libc::TCP_INFO)?;
        let word = |offset| u32::from_ne_bytes(field(&info, offset));
        let count = |offset| u64::from_ne_bytes(field(&info, offset));
        let bytes_sent_once = count(TCPI_BYTES_SENT).saturating_sub(count(TCPI_BYTES_RETRANS));
        // The first entry is SK_MEMINFO_RMEM_ALLOC.
        let receive_memory_bytes =
            u32::from_ne_bytes(sys::socket_option(fd, libc::SOL_SOCKET, libc::SO_MEMINFO)?);
        Ok(Self {
            bytes_received: count(TCPI_BYTES_RECEIVED),
            since_last_data: Duration::from_millis(word(TCPI_LAST_DATA_RECV).into()),
            bytes_written: bytes_sent_once + u64::from(word(TCPI_NOTSENT_BYTES)),
            bytes_acked: count(TCPI_BYTES_ACKED),
            readable_bytes: if receive_memory_bytes == 0 { 0 } else { rustix::io::ioctl_fionread(fd)? },
            receive_memory_bytes,
            peer_window_bytes: word(TCPI_SND_WND),
            segment_bytes: word(TCPI_SND_MSS),
            unacked_segments: word(TCPI_UNACKED),
            retransmits: info[TCPI_RETRANSMITS],
            is_sending: word(TCPI_UNACKED) > 0 || word(TCPI_NOTSENT_BYTES) > 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn status_reflects_unread_data() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let mut client = TcpStream::connect(listener.local_addr().expect("get address")).expect("connect");
        let (server, _) = listener.accept().expect("accept");
        client.write_all(&[0; 100]).expect("send");
        assert_eq!(server.peek(&mut [0; 100]).expect("wait for the data"), 100);
        let status = TcpStatus::read(server.as_fd()).expect("read status");
        assert_eq!(status.bytes_received, 100);
        assert_eq!(status.readable_bytes, 100);
        assert_eq!(status.bytes_acked, 0);
        assert_eq!(TcpStatus::read(client.as_fd()).expect("read status").bytes_written, 100);
        assert!(status.segment_bytes >= 1_200 && status.unacked_segments == 0, "{status:?}");
        assert!(status.peer_window_bytes > 0 && status.retransmits == 0 && !status.is_sending, "{status:?}");
    }
}
