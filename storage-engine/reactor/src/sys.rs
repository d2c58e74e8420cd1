//! Safe wrappers for system calls that do not go through io_uring.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;
use std::time::Duration;

use rustix::event::{EventfdFlags, eventfd};
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::thread::{CpuSet, Pid, gettid, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::clock::Instant;
use crate::numa::NumaNode;

pub(crate) fn boottime() -> Instant {
    let time = clock_gettime(ClockId::Boottime);
    Instant::from_ns(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

pub(crate) fn event_fd() -> io::Result<OwnedFd> {
    Ok(eventfd(0, EventfdFlags::CLOEXEC)?)
}

pub(crate) fn signal_event_fd(event_fd: &OwnedFd) {
    // Fails only if the counter is full, in which case a wake-up is already pending.
    let _ = rustix::io::write(event_fd, &1u64.to_ne_bytes());
}

/// Lets other threads of the process measure and bind a thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ThreadHandle {
    id: Pid,
    cpu_clock: libc::clockid_t,
}

impl ThreadHandle {
    pub(crate) fn current() -> io::Result<Self> {
        let mut cpu_clock = 0;
        // SAFETY: the calling thread exists, and the call writes one clock ID through the pointer.
        match unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut cpu_clock) } {
            0 => Ok(Self { id: gettid(), cpu_clock }),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }

    /// Returns the time for which the thread has had a CPU, or `None` if it has exited.
    pub(crate) fn cpu_time(self) -> Option<Duration> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the call writes one timespec through the pointer, and rejects an invalid clock.
        let result = unsafe { libc::clock_gettime(self.cpu_clock, &raw mut time) };
        (result == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }

    /// Returns the time for which the thread has waited for a CPU, or `None` if the kernel does not say. Reads a file.
    pub(crate) fn run_queue_time(self) -> Option<Duration> {
        let path = format!("/proc/self/task/{}/schedstat", self.id.as_raw_nonzero());
        let nanoseconds = std::fs::read_to_string(path).ok()?.split(' ').nth(1)?.parse().ok()?;
        Some(Duration::from_nanos(nanoseconds))
    }

    /// Lets the thread run only on `cpus`.
    pub(crate) fn bind(self, cpus: &[usize]) -> io::Result<()> {
        let mut set = CpuSet::new();
        for &cpu in cpus {
            if cpu >= CpuSet::MAX_CPU {
                return Err(io::Error::from_raw_os_error(libc::EINVAL));
            }
            set.set(cpu);
        }
        Ok(sched_setaffinity(Some(self.id), &set)?)
    }
}

/// Returns the CPUs in the calling thread's affinity mask, or nothing on failure.
pub(crate) fn allowed_cpus() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(None) else { return Vec::new() };
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

/// Returns how many threads can run at once: the smaller of the affinity mask and the cgroup's quota. Reads files.
pub(crate) fn parallelism() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Sets the calling thread's nice value, ignoring failure.
pub(crate) fn set_thread_nice(nice: i32) {
    let _ = rustix::process::setpriority_process(None, nice);
}

/// Maps private, zeroed memory.
pub(crate) fn map_memory(bytes: usize) -> io::Result<NonNull<u8>> {
    // SAFETY: an anonymous mapping at an address of the kernel's choice touches nothing that exists.
    let address = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            bytes,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE,
            -1,
            0,
        )
    };
    if address == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    NonNull::new(address.cast()).ok_or_else(|| io::Error::from_raw_os_error(libc::ENOMEM))
}

/// Like [`map_memory`], but asks for transparent huge pages, which make TLB misses rarer and cheaper. Only for memory
/// that is used densely.
pub(crate) fn map_huge_pages(bytes: usize) -> io::Result<NonNull<u8>> {
    let address = map_memory(bytes)?;
    // SAFETY: the advice does not change the contents. If it is unsupported, the mapping keeps small pages.
    unsafe { libc::madvise(address.as_ptr().cast(), bytes, libc::MADV_HUGEPAGE) };
    Ok(address)
}

