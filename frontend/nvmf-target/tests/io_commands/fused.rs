//! Atomicity of Compare-and-Write against other pairs and ordinary writes, on one and two cores.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, ReadData, WriteData,
};
use ashlar_nvme::Status;
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_reactor::{CoreId, spawn_join, yield_now};
use ashlar_target::WriteCache;
use ashlar_target::backend::{OpenBackend, ReservationStore};
use ashlar_target::inventory::LbaSize;
use ashlar_target::io::{FusedStatus, NamespaceCore, SharedNamespace};
use ashlar_test_backends::Memory;

use crate::io_commands::fixture::{Fixture, pair, perform, perform_fused, ranged};

const BLOCK: u32 = 4096;

fn block(first: u64, second: u64) -> Vec<u8> {
    let mut bytes = vec![0; BLOCK as usize];
    bytes[..8].copy_from_slice(&first.to_le_bytes());
    bytes[8..16].copy_from_slice(&second.to_le_bytes());
    bytes
}

fn number(bytes: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(bytes[index * 8..][..8].try_into().expect("eight bytes"))
}

async fn read<B: Backend + ReservationStore>(namespace: &NamespaceCore<B>, slba: u64) -> Vec<u8> {
    let (status, bytes) =
        perform(namespace, &ranged(NvmOpcode::Read, slba, 1, BLOCK), Vec::new(), WriteCache::Enabled).await;
    assert_eq!(status, Status::SUCCESS);
    bytes
}

/// Increments the second counter in a block with Compare-and-Write, retrying on miscompare.
async fn increment<B: Backend + ReservationStore>(namespace: &NamespaceCore<B>, slba: u64) {
    loop {
        let current = read(namespace, slba).await;
        let new = block(number(&current, 0), number(&current, 1) + 1);
        let request = pair(namespace, slba, 1).expect("validate fused pair");
        match perform_fused(namespace, &request, current, new).await {
            FusedStatus::SUCCESS => return,
            status => assert_eq!(status, FusedStatus::first_failed(Status::COMPARE_FAILURE)),
        }
    }
}

#[test]
fn concurrent_compare_and_write_loses_no_increments() {
    const TASKS: u64 = 4;
    const EACH: u64 = 25;
    let fixture = Fixture::start(2, Memory::new(4 << 20), LbaSize::B4096);
    // Block 300 is in the second stripe, which core 1 owns.
    let mut workers = Vec::new();
    for core in [0, 1] {
        workers.push(fixture.spawn(core, |namespace| async move {
            let mut tasks = Vec::new();
            for _ in 0..TASKS {
                let namespace = namespace.clone();
                tasks.push(spawn_join(async move {
                    for _ in 0..EACH {
                        increment(&namespace, 300).await;
                    }
                }));
            }
            for task in tasks {
                task.await.expect("join task");
            }
        }));
    }
    for worker in workers {
        worker.wait().expect("run task on core");
    }
    let last = fixture.run(0, |namespace| async move { read(&namespace, 300).await });
    assert_eq!(number(&last, 1), 2 * TASKS * EACH);
}

/// A memory backend with slow reads, which widens the window between compare and write.
struct Slow(Memory);

impl OpenBackend for Slow {
    type Backend = Slow;

    fn info(&self) -> BackendInfo {
        self.0.info()
    }

    async fn open(&self, core: CoreId) -> Result<Slow, BackendError> {
        self.0.open(core).await.map(Slow)
    }
}

impl Backend for Slow {
    async fn read(&self, range: ByteRange, cancel: &CancelToken) -> Result<ReadData, BackendError> {
        let data = self.0.read(range, cancel).await;
        for _ in 0..20 {
            yield_now().await;
        }
        data
    }

    async fn write(
        &self,
        range: ByteRange,
        data: WriteData<impl Deref<Target = [u8]>>,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        self.0.write(range, data, durability, cancel).await
    }

    async fn flush(&self) -> Result<(), BackendError> {
        self.0.flush().await
    }

    async fn clear(
        &self,
        range: ByteRange,
        mode: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        self.0.clear(range, mode, durability, cancel).await
    }
}

impl ReservationStore for Slow {}

