//! A command that waits inside a backend must not modify data after its host has disconnected (PROTOCOL R9).

mod fixture;

use ashlar_reactor::buffer::CLASS_BYTES;
use ashlar_reactor::{BufferCounts, CoreId, Cores, CoresConfig, IoBuf};
use ashlar_target::backends::{AnyOpener, BackendSource, PageCache};
use fixture::wire::{Sgl, read, rw};
use fixture::{BYTES, Digests, Host, TIMEOUT, eventually, limits, start_target};

/// In the second stripe of the memory backend, so that a write from core 0 needs a buffer to cross cores.
const LBA: u64 = 2048;

/// Sends a command while its core has no free buffer, ends the controller, and then frees the buffers.
fn assert_canceled(source: &BackendSource, sqe: &[u8; 64], data: &[u8]) {
    let buffers = BufferCounts { blocks: 2, capsules: 2, slices: 2 };
    let cores = Cores::start(&CoresConfig { buffers, ..CoresConfig::unpinned(2) }).expect("start cores");
    let (handle, storage) = (cores.handle(), source.claim().expect("claim storage"));
    let opener =
        handle.run_on(CoreId(0), || AnyOpener::prepare(storage, 2)).wait().expect("run task on core");
    let (target, address) = start_target(&cores, limits(), opener.expect("prepare backend"));
    let host = Host::new(address, Digests::OFF);
    let mut io = host.io(1, 31, 0);
    assert_eq!(io.command(&rw(1, 1, LBA, 1, Sgl::Capsule(512)), &[1; 512]).status(), 0);

    let take_all = || CLASS_BYTES.iter().flat_map(|bytes| std::iter::from_fn(|| IoBuf::take(*bytes)));
    let taken = handle.run_on(CoreId(0), move || async move { take_all().collect::<Vec<_>>() });
    let taken = taken.wait().expect("take all buffers");
    let capsule = io.capsule(sqe, data);
    io.send(&capsule);
    eventually("command waits for a buffer", || target.metrics().namespaces[0].counts.in_flight == 1);
    drop(host);
    io.expect_closed();
    handle.run_on(CoreId(0), || async { drop(taken) }).wait().expect("free buffers");
    eventually("all connections close", || target.metrics().connections == 0);

    let host = Host::new(address, Digests::OFF);
    let mut io = host.io(1, 31, 0);
    let capsule = io.capsule(&read(3, LBA, 1), &[]);
    io.send(&capsule);
    assert!(io.collect(3).0 == [1; 512], "the command executed after its controller had ended");
    let stopped = handle.run_on(CoreId(0), || async move { target.stop().await });
    stopped.wait().expect("run task on core").expect("stop target");
    cores.stop(TIMEOUT).expect("stop cores without leaks");
}

fn assert_canceled_on_file(sqe: &[u8; 64], data: &[u8]) {
    let file = tempfile::NamedTempFile::new().expect("create temp file");
    let (path, create_bytes) = (file.path().to_owned(), Some(BYTES as u64));
    assert_canceled(&BackendSource::Raw { path, create_bytes, page_cache: PageCache::Used }, sqe, data);
}

#[test]
fn raw_write_waiting_for_buffer_is_canceled() {
    assert_canceled_on_file(&rw(1, 2, LBA, 1, Sgl::Capsule(512)), &[2; 512]);
}

#[test]
fn raw_write_zeroes_waiting_for_buffer_is_canceled() {
    assert_canceled_on_file(&rw(8, 2, LBA, 1, Sgl::Transport(0)), &[]);
}

#[test]
fn memory_write_waiting_for_buffer_is_canceled() {
    let source = BackendSource::Memory { bytes: BYTES as u64, memory_max: None };
    assert_canceled(&source, &rw(1, 2, LBA, 1, Sgl::Capsule(512)), &[2; 512]);
}
