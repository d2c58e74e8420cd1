//! File and block device I/O on io_uring: direct I/O, registered files and buffers, sync, hole punching.

use std::cell::RefCell;
use std::ffi::CString;
use std::fmt;
use std::future::Future;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use io_uring::{opcode, squeue, types};

use crate::buffer::IoBuf;
use crate::context::{with_core, with_ring};
use crate::frozen::{FrozenBuf, StableBytes};
use crate::limits::INLINE_FILE_TRANSFERS_MAX;
use crate::ops::{Op, close_descriptor, no_cleanup};
use crate::sys;
use crate::thread::{Ring, RingRequest};

/// How to open a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OpenOptions {
    /// Open for writing as well as reading.
    pub write: bool,
    /// Create the file if it is missing.
    pub create: bool,
    /// Bypass the page cache: buffers, offsets and lengths must be multiples of the logical block size.
    pub direct: bool,
    /// For block devices: fail if the device is mounted or already opened exclusively.
    pub exclusive: bool,
}

/// The type of an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Regular,
    BlockDevice,
}

/// Size, alignment and capabilities of a file or block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    /// File or block device.
    pub kind: FileKind,
    /// Size in bytes.
    pub bytes: u64,
    /// Smallest unit of direct I/O, in bytes. Regular files report a conservative 4096.
    pub logical_block_bytes: u32,
    /// Unit that the device writes without read-modify-write, in bytes.
    pub physical_block_bytes: u32,
    /// The device has a volatile write cache. Always true for regular files, because of the page cache and the file
    /// system journal.
    pub volatile_cache: bool,
    /// The device itself implements Force Unit Access, so [`Durability::Through`] needs no cache flush.
    pub fua: bool,
    /// The device supports discard.
    pub discard: bool,
    /// Requests that the device's queue holds. `None` for regular files, and for devices without a queue of their own.
    pub queue_requests: Option<u32>,
}

/// Whether a write must be durable when it completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Durable after the next successful [`File::sync_data`].
    Cached,
    /// Durable at completion (`RWF_DSYNC`).
    Through,
}

/// How [`File::clear`] zeroes a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClearMode {
    /// Zero the range and release its space.
    Deallocate,
    /// Zero the range and keep it allocated.
    Zero,
}

/// An open file or block device, on one core.
#[derive(Debug, Clone)]
pub struct File {
    shared: Rc<FileInner>,
}

#[derive(Debug)]
struct FileInner {
    fd: Rc<OwnedFd>,
    /// Replaced by the first operation after the core has moved.
    registration: RefCell<Rc<Registration>>,
    is_block_device: bool,
}

/// A file's place in the ring of one thread. Each operation holds a reference, because the kernel may look up the slot
/// long after the submission, and must not find another file there.
#[derive(Debug)]
struct Registration {
    fd: Rc<OwnedFd>,
    thread: usize,
    /// `None` if the ring's file table is full.
    slot: Option<u32>,
}

impl Registration {
    #[cold]
    fn new(ring: &Ring, fd: &Rc<OwnedFd>) -> Rc<Self> {
        Rc::new(Self { fd: Rc::clone(fd), thread: ring.index, slot: ring.register_file(fd.as_raw_fd()) })
    }

    /// Builds a submission entry using the fixed file slot if there is one, or else the descriptor.
    #[inline(always)]
    fn entry(&self, build: impl FnOnce(types::Fd) -> squeue::Entry) -> squeue::Entry {
        let (fd, flags) = match self.slot {
            // With FIXED_FILE, the descriptor field holds the slot index.
            Some(slot) => (slot as i32, squeue::Flags::FIXED_FILE),
            None => (self.fd.as_raw_fd(), squeue::Flags::empty()),
        };
        build(types::Fd(fd)).flags(flags)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            with_ring(|ring| ring.request(self.thread, RingRequest::ReleaseFile(slot)));
        }
    }
}

/// Keeps a file open during a transfer, and counts the transfer if the file is regular.
type TransferGuard = (Rc<Registration>, Option<Rc<()>>);

