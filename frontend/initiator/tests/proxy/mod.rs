//! A TCP proxy that can close or blackhole all its connections.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use parking_lot::Mutex;

/// Forwards connections to a target.
#[derive(Debug)]
pub(crate) struct Proxy {
    address: SocketAddr,
    open: Arc<Mutex<Vec<TcpStream>>>,
    blackholed: Arc<AtomicBool>,
}

/// Injects faults into a proxy's connections.
#[derive(Debug)]
pub(crate) struct FaultInjector {
    open: Arc<Mutex<Vec<TcpStream>>>,
    blackholed: Arc<AtomicBool>,
}

impl Proxy {
    pub(crate) fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind listener");
        let address = listener.local_addr().expect("get local address");
        let open = Arc::new(Mutex::new(Vec::new()));
        let blackholed = Arc::new(AtomicBool::new(false));
        let accepted = Arc::clone(&open);
        let blackhole_flag = Arc::clone(&blackholed);
        // The thread runs until the test process exits.
        thread::spawn(move || {
            for client in listener.incoming() {
                let client = client.expect("accept connection");
                let upstream = TcpStream::connect(target).expect("connect to target");
                let clone_pair = |from: &TcpStream, to: &TcpStream| {
                    (from.try_clone().expect("clone socket"), to.try_clone().expect("clone socket"))
                };
                for (from, to) in [clone_pair(&client, &upstream), clone_pair(&upstream, &client)] {
                    let blackholed = Arc::clone(&blackhole_flag);
                    thread::spawn(move || forward(from, to, &blackholed));
                }
                accepted.lock().extend([client, upstream]);
            }
        });
        Self { address, open, blackholed }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn fault_injector(&self) -> FaultInjector {
        FaultInjector { open: Arc::clone(&self.open), blackholed: Arc::clone(&self.blackholed) }
    }
}

impl FaultInjector {
    pub(crate) fn disconnect_all(&self) {
        for stream in self.open.lock().drain(..) {
            // The connection may already be closed.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Discards all further traffic without closing any connection.
    pub(crate) fn blackhole(&self) {
        self.blackholed.store(true, Ordering::Relaxed);
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, blackholed: &AtomicBool) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(len) = from.read(&mut buffer) {
        if blackholed.load(Ordering::Relaxed) && len > 0 {
            continue;
        }
        if len == 0 || to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    // Close both directions when either one ends.
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
