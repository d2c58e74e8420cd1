//! Runtime limits and their rationale.

use std::time::Duration;

/// Cores in one set, and threads too. A completion names its core, and a receive buffer its thread, in a few bits.
pub const CORES_MAX: usize = 128;

/// Turns that a thread gives in one iteration beyond one for each active core. Cores that keep calling each other must
/// not starve submissions and completions. Enough for a batch to visit 48 cores and return twice.
pub const EXTRA_TURNS_PER_ITERATION: usize = 128;

/// Reads and writes that a disk, and so a lane, may have in the kernel. Further ones wait in user space.
pub const DISK_TRANSFERS_MAX: u32 = 256;

/// Replaces [`DISK_TRANSFERS_MAX`] if the device's queue holds no more than this, like that of a SATA drive. Most of
/// the transfers would otherwise occupy a kernel worker whenever the drive is saturated.
pub const SHORT_QUEUE_TRANSFERS_MAX: u32 = 64;

/// Kernel workers per thread, which perform flushes and the transfers that would block. They exist only while others
/// are blocked. This is enough for all transfers of 64 lanes, so that hung devices never keep another one from a
/// worker.
pub const KERNEL_WORKERS_MAX: u32 = 64 * DISK_TRANSFERS_MAX;

/// How often the balancer reads the CPU quota and the affinity mask, which can change while the process runs.
pub const CPU_LIMIT_INTERVAL: Duration = Duration::from_secs(2);

/// Submission queue entries per ring. Enough for one iteration in which 32 queues each send, receive and write several
/// times; larger batches are submitted early.
pub const SUBMISSION_ENTRIES: u32 = 1024;

/// Completion queue entries: the operations of many iterations can complete together. Beyond this the kernel keeps an
/// overflow list and nothing is lost.
pub const COMPLETION_ENTRIES: u32 = 8192;

/// Maximum tasks polled per turn of a core, so that a long run queue does not starve completions and timers.
pub const TASKS_PER_ITERATION: usize = 512;

/// Maximum cross-core requests and replies delivered per turn, for the same reason.
pub const MESSAGES_PER_ITERATION: usize = 512;

/// Messages for one core that are published without waiting for the end of the turn, so that the receiver can
/// work in parallel with the sender.
pub const CALL_BATCH_MAX: usize = 32;

/// Turns after which a busy core stops polling the queues of idle senders.
pub const IDLE_SENDER_TURNS: u64 = 1024;

/// Largest task or cross-core call whose memory is reused, in bytes. Larger ones are allocated each time.
pub const CACHED_ALLOCATION_BYTES_MAX: usize = 32 * 1024;

/// Unused task and call allocations that a core keeps per size class: two for each command of 32 queues of depth 128.
pub const CACHED_ALLOCATIONS_MAX: usize = 8192;

/// The shortest sleep that is a pause between two bursts of work, such as a time slice in which a host does not run.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Nice value requested for data threads. A stalled core delays all its hosts and replicas, so cores take
/// priority over other work. An idle thread sleeps.
pub const CORE_NICE: i32 = -10;

/// Maximum busy-poll time before sleeping. Waking a thread costs about 16 µs in a virtual machine. A round trip at
/// queue depth 1 takes 10–40 µs, so 50 µs avoids that cost.
pub const SPIN_MAX: Duration = Duration::from_micros(50);

/// Minimum busy-poll time. Below it, a thread whose polling repeatedly finds no work stops polling.
pub const SPIN_MIN: Duration = Duration::from_micros(2);

/// Attempts to lock memory at startup. The limit is shared by all of a user's processes, and another process can
/// exhaust it briefly while trying to register its buffers.
pub const LOCK_ATTEMPTS: u32 = 40;

/// Delay between attempts to lock memory.
pub const LOCK_BACKOFF: Duration = Duration::from_millis(50);

/// Slots in the ring's fixed file table. Additional files use plain descriptors.
pub const FIXED_FILES: u32 = 1024;

/// Reads and writes of regular files that a core has in flight before it hands further ones to kernel workers. A file
/// system blocks the submitting thread while the disk's queue is full, which would stall the core. A few transfers
/// rarely fill the queue, and are faster without the handover. With several cores, all transfers are handed over:
/// the queue may be full of those of another core, and a stall would reach all cores that share the thread or move to
/// it.
pub const INLINE_FILE_TRANSFERS_MAX: usize = 8;

/// Buffers in a thread's provided-buffer ring. Must be a power of two.
pub const PROVIDED_BUFFERS: u16 = 256;

/// Size of a provided buffer. Holds 62 in-capsule writes of 4 KiB, which share the cost of one receive and one send,
/// and is small enough to stay in the L2 cache until parsed. Pages are allocated on first use.
pub const PROVIDED_BUFFER_BYTES: usize = 256 * 1024;

/// Segments of one gathered send: the kernel's `UIO_MAXIOV`.
pub const GATHER_SEGMENTS: usize = 1024;

/// Bytes for protocol headers in one gathered send: 512 C2HData headers with their digests and responses.
pub const GATHER_HEADER_BYTES: usize = 32 * 1024;

/// How long a stopping core waits for canceled operations to complete before it leaks their memory and reports an
/// error.
pub const CANCEL_WAIT: Duration = Duration::from_secs(10);
