//! Tests of cores that share a thread, and of what a core leaves behind in a ring when it moves.

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::time::Duration;

use ashlar_reactor::file::Durability;
use ashlar_reactor::limits::{EXTRA_TURNS_PER_ITERATION, FIXED_FILES, PROVIDED_BUFFERS};
use ashlar_reactor::net::{Listener, Stream};
use ashlar_reactor::{
    BufferCounts, CoreId, Cores, CoresConfig, CoresHandle, Error, File, IoBuf, OpenOptions, Threads, call,
    core_local, first, next_iteration, sleep, spawn, spawn_join, timeout, try_core_local,
};
use rustix::fs::{FlockOperation, flock};

const DRAIN: Duration = Duration::from_secs(60);

/// Starts cores whose threads sleep as soon as they are idle, so that a lost wakeup blocks the test.
fn cores(count: usize, threads: Threads) -> Cores {
    let buffers = BufferCounts { blocks: 8, capsules: 1, slices: 1 };
    let config = CoresConfig { threads, buffers, spin: Duration::ZERO, ..CoresConfig::unpinned(count) };
    Cores::start(&config).expect("start cores")
}

fn on_first_core<Fut: Future<Output = ()> + 'static>(
    count: usize,
    threads: Threads,
    test: fn(CoresHandle) -> Fut,
) {
    let cores = cores(count, threads);
    let handle = cores.handle();
    let reply = cores.handle().run_on(CoreId(0), move || timeout(DRAIN, test(handle)));
    reply.wait().expect("run on core").expect("finish test");
    cores.stop(DRAIN).expect("stop cores without leaks");
}

async fn connected() -> (TcpStream, Stream) {
    let mut listener = Listener::bind(&([127, 0, 0, 1], 0).into()).expect("listen");
    let client = TcpStream::connect(listener.local_address()).expect("connect");
    (client, listener.accept().await.expect("accept"))
}

#[derive(Default)]
struct Tally(Cell<u32>);

#[test]
fn core_keeps_its_tasks_timers_and_values_on_every_thread() {
    on_first_core(2, Threads::Rotating(3), |handle| async move {
        let mut threads = std::collections::HashSet::new();
        for round in 0..300 {
            assert_eq!(core_local::<Tally>().0.replace(round + 1), round);
            threads.insert(std::thread::current().id());
            sleep(Duration::from_micros(10)).await;
        }
        assert_eq!(threads.len(), 3);
        assert!(handle.counters(CoreId(0)).moves >= 300);
        assert_eq!(call(CoreId(1), || async { core_local::<Tally>().0.get() }).await.expect("call"), 0);
    });
    assert!(try_core_local::<Tally>().is_none());
}

#[test]
fn calls_within_a_thread_need_no_system_call_and_do_not_starve_the_ring() {
    const CALLS: u64 = 10_000;
    on_first_core(48, Threads::Fixed(1), |handle| async move {
        next_iteration().await;
        let before = handle.thread_counters()[0];
        for number in 0..CALLS {
            call(CoreId(1 + number as u16 % 47), || async {}).await.expect("call");
        }
        let after = handle.thread_counters()[0];
        assert!(after.enters - before.enters <= 2, "only the eventfd may need a submission");
        let iterations = after.iterations - before.iterations;
        let needed = 2 * CALLS / (EXTRA_TURNS_PER_ITERATION as u64 + 48);
        assert!((needed..2 * needed).contains(&iterations), "{iterations} iterations");
    });
}

#[test]
fn timers_of_all_parked_cores_fire() {
    on_first_core(16, Threads::Fixed(1), |_| async {
        let nap =
            |core: u16| call(CoreId(core), move || sleep(Duration::from_millis(u64::from(core * 7 % 16))));
        for reply in Vec::from_iter((0..16).map(nap)) {
            reply.await.expect("call");
        }
    });
}

#[test]
fn receive_buffers_return_to_the_ring_that_filled_them() {
    on_first_core(1, Threads::Rotating(3), |_| async {
        let (mut client, server) = connected().await;
        // A buffer that is not returned would exhaust its ring.
        for number in 0..4 * u32::from(PROVIDED_BUFFERS) {
            client.write_all(&number.to_le_bytes()).expect("send");
            let received = server.receive().await.expect("receive").expect("the stream is open");
            next_iteration().await;
            assert_eq!(*received, number.to_le_bytes());
        }
    });
}

