//! The recommended `nvme connect` command for Linux hosts.

/// Recommended `nvme connect` options for multipath hosts: detect an unreachable node within 2 s,
/// reconnect as soon as it returns, and queue I/O indefinitely while all paths are down.
pub const NVME_CONNECT_OPTIONS: &str = "--keep-alive-tmo=1 --reconnect-delay=1 --ctrl-loss-tmo=-1";

/// Returns the command that connects one path, or `None` if `portal` is not of the form HOST:PORT.
#[must_use]
pub fn connect_command(portal: &str, subsystem: &str) -> Option<String> {
    let (host, port) = portal.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Some(format!("nvme connect -t tcp -a {host} -s {port} -n {subsystem} {NVME_CONNECT_OPTIONS}"))
}
