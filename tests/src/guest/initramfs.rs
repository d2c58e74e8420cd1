//! Builds the guest's initramfs: busybox, storage tools and kernel modules.
//!
//! The base archive depends only on the kernel and the installed tools, and is cached. Each test's script and files are
//! appended to a copy of it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use super::GuestError;
use super::cpio::{Archive, DeviceNumber};
use super::kernel::KernelFiles;

const INIT: &str = include_str!("init.sh");
const PRELUDE: &str = include_str!("prelude.sh");
/// Appended to every script, so that any failed check fails the script.
const VERDICT: &str = "[ $failures = 0 ]";

/// Binaries copied from the test machine, with their libraries. Busybox provides the rest.
const PROGRAMS: &[&str] = &[
    "dash",
    "cmp",
    "modprobe",
    "mount",
    "umount",
    "blockdev",
    "socat",
    "nvme",
    "fio",
    "mkfs.xfs",
    "xfs_repair",
    "xfs_growfs",
    "mkfs.ext4",
    "e2fsck",
    "resize2fs",
    "blkid",
    "wipefs",
    "blkdiscard",
    "fstrim",
    "lsblk",
    "losetup",
    "dmsetup",
    "sqlite3",
    "nft",
];

/// Modules available in the guest. Their dependencies are included automatically.
const MODULES: &[&str] = &[
    "virtio_pci",
    "virtio_net",
    "nvme-tcp",
    "nvmet",
    "nvmet-tcp",
    "null_blk",
    "loop",
    "brd",
    "raid1",
    "dm-integrity",
    "dm-snapshot",
    "xfs",
    "ext4",
    "tls",
    "gcm",
    "ctr",
    "veth",
    "nft_reject_inet",
    "nft_fib_inet",
    "nft_chain_nat",
    "nft_masq",
];

/// Modules that only some kernels have.
const OPTIONAL_MODULES: &[&str] = &["crc32c-cryptoapi", "crc32c-intel", "libcrc32c", "ghash-generic"];

/// Increment when the archive layout changes, to invalidate cached archives.
const LAYOUT_VERSION: u32 = 1;
/// Age at which other cached archives are removed. Newer ones may be in use by another checkout.
const CACHE_RETENTION: Duration = Duration::from_hours(48);

/// Returns the cached base archive for `kernel`, building it if necessary.
pub(super) fn base(kernel: &KernelFiles) -> Result<PathBuf, GuestError> {
    let busybox = find_program("busybox")?;
    let programs = PROGRAMS
        .iter()
        .map(|name| Ok((*name, find_program(name)?)))
        .collect::<Result<Vec<_>, GuestError>>()?;

    let mut hasher = DefaultHasher::new();
    (LAYOUT_VERSION, INIT, kernel.release(), MODULES, OPTIONAL_MODULES).hash(&mut hasher);
    for path in programs.iter().map(|(_, path)| path).chain([&busybox]) {
        let metadata =
            fs::metadata(path).map_err(GuestError::io(format!("reading metadata of {}", path.display())))?;
        (path, metadata.len(), metadata.modified().ok()).hash(&mut hasher);
    }
    let prefix = format!("initramfs-{}-", kernel.release());
    let cached = kernel.cache().join(format!("{prefix}{:016x}.cpio", hasher.finish()));
    if cached.exists() {
        return Ok(cached);
    }

    remove_stale(kernel.cache(), &prefix);
    let context = || GuestError::io(format!("packing {}", cached.display()));
    let temporary = tempfile::NamedTempFile::new_in(kernel.cache()).map_err(context())?;
    let file = temporary.reopen().map_err(context())?;
    let mut archive = Archive::new(BufWriter::new(file));
    pack_base(&mut archive, kernel, &busybox, &programs)?;
    archive.finish().map_err(context())?;
    // Two test processes may pack at once; both archives are the same, and the rename is atomic.
    temporary.persist(&cached).map_err(|error| context()(error.error))?;
    Ok(cached)
}

/// Concatenates the base archive and a test's files into a temporary file.
pub(super) fn with_test(base: &Path, test: &TestFiles) -> Result<tempfile::NamedTempFile, GuestError> {
    let context = || GuestError::io("packing the test's files into the initramfs");
    let mut combined = tempfile::NamedTempFile::new().map_err(context())?;
    let mut cached = File::open(base).map_err(context())?;
    io::copy(&mut cached, combined.as_file_mut()).map_err(context())?;

    let mut archive = Archive::new(BufWriter::new(combined.as_file_mut()));
    let mut libraries = BTreeSet::new();
    archive
        .file("test.sh", format!("{PRELUDE}\n{}\n{VERDICT}\n", test.script).as_bytes())
        .map_err(context())?;
    for (guest_path, content) in &test.files {
        archive.file(guest_path, content).map_err(context())?;
    }
    for program in &test.programs {
        let name = program.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        pack_program(&mut archive, &name, program, &mut libraries)?;
    }
    archive.finish().map_err(context())?;
    Ok(combined)
}

/// Files that a test adds to the guest.
#[derive(Debug, Default)]
pub(super) struct TestFiles {
    /// The shell script that the guest runs.
    pub(super) script: String,
    /// Path in the guest and content.
    pub(super) files: Vec<(String, Vec<u8>)>,
    /// Local binaries to install in the guest's /usr/bin, with their libraries.
    pub(super) programs: Vec<PathBuf>,
}