#[test]
fn receive_waits_for_a_buffer_that_another_core_of_its_thread_holds() {
    on_first_core(2, Threads::Fixed(1), |_| async {
        let (mut client, server) = connected().await;
        let mut held = Vec::new();
        for _ in 0..PROVIDED_BUFFERS {
            client.write_all(b"a").expect("send");
            held.push(server.receive().await.expect("receive"));
        }
        let mut waiting = call(CoreId(1), || async {
            let (mut client, server) = connected().await;
            client.write_all(b"b").expect("send");
            server.receive().await.expect("receive").map(|bytes| bytes.to_vec())
        });
        assert!(timeout(Duration::from_millis(50), &mut waiting).await.is_err(), "no buffer is free");
        held.pop();
        assert_eq!(waiting.await.expect("call"), Some(b"b".to_vec()));
    });
}

#[test]
fn operation_is_canceled_in_the_ring_that_the_core_has_left() {
    on_first_core(1, Threads::Rotating(2), |_| async {
        let (mut client, server) = connected().await;
        // One move lies between the submission and the drop.
        assert!(first(pin!(server.receive()), next_iteration()).await.is_err());
        drop(server);
        // The socket closes only when its operation has completed.
        let reader = std::thread::spawn(move || client.read(&mut [0]).expect("read"));
        while !reader.is_finished() {
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(reader.join().expect("join reader"), 0);
    });
}

#[test]
fn core_stops_while_its_operations_are_in_other_rings() {
    let cores = cores(1, Threads::Rotating(3));
    let start = || async {
        let mut clients = Vec::new();
        for _ in 0..6 {
            let (client, server) = connected().await;
            clients.push(client);
            spawn(async move { drop(server.receive().await) });
            next_iteration().await;
        }
        clients
    };
    let _clients = cores.handle().run_on(CoreId(0), start).wait().expect("run on core");
    let stopped = cores.stop(Duration::ZERO);
    assert!(matches!(stopped, Err(Error::Leaked { tasks: 6, operations: 0, buffers: 0, .. })), "{stopped:?}");
}

async fn write_own_pattern(path: std::path::PathBuf, pattern: u8) {
    let file = File::open(&path, OpenOptions { write: true, ..OpenOptions::default() }).await.expect("open");
    for block in 0..u64::from(FIXED_FILES) {
        let mut buffer = IoBuf::allocate(512);
        buffer.fill(pattern);
        let (written, _) = file.write_at(buffer, block * 512, Durability::Cached).await;
        assert_eq!(written.expect("write"), 512);
    }
}

#[test]
fn writes_reach_their_own_file_although_slots_are_reused_and_every_ring_releases_it() {
    on_first_core(1, Threads::Rotating(3), |_| async {
        let files = [(); 4].map(|()| tempfile::NamedTempFile::new().expect("create file"));
        let writers =
            (1..).zip(&files).map(|(pattern, file)| write_own_pattern(file.path().to_owned(), pattern));
        for writer in Vec::from_iter(writers.map(spawn_join)) {
            writer.await.expect("join writer");
        }
        for (pattern, file) in (1..).zip(&files) {
            assert!(std::fs::read(file.path()).expect("read") == [pattern; 512 * FIXED_FILES as usize]);
        }

        let locked = files[0].reopen().expect("open");
        flock(&locked, FlockOperation::LockExclusive).expect("lock");
        let locked = File::adopt(locked.into());
        for _ in 0..4 {
            locked.sync_data().await.expect("sync");
        }
        drop(locked);
        while flock(files[0].as_file(), FlockOperation::NonBlockingLockExclusive).is_err() {
            sleep(Duration::from_millis(1)).await;
        }
    });
}

/// Keeps the core's thread busy for a millisecond in each iteration, while the core's tally is zero.
async fn burn() {
    while core_local::<Tally>().0.get() == 0 {
        let end = ashlar_reactor::clock::read() + Duration::from_millis(1);
        while ashlar_reactor::clock::read() < end {}
        next_iteration().await;
    }
}

#[test]
fn balanced_cores_spread_under_load_and_return_after_it() {
    let can_spread = std::thread::available_parallelism().expect("count CPUs").get() > 1;
    let cores = cores(2, Threads::Balanced);
    let handle = cores.handle();
    let wait_for_threads = |count: usize| {
        while handle.thread_counters().iter().filter(|thread| thread.cores > 0).count() != count {
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    wait_for_threads(1);
    for core in handle.ids() {
        handle.run_on(core, burn);
    }
    wait_for_threads(if can_spread { 2 } else { 1 });
    for core in handle.ids() {
        handle.run_on(core, || async { core_local::<Tally>().0.set(1) }).wait().expect("end the load");
    }
    wait_for_threads(1);
    cores.stop(DRAIN).expect("stop cores without leaks");
}
