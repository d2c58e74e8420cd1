//! Writer for the initramfs archive format ("newc" cpio).
//!
//! Archives can be concatenated, so a small per-test archive can be appended to a large cached one. See
//! `Documentation/driver-api/early-userspace/buffer-format.rst` in the kernel source.

use std::collections::BTreeSet;
use std::io::{self, Write};

const DIRECTORY: u32 = 0o040_000;
const REGULAR: u32 = 0o100_000;
const SYMLINK: u32 = 0o120_000;
const CHARACTER_DEVICE: u32 = 0o020_000;
/// QEMU and boot loaders pad archives to this; the kernel skips the zeroes in between.
const ARCHIVE_ALIGNMENT: usize = 512;

/// Identifies a device node. It is zero for other files.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeviceNumber {
    pub(super) major: u32,
    pub(super) minor: u32,
}

/// An archive being written.
pub(super) struct Archive<W> {
    out: W,
    written: usize,
    next_inode: u32,
    directories: BTreeSet<String>,
}

impl<W: Write> Archive<W> {
    pub(super) fn new(out: W) -> Self {
        Self { out, written: 0, next_inode: 1, directories: BTreeSet::new() }
    }

    /// Adds a directory and its ancestors, unless already present.
    pub(super) fn directory(&mut self, path: &str) -> io::Result<()> {
        let path = path.trim_matches('/');
        if path.is_empty() || self.directories.contains(path) {
            return Ok(());
        }
        self.parents(path)?;
        self.directories.insert(path.to_owned());
        self.entry(path, DIRECTORY | 0o755, DeviceNumber::default(), &[])
    }

    /// Adds an executable file.
    pub(super) fn file(&mut self, path: &str, content: &[u8]) -> io::Result<()> {
        let path = path.trim_matches('/');
        self.parents(path)?;
        self.entry(path, REGULAR | 0o755, DeviceNumber::default(), content)
    }

    pub(super) fn symlink(&mut self, path: &str, to: &str) -> io::Result<()> {
        let path = path.trim_matches('/');
        self.parents(path)?;
        self.entry(path, SYMLINK | 0o777, DeviceNumber::default(), to.as_bytes())
    }

    pub(super) fn character_device(&mut self, path: &str, number: DeviceNumber) -> io::Result<()> {
        let path = path.trim_matches('/');
        self.parents(path)?;
        self.entry(path, CHARACTER_DEVICE | 0o600, number, &[])
    }

    /// Writes the trailer and returns the underlying writer.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.entry("TRAILER!!!", 0, DeviceNumber::default(), &[])?;
        self.pad(ARCHIVE_ALIGNMENT)?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn parents(&mut self, path: &str) -> io::Result<()> {
        match path.rsplit_once('/') {
            Some((parent, _)) => self.directory(parent),
            None => Ok(()),
        }
    }

    fn entry(&mut self, name: &str, mode: u32, device: DeviceNumber, content: &[u8]) -> io::Result<()> {
        let size = u32::try_from(content.len()).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("{name} is larger than 4 GiB"))
        })?;
        let name_size = u32::try_from(name.len() + 1)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "a name is larger than 4 GiB"))?;
        let inode = self.next_inode;
        self.next_inode += 1;
        // Inode, mode, uid, gid, nlink, mtime, size, dev major/minor, rdev major/minor, name size, checksum.
        let fields = [inode, mode, 0, 0, 1, 0, size, 0, 0, device.major, device.minor, name_size, 0]
            .map(|f| format!("{f:08x}"));
        self.put(b"070701")?;
        self.put(fields.concat().as_bytes())?;
        self.put(name.as_bytes())?;
        self.put(&[0])?;
        self.pad(4)?;
        self.put(content)?;
        self.pad(4)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.written += bytes.len();
        self.out.write_all(bytes)
    }

    fn pad(&mut self, alignment: usize) -> io::Result<()> {
        let padding = self.written.next_multiple_of(alignment) - self.written;
        self.put(&[0; ARCHIVE_ALIGNMENT][..padding])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_aligned_and_parents_come_first_and_once() {
        let mut archive = Archive::new(Vec::new());
        archive.file("/a/b/one", b"12345").expect("writing to memory");
        archive.file("a/b/two", b"").expect("writing to memory");
        let bytes = archive.finish().expect("writing to memory");
        assert_eq!(bytes.len() % ARCHIVE_ALIGNMENT, 0);
        let text = String::from_utf8_lossy(&bytes);
        let names: Vec<_> = text
            .match_indices("070701")
            .map(|(at, _)| {
                assert_eq!(at % 4, 0, "an entry starts at {at}");
                let name = &text[at + 110..];
                &name[..name.find('\0').expect("names end with a zero byte")]
            })
            .collect();
        assert_eq!(names, ["a", "a/b", "a/b/one", "a/b/two", "TRAILER!!!"]);
    }
}
