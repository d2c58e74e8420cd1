//! I/O must work when the memlock limit prevents buffer registration. This is a separate test binary because the limit
//! is process-wide.

use std::path::PathBuf;
use std::time::Duration;

use ashlar_reactor::file::{Durability, File, OpenOptions};
use ashlar_reactor::{CoreId, Cores, CoresConfig, IoBuf, Threads};
use rustix::process::{Resource, Rlimit, setrlimit};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

const STOP_TIMEOUT: Duration = Duration::from_secs(20);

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

async fn write_and_read(path: PathBuf) {
    let options = OpenOptions { write: true, ..OpenOptions::default() };
    let file = File::open(&path, options).await.expect("open file");
    for (index, len) in [512, 4096, 16_384, 131_072].into_iter().enumerate() {
        let offset = index as u64 * 131_072;
        let pattern = index as u8 + 1;
        let mut buffer = IoBuf::take(len).expect("allocate buffer");
        buffer.fill(pattern);
        let (written, mut buffer) = file.write_at(buffer, offset, Durability::Through).await;
        assert_eq!(written.expect("write"), len);
        buffer.fill(0);
        let (read, buffer) = file.read_at(buffer, offset).await;
        assert_eq!(read.expect("read"), len);
        assert!(buffer.iter().all(|byte| *byte == pattern));
    }
}

#[test]
fn io_works_with_unregistered_buffers() {
    let file = tempfile::NamedTempFile::new().expect("create temp file");
    let run = || {
        let config = CoresConfig { threads: Threads::Fixed(1), ..CoresConfig::unpinned(1) };
        let cores = Cores::start(&config).expect("start cores");
        let registered = registered();
        let path = file.path().to_owned();
        cores.handle().run_on(CoreId(0), move || write_and_read(path)).wait().expect("run task on core");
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