fn pack_base<W: Write>(
    archive: &mut Archive<W>,
    kernel: &KernelFiles,
    busybox: &Path,
    programs: &[(&str, PathBuf)],
) -> Result<(), GuestError> {
    let context = || GuestError::io("packing the guest's root file system");
    for directory in ["dev", "proc", "sys", "etc", "bin", "sbin", "usr/bin"] {
        archive.directory(directory).map_err(context())?;
    }
    archive.character_device("dev/console", DeviceNumber { major: 5, minor: 1 }).map_err(context())?;
    archive.file("init", INIT.as_bytes()).map_err(context())?;

    let mut libraries = BTreeSet::new();
    pack_program(archive, "busybox", busybox, &mut libraries)?;
    for applet in run(Command::new(busybox).arg("--list"))?.split_whitespace() {
        // dash is the shell: busybox's may prefer its own applets to the real tools.
        if !["busybox", "sh", "ash", "modprobe"].contains(&applet) {
            archive.symlink(&format!("bin/{applet}"), "/usr/bin/busybox").map_err(context())?;
        }
    }
    for (name, path) in programs {
        pack_program(archive, name, path, &mut libraries)?;
    }
    archive.symlink("bin/sh", "/usr/bin/dash").map_err(context())?;
    // The kernel calls modprobe by this path.
    archive.symlink("sbin/modprobe", "/usr/bin/modprobe").map_err(context())?;
    // mkfs.ext4 requires its configuration file.
    if let Ok(settings) = fs::read("/etc/mke2fs.conf") {
        archive.file("etc/mke2fs.conf", &settings).map_err(context())?;
    }
    pack_modules(archive, kernel)
}

/// Adds a binary and any of its libraries that are not yet in the archive.
fn pack_program<W: Write>(
    archive: &mut Archive<W>,
    name: &str,
    path: &Path,
    packed: &mut BTreeSet<String>,
) -> Result<(), GuestError> {
    let mut add = |guest_path: &str, from: &Path| {
        let context = || GuestError::io(format!("packing {} into the guest", from.display()));
        let content = fs::read(from).map_err(context())?;
        archive.file(guest_path, &content).map_err(context())
    };
    add(&format!("usr/bin/{name}"), path)?;
    for library in libraries_of(path)? {
        if packed.insert(library.clone()) {
            add(&library, Path::new(&library))?;
        }
    }
    Ok(())
}

/// Returns the paths of a binary's shared libraries.
fn libraries_of(program: &Path) -> Result<Vec<String>, GuestError> {
    let output = Command::new("ldd")
        .arg(program)
        .output()
        .map_err(GuestError::io(format!("running ldd on {}", program.display())))?;
    // The exit status is ignored: ldd fails on static binaries, which need no libraries.
    Ok(parse_ldd(&String::from_utf8_lossy(&output.stdout)))
}

fn parse_ldd(output: &str) -> Vec<String> {
    output
        .lines()
        .filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')))
        .map(|path| path.trim_end_matches(':').to_owned())
        .collect()
}

fn pack_modules<W: Write>(archive: &mut Archive<W>, kernel: &KernelFiles) -> Result<(), GuestError> {
    let directory = kernel.modules_directory();
    let source = kernel.modules_root().join(&directory);
    let context = || GuestError::io(format!("packing kernel modules of {}", source.display()));
    let mut files = BTreeSet::new();
    for module in MODULES {
        files.extend(kernel.module_files(module)?);
    }
    files.extend(OPTIONAL_MODULES.iter().filter_map(|module| kernel.module_files(module).ok()).flatten());
    for entry in fs::read_dir(&source).map_err(context())? {
        let name = entry.map_err(context())?.file_name().to_string_lossy().into_owned();
        if name.starts_with("modules.") {
            files.insert(name);
        }
    }
    for file in files {
        let content = fs::read(source.join(&file)).map_err(context())?;
        archive.file(&directory.join(&file).to_string_lossy(), &content).map_err(context())?;
    }
    Ok(())
}

/// Searches PATH and the sbin directories for a binary.
pub(super) fn find_program(name: &str) -> Result<PathBuf, GuestError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from))
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
        .ok_or_else(|| GuestError::MissingProgram { program: name.to_owned() })
}

fn run(command: &mut Command) -> Result<String, GuestError> {
    let program = format!("{command:?}");
    let output = command.output().map_err(GuestError::io(format!("running {program}")))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(GuestError::Program { program, message });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn remove_stale(cache: &Path, prefix: &str) {
    let Ok(entries) = fs::read_dir(cache) else { return };
    for entry in entries.flatten() {
        if entry.file_name().to_string_lossy().starts_with(prefix)
            && let Ok(modified) = entry.metadata().and_then(|metadata| metadata.modified())
            && let Ok(age) = SystemTime::now().duration_since(modified)
            && age > CACHE_RETENTION
        {
            // Best effort: a leftover only costs disk space.
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ldd_output_gives_the_paths_of_libraries_and_loader() {
        let output = "\tlinux-vdso.so.1 (0x00007ffc)\n\tlibc.so.6 => /lib/libc.so.6 (0x00007f)\n\
                      \t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n";
        assert_eq!(parse_ldd(output), ["/lib/libc.so.6", "/lib64/ld-linux-x86-64.so.2"]);
        assert!(parse_ldd("\tstatically linked\n").is_empty());
    }

    #[test]
    fn missing_program_error_names_the_setup_script() {
        let error = find_program("no-such-program-here").expect_err("binary does not exist");
        assert!(error.to_string().contains("no-such-program-here"), "{error}");
        assert!(error.to_string().contains("ops/scripts/setup"), "{error}");
    }
}
