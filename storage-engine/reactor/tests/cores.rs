//! Tests of the runtime's public API: tasks, timers, sockets, buffers and shutdown.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::thread;
use std::time::Duration;

use ashlar_reactor::net::{Gather, Listener, Stream, StreamOptions};
use ashlar_reactor::{
    BufferCounts, CoreId, Cores, CoresConfig, CoresHandle, Error, FifoMutex, IoBuf, Notify, next_iteration,
    sleep, spawn, spawn_join, spawn_now, stop_requested, timeout, yield_now,
};

const DRAIN: Duration = Duration::from_secs(20);

fn cores(count: usize) -> Cores {
    let mut config = CoresConfig::unpinned(count);
    config.buffers = BufferCounts { blocks: 8, capsules: 4, slices: 2 };
    Cores::start(&config).expect("start cores")
}

fn on_core<T: Send + 'static, Fut: Future<Output = T> + 'static>(
    cores: &Cores,
    core: u16,
    f: impl FnOnce() -> Fut + Send + 'static,
) -> T {
    cores.handle().run_on(CoreId(core), f).wait().expect("run on core")
}

fn iterations(handle: &CoresHandle) -> u64 {
    handle.thread_counters().iter().map(|thread| thread.iterations).sum()
}

/// Returns the thread of the first core, and its iteration.
fn current_iteration(handle: &CoresHandle) -> (usize, u64) {
    let thread = handle.counters(CoreId(0)).thread;
    (thread, handle.thread_counters()[thread].iterations)
}

