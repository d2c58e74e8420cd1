//! File descriptor exhaustion: existing connections keep working and new ones wait. This is a separate test binary
//! because the limit is process-wide.

mod fixture;

use std::fs::File;

use fixture::wire::{DYNAMIC_CNTLID, flush, property};
use fixture::{Digests, Fixture, HOST, SUBSYSTEM, eventually};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptor limit shared by the target, its hosts and the test.
const DESCRIPTORS: u64 = 128;

/// Counts open descriptors, including the one used for counting.
fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").expect("read /proc/self/fd").count()
}

#[test]
fn descriptor_exhaustion_delays_only_new_connections() {
    // io_uring captures the limit when the accept is submitted, so lower it first.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(DESCRIPTORS), ..limit })
        .expect("lower resource limit");
    let (fixture, mut host, mut io) = Fixture::with_io(2);
    let baseline = descriptors();
    let mut files = Vec::new();
    while let Ok(file) = File::open("/dev/null") {
        files.push(file);
    }
    for round in 0..3 {
        // Free one descriptor for the host's socket, leaving none for the target's.
        drop(files.pop());
        let mut late = fixture.connect();
        late.send(&fixture::wire::Wire::icreq(Digests::OFF, 0, 0));
        for cid in 0..100 {
            assert_eq!(io.command(&flush(cid), &[]).status(), 0, "existing connection keeps working");
        }
        assert_eq!(fixture.target.metrics().connections, 2, "new connection cannot be accepted yet");
        // Free one descriptor for the target's socket, plus a spare.
        files.truncate(files.len() - 2);
        assert_eq!(late.pdu().kind, 1, "ICResp in round {round}");
        let response = late.fabrics_connect(0, 31, 0, DYNAMIC_CNTLID, SUBSYSTEM, HOST);
        assert_eq!(response.status(), 0);
        drop(late);
        eventually("connection closes", || fixture.target.metrics().connections == 2);
        // The target closes its socket shortly after decrementing the connection count.
        eventually("descriptors are closed", || descriptors() == baseline + files.len());
        while let Ok(file) = File::open("/dev/null") {
            files.push(file);
        }
    }
    drop(files);
    assert_eq!(host.admin.property_get(property::CSTS, false).status(), 0);
    drop((host, io));
    fixture.stop();
}
