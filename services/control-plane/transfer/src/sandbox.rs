//! The limits, privileges and files of a transfer process. None of this needs a capability.

use std::error::Error;
use std::fmt::Display;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use ashlar_backup::BackupError;
use landlock::{
    ABI, Access as _, AccessFs, PathBeneath, PathFd, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _,
    RulesetStatus,
};
use rustix::process::{DumpableBehavior, Resource, Rlimit, Signal, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::protocol::Confinement;

/// The address space that a process may add to that of the executable and its libraries.
pub(crate) const MEMORY_BYTES_MAX: u64 = 1 << 30;

/// Number of descriptors: a connection or a few files for each call.
const DESCRIPTORS_MAX: u64 = 1024;

/// The file systems of devices and of the kernel, which no target may contain or be part of.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// An ordinary file system, although it is mounted in `/dev`.
const SHARED_MEMORY: &str = "/dev/shm";

/// Limits the process, and confines the calling thread and those that it starts to `directory`, if there is one. The
/// system call filter must follow.
pub(crate) fn enter(directory: Option<&Path>, protected: &[PathBuf]) -> Result<Confinement, BackupError> {
    let failed = |error: Box<dyn Error>| {
        BackupError::Invalid(format!("failed to confine the transfer process: {error}"))
    };
    if let Some(directory) = directory {
        check_separate(directory, protected)?;
    }
    limit_resources().map_err(failed)?;
    drop_privileges().map_err(failed)?;
    match directory {
        Some(directory) => restrict_files(directory),
        None => Ok(Confinement::Complete),
    }
}

fn unusable(directory: &Path, cause: impl Display) -> BackupError {
    BackupError::Invalid(format!("cannot use {}: {cause}", directory.display()))
}

/// Fails if access to `directory` would include something protected. Inodes are compared, as Landlock does, so that
/// neither a symbolic link nor a bind mount of the directory hides that.
fn check_separate(directory: &Path, protected: &[PathBuf]) -> Result<(), BackupError> {
    let is_same = |first: &Path, second: &Path| match (fs::metadata(first), fs::metadata(second)) {
        (Ok(first), Ok(second)) => first.dev() == second.dev() && first.ino() == second.ino(),
        _ => false,
    };
    let real = fs::canonicalize(directory).map_err(|error| unusable(directory, error))?;
    for path in protected.iter().map(PathBuf::as_path).chain(SYSTEM_DIRECTORIES.map(Path::new)) {
        // The path need not exist yet, and each of its components can be a link.
        let mut existing = path.ancestors().filter_map(|ancestor| fs::canonicalize(ancestor).ok());
        let contains = existing.any(|known| known.ancestors().any(|ancestor| is_same(ancestor, &real)));
        let mut parents = real.ancestors().take_while(|parent| *parent != Path::new(SHARED_MEMORY));
        if contains || parents.any(|parent| is_same(parent, path)) {
            let path = path.display();
            return Err(unusable(
                directory,
                format!("it overlaps with {path}; use a directory only for backups"),
            ));
        }
    }
    Ok(())
}

fn limit_resources() -> Result<(), Box<dyn Error>> {
    // The first choice of the OOM killer, instead of inheriting the protection of `ashlard`.
    fs::write("/proc/self/oom_score_adj", "1000")?;
    // Fails without CAP_SYS_RESOURCE, in which case `ashlard` has not set it either.
    let _ = rustix::process::configure_io_flusher_behavior(false);
    let status = fs::read_to_string("/proc/self/status")?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:")?.strip_suffix("kB"));
    let mapped_kib: u64 = size.ok_or("/proc/self/status has no VmSize")?.trim().parse()?;
    let limits = [
        (Resource::As, mapped_kib * 1024 + MEMORY_BYTES_MAX),
        (Resource::Nofile, DESCRIPTORS_MAX),
        (Resource::Core, 0),
    ];
    for (resource, limit) in limits {
        let limit = Some(limit.min(getrlimit(resource).maximum.unwrap_or(u64::MAX)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    Ok(())
}

fn drop_privileges() -> Result<(), Box<dyn Error>> {
    let none = CapabilitySet::empty();
    // This also empties the ambient set.
    rustix::thread::set_capabilities(
        None,
        CapabilitySets { effective: none, permitted: none, inheritable: none },
    )?;
    rustix::thread::set_no_new_privs(true)?;
    rustix::thread::set_name(c"ashlar-transfer")?;
    // Its memory has the credentials of the target.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    Ok(())
}

/// Uses only the first version of Landlock. The system call filter denies what later ones can restrict.
fn restrict_files(directory: &Path) -> Result<Confinement, BackupError> {
    let allowed = AccessFs::ReadFile
        | AccessFs::WriteFile
        | AccessFs::ReadDir
        | AccessFs::MakeReg
        | AccessFs::MakeDir
        | AccessFs::RemoveFile
        | AccessFs::RemoveDir;
    let root = PathFd::new(directory).map_err(|error| unusable(directory, error))?;
    let status = Ruleset::default()
        .handle_access(AccessFs::from_all(ABI::V1))
        .and_then(Ruleset::create)
        .and_then(|ruleset| ruleset.add_rule(PathBeneath::new(root, allowed)))
        .and_then(|ruleset| ruleset.restrict_self())
        .map_err(|error| unusable(directory, format!("failed to confine the transfer process: {error}")))?;
    let is_enforced = status.ruleset == RulesetStatus::FullyEnforced;
    Ok(if is_enforced { Confinement::Complete } else { Confinement::WithoutLandlock })
}
