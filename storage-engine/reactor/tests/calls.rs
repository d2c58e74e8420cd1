//! Tests of calls between cores: order, progress, shutdown and allocations.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::Event;
use ashlar_reactor::allocations::{self, CountingAllocator};
use ashlar_reactor::{
    BufferCounts, CoreId, Cores, CoresConfig, Error, IoBuf, Notify, Threads, call, core_local, current_core,
    drained, first, post, stop_requested, timeout,
};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const DRAIN: Duration = Duration::from_secs(60);

/// Starts cores that sleep as soon as they are idle, so that a lost wakeup blocks the test.
fn cores_on(count: usize, threads: Threads) -> Cores {
    let buffers = BufferCounts { blocks: 8, capsules: 1, slices: 1 };
    Cores::start(&CoresConfig { threads, buffers, spin: Duration::ZERO, ..CoresConfig::unpinned(count) })
        .expect("start cores")
}

fn cores(count: usize) -> Cores {
    cores_on(count, Threads::for_tests(Threads::Fixed(count)))
}

fn on_first_core<Fut: Future<Output = ()> + 'static>(cores: Cores, test: fn() -> Fut) {
    let reply = cores.handle().run_on(CoreId(0), move || timeout(DRAIN, test()));
    reply.wait().expect("run on core").expect("finish test");
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn awaited_abandoned_and_posted_calls_start_in_order_between_all_cores() {
    const CORES: usize = 4;
    let cores = cores(CORES);
    let send = |source: CoreId| async move {
        for number in 0..=6000 {
            let check = move || {
                assert_eq!(core_local::<[Cell<u32>; CORES]>()[source.index()].replace(number + 1), number)
            };
            for destination in (0..CORES as u16).map(CoreId) {
                if number % 2 == 1 {
                    post(destination, check);
                    continue;
                }
                let reply = call(destination, move || async move {
                    check();
                    current_core()
                });
                // Single round trips at first, then bursts larger than one iteration delivers.
                if number < 1000 || number % 1000 == 0 {
                    assert_eq!(reply.await.expect("call"), Some(destination));
                }
            }
        }
    };
    let handle = cores.handle();
    let senders: Vec<_> =
        handle.ids().map(|core| handle.run_on(core, move || timeout(DRAIN, send(core)))).collect();
    for sender in senders {
        sender.wait().expect("run on core").expect("finish calls");
    }
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn blocked_nested_calls_do_not_hold_up_later_calls() {
    on_first_core(cores(2), || async {
        let wait = || async { core_local::<Event>().wait().await };
        let blocked: Vec<_> = (0..10_000).map(|_| call(CoreId(1), move || call(CoreId(0), wait))).collect();
        post(CoreId(1), || post(CoreId(0), || core_local::<Event>().set()));
        for reply in blocked {
            reply.await.expect("outer call").expect("inner call");
        }
    });
}

#[test]
fn unclaimed_result_is_dropped_once_on_the_calling_core() {
    type Dropped = RefCell<Vec<u8>>;
    struct Tracked(u8);
    impl Drop for Tracked {
        fn drop(&mut self) {
            core_local::<Dropped>().borrow_mut().push(self.0);
        }
    }
    on_first_core(cores(2), || async {
        let replied = call(CoreId(1), || async { Tracked(1) });
        drop(call(CoreId(1), || async { Tracked(2) }));
        call(CoreId(1), || async {}).await.expect("call");
        drop(replied);
        assert_eq!(core_local::<Dropped>().take(), [2, 1]);
    });
}

#[test]
fn call_to_stopped_or_nonexistent_core_fails_and_releases_its_buffer() {
    let cores = cores(2);
    let reply = cores.handle().run_on(CoreId(0), || async {
        let send = |core| {
            let buffer = IoBuf::take(4096).expect("allocate buffer");
            call(CoreId(core), || async { buffer })
        };
        stop_requested().await;
        while send(1).await.is_ok() {}
        (send(1).await, send(2).await)
    });
    cores.handle().run_on(CoreId(0), || async {}).wait().expect("start the first function");
    cores.stop(DRAIN).expect("stop cores without leaks");
    assert!(matches!(
        reply.wait(),
        Ok((Err(Error::Stopped { core: CoreId(1) }), Err(Error::Stopped { core: CoreId(2) })))
    ));
}

#[test]
fn shutdown_drops_running_calls_and_undeliverable_results() {
    let cores = cores(2);
    let value = Arc::new(());
    let running = Arc::clone(&value);
    let returned = Arc::clone(&value);
    let start = || {
        call(CoreId(1), || async { (running, pending::<()>().await) });
        call(CoreId(1), || async {
            while call(CoreId(0), || async {}).await.is_ok() {}
            returned
        });
        call(CoreId(1), || async {})
    };
    cores.handle().run_on(CoreId(0), start).wait().expect("run on core").expect("call");
    assert!(matches!(cores.stop(Duration::from_millis(50)), Err(Error::Leaked { core: CoreId(1), .. })));
    assert_eq!(Arc::strong_count(&value), 1);
}

#[test]
fn calls_timers_and_waits_do_not_allocate_in_steady_state() {
    async fn round() -> [u64; 2] {
        let data = IoBuf::take(4096).expect("allocate buffer").freeze();
        let calls = [(); 64].map(|()| {
            let data = data.clone();
            call(CoreId(1), move || async move {
                core_local::<Notify>().notified().await;
                drop(IoBuf::allocate(128 * 1024));
                let _ = first(Event::new().wait(), timeout(DRAIN, drained())).await;
                data.len()
            })
        });
        post(CoreId(1), || core_local::<Notify>().notify_all());
        for reply in calls {
            assert_eq!(reply.await.expect("call"), 4096);
        }
        [call(CoreId(1), || async { allocations::count() }).await.expect("call"), allocations::count()]
    }
    for threads in [1, 2] {
        on_first_core(cores_on(2, Threads::Fixed(threads)), || async {
            round().await;
            let warm = round().await;
            assert!(!warm.contains(&0), "the counting allocator is not installed");
            for _ in 0..100 {
                assert_eq!(round().await, warm);
            }
        });
    }
}

#[test]
fn call_that_arrives_during_a_stall_sees_the_time_after_it() {
    let cores = cores_on(2, Threads::Fixed(2));
    let handle = cores.handle();
    let test = move || async move {
        let (stalled, start) = std::sync::mpsc::channel();
        let (published, stall) = std::sync::mpsc::channel();
        let times = handle.run_on(CoreId(1), move || async move {
            start.recv().expect("wait for the stall");
            let sent = ashlar_reactor::clock::read();
            let seen = call(CoreId(0), || async { ashlar_reactor::now() });
            ashlar_reactor::next_iteration().await;
            published.send(()).expect("end stall");
            (sent, seen.await.expect("call"))
        });
        ashlar_reactor::next_iteration().await;
        stalled.send(()).expect("start stall");
        stall.recv().expect("wait for the call");
        times.await.expect("run on core")
    };
    let (sent, seen) = cores.handle().run_on(CoreId(0), test).wait().expect("run on core");
    assert!(seen >= sent);
    cores.stop(DRAIN).expect("stop cores without leaks");
}
