//! A loopback TCP proxy for injecting network partitions and recording traffic.

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;

/// A relay that listens on a port of 127.0.0.1 until it is dropped.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    path: Arc<Mutex<Path>>,
}

/// State of the proxied path and its open connections.
#[derive(Debug)]
struct Path {
    state: State,
    sockets: Vec<TcpStream>,
    /// All relayed bytes, if recording is enabled.
    recorded: Option<Vec<u8>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    Cut,
    Closed,
}

impl Relay {
    /// Listens on a free port and forwards each connection to `to`.
    ///
    /// # Errors
    /// If binding fails.
    pub fn to(to: SocketAddr) -> io::Result<Self> {
        Self::start(to, None)
    }

    /// Like [`Relay::to`], but records all traffic.
    ///
    /// # Errors
    /// If binding fails.
    pub fn recording(to: SocketAddr) -> io::Result<Self> {
        Self::start(to, Some(Vec::new()))
    }

    /// Returns whether the recorded traffic contains `bytes`.
    #[must_use]
    pub fn has_recorded(&self, bytes: &[u8]) -> bool {
        let path = self.path.lock();
        let Some(recorded) = &path.recorded else { return false };
        recorded.windows(bytes.len()).any(|part| part == bytes)
    }

    fn start(to: SocketAddr, recorded: Option<Vec<u8>>) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let path = Arc::new(Mutex::new(Path { state: State::Open, sockets: Vec::new(), recorded }));
        let accepting = Arc::clone(&path);
        thread::spawn(move || accept(&listener, to, &accepting));
        Ok(Self { address, path })
    }

    /// Returns the relay's listen address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes all connections, and closes new ones immediately.
    pub fn cut(&self) {
        self.disconnect_all(State::Cut);
    }

    /// Resumes forwarding new connections.
    pub fn restore(&self) {
        self.path.lock().state = State::Open;
    }

    fn disconnect_all(&self, state: State) {
        let mut path = self.path.lock();
        path.state = state;
        for socket in path.sockets.drain(..) {
            // The peer may already have closed the socket.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.disconnect_all(State::Closed);
        // Wake the accept thread so that it exits.
        let _ = TcpStream::connect(self.address);
    }
}

fn accept(listener: &TcpListener, to: SocketAddr, shared: &Arc<Mutex<Path>>) {
    for client in listener.incoming() {
        let mut path = shared.lock();
        match path.state {
            State::Closed => return,
            State::Cut => continue,
            State::Open => {}
        }
        // A failure on either side looks like a broken path to both endpoints.
        let _ = client.and_then(|client| path.join(client, TcpStream::connect(to)?, shared));
    }
}

impl Path {
    fn join(&mut self, client: TcpStream, server: TcpStream, shared: &Arc<Mutex<Self>>) -> io::Result<()> {
        for socket in [&client, &server] {
            socket.set_nodelay(true)?;
        }
        self.sockets.push(client.try_clone()?);
        self.sockets.push(server.try_clone()?);
        let back = (server.try_clone()?, client.try_clone()?);
        for (from, to) in [(client, server), back] {
            if self.recorded.is_some() {
                let reader = RecordingReader { from, path: Arc::clone(shared) };
                thread::spawn(move || pump(reader, to));
            } else {
                thread::spawn(move || pump(from, to));
            }
        }
        Ok(())
    }
}

/// A reader that records the bytes passing through it.
struct RecordingReader {
    from: TcpStream,
    path: Arc<Mutex<Path>>,
}

impl io::Read for RecordingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buffer)?;
        if let Some(recorded) = &mut self.path.lock().recorded {
            recorded.extend_from_slice(&buffer[..read]);
        }
        Ok(read)
    }
}

/// Copies bytes in one direction until EOF, then propagates the EOF.
fn pump(mut from: impl io::Read, mut to: TcpStream) {
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    /// Starts an echo server.
    fn echo() -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || stream.try_clone().map(|to| pump(stream, to)));
            }
        });
        Ok(address)
    }

    fn echoes(stream: &mut TcpStream) -> bool {
        let mut answer = [0; 5];
        stream.write_all(b"hello").and_then(|()| stream.read_exact(&mut answer)).is_ok()
            && &answer == b"hello"
    }

    #[test]
    fn cut_closes_connections_and_restore_accepts_new_ones() -> io::Result<()> {
        let relay = Relay::to(echo()?)?;
        let mut before = TcpStream::connect(relay.address())?;
        assert!(echoes(&mut before));
        relay.cut();
        assert!(!echoes(&mut before));
        let mut during = TcpStream::connect(relay.address())?;
        assert!(!echoes(&mut during));
        relay.restore();
        assert!(echoes(&mut TcpStream::connect(relay.address())?));
        Ok(())
    }

    #[test]
    fn dropped_relay_stops_serving() -> io::Result<()> {
        let relay = Relay::to(echo()?)?;
        let address = relay.address();
        drop(relay);
        // The connection may still enter the closing listener's backlog, but must not be served.
        let served = TcpStream::connect(address).is_ok_and(|mut stream| echoes(&mut stream));
        assert!(!served);
        Ok(())
    }
}
