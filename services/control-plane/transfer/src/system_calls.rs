//! The system calls that a transfer process may make. All others fail with `EPERM`.
//!
//! No process can run a program, signal or trace another process, use io_uring, or connect to a Unix socket.

use std::collections::BTreeMap;

use ashlar_backup::BackupError;
use libc::{c_int, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// What a process needs to reach its target. None gets both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Outgoing TCP connections. Nothing takes a path, so this needs no Landlock.
    Network,
    /// Files and directories, as far as Landlock allows.
    Files,
}

/// Memory, threads, time and the descriptors that are open.
const COMMON: &[c_long] = &[
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    // Denied by a second filter, with another error.
    libc::SYS_clone3,
    libc::SYS_close,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_gettimeofday,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_recvfrom,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_sendto,
    libc::SYS_set_robust_list,
    libc::SYS_shutdown,
    libc::SYS_sigaltstack,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_time,
    libc::SYS_write,
    libc::SYS_writev,
];

const NETWORK: &[c_long] = &[
    libc::SYS_connect,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    // For a blocking `connect` with a timeout.
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_setsockopt,
];

/// Without those that change owners, modes, times and sizes, which Landlock does not restrict.
const FILES: &[c_long] = &[
    libc::SYS_fdatasync,
    libc::SYS_fstat,
    libc::SYS_fsync,
    libc::SYS_getdents64,
    libc::SYS_lseek,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_mkdir,
    libc::SYS_mkdirat,
    libc::SYS_newfstatat,
    libc::SYS_pread64,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_readlink,
    libc::SYS_readlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rmdir,
    libc::SYS_statx,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
    libc::SYS_unlinkat,
];

/// The bits of a socket's type that are not flags.
const SOCKET_TYPE_MASK: c_int = 0xf;

/// The system calls that a filter matches, each with the alternatives for its arguments. None means any arguments.
type Rules = BTreeMap<c_long, Vec<SeccompRule>>;

/// Matches if the bits `mask` of the argument at `index` are `value`.
fn masked(index: u8, mask: c_int, value: c_int) -> Result<SeccompCondition, BackendError> {
    let operator = SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
    SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator, value.cast_unsigned().into())
}

fn any_of(index: u8, mask: c_int, values: &[c_int]) -> Result<Vec<SeccompRule>, BackendError> {
    values.iter().map(|value| SeccompRule::new(vec![masked(index, mask, *value)?])).collect()
}

fn allowed(access: Access) -> Result<Rules, BackendError> {
    let specific = match access {
        Access::Network => NETWORK,
        Access::Files => FILES,
    };
    let mut rules = Rules::from_iter(COMMON.iter().chain(specific).map(|call| (*call, Vec::new())));
    rules.insert(libc::SYS_clone, any_of(0, libc::CLONE_THREAD, &[libc::CLONE_THREAD])?);
    rules.insert(libc::SYS_prctl, any_of(0, !0, &[libc::PR_SET_NAME])?);
    // For `abort`.
    rules.insert(libc::SYS_tgkill, any_of(0, !0, &[std::process::id().cast_signed()])?);
    // F_SETOWN would send signals to another process.
    rules.insert(
        libc::SYS_fcntl,
        any_of(1, !0, &[libc::F_GETFD, libc::F_SETFD, libc::F_GETFL, libc::F_SETFL])?,
    );
    rules.insert(libc::SYS_ioctl, any_of(1, !0, &[libc::FIONBIO as c_int])?);
    match access {
        Access::Network => {
            let mut sockets = Vec::new();
            for family in [libc::AF_INET, libc::AF_INET6] {
                for protocol in [0, libc::IPPROTO_TCP] {
                    let is_stream = masked(1, SOCKET_TYPE_MASK, libc::SOCK_STREAM)?;
                    sockets.push(SeccompRule::new(vec![
                        masked(0, !0, family)?,
                        is_stream,
                        masked(2, !0, protocol)?,
                    ])?);
                }
            }
            rules.insert(libc::SYS_socket, sockets);
        }
        Access::Files => {
            // Landlock checks neither O_TRUNC, before Linux 6.2, nor an open that is for neither reading nor writing.
            let modes = [libc::O_RDONLY, libc::O_WRONLY, libc::O_RDWR];
            rules.insert(libc::SYS_openat, any_of(2, libc::O_ACCMODE | libc::O_TRUNC, &modes)?);
        }
    }
    Ok(rules)
}

fn install(rules: Rules, matched: SeccompAction, otherwise: SeccompAction) -> seccompiler::Result<()> {
    let filter = SeccompFilter::new(rules, otherwise, matched, std::env::consts::ARCH.try_into()?)?;
    seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter)?)
}

/// Makes a system call fail as if the kernel lacked it.
pub(crate) fn hide(call: c_long) -> seccompiler::Result<()> {
    install(
        Rules::from([(call, Vec::new())]),
        SeccompAction::Errno(libc::ENOSYS as u32),
        SeccompAction::Allow,
    )
}

/// Permanently restricts all threads of the process.
pub(crate) fn restrict(access: Access) -> Result<(), BackupError> {
    let install_all = || {
        // A filter cannot see the flags of `clone3`. Without it, the C library uses `clone`.
        hide(libc::SYS_clone3)?;
        install(allowed(access)?, SeccompAction::Allow, SeccompAction::Errno(libc::EPERM as u32))
    };
    install_all().map_err(|error| {
        BackupError::Invalid(format!(
            "failed to confine the transfer process: {error}; allow ashlard the system call seccomp, as the packaged \
             systemd unit does"
        ))
    })
}
