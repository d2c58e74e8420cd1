//! The io_uring threads on which a command does its NVMe/TCP or device I/O.

use std::future::Future;
use std::time::Duration;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_reactor::limits::SPIN_MAX;
use ashlar_reactor::{BufferCounts, CoreId, Cores, CoresConfig, Threads};

/// Time allowed for the data cores to finish their tasks at exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Per-core buffer counts. Additional buffers come from the heap.
const BUFFERS: BufferCounts = BufferCounts { blocks: 256, capsules: 64, slices: 32 };

/// The data cores of one command.
#[derive(Debug)]
pub struct DataCores {
    cores: Cores,
}

impl DataCores {
    /// Starts one core per entry, each on a thread of its own: pinned to the given CPU, or unpinned for `None`.
    pub(crate) fn start(cpus: Vec<Option<usize>>) -> Outcome<Self> {
        Self::with_buffers(cpus, BUFFERS)
    }

    /// Starts one core with full-size buffer pools, because device I/O waits for pooled buffers.
    pub fn for_devices() -> Outcome<Self> {
        Self::with_buffers(vec![None], BufferCounts::default())
    }

    fn with_buffers(cpus: Vec<Option<usize>>, buffers: BufferCounts) -> Outcome<Self> {
        // If the affinity mask is unavailable, an invalid CPU is reported when its core starts.
        if let Ok(usable) = rustix::thread::sched_getaffinity(None)
            && let Some(cpu) = cpus.iter().flatten().find(|cpu| !usable.is_set(**cpu))
        {
            let reason = format!("CPU {cpu} is not available to this process");
            return Err(Failure::usage("starting the data cores", reason)
                .hint("select other CPUs with --cpus, or use --cores"));
        }
        let threads = Threads::Fixed(cpus.len());
        // Registration would take most of the default locked-memory limit, and keep this user's daemons from starting.
        let config = CoresConfig {
            cpus,
            is_confined: true,
            threads,
            buffers,
            register_buffers: false,
            spin: SPIN_MAX,
        };
        let cores = Cores::start(&config).map_err(|error| {
            Failure::new(Exit::Failed, "starting the data cores", error)
                .hint("io_uring (Linux 6.1 or later) is required; container runtimes may disable it")
        })?;
        Ok(Self { cores })
    }

    pub(crate) fn cores(&self) -> &Cores {
        &self.cores
    }

    /// Runs `work` on the first core and waits for it.
    pub fn run<T, F, Fut>(&self, work: F) -> Outcome<T>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Outcome<T>> + 'static,
    {
        self.run_on(0, work)
    }

    /// Runs `work` on a core and waits for it.
    pub(crate) fn run_on<T, F, Fut>(&self, core: u16, work: F) -> Outcome<T>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Outcome<T>> + 'static,
    {
        self.cores.handle().run_on(CoreId(core), work).wait().map_err(core_failure)?
    }

    /// Stops the cores. A shutdown error is printed but does not change the command's result.
    pub fn stop(self) {
        if let Err(error) = self.cores.stop(SHUTDOWN_TIMEOUT) {
            eprintln!("ashlar: failed to stop the data cores: {error}");
        }
    }
}

/// Converts the error from a stopped data core to a failure.
pub(crate) fn core_failure(error: ashlar_reactor::Error) -> Failure {
    Failure::new(Exit::Failed, "running on a data core", error)
}
