//! A TCP proxy whose connections can be cut or fall silent, all at once and at any moment.

#![allow(dead_code, reason = "each test file uses a part of it")]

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
    silent: Arc<AtomicBool>,
}

/// Cuts a proxy's connections.
#[derive(Debug)]
pub(crate) struct Cutter(Arc<Mutex<Vec<TcpStream>>>, Arc<AtomicBool>);

impl Proxy {
    pub(crate) fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let address = listener.local_addr().expect("an address");
        let open = Arc::new(Mutex::new(Vec::new()));
        let silent = Arc::new(AtomicBool::new(false));
        let (accepted, quiet) = (Arc::clone(&open), Arc::clone(&silent));
        // It ends with the process: a test process ends when its tests do.
        thread::spawn(move || {
            for near in listener.incoming() {
                let near = near.expect("a connection");
                let far = TcpStream::connect(target).expect("the target listens");
                let copies = |from: &TcpStream, to: &TcpStream| {
                    (from.try_clone().expect("a descriptor"), to.try_clone().expect("a descriptor"))
                };
                for (from, to) in [copies(&near, &far), copies(&far, &near)] {
                    let silent = Arc::clone(&quiet);
                    thread::spawn(move || forward(from, to, &silent));
                }
                accepted.lock().extend([near, far]);
            }
        });
        Self { address, open, silent }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn cutter(&self) -> Cutter {
        Cutter(Arc::clone(&self.open), Arc::clone(&self.silent))
    }
}

impl Cutter {
    /// Cuts everything that is connected now.
    pub(crate) fn cut(&self) {
        for stream in self.0.lock().drain(..) {
            // One that has ended already needs no cut.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// From now on everything that is sent gets lost, and no connection ends.
    pub(crate) fn silence(&self) {
        self.1.store(true, Ordering::Relaxed);
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, silent: &AtomicBool) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(len) = from.read(&mut buffer) {
        if silent.load(Ordering::Relaxed) && len > 0 {
            continue;
        }
        if len == 0 || to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    // The end of one direction ends the other, too.
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
