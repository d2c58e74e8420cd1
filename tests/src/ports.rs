//! Reserves loopback ports that stay available across daemon restarts.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// Reserves `count` ports on 127.0.0.1 until this process exits. Other processes can still bind them explicitly.
///
/// # Errors
/// If no ports are available.
pub fn free_ports(count: usize) -> io::Result<Vec<SocketAddr>> {
    (0..count).map(|_| free_port()).collect()
}

/// Reserves a single port.
///
/// # Errors
/// See [`free_ports`].
pub fn free_port() -> io::Result<SocketAddr> {
    // A bound, non-listening socket keeps the port out of ephemeral allocation. With SO_REUSEADDR on both sockets,
    // another one can still listen on it.
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    let address = socket.local_addr()?;
    std::mem::forget(socket);
    Ok(address)
}
