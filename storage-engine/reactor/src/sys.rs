//! System calls outside the ring, each in a small safe function.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;

use rustix::event::{EventfdFlags, eventfd};
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::thread::{CpuSet, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::clock::Instant;

pub(crate) fn boottime() -> Instant {
    let time = clock_gettime(ClockId::Boottime);
    Instant::from_ns(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

pub(crate) fn event_fd() -> io::Result<OwnedFd> {
    Ok(eventfd(0, EventfdFlags::CLOEXEC)?)
}

pub(crate) fn ring_bell(bell: &OwnedFd) {
    // Fails only if the counter is full, in which case a wake-up is already pending.
    let _ = rustix::io::write(bell, &1u64.to_ne_bytes());
}

pub(crate) fn pin_to_cpu(cpu: usize) -> io::Result<()> {
    if cpu >= CpuSet::MAX_CPU {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    let mut set = CpuSet::new();
    set.set(cpu);
    Ok(sched_setaffinity(None, &set)?)
}

/// Asks the scheduler to prefer the calling thread; it may refuse.
pub(crate) fn prefer_this_thread(nice: i32) {
    let _ = rustix::process::setpriority_process(None, nice);
}

/// Maps zeroed memory that belongs to nobody else.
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

/// # Safety
/// `address` and `bytes` are those of one mapping of [`map_memory`], and nobody uses it any more.
pub(crate) unsafe fn unmap_memory(address: NonNull<u8>, bytes: usize) {
    // SAFETY: by contract.
    unsafe { libc::munmap(address.as_ptr().cast(), bytes) };
}

/// A stream socket for the address family of `address`.
pub(crate) fn tcp_socket(address: &SocketAddr) -> io::Result<Socket> {
    Socket::new(Domain::for_address(*address), Type::STREAM, None)
}

/// Converts the address of a TCP socket.
pub(crate) fn ip_address(address: &SockAddr) -> io::Result<SocketAddr> {
    address.as_socket().ok_or_else(|| io::Error::from_raw_os_error(libc::EAFNOSUPPORT))
}

/// Takes ownership of a descriptor that the kernel gave out in a completion.
pub(crate) fn adopt(fd: i32) -> OwnedFd {
    // SAFETY: the kernel has just made this descriptor for us and nobody else knows it.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

const BLKGETSIZE64: libc::c_ulong = 0x8008_1272;

/// Size and sector sizes of a block device.
pub(crate) fn block_device_geometry(fd: BorrowedFd<'_>) -> io::Result<(u64, u32, u32)> {
    let mut bytes = 0u64;
    // SAFETY: BLKGETSIZE64 writes exactly one u64 through the pointer.
    if unsafe { libc::ioctl(fd.as_raw_fd(), BLKGETSIZE64 as _, &raw mut bytes) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((bytes, rustix::fs::ioctl_blksszget(fd)?, rustix::fs::ioctl_blkpbszget(fd)?))
}

/// Device number of a block device, if `fd` is one.
pub(crate) fn block_device_number(fd: BorrowedFd<'_>) -> io::Result<Option<(u32, u32)>> {
    let stat = rustix::fs::fstat(fd)?;
    let is_block = stat.st_mode & libc::S_IFMT == libc::S_IFBLK;
    Ok(is_block.then(|| (libc::major(stat.st_rdev), libc::minor(stat.st_rdev))))
}

/// One line of a block device's `queue` folder in sysfs, also when the device is a partition.
pub(crate) fn queue_attribute(device: (u32, u32), name: &str) -> Option<String> {
    let base = format!("/sys/dev/block/{}:{}", device.0, device.1);
    let read = |path: String| fs::read_to_string(path).ok();
    read(format!("{base}/queue/{name}"))
        .or_else(|| read(format!("{base}/../queue/{name}")))
        .map(|text| text.trim().to_owned())
}

/// One line of a block device's own folder in sysfs, such as where a partition starts.
pub(crate) fn device_attribute(device: (u32, u32), name: &str) -> Option<String> {
    let path = format!("/sys/dev/block/{}:{}/{name}", device.0, device.1);
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// Sixty-four random bits from the kernel.
pub(crate) fn random() -> u64 {
    let mut bits = [0; 8];
    let got = getrandom(&mut bits, GetRandomFlags::empty());
    // So few bytes are never refused once the system is up (getrandom(2)).
    assert_eq!(got, Ok(bits.len()), "the kernel gives no random bits");
    u64::from_ne_bytes(bits)
}
