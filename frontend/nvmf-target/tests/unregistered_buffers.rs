//! I/O must work when the memlock limit prevents buffer registration. This is a separate test binary because the limit
//! is process-wide.

use std::time::Duration;

use ashlar_reactor::{CoreId, Cores, CoresConfig, IoBuf};
use ashlar_target::backend::{Backend, ByteRange, CancelToken, Durability, OpenBackend, ReadData, WriteData};
use ashlar_target::backends::{AnyOpener, BackendSource, ClaimedStorage, PageCache};
use rustix::process::{Resource, Rlimit, setrlimit};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const BYTES: u64 = 1 << 20;

/// Debian's default memlock limit: enough for the rings, but not for a core's 64 MiB of buffers.
const MEMLOCK_BYTES: u64 = 8 << 20;

/// Counts the buffers registered with this process's io_uring instances.
fn registered() -> u64 {
    let infos = std::fs::read_dir("/proc/self/fdinfo").expect("read procfs").filter_map(Result::ok);
    let texts = infos.filter_map(|info| std::fs::read_to_string(info.path()).ok());
    let counts = texts.filter_map(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("UserBufs:"))?;
        line.trim().parse::<u64>().ok()
    });
    counts.sum()
}

async fn write_and_read(storage: ClaimedStorage) {
    let opener = AnyOpener::prepare(storage, 1).await.expect("prepare backend");
    let raw = opener.open(CoreId(0)).await.expect("open backend");
    for (index, len) in [512, 4096, 16_384, 131_072].into_iter().enumerate() {
        let range = ByteRange { offset: index as u64 * 131_072, len };
        let mut buffer = IoBuf::take(len as usize).expect("allocate buffer");
        buffer.fill(index as u8 + 1);
        raw.write(range, WriteData::Buffer(buffer), Durability::Durable, &CancelToken::default())
            .await
            .expect("write");
        match raw.read(range, &CancelToken::default()).await.expect("read") {
            ReadData::Buffer(buffer) => assert!(buffer.iter().all(|byte| *byte == index as u8 + 1)),
            ReadData::Zeroes => panic!("read zeroes after writing {len} bytes"),
        }
    }
}

#[test]
fn io_works_with_unregistered_buffers() {
    let file = tempfile::NamedTempFile::new().expect("create temp file");
    let source = BackendSource::Raw {
        path: file.path().to_owned(),
        create_bytes: Some(BYTES),
        page_cache: PageCache::Used,
    };
    let run = || {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let registered = registered();
        let storage = source.claim().expect("claim storage");
        cores.handle().run_on(CoreId(0), move || write_and_read(storage)).wait().expect("run task on core");
        cores.stop(STOP_TIMEOUT).expect("stop cores without leaks");
        registered
    };
    let locked = run();
    // The core threads inherit this thread's capabilities.
    let mut sets = capabilities(None).expect("get capabilities");
    sets.effective.remove(CapabilitySet::IPC_LOCK);
    set_capabilities(None, sets).expect("drop CAP_IPC_LOCK");
    setrlimit(Resource::Memlock, Rlimit { current: Some(MEMLOCK_BYTES), maximum: Some(MEMLOCK_BYTES) })
        .expect("lower resource limit");
    assert_eq!(run(), 0, "registration must fail above the memlock limit");
    assert!(locked <= 1, "at most one registered region per core");
}