#[test]
fn next_iteration_advances_event_loop() {
    let cores = cores(1);
    let handle = cores.handle();
    let before = iterations(&handle);
    on_core(&cores, 0, || async {
        for _ in 0..1000 {
            next_iteration().await;
        }
    });
    assert!(iterations(&handle) >= before + 999);
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn run_on_executes_on_requested_core() {
    let cores = cores(2);
    assert_eq!(on_core(&cores, 0, || async { ashlar_reactor::current_core() }), Some(CoreId(0)));
    assert_eq!(on_core(&cores, 1, || async { ashlar_reactor::current_core() }), Some(CoreId(1)));
    assert_eq!(ashlar_reactor::current_core(), None);
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn run_here_uses_calling_thread() {
    let caller = thread::current().id();
    let result = Cores::run_here(&CoresConfig::unpinned(1), DRAIN, move || async move {
        spawn(next_iteration());
        (thread::current().id() == caller, ashlar_reactor::current_core())
    });
    let (is_same_thread, core) = result.expect("stop cores without leaks");
    assert!(is_same_thread);
    assert_eq!(core, Some(CoreId(0)));
    assert_eq!(ashlar_reactor::current_core(), None);
}

/// Starts sleeps of the given milliseconds, then runs `meanwhile`, and returns the order in which the sleeps complete.
fn completion_order(sleeps: [u64; 3], meanwhile: impl FnOnce() + Send + 'static) -> Vec<u64> {
    let cores = cores(1);
    let order = on_core(&cores, 0, move || async move {
        let order = Rc::new(std::cell::RefCell::new(Vec::new()));
        let tasks: Vec<_> = sleeps
            .into_iter()
            .map(|ms| {
                let order = Rc::clone(&order);
                spawn_join(async move {
                    sleep(Duration::from_millis(ms)).await;
                    order.borrow_mut().push(ms);
                })
            })
            .collect();
        spawn_join(async { meanwhile() }).await.expect("join task");
        for task in tasks {
            task.await.expect("join task");
        }
        order.take()
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
    order
}

#[test]
fn timers_fire_in_deadline_order() {
    assert_eq!(completion_order([30, 10, 20], || {}), [10, 20, 30]);
}

#[test]
fn overdue_timers_fire_in_deadline_order() {
    // The core is kept busy until all are due.
    let busy = || std::thread::sleep(Duration::from_millis(20));
    assert_eq!(completion_order([3, 1, 2], busy), [1, 2, 3]);
}

#[test]
fn timeout_cancels_pending_future() {
    let cores = cores(1);
    on_core(&cores, 0, || async {
        let never = Notify::new();
        assert!(timeout(Duration::from_millis(5), never.notified()).await.is_err());
        assert_eq!(timeout(DRAIN, async { 7 }).await, Ok(7));
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn spawn_now_completes_ready_task_synchronously() {
    let cores = cores(1);
    on_core(&cores, 0, || async {
        let done = Rc::new(Cell::new(false));
        let set = Rc::clone(&done);
        spawn_now(async move { set.set(true) });
        assert!(done.get());
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn another_thread_wakes_a_task_and_can_keep_its_waker() {
    let cores = cores(1);
    let (sender, wakers) = mpsc::channel();
    let mut sender = Some(sender);
    let woken_once = std::future::poll_fn(move |context| {
        let Some(sender) = sender.take() else { return Poll::Ready(()) };
        sender.send(context.waker().clone()).expect("send waker");
        Poll::Pending
    });
    let reply = cores.handle().run_on(CoreId(0), || woken_once);
    let waker = wakers.recv().expect("receive waker");
    waker.wake_by_ref();
    reply.wait().expect("run on core");
    cores.stop(DRAIN).expect("stop cores without leaks");
    waker.wake();
}

#[test]
fn drained_resumes_after_ready_tasks_in_the_same_iteration_even_on_a_saturated_core() {
    let cores = cores(1);
    let handle = cores.handle();
    on_core(&cores, 0, || async move {
        for (yields, finishes) in [(10, true), (10_000, false)] {
            let iteration = current_iteration(&handle);
            let finished = Rc::new(Cell::new(false));
            let flag = Rc::clone(&finished);
            spawn(async move {
                for _ in 0..yields {
                    yield_now().await;
                }
                flag.set(true);
            });
            ashlar_reactor::drained().await;
            assert_eq!(current_iteration(&handle), iteration);
            assert_eq!(finished.get(), finishes);
            next_iteration().await;
        }
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

async fn send_all(stream: &Stream, bytes: &[u8]) {
    let mut gather = Box::new(Gather::new());
    for piece in bytes.chunks(4096) {
        gather.header(piece.len()).expect("append to gather").copy_from_slice(piece);
        while !gather.is_empty() {
            let (result, returned) = stream.send(gather).await;
            result.expect("send");
            gather = returned;
        }
    }
}

async fn pair() -> (Stream, Stream) {
    let any: SocketAddr = "127.0.0.1:0".parse().expect("parse address");
    let mut listener = Listener::bind(&any).expect("bind");
    let address = listener.local_address();
    let client = spawn_join(async move { Stream::connect(&address, StreamOptions::default()).await });
    let server = listener.accept().await.expect("accept");
    (server, client.await.expect("join task").expect("connect"))
}

#[test]
fn receives_into_provided_and_owned_buffers() {
    let cores = cores(1);
    on_core(&cores, 0, || async {
        let (server, client) = pair().await;
        let sent: Vec<u8> = (0..200_000u32).map(|n| (n % 251) as u8).collect();
        let expected = sent.clone();
        let sender = spawn_join(async move {
            send_all(&client, &sent).await;
            client
        });
        let mut received = Vec::new();
        while received.len() < 100_000 {
            received.extend_from_slice(&server.receive().await.expect("receive").expect("stream is open"));
        }
        while received.len() < expected.len() {
            let buffer = IoBuf::heap(3000);
            let (result, buffer) = server.receive_into(buffer, 100).await;
            let len = result.expect("receive");
            received.extend_from_slice(&buffer[100..100 + len]);
        }
        assert!(received == expected);
        sender.await.expect("join sender").shut_down();
        assert!(server.receive().await.expect("receive").is_none(), "expected end of stream");
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn run_on_stopped_core_fails() {
    let cores = cores(2);
    let handle = cores.handle();
    cores.stop(DRAIN).expect("stop cores without leaks");
    assert!(handle.run_on(CoreId(1), || async {}).wait().is_err());
}

#[test]
fn receive_resumes_after_buffer_exhaustion() {
    let cores = cores(1);
    on_core(&cores, 0, || async {
        let (server, client) = pair().await;
        let mut held = Vec::new();
        for _ in 0..ashlar_reactor::limits::PROVIDED_BUFFERS {
            send_all(&client, b"x").await;
            held.push(server.receive().await.expect("receive").expect("stream is open"));
        }
        send_all(&client, b"y").await;
        let waiting =
            spawn_join(
                async move { server.receive().await.expect("receive").expect("stream is open").to_vec() },
            );
        yield_now().await;
        held.clear();
        assert_eq!(waiting.await.expect("join task"), b"y");
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn a_socket_moves_to_another_core_with_its_stream_intact() {
    let cores = cores(2);
    let handle = cores.handle();
    on_core(&cores, 0, move || async move {
        let (server, client) = pair().await;
        send_all(&client, b"before").await;
        let fd = server.into_fd().expect("stream has no other references");
        let received = handle.run_on(CoreId(1), move || async move {
            let server = Stream::from_fd(fd);
            let mut all = Vec::new();
            while let Some(bytes) = server.receive().await.expect("receive") {
                all.extend_from_slice(&bytes);
            }
            all
        });
        send_all(&client, b" and after").await;
        client.shut_down();
        assert_eq!(received.await.expect("run on core"), b"before and after");
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn canceled_receive_leaks_no_descriptor_or_buffer() {
    let cores = cores(1);
    on_core(&cores, 0, || async {
        for _ in 0..200 {
            let (server, client) = pair().await;
            assert!(timeout(Duration::from_micros(100), server.receive()).await.is_err());
            let buffer = IoBuf::take(4096).expect("allocate buffer");
            assert!(timeout(Duration::from_micros(100), server.receive_into(buffer, 0)).await.is_err());
            drop(server);
            drop(client);
        }
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn take_spare_leaves_half_of_pool_free() {
    let cores = cores(1);
    on_core(&cores, 0, || async {
        let spare: Vec<IoBuf> = std::iter::from_fn(|| IoBuf::take_spare(4096)).collect();
        assert_eq!(spare.len(), 4, "half of eight");
        let rest: Vec<IoBuf> = (0..4).filter_map(|_| IoBuf::take(4096)).collect();
        assert_eq!(rest.len(), 4, "take can use the remaining half");
        drop(spare);
        drop(rest);
        assert!(IoBuf::take_spare(4096).is_some());
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn exhausted_pool_falls_back_to_the_heap_and_reuses_buffers_released_remotely() {
    let cores = cores(2);
    let handle = cores.handle();
    on_core(&cores, 0, move || async move {
        let first = IoBuf::take(128 * 1024).expect("first");
        let second = IoBuf::take(100 * 1024).expect("second");
        assert!(IoBuf::take(128 * 1024).is_none(), "the pool should be exhausted");
        assert_eq!(IoBuf::allocate(100 * 1024).len(), 100 * 1024);
        handle
            .run_on(CoreId(1), move || async move { drop(first) })
            .await
            .expect("drop buffer on other core");
        assert!(IoBuf::take(128 * 1024).is_some());
        drop(second);
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn fifo_mutex_keeps_order_and_skips_canceled_waiters() {
    let cores = cores(1);
    on_core(&cores, 0, || async {
        let mutex = Rc::new(FifoMutex::new());
        let order = Rc::new(std::cell::RefCell::new(Vec::new()));
        let first = mutex.lock().await;
        let spawn_waiter = |number: u32| {
            let mutex = Rc::clone(&mutex);
            let order = Rc::clone(&order);
            spawn_join(async move {
                let _guard = mutex.lock().await;
                order.borrow_mut().push(number);
                yield_now().await;
            })
        };
        let one = spawn_waiter(1);
        assert!(timeout(Duration::from_millis(1), mutex.lock()).await.is_err(), "the mutex should be held");
        let two = spawn_waiter(2);
        yield_now().await;
        drop(first);
        let three = spawn_waiter(3);
        for task in [one, two, three] {
            task.await.expect("join task");
        }
        assert_eq!(*order.borrow(), [1, 2, 3]);
        drop(timeout(DRAIN, mutex.lock()).await.expect("lock uncontended mutex"));
    });
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn stop_waits_for_tasks_to_finish() {
    let cores = cores(2);
    let finished = Arc::new(AtomicUsize::new(0));
    for core in cores.handle().ids() {
        let finished = Arc::clone(&finished);
        let started = cores.handle().run_on(core, move || async move {
            spawn(async move {
                stop_requested().await;
                sleep(Duration::from_millis(20)).await;
                finished.fetch_add(1, Ordering::Relaxed);
            });
        });
        started.wait().expect("spawn task");
    }
    cores.stop(DRAIN).expect("stop cores without leaks");
    assert_eq!(finished.load(Ordering::Relaxed), 2);
}

#[test]
fn unfinished_task_is_dropped_and_reported() {
    struct DropSignal(mpsc::Sender<()>);
    impl Drop for DropSignal {
        fn drop(&mut self) {
            let _ = self.0.send(());
        }
    }
    let cores = cores(1);
    let (sender, receiver) = mpsc::channel();
    on_core(&cores, 0, move || async move {
        let signal = DropSignal(sender);
        spawn(async move {
            let _signal = signal;
            Notify::new().notified().await;
        });
    });
    let result = cores.stop(Duration::from_millis(10));
    assert!(
        matches!(result, Err(Error::Leaked { tasks: 1, operations: 0, buffers: 0, .. })),
        "unexpected: {result:?}"
    );
    receiver.try_recv().expect("the task was dropped");
}

#[test]
fn leaked_buffer_is_reported_and_stays_valid() {
    let cores = cores(1);
    let mut kept = on_core(&cores, 0, || async { IoBuf::take(4096).expect("allocate buffer") });
    let result = cores.stop(DRAIN);
    assert!(matches!(result, Err(Error::Leaked { buffers: 1, .. })), "unexpected: {result:?}");
    kept.fill(7);
    assert_eq!(kept[4095], 7);
}

#[test]
fn pending_reply_fails_when_core_stops() {
    let cores = cores(1);
    let reply = cores.handle().run_on(CoreId(0), || async { Notify::new().notified().await });
    assert!(cores.stop(Duration::ZERO).is_err(), "the function was still waiting");
    assert!(matches!(reply.wait(), Err(Error::Stopped { .. })));
}

#[test]
fn no_cores_is_an_error() {
    assert!(matches!(Cores::start(&CoresConfig::unpinned(0)), Err(Error::CoreCount { count: 0 })));
}

#[test]
fn an_idle_core_sleeps() {
    let cores = cores(1);
    on_core(&cores, 0, || async { sleep(Duration::from_millis(300)).await });
    let iterations = iterations(&cores.handle());
    assert!(iterations < 1000, "idle core ran {iterations} iterations");
    cores.stop(DRAIN).expect("stop cores without leaks");
}
