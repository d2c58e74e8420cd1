//! Reads and writes do not allocate in steady state.

use crate::fixture::wire::{Sgl, nvm, read, rw};
use crate::fixture::{Digests, Host, TIMEOUT};
use ashlar_reactor::allocations::{self, CountingAllocator};
use ashlar_reactor::{CoreId, Cores, CoresConfig};
use ashlar_test_backends::Memory;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[test]
fn reads_and_writes_do_not_allocate() {
    const LARGE: usize = 128 * 1024;
    let cores = Cores::start(&CoresConfig::unpinned(2)).expect("start cores");
    let (target, address) =
        crate::fixture::start_target(&cores, crate::fixture::limits(), Memory::new(2 << 20));
    let host = Host::new(address, Digests::OFF);
    let mut io = host.io(1, 31, 0);
    let handle = cores.handle();
    let count = |core| handle.run_on(core, || async { allocations::count() }).wait().expect("run on core");
    let total = || handle.ids().map(count).sum::<u64>();
    let mut allocations_in_round = || {
        let before = total();
        for lba in [0, 2048].repeat(8) {
            assert_eq!(io.command(&rw(nvm::WRITE, 1, lba, 8, Sgl::Capsule(4096)), &[1; 4096]).status(), 0);
            io.send(&io.capsule(&rw(nvm::WRITE, 2, lba, 256, Sgl::Transport(LARGE as u32)), &[]));
            let ttag = io.pdu().ttag();
            io.send(&io.h2c_data(2, ttag, 0, &[2; LARGE], true));
            assert_eq!(io.pdu().status(), 0);
            for blocks in [8, 256] {
                io.send(&io.capsule(&read(3, lba, blocks), &[]));
                assert_eq!(io.collect(3).data.len(), blocks as usize * 512);
            }
        }
        // Asking a core for its count is an allocation too.
        total() - before - handle.count() as u64
    };
    assert!(allocations_in_round() > 0, "the first round fills the pools");
    // Periodic tasks allocate in some rounds, but an allocation per command would appear in all of them.
    crate::fixture::eventually("a round without allocations", || allocations_in_round() == 0);
    drop((io, host));
    handle
        .run_on(CoreId(0), || async move { target.stop().await })
        .wait()
        .expect("run on core")
        .expect("stop target");
    cores.stop(TIMEOUT).expect("stop cores without leaks");
}
