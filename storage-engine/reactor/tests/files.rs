//! Tests of file I/O on io_uring.

use std::path::PathBuf;
use std::time::Duration;

use ashlar_reactor::file::{ClearMode, Durability};
use ashlar_reactor::{
    BufferCounts, CoreId, Cores, CoresConfig, File, FileKind, IoBuf, OpenOptions, spawn_join,
};

const DRAIN: Duration = Duration::from_secs(20);

fn on_core<T: Send + 'static, Fut: Future<Output = T> + 'static>(
    f: impl FnOnce() -> Fut + Send + 'static,
) -> T {
    let mut config = CoresConfig::unpinned(1);
    config.buffers = BufferCounts { blocks: 64, capsules: 4, slices: 2 };
    let cores = Cores::start(&config).expect("start cores");
    let result = cores.handle().run_on(CoreId(0), f).wait().expect("run on core");
    cores.stop(DRAIN).expect("stop cores without leaks");
    result
}

fn scratch() -> (tempfile::TempDir, PathBuf) {
    // Direct I/O needs a disk-backed file system, so use the build directory.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    let path = directory.path().join("file");
    (directory, path)
}

const NEW: OpenOptions = OpenOptions { write: true, create: true, direct: true, exclusive: false };

#[test]
fn concurrent_writes_are_read_back() {
    let (_directory, path) = scratch();
    on_core(move || async move {
        let file = File::open(&path, NEW).await.expect("open");
        file.set_len(64 * 4096).expect("set length");
        let writers: Vec<_> = (0..64u8)
            .map(|number| {
                let file = file.clone();
                spawn_join(async move {
                    let mut buffer = IoBuf::allocate(4096);
                    buffer.fill(number);
                    let durability = if number % 2 == 0 { Durability::Cached } else { Durability::Through };
                    let (result, _) = file.write_at(buffer, u64::from(number) * 4096, durability).await;
                    result.expect("write")
                })
            })
            .collect();
        for writer in writers {
            assert_eq!(writer.await.expect("join task"), 4096);
        }
        file.sync_data().await.expect("sync");
        for number in 0..64u8 {
            let buffer =
                if number % 2 == 0 { IoBuf::heap(4096) } else { IoBuf::take(4096).expect("allocate buffer") };
            let (result, buffer) = file.read_at(buffer, u64::from(number) * 4096).await;
            assert_eq!(result.expect("read"), 4096);
            assert!(buffer.iter().all(|&byte| byte == number));
        }
        let (result, _) = file.read_at(IoBuf::heap(4096), 64 * 4096).await;
        assert_eq!(result.expect("read"), 0, "the end of the file");
    });
}

#[test]
fn clear_zeroes_only_the_given_range() {
    let (_directory, path) = scratch();
    on_core(move || async move {
        let file = File::open(&path, NEW).await.expect("open");
        let mut buffer = IoBuf::heap(4 * 4096);
        buffer.fill(9);
        let (result, _) = file.write_at(buffer, 0, Durability::Cached).await;
        result.expect("write");
        file.clear(4096, 4096, ClearMode::Deallocate).await.expect("deallocate");
        file.clear(2 * 4096, 4096, ClearMode::Zero).await.expect("zero");
        let (result, buffer) = file.read_at(IoBuf::heap(4 * 4096), 0).await;
        result.expect("read");
        for (block, expected) in [9u8, 0, 0, 9].into_iter().enumerate() {
            assert!(buffer[block * 4096..][..4096].iter().all(|&byte| byte == expected), "block {block}");
        }
    });
}

#[test]
fn os_errors_are_passed_through() {
    let (_directory, path) = scratch();
    on_core(move || async move {
        let missing = File::open(&path, OpenOptions::default()).await;
        assert_eq!(missing.expect_err("no such file").kind(), std::io::ErrorKind::NotFound);
        let file = File::open(&path, NEW).await.expect("open");
        let (result, _) = file.write_at(IoBuf::heap(100), 0, Durability::Cached).await;
        assert_eq!(result.expect_err("not aligned").kind(), std::io::ErrorKind::InvalidInput);
    });
}

#[test]
fn geometry_reports_file_size() {
    let (_directory, path) = scratch();
    on_core(move || async move {
        let file = File::open(&path, NEW).await.expect("open");
        file.set_len(12_345).expect("set length");
        let geometry = file.geometry().expect("geometry");
        assert_eq!(geometry.kind, FileKind::Regular);
        assert_eq!(geometry.bytes, 12_345);
        assert!(geometry.volatile_cache);
    });
}

#[test]
fn repeated_opens_leak_no_descriptors() {
    let (_directory, path) = scratch();
    on_core(move || async move {
        drop(File::open(&path, NEW).await.expect("create"));
        for _ in 0..10_000 {
            drop(File::open(&path, OpenOptions::default()).await.expect("open"));
        }
    });
    let open = std::fs::read_dir("/proc/self/fd").expect("list open descriptors").count();
    assert!(open < 500, "{open} descriptors are open");
}