impl File {
    pub async fn open(path: &Path, options: OpenOptions) -> io::Result<File> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let mut flags = libc::O_CLOEXEC | if options.write { libc::O_RDWR } else { libc::O_RDONLY };
        for (enabled, flag) in [
            (options.create, libc::O_CREAT),
            (options.direct, libc::O_DIRECT),
            (options.exclusive, libc::O_EXCL),
        ] {
            if enabled {
                flags |= flag;
            }
        }
        // SAFETY: the path is on the heap and owned by the operation.
        let op = unsafe {
            Op::submit(path, close_descriptor, |path| {
                opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), path.as_ptr()).flags(flags).mode(0o600).build()
            })
        };
        let (completion, _) = op.await;
        completion.value()?;
        Ok(File::adopt(sys::adopt(completion.result)))
    }

    /// Registers an open descriptor with the current core. Several cores may use duplicates of one descriptor; a lock
    /// or exclusive open is then held until the last operation on any of them completes.
    pub fn adopt(fd: OwnedFd) -> File {
        let fd = Rc::new(fd);
        let registration = RefCell::new(with_ring(|ring| Registration::new(ring, &fd)));
        let is_block_device = matches!(sys::block_device_number(fd.as_fd()), Ok(Some(_)));
        File { shared: Rc::new(FileInner { fd, registration, is_block_device }) }
    }

    /// Returns the size and alignment. Reads sysfs for a block device, so avoid it on the hot path.
    pub fn geometry(&self) -> io::Result<Geometry> {
        geometry(self.shared.fd.as_fd())
    }

    /// Sets a regular file's size.
    pub fn set_len(&self, bytes: u64) -> io::Result<()> {
        std::fs::File::from(self.shared.fd.try_clone()?).set_len(bytes)
    }

    /// Returns the file's place in the ring that the next operation is submitted to.
    #[inline(always)]
    fn registration(&self) -> Rc<Registration> {
        let mut registration = self.shared.registration.borrow_mut();
        if registration.thread != with_ring(|ring| ring.index) {
            *registration = with_ring(|ring| Registration::new(ring, &self.shared.fd));
        }
        Rc::clone(&registration)
    }

    /// Returns the guard and the submission flags of a new transfer (see [`INLINE_FILE_TRANSFERS_MAX`]).
    #[inline(always)]
    fn begin_transfer(&self) -> (TransferGuard, squeue::Flags) {
        let file = self.registration();
        if self.shared.is_block_device {
            return ((file, None), squeue::Flags::empty());
        }
        let transfer = with_core(|core| Rc::clone(&core.file_transfers));
        // The core and this transfer have one reference each.
        let others = Rc::strong_count(&transfer) - 2;
        let is_inline = others < INLINE_FILE_TRANSFERS_MAX && crate::core_count() == 1;
        let flags = if is_inline { squeue::Flags::empty() } else { squeue::Flags::ASYNC };
        ((file, Some(transfer)), flags)
    }

    /// Reads `buffer.len()` bytes at `offset`. A short read occurs only at the end of the file.
    #[inline(always)]
    pub fn read_at(&self, buffer: IoBuf, offset: u64) -> Transfer<IoBuf> {
        let (guard, submission) = self.begin_transfer();
        // SAFETY: the bytes belong to the buffer, which the operation owns; moving an `IoBuf` does not move
        // them.
        Transfer(unsafe {
            Op::submit((buffer, guard), no_cleanup, |(buffer, (file, _))| {
                let pointer = buffer.pointer();
                let len = buffer.len() as u32;
                file.entry(|fd| match buffer.fixed_index() {
                    Some(index) => opcode::ReadFixed::new(fd, pointer, len, index).offset(offset).build(),
                    None => opcode::Read::new(fd, pointer, len).offset(offset).build(),
                })
                .flags(submission)
            })
        })
    }

    /// Writes the buffer at `offset`; the number of bytes written can be smaller at the end of a device or on
    /// a full file system.
    pub fn write_at(&self, buffer: IoBuf, offset: u64, durability: Durability) -> Transfer<IoBuf> {
        self.write(buffer, offset, durability)
    }

    /// Like [`File::write_at`], for a shared buffer that may be part of several concurrent writes.
    #[inline(always)]
    pub fn write_frozen_at(
        &self,
        buffer: FrozenBuf,
        offset: u64,
        durability: Durability,
    ) -> Transfer<FrozenBuf> {
        self.write(buffer, offset, durability)
    }

    #[inline(always)]
    fn write<B: StableBytes>(&self, buffer: B, offset: u64, durability: Durability) -> Transfer<B> {
        let flags = match durability {
            Durability::Cached => 0,
            Durability::Through => libc::RWF_DSYNC,
        };
        let (guard, submission) = self.begin_transfer();
        // SAFETY: `StableBytes` guarantees that the bytes do not move while the operation owns the buffer.
        Transfer(unsafe {
            Op::submit(
                (buffer, guard),
                no_cleanup,
                #[inline(always)]
                |(buffer, (file, _))| {
                    let (pointer, len) = buffer.stable_bytes();
                    let region = buffer.registered_region();
                    file.entry(|fd| match region {
                        Some(region) => opcode::WriteFixed::new(fd, pointer, len, region)
                            .offset(offset)
                            .rw_flags(flags)
                            .build(),
                        None => opcode::Write::new(fd, pointer, len).offset(offset).rw_flags(flags).build(),
                    })
                    .flags(submission)
                },
            )
        })
    }

    /// Makes all completed writes durable (`fdatasync`).
    pub async fn sync_data(&self) -> io::Result<()> {
        // SAFETY: the operation references no memory.
        let op = unsafe {
            Op::submit(self.registration(), no_cleanup, |file| {
                file.entry(|fd| opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build())
            })
        };
        let (completion, _) = op.await;
        completion.value().map(drop)
    }

    /// Allocates file system space for a range without changing existing data.
    pub async fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.fallocate(offset, len, libc::FALLOC_FL_KEEP_SIZE).await
    }

    /// Zeroes a range. On a block device, both modes are offloaded to the device if supported.
    pub async fn clear(&self, offset: u64, len: u64, clear_mode: ClearMode) -> io::Result<()> {
        let mode = libc::FALLOC_FL_KEEP_SIZE
            | match clear_mode {
                ClearMode::Deallocate => libc::FALLOC_FL_PUNCH_HOLE,
                ClearMode::Zero => libc::FALLOC_FL_ZERO_RANGE,
            };
        self.fallocate(offset, len, mode).await
    }

    async fn fallocate(&self, offset: u64, len: u64, mode: i32) -> io::Result<()> {
        // SAFETY: the operation references no memory.
        let op = unsafe {
            Op::submit(self.registration(), no_cleanup, |file| {
                file.entry(|fd| opcode::Fallocate::new(fd, len).offset(offset).mode(mode).build())
            })
        };
        let (completion, _) = op.await;
        completion.value().map(drop)
    }
}