/// Reads in the code and constants of the process and its libraries, and keeps them in memory.
///
/// # Errors
/// Fails if that exceeds `RLIMIT_MEMLOCK`.
pub fn lock_code() -> io::Result<()> {
    for line in fs::read_to_string("/proc/self/maps")?.lines() {
        let fields = Vec::from_iter(line.split_ascii_whitespace());
        let [range, "r--p" | "r-xp", _, _, _, path, ..] = fields[..] else { continue };
        if !path.starts_with('/') {
            continue;
        }
        let Some((start, end)) = range.split_once('-') else { continue };
        let Ok(start) = usize::from_str_radix(start, 16) else { continue };
        let Ok(end) = usize::from_str_radix(end, 16) else { continue };
        // SAFETY: locking does not access the memory or change its contents, and the kernel validates the range.
        if unsafe { libc::mlock(std::ptr::without_provenance(start), end - start) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// # Safety
/// `address` and `bytes` must describe a mapping returned by [`map_memory`] that is no longer in use.
pub(crate) unsafe fn unmap_memory(address: NonNull<u8>, bytes: usize) {
    // SAFETY: by contract.
    unsafe { libc::munmap(address.as_ptr().cast(), bytes) };
}

/// Makes the kernel allocate the untouched pages of `region` on `node`, or elsewhere if that node is full.
pub(crate) fn bind_memory(region: libc::iovec, node: NumaNode) -> io::Result<()> {
    const WORD_BITS: usize = libc::c_ulong::BITS as usize;
    let node = usize::from(node.0);
    let mut mask: Vec<libc::c_ulong> = vec![0; node / WORD_BITS];
    mask.push(1 << (node % WORD_BITS));
    // The kernel reads one bit fewer than it is told.
    let mode = libc::c_long::from(libc::MPOL_PREFERRED);
    let bits = mask.len() * WORD_BITS + 1;
    // SAFETY: the kernel only reads the mask, and a memory policy does not change the contents of memory.
    match unsafe {
        libc::syscall(libc::SYS_mbind, region.iov_base, region.iov_len, mode, mask.as_ptr(), bits, 0)
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the IP addresses of this machine with the names of their interfaces, or nothing on failure.
pub fn interface_addresses() -> Vec<(String, IpAddr)> {
    let mut list = std::ptr::null_mut();
    let mut addresses = Vec::new();
    // SAFETY: the list is valid from a successful `getifaddrs` until `freeifaddrs`. Each entry has a name, and its
    // address is null or of the type that the family indicates (getifaddrs(3)).
    unsafe {
        if libc::getifaddrs(&raw mut list) != 0 {
            return addresses;
        }
        for entry in std::iter::successors(list.as_ref(), |entry| entry.ifa_next.as_ref()) {
            let raw = entry.ifa_addr;
            let address = match raw.as_ref().map(|address| i32::from(address.sa_family)) {
                Some(libc::AF_INET) => {
                    (*raw.cast::<libc::sockaddr_in>()).sin_addr.s_addr.to_ne_bytes().into()
                }
                Some(libc::AF_INET6) => (*raw.cast::<libc::sockaddr_in6>()).sin6_addr.s6_addr.into(),
                _ => continue,
            };
            addresses.push((CStr::from_ptr(entry.ifa_name).to_string_lossy().into_owned(), address));
        }
        libc::freeifaddrs(list);
    }
    addresses
}

/// Creates a stream socket for the address family of `address`.
pub(crate) fn tcp_socket(address: &SocketAddr) -> io::Result<Socket> {
    Socket::new(Domain::for_address(*address), Type::STREAM, None)
}

/// Returns the first `N` bytes of a socket option, padded with zeroes.
pub(crate) fn socket_option<const N: usize>(
    fd: BorrowedFd<'_>,
    level: i32,
    name: i32,
) -> io::Result<[u8; N]> {
    let mut value = [0u8; N];
    let mut len = N as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `value`.
    match unsafe { libc::getsockopt(fd.as_raw_fd(), level, name, value.as_mut_ptr().cast(), &raw mut len) } {
        0 => Ok(value),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Converts the address of a TCP socket.
pub(crate) fn ip_address(address: &SockAddr) -> io::Result<SocketAddr> {
    address.as_socket().ok_or_else(|| io::Error::from_raw_os_error(libc::EAFNOSUPPORT))
}

/// Takes ownership of a descriptor returned in a completion.
pub(crate) fn adopt(fd: i32) -> OwnedFd {
    // SAFETY: the kernel has just created this descriptor, so it has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

const BLKGETSIZE64: libc::c_ulong = 0x8008_1272;

/// The size of a block device and of its sectors.
pub(crate) struct BlockDeviceSizes {
    pub(crate) bytes: u64,
    pub(crate) logical_block_bytes: u32,
    pub(crate) physical_block_bytes: u32,
}

pub(crate) fn block_device_sizes(fd: BorrowedFd<'_>) -> io::Result<BlockDeviceSizes> {
    let mut bytes = 0u64;
    // SAFETY: BLKGETSIZE64 writes exactly one u64 through the pointer.
    if unsafe { libc::ioctl(fd.as_raw_fd(), BLKGETSIZE64 as _, &raw mut bytes) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(BlockDeviceSizes {
        bytes,
        logical_block_bytes: rustix::fs::ioctl_blksszget(fd)?,
        physical_block_bytes: rustix::fs::ioctl_blkpbszget(fd)?,
    })
}

const BLKROGET: libc::c_ulong = 0x125e;

/// Returns whether the kernel rejects writes to a block device, or to the disk that it is a partition of.
pub(crate) fn is_read_only(fd: BorrowedFd<'_>) -> io::Result<bool> {
    let mut flag: libc::c_int = 0;
    // SAFETY: BLKROGET writes exactly one int through the pointer.
    match unsafe { libc::ioctl(fd.as_raw_fd(), BLKROGET as _, &raw mut flag) } {
        0 => Ok(flag != 0),
        _ => Err(io::Error::last_os_error()),
    }
}

const BLKDISCARD: libc::c_ulong = 0x1277;

/// Discards a range of a block device, and waits for the drive.
pub(crate) fn discard(fd: BorrowedFd<'_>, bytes: std::ops::Range<u64>) -> io::Result<()> {
    let range = [bytes.start, bytes.end - bytes.start];
    // SAFETY: BLKDISCARD reads exactly two u64 through the pointer.
    match unsafe { libc::ioctl(fd.as_raw_fd(), BLKDISCARD as _, range.as_ptr()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct DeviceNumber {
    major: u32,
    minor: u32,
}

/// Returns `None` unless `fd` is a block device.
pub(crate) fn block_device_number(fd: BorrowedFd<'_>) -> io::Result<Option<DeviceNumber>> {
    let stat = rustix::fs::fstat(fd)?;
    let is_block = stat.st_mode & libc::S_IFMT == libc::S_IFBLK;
    Ok(is_block.then(|| DeviceNumber { major: libc::major(stat.st_rdev), minor: libc::minor(stat.st_rdev) }))
}

/// Returns the link to the sysfs directory of a block device.
pub(crate) fn sysfs_link(device: DeviceNumber) -> String {
    format!("/sys/dev/block/{}:{}", device.major, device.minor)
}

/// Reads a sysfs `queue` attribute of a block device, or of the parent disk for a partition.
pub(crate) fn queue_attribute(device: DeviceNumber, name: &str) -> Option<String> {
    let base = sysfs_link(device);
    let read = |path: String| fs::read_to_string(path).ok();
    read(format!("{base}/queue/{name}"))
        .or_else(|| read(format!("{base}/../queue/{name}")))
        .map(|text| text.trim().to_owned())
}

/// Reads a sysfs attribute of a block device, such as a partition's `start`.
pub(crate) fn device_attribute(device: DeviceNumber, name: &str) -> Option<String> {
    let path = format!("{}/{name}", sysfs_link(device));
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// Returns 64 random bits from the kernel.
pub(crate) fn random() -> u64 {
    let mut bits = [0; 8];
    let got = getrandom(&mut bits, GetRandomFlags::empty());
    // Small reads cannot fail once the entropy pool is initialized (getrandom(2)).
    assert_eq!(got, Ok(bits.len()), "getrandom failed");
    u64::from_ne_bytes(bits)
}