/// Writes increasing stamps on one core while fused pairs rewrite the current stamp. The stamp must never decrease.
fn assert_stamps_are_monotonic(cores: u16, writer_core: u16, fused_core: u16) {
    const WRITES: u64 = 100;
    // Longer than a pair with its two slow reads, so that pairs also succeed.
    const YIELDS_BETWEEN_WRITES: usize = 100;
    let fixture = Fixture::start(cores, Memory::new(4 << 20), LbaSize::B4096);
    let slow = Slow(Memory::new(4 << 20));
    let shared = SharedNamespace::new(slow, usize::from(cores));
    let description = Arc::new(fixture.describe(1024));
    let opened = |core| {
        let shared = Arc::clone(&shared);
        let description = Arc::clone(&description);
        async move { shared.open(CoreId(core), description).await.expect("open backend") }
    };
    let written = Arc::new(AtomicU64::new(0));
    // As in the target, I/O starts only after the namespace is open on all cores.
    let open = Arc::new(AtomicU64::new(0));
    let both_open = |open: Arc<AtomicU64>| async move {
        open.fetch_add(1, Ordering::SeqCst);
        while open.load(Ordering::SeqCst) < 2 {
            yield_now().await;
        }
    };
    let opening = opened(writer_core);
    let done = Arc::clone(&written);
    let ready = both_open(Arc::clone(&open));
    let writer = fixture.spawn(writer_core, move |_| async move {
        let namespace = opening.await;
        ready.await;
        for stamp in 1..=WRITES {
            let write = ranged(NvmOpcode::Write, 5, 1, BLOCK);
            let (status, _) = perform(&namespace, &write, block(stamp, 0), WriteCache::Enabled).await;
            assert_eq!(status, Status::SUCCESS);
            done.store(stamp, Ordering::SeqCst);
            for _ in 0..YIELDS_BETWEEN_WRITES {
                yield_now().await;
            }
        }
    });
    let opening = opened(fused_core);
    let ready = both_open(open);
    let pairs = fixture.spawn(fused_core, move |_| async move {
        let namespace = opening.await;
        ready.await;
        let mut succeeded = 0;
        loop {
            let before = written.load(Ordering::SeqCst);
            let found = number(&read(&namespace, 5).await, 0);
            assert!(found >= before, "write {before} was undone: read {found}");
            if before == WRITES && succeeded > 0 {
                return;
            }
            let request = pair(&namespace, 5, 1).expect("validate fused pair");
            let old = block(found, 0);
            let new = block(found, 0);
            let statuses = perform_fused(&namespace, &request, old, new).await;
            match statuses.first {
                Status::SUCCESS => succeeded += 1,
                failure => assert_eq!(failure, Status::COMPARE_FAILURE),
            }
        }
    });
    writer.wait().expect("run task on core");
    pairs.wait().expect("run task on core");
}

#[test]
fn a_write_of_another_core_between_compare_and_write_is_never_undone() {
    assert_stamps_are_monotonic(2, 0, 1);
}

#[test]
fn a_write_of_the_same_core_between_compare_and_write_is_never_undone() {
    assert_stamps_are_monotonic(1, 0, 0);
}

#[test]
fn fused_pair_is_not_starved_by_writes_to_other_blocks() {
    let fixture = Fixture::start(2, Memory::new(4 << 20), LbaSize::B4096);
    let writers: Vec<_> = [0u16, 1]
        .into_iter()
        .map(|core| {
            fixture.spawn(core, move |namespace| async move {
                for round in 0..200u64 {
                    let write = ranged(NvmOpcode::Write, 10 + u64::from(core) * 300, 1, BLOCK);
                    let (status, _) = perform(&namespace, &write, block(round, 0), WriteCache::Enabled).await;
                    assert_eq!(status, Status::SUCCESS);
                }
            })
        })
        .collect();
    fixture.run(1, |namespace| async move {
        for _ in 0..50 {
            increment(&namespace, 5).await;
        }
    });
    for writer in writers {
        writer.wait().expect("run task on core");
    }
    let last = fixture.run(0, |namespace| async move { read(&namespace, 5).await });
    assert_eq!(number(&last, 1), 50);
}