/// A submitted read or write. Resolves to the number of bytes transferred and the buffer.
///
/// Implemented by hand to keep request futures small: an `async fn` stores its arguments twice.
#[must_use = "await the transfer to get the result and the buffer"]
pub struct Transfer<B: 'static>(Op<(B, TransferGuard)>);

impl<B> fmt::Debug for Transfer<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transfer")
    }
}

impl<B> Future for Transfer<B> {
    type Output = (io::Result<usize>, B);

    #[inline(always)]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (completion, (buffer, _)) = ready!(Pin::new(&mut self.0).poll(context));
        Poll::Ready((completion.value().map(|bytes| bytes as usize), buffer))
    }
}

/// Returns the geometry of the file or block device `fd`.
pub(crate) fn geometry(fd: BorrowedFd<'_>) -> io::Result<Geometry> {
    let Some(number) = sys::block_device_number(fd)? else {
        let bytes = rustix::fs::fstat(fd)?.st_size as u64;
        return Ok(Geometry {
            kind: FileKind::Regular,
            bytes,
            logical_block_bytes: 4096,
            physical_block_bytes: 4096,
            volatile_cache: true,
            fua: false,
            discard: true,
            queue_requests: None,
        });
    };
    let sys::BlockDeviceSizes { bytes, logical_block_bytes, physical_block_bytes } =
        sys::block_device_sizes(fd)?;
    let attribute = |name| sys::queue_attribute(number, name);
    Ok(Geometry {
        kind: FileKind::BlockDevice,
        bytes,
        logical_block_bytes,
        physical_block_bytes,
        volatile_cache: has_volatile_cache(number).unwrap_or(true),
        fua: attribute("fua").is_some_and(|fua| fua == "1"),
        discard: attribute("discard_max_bytes").is_some_and(|max_bytes| max_bytes != "0"),
        queue_requests: attribute("nr_requests").and_then(|requests| requests.parse().ok()),
    })
}

/// Returns whether the kernel sends flushes to a block device, or `None` if sysfs cannot be read.
pub(crate) fn has_volatile_cache(device: sys::DeviceNumber) -> Option<bool> {
    sys::queue_attribute(device, "write_cache").map(|mode| mode != "write through")
}
